//! A core that keeps rejecting writes transfers its leaderships to cores that accept them.

use floe_shard::testing::Request;
use std::assert_matches;

use crate::S1;
use crate::cluster::Cluster;
use floe_shard::*;

fn start(nodes: usize, shards: u32) -> Cluster {
    let mut cluster = Cluster::with_members(nodes, shards);
    cluster.run(6_000);
    cluster
}

fn led(cluster: &Cluster) -> Vec<usize> {
    cluster.nodes.iter().map(|node| node.multi.leadership().leading()).collect()
}

fn elections(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| node.multi.outbox().stats().elections).sum()
}

#[test]
fn full_core_gives_up_leaderships_until_it_has_room() {
    use BusyReason::{DiskFull, LogSpace, WriteBuffer};
    for reason in [None, Some(DiskFull), Some(WriteBuffer), Some(LogSpace)] {
        let mut cluster = start(3, 12);
        let before = elections(&cluster);
        cluster.nodes[0].multi.reject_growth(reason.is_none());
        cluster.nodes[0].multi.reject_proposals(reason);
        cluster.run(3_000);
        assert_eq!(led(&cluster), [0, 6, 6], "{reason:?}");
        let leader = cluster.await_leader(S1);
        assert_matches!(cluster.put(leader, S1, b"\0", b""), ShardResponse::Written { .. });
        cluster.run(15_000);
        assert_eq!(
            elections(&cluster) - before,
            4,
            "{reason:?}: no leadership should return to the full core"
        );
        cluster.nodes[0].multi.reject_growth(false);
        cluster.nodes[0].multi.reject_proposals(None);
        // A core avoids leading for ten seconds after its shortage.
        cluster.run(12_000);
        let leader = cluster.await_leader(S1);
        cluster.nodes[leader].multi.leadership_mut().prefer_leaders([(S1, NodeId(1))].into_iter());
        cluster.run(100);
        assert!(cluster.leads(0, S1), "{reason:?}: a core with room should lead again");
    }
}

#[test]
fn leaderships_move_only_to_strictly_healthier_cores() {
    let mut cluster = start(3, 12);
    let before = elections(&cluster);
    for node in 0..3 {
        cluster.nodes[node].multi.reject_growth(true);
        cluster.run(300);
    }
    cluster.run(20_000);
    assert_eq!(elections(&cluster), before);
    // The other nodes still accept deletes, so they are better leaders than one that rejects all writes.
    cluster.nodes[1].multi.reject_proposals(Some(BusyReason::DiskFull));
    cluster.run(20_000);
    assert_eq!((led(&cluster), elections(&cluster) - before), (vec![6, 0, 6], 4));
}

#[test]
fn leaderships_move_only_if_core_is_full_most_of_the_time() {
    for (full_ms, leads) in [(500, 4), (900, 0)] {
        let mut cluster = start(3, 12);
        for _ in 0..15 {
            cluster.nodes[0].multi.reject_proposals(Some(BusyReason::WriteBuffer));
            cluster.run(full_ms);
            cluster.nodes[0].multi.reject_proposals(None);
            cluster.run(1_000 - full_ms);
        }
        assert_eq!(led(&cluster)[0], leads, "full for {full_ms} ms of each second");
    }
}

#[test]
fn stopping_node_transfers_to_full_node_only_as_last_resort() {
    let mut cluster = start(3, 12);
    cluster.nodes[0].multi.reject_growth(true);
    cluster.run(3_000);
    for (node, expected) in [(1, [0, 0, 12]), (2, [12, 0, 0])] {
        cluster.nodes[node].multi.retire(cluster.now);
        cluster.run(150);
        assert_eq!(led(&cluster), expected);
    }
}

#[test]
fn leader_being_moved_transfers_to_healthy_node_instead_of_full_one() {
    for full in [1, 2] {
        let mut cluster = start(3, 1);
        cluster.nodes[full].multi.reject_growth(true);
        cluster.run(3_000);
        cluster.put(0, S1, b"k", b"");
        cluster.run(10);
        let epoch = cluster.nodes[0]
            .multi
            .replicas()
            .descriptor(S1)
            .expect("the node is the leader")
            .epoch
            .membership;
        let order = Move { shard: S1, epoch, from: Some(NodeId(1)), to: None, is_given_up: false };
        cluster.nodes[0].multi.order_move(cluster.now, order);
        cluster.run_until("another leads", |cluster| cluster.leader_of(S1).is_some_and(|node| node != 0));
        assert_eq!(cluster.leader_of(S1), Some(3 - full));
    }
}

#[test]
fn full_core_that_becomes_leader_transfers_leadership_promptly() {
    let mut cluster = start(3, 1);
    cluster.nodes[2].multi.reject_growth(true);
    cluster.run(3_000);
    for _ in 0..3 {
        let leader = cluster.await_leader(S1);
        assert_eq!(
            cluster.request(leader, Request::TransferLeadership { shard: S1, to: NodeId(3) }),
            ShardResponse::Done
        );
        cluster.run(300);
        assert_eq!(led(&cluster)[2], 0);
    }
}

#[test]
fn full_follower_serves_reads_until_it_lags_and_then_redirects_them() {
    let mut cluster = start(3, 1);
    let leader = cluster.await_leader(S1);
    let full = (leader + 1) % 3;
    let read = || crate::cluster::get(S1, b"a", Consistency::LinearizableLocal);
    cluster.nodes[full].multi.reject_proposals(Some(BusyReason::DiskFull));
    assert_eq!(cluster.request(full, read()), ShardResponse::Value(None));
    assert_matches!(cluster.put(leader, S1, b"a", b"1"), ShardResponse::Written { .. });
    assert_eq!(cluster.request(full, read()), ShardResponse::Rejected(Rejection::AskAnother { shard: S1 }));
}
