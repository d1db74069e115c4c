//! Leadership transfers: a stopping node leads no shards, and the placement driver can choose the leaders.

use floe_shard::testing::Request;
use std::assert_matches;

use crate::cluster::Cluster;
use crate::idle_groups::idle_cluster;
use floe_shard::*;

fn led(cluster: &Cluster) -> Vec<usize> {
    cluster.nodes.iter().map(|node| node.multi.leadership().leading()).collect()
}

fn elections(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| node.multi.outbox().stats().elections).sum()
}

#[test]
fn stopping_node_transfers_all_leaderships_and_accepts_none() {
    const SHARDS: u32 = 300;
    let mut cluster = idle_cluster(SHARDS);
    let before = elections(&cluster);
    let now = cluster.now;
    cluster.nodes[0].multi.retire(now);
    cluster.run_until("retired", |cluster| cluster.nodes[0].multi.leadership().has_retired());
    let took = (cluster.now - now) / 1_000_000;
    assert!(took < 150, "{took} ms: no transfer should wait for a timeout");
    assert_eq!(elections(&cluster) - before, u64::from(SHARDS) / 3, "one election each");
    let transfers: u64 = cluster.nodes.iter().map(|node| node.multi.outbox().stats().hand_overs).sum();
    assert_eq!(transfers, u64::from(SHARDS) / 3, "all elections should come from transfers");
    assert_eq!(led(&cluster), [0, 150, 150]);
    let shard = cluster.map.iter().next().unwrap().shard;
    let now = cluster.now;
    let leader = cluster.leader_of(shard).expect("every shard has a leader");
    let back = Request::TransferLeadership { shard, to: NodeId(1) };
    assert_matches!(
        cluster.request(leader, back),
        ShardResponse::Rejected(Rejection::Busy(BusyReason::Transfer))
    );
    assert!(cluster.now > now && led(&cluster)[0] == 0, "{:?}", led(&cluster));
}

#[test]
fn thousands_of_leaderships_move_to_the_preferred_nodes_and_then_stay() {
    const SHARDS: u32 = 6_000;
    let mut cluster = idle_cluster(SHARDS);
    let shards = Vec::from_iter(cluster.map.iter().map(|descriptor| descriptor.shard));
    let led_by_first = Vec::from_iter(shards.into_iter().filter(|shard| cluster.leads(0, *shard)));
    cluster.nodes[0]
        .multi
        .leadership_mut()
        .prefer_leaders(led_by_first.iter().map(|shard| (*shard, NodeId(2))));
    cluster.run(2_000);
    assert_eq!(led(&cluster), [0, 4_000, 2_000]);
    let before = elections(&cluster);
    cluster.run(10_000);
    assert_eq!(elections(&cluster), before, "nothing but the placement driver moves a healthy leader");
}

/// The preferred node is alive but cannot be elected, because only its heartbeats reach the others.
#[test]
fn failed_transfer_to_a_preferred_node_is_not_repeated() {
    let mut cluster = idle_cluster(1);
    let shard = ShardId(1);
    cluster.heartbeats_only.insert(2);
    cluster.nodes[0].multi.leadership_mut().prefer_leaders([(shard, NodeId(3))].into_iter());
    let mut was_transferring = false;
    let mut attempts = 0;
    for _ in 0..10_000 {
        cluster.turn();
        let is_transferring = cluster.nodes[0]
            .multi
            .replicas()
            .raft(shard)
            .is_some_and(|raft| raft.transfer_target().is_some());
        attempts += u32::from(is_transferring && !was_transferring);
        was_transferring = is_transferring;
    }
    assert_eq!(attempts, 1, "each attempt blocks writers");
}
