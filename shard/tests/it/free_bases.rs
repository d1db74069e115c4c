//! Shards that pin the oldest WAL segment either copy their log forward or save a snapshot, a few shards at a time.

use crate::cluster::Cluster;
use crate::{S1, one_shard, others};
use floe_shard::testing::Request;
use floe_shard::{ShardId, encode_delete};
use std::collections::BTreeSet;

#[test]
fn shard_pinning_wal_copies_small_log_forward_and_snapshots_large_log() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    let wanted = cluster.nodes[leader].multi.replicas().raft(S1).unwrap().last_mark();
    cluster.nodes[leader].disk.get_mut(&S1).unwrap().entries.clear();
    cluster.nodes[leader].multi.free_bases(&[S1]);
    cluster.run(20);
    assert_eq!(
        cluster.nodes[leader].disk[&S1].entries.last().unwrap().mark,
        wanted,
        "the small log should be copied forward"
    );
    cluster.put(leader, S1, b"big", &vec![7; 2 << 20]);
    cluster.nodes[leader].multi.free_bases(&[S1]);
    cluster.run(20);
    let state = &cluster.nodes[leader].disk[&S1];
    assert!(state.generation > 0 && state.entries.is_empty(), "a large log should be replaced by a snapshot");
}

/// Reports that the shard pins the oldest segment, as the WAL would. Returns its snapshot generation afterwards.
fn pin(cluster: &mut Cluster, node: usize) -> u64 {
    cluster.nodes[node].multi.free_bases(&[S1]);
    cluster.run(20);
    cluster.nodes[node].disk[&S1].generation
}

#[test]
fn shard_pinning_wal_again_after_copy_saves_snapshot() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    for round in 0..3 {
        cluster.put(leader, S1, b"a", b"1");
        assert_eq!(pin(&mut cluster, leader), round, "the first time, the log should be copied forward");
        assert_eq!(pin(&mut cluster, leader), round + 1, "the second time, a snapshot should be saved");
        let state = &cluster.nodes[leader].disk[&S1];
        assert!(state.entries.is_empty(), "{:?}", state.entries);
        assert_eq!(pin(&mut cluster, leader), round + 1, "nothing was applied since");
    }
}

#[test]
fn snapshot_of_deleted_rows_is_replaced_without_further_writes() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", &vec![7; 2 << 20]);
    let run_deletion_checks = |cluster: &mut Cluster| {
        for _ in 0..60 {
            cluster.nodes[leader].multi.maybe_flush_deleted();
            cluster.run(100);
        }
        cluster.nodes[leader].disk[&S1].generation
    };
    cluster.nodes[leader].multi.free_bases(&[S1]);
    let full = run_deletion_checks(&mut cluster);
    assert_eq!(
        (full, run_deletion_checks(&mut cluster)),
        (1, 1),
        "no new snapshot is needed while the rows exist"
    );
    let command = encode_delete(1, b"a").expect("a small deletion");
    cluster.request(leader, Request::Write { shard: S1, command });
    assert_eq!(
        (run_deletion_checks(&mut cluster), run_deletion_checks(&mut cluster)),
        (2, 2),
        "the delete should cause exactly one snapshot"
    );
}

/// A snapshot would free nothing while none of the log's entries is committed.
#[test]
fn uncommitted_log_is_copied_forward_each_time_it_pins_wal() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    pin(&mut cluster, leader);
    let saved = pin(&mut cluster, leader);
    cluster.isolated.extend(others(leader));
    cluster.submit(leader, crate::cluster::write(S1, b"a", b"2"));
    for _ in 0..3 {
        assert_eq!(pin(&mut cluster, leader), saved);
        assert_eq!(cluster.nodes[leader].disk[&S1].entries.len(), 1);
    }
}

/// `sim --store true --seed 3224` found this: the copies kept the disks too busy to elect a leader.
#[test]
fn uncommitted_log_that_fills_the_wal_is_copied_at_a_limited_rate() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    pin(&mut cluster, leader);
    pin(&mut cluster, leader);
    cluster.isolated.extend(others(leader));
    cluster.submit(leader, crate::cluster::write(S1, b"a", &vec![7; 800_000]));
    cluster.nodes[leader].resets.clear();
    for _ in 0..100 {
        pin(&mut cluster, leader);
    }
    let copies = cluster.nodes[leader].resets.len();
    assert!((2..=3).contains(&copies), "{copies} copies in two seconds");
}

/// Tracks the freeing of a WAL segment that is as old as the shards, so that all of them pin it at once.
struct Segment {
    pinning: BTreeSet<ShardId>,
    passes: usize,
    largest: usize,
}

fn free_a_segment(cluster: &mut Cluster) -> Segment {
    let pinning = cluster.map.iter().map(|shard| shard.shard).collect();
    let mut segment = Segment { pinning, passes: 0, largest: 0 };
    cluster.nodes[0].resets.clear();
    while !segment.pinning.is_empty() {
        // The WAL does not report shards whose reset is already in flight.
        let is_reported = |shard: &ShardId| !cluster.nodes[0].is_resetting(*shard);
        let pinning: Vec<ShardId> = segment.pinning.iter().copied().filter(is_reported).collect();
        cluster.nodes[0].multi.free_bases(&pinning);
        cluster.run(20);
        let resets = std::mem::take(&mut cluster.nodes[0].resets);
        segment.passes += 1;
        segment.largest = segment.largest.max(resets.len());
        for shard in resets {
            assert!(segment.pinning.remove(&shard), "{shard} was written twice");
        }
        assert!(segment.passes < 2_000, "{} shards still pin the segment", segment.pinning.len());
    }
    segment
}

#[test]
fn ten_thousand_cold_shards_unpin_wal_in_bounded_passes() {
    let mut cluster = Cluster::alone(10_000);
    let shards: Vec<ShardId> = cluster.map.iter().map(|shard| shard.shard).collect();
    cluster.run_until("leaders", |cluster| shards.iter().all(|&shard| cluster.leads(0, shard)));
    cluster.run(100);
    let generations = |cluster: &Cluster| -> BTreeSet<u64> {
        cluster.nodes[0].disk.values().map(|state| state.generation).collect()
    };
    let first = free_a_segment(&mut cluster);
    assert!(first.largest <= 256, "{} shards in one pass", first.largest);
    assert!(first.passes <= 50, "{} passes, every 20 ms", first.passes);
    assert_eq!(generations(&cluster), BTreeSet::from([0]), "copied, not saved");
    free_a_segment(&mut cluster);
    assert_eq!(generations(&cluster), BTreeSet::from([1]), "each is saved once");
    let third = free_a_segment(&mut cluster);
    assert!(third.largest <= 256 && third.passes <= 50, "{} passes", third.passes);
    assert_eq!(generations(&cluster), BTreeSet::from([1]), "nothing was applied since");
}
