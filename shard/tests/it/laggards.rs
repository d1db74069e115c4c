//! A replica that lags only slightly catches up from the log rather than from a snapshot, even if the leader changes.

use floe_shard::testing::Request;
use std::assert_matches;

use crate::cluster::Cluster;
use crate::{S1, fill, others, small_logs};
use floe_raft::{FeedState, Index, Raft};
use floe_shard::*;

fn raft(cluster: &Cluster, node: usize) -> &Raft {
    cluster.nodes[node].multi.replicas().raft(S1).expect("every node has the shard")
}

fn flushed(cluster: &Cluster, node: usize) -> Index {
    cluster.nodes[node].multi.status(S1).expect("every node has the shard").flushed.index
}

/// Partitions one node, while the other two apply 100 KiB of writes and save a snapshot. Returns the leader, the
/// up-to-date follower and the lagging follower.
fn one_behind(cluster: &mut Cluster) -> [usize; 3] {
    let leader = cluster.await_leader(S1);
    fill(cluster, leader, 10);
    cluster.run(100);
    let [follower, behind] = others(leader);
    cluster.isolated.insert(behind);
    fill(cluster, leader, 100);
    cluster.run(100);
    let has = raft(cluster, behind).last_mark().index;
    assert!(flushed(cluster, follower) > has + 10, "the follower has saved what the third lacks");
    [leader, follower, behind]
}

fn assert_catches_up_by_log(cluster: &mut Cluster, behind: usize, leader: usize) {
    let last = raft(cluster, leader).last_mark().index;
    cluster.run_until("it has caught up", |cluster| {
        let peers = raft(cluster, leader).status().peers;
        assert!(peers.iter().all(|peer| peer.state != FeedState::Snapshot), "a snapshot is due: {peers:?}");
        raft(cluster, behind).applied_index() >= last
    });
    assert_eq!(cluster.nodes[behind].multi.outbox().stats().installs, 0);
}

#[test]
fn leader_after_transfer_catches_up_lagging_follower_from_log() {
    let mut cluster = small_logs();
    let [old, new, behind] = one_behind(&mut cluster);
    let to = cluster.nodes[new].addr.node;
    assert_eq!(cluster.request(old, Request::TransferLeadership { shard: S1, to }), ShardResponse::Done);
    cluster.isolated.clear();
    assert_eq!(cluster.await_leader(S1), new);
    assert_catches_up_by_log(&mut cluster, behind, new);
    cluster.run(100);
    cluster.assert_equal_states(S1);
}

#[test]
fn leader_after_failover_catches_up_lagging_follower_from_log() {
    let mut cluster = small_logs();
    let [dead, new, behind] = one_behind(&mut cluster);
    cluster.isolated = [dead].into();
    cluster.run_until("a leader", |cluster| cluster.leads(new, S1));
    assert_catches_up_by_log(&mut cluster, behind, new);
}

#[test]
fn log_kept_for_lagging_replica_is_bounded_on_followers_and_leader() {
    let mut cluster = small_logs();
    let [leader, follower, behind] = one_behind(&mut cluster);
    fill(&mut cluster, leader, 400);
    cluster.run(100);
    let first = |node: usize| raft(&cluster, node).first_index();
    assert!(first(leader) > 100 && first(follower) > 100, "{} and {}", first(leader), first(follower));
    let bytes = [leader, follower].map(|node| raft(&cluster, node).log_bytes());
    assert!(bytes.iter().all(|bytes| *bytes < 160 << 10), "{bytes:?} bytes");
    assert!(first(behind) < 100, "the partitioned replica should not have truncated its log");
}

#[test]
fn follower_truncates_saved_log_that_all_replicas_have() {
    let mut cluster = small_logs();
    let leader = cluster.await_leader(S1);
    fill(&mut cluster, leader, 150);
    cluster.run(100);
    for node in others(leader) {
        let first = raft(&cluster, node).first_index();
        let flushed = flushed(&cluster, node);
        assert!(flushed > 50 && first == flushed + 1, "it begins at {first}, and {flushed} is saved");
    }
}

/// A core receives only two snapshots at a time. The others must follow immediately, without waiting for a timeout.
#[test]
fn follower_lagging_in_many_shards_gets_snapshots_without_timeouts() {
    let config = ShardConfig { flush_log_bytes: 4 << 10, log_bytes_max: 4 << 10, ..ShardConfig::default() };
    let timeout_ms = 4 * config.raft.election_timeout_max_ns / 1_000_000;
    let mut cluster = Cluster::new(config, 12);
    cluster.isolated.insert(2);
    let shards: Vec<_> = cluster.map.iter().map(|one| (one.shard, one.range.start.clone())).collect();
    for (shard, start) in &shards {
        let leader = cluster.await_leader(*shard);
        for put in 0..20 {
            let key = [&start[..], &[1, put]].concat();
            let answer = cluster.put(leader, *shard, &key, &[put; 1024]);
            assert_matches!(answer, ShardResponse::Written { .. });
        }
    }
    cluster.run(100);
    cluster.isolated.clear();
    let applied = |cluster: &Cluster, node: usize, shard| {
        cluster.nodes[node].multi.replicas().raft(shard).expect("every node has every shard").applied_index()
    };
    let mut waited_ms = 0;
    cluster.run_until("it has caught up", |cluster| {
        waited_ms += 1;
        shards.iter().all(|(shard, _)| applied(cluster, 2, *shard) >= applied(cluster, 0, *shard))
    });
    assert_eq!(cluster.nodes[2].multi.outbox().stats().installs, 12);
    assert!(waited_ms < timeout_ms, "12 snapshots of 20 KiB took {waited_ms} ms");
}
