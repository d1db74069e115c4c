//! Leader balancing: a stopping node leads no shards, and the others lead equally many.

use std::assert_matches;

use crate::cluster::Cluster;
use crate::quiescence::quiet_cluster;
use floe_shard::*;

fn led(cluster: &Cluster) -> Vec<usize> {
    cluster.nodes.iter().map(|node| node.multi.leaders()).collect()
}

fn elections(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| node.multi.stats().elections).sum()
}

#[test]
fn stopping_node_transfers_all_leaderships_and_accepts_none() {
    const SHARDS: u32 = 300;
    let mut cluster = quiet_cluster(SHARDS);
    let before = elections(&cluster);
    let now = cluster.now;
    cluster.nodes[0].multi.retire(now);
    cluster.run_until("retired", |cluster| cluster.nodes[0].multi.has_retired());
    let took = (cluster.now - now) / 1_000_000;
    assert!(took < 150, "{took} ms: no transfer should wait for a timeout");
    assert_eq!(elections(&cluster) - before, u64::from(SHARDS) / 3, "one election each");
    let transfers: u64 = cluster.nodes.iter().map(|node| node.multi.stats().hand_overs).sum();
    assert_eq!(transfers, u64::from(SHARDS) / 3, "all elections should come from transfers");
    assert_eq!(led(&cluster), [0, 150, 150]);
    let shard = cluster.map.iter().next().unwrap().shard;
    let now = cluster.now;
    let leader = cluster.leader_of(shard).expect("every shard has a leader");
    let back = Request::TransferLeadership { shard, to: NodeId(1) };
    assert_matches!(cluster.request(leader, back), Answer::Refused(Refusal::Busy(BusyReason::Transfer)));
    assert!(cluster.now > now && led(&cluster)[0] == 0, "{:?}", led(&cluster));
}

#[test]
fn leaderships_rebalance_after_rolling_restart_and_then_stay() {
    let mut cluster = quiet_cluster(12);
    for node in 0..3 {
        let now = cluster.now;
        cluster.nodes[node].multi.retire(now);
        cluster.run_until("retired", |cluster| cluster.nodes[node].multi.has_retired());
        cluster.restart(node, false);
        cluster.run(1_000);
    }
    assert_eq!(led(&cluster)[2], 0, "the node that restarted last should lead nothing yet");
    cluster.run(15_000);
    assert_eq!(led(&cluster), [4; 3]);
    let before = elections(&cluster);
    cluster.run(20_000);
    assert_eq!(elections(&cluster), before, "balanced leaderships should not move");
}

/// One of three nodes is alive but cannot be elected, because only its heartbeats reach the others.
#[test]
fn failed_balancing_transfers_are_retried_with_backoff() {
    let mut cluster = quiet_cluster(12);
    let now = cluster.now;
    cluster.nodes[2].multi.retire(now);
    cluster.run_until("retired", |cluster| cluster.nodes[2].multi.has_retired());
    cluster.restart(2, false);
    cluster.run_until("quiet", |cluster| cluster.nodes.iter().all(|node| node.multi.quiet_replicas() == 12));
    cluster.heartbeats_only.insert(2);
    let shards: Vec<_> = cluster.map.iter().map(|descriptor| descriptor.shard).collect();
    let mut was_transferring = [false; 12];
    let mut attempts = vec![0; 12];
    for _ in 0..60_000 {
        cluster.turn();
        for (at, &shard) in shards.iter().enumerate() {
            let is_transferring = |node: &usize| {
                cluster.nodes[*node].multi.raft(shard).is_some_and(|raft| raft.transfer_target().is_some())
            };
            let is_transferring_now = [0, 1].iter().any(is_transferring);
            attempts[at] += u32::from(is_transferring_now && !was_transferring[at]);
            was_transferring[at] = is_transferring_now;
        }
    }
    assert!(attempts.iter().any(|&attempts| attempts > 1), "no transfer was retried");
    assert!(
        attempts.iter().all(|&attempts| attempts <= 5),
        "too many attempts, each of which blocks writers: {attempts:?}"
    );
}

#[test]
fn thousands_of_leaderships_rebalance_within_30_seconds() {
    const SHARDS: u32 = 6_000;
    let mut cluster = quiet_cluster(SHARDS);
    let now = cluster.now;
    cluster.nodes[0].multi.retire(now);
    cluster.run_until("retired", |cluster| cluster.nodes[0].multi.has_retired());
    cluster.restart(0, false);
    cluster.run(30_000);
    let led = led(&cluster);
    let third = SHARDS as usize / 3;
    assert!(led.iter().all(|led| led.abs_diff(third) < third / 20), "{led:?}");
}
