//! Shards that pin the oldest WAL segment either copy their log forward or save a snapshot, a few shards at a time.

use crate::cluster::Cluster;
use crate::{S1, one_shard, others};
use floe_shard::request::Request;
use floe_shard::{ShardId, encode_delete};
use std::collections::BTreeSet;

#[test]
fn a_pinned_segment_is_freed_by_writing_the_whole_state_or_by_a_snapshot() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    let wanted = cluster.nodes[leader].multi.raft(S1).unwrap().last_mark();
    cluster.nodes[leader].disk.get_mut(&S1).unwrap().entries.clear();
    cluster.nodes[leader].multi.free_bases(&[S1]);
    cluster.run(20);
    assert_eq!(cluster.nodes[leader].disk[&S1].entries.last().unwrap().mark, wanted, "copied forward");
    cluster.put(leader, S1, b"big", &vec![7; 2 << 20]);
    cluster.nodes[leader].multi.free_bases(&[S1]);
    cluster.run(20);
    let state = &cluster.nodes[leader].disk[&S1];
    assert!(state.generation > 0 && state.entries.is_empty(), "saved first");
}

/// Reports that the shard pins the oldest segment, as the WAL would. Returns its snapshot generation afterwards.
fn pin(cluster: &mut Cluster, node: usize) -> u64 {
    cluster.nodes[node].multi.free_bases(&[S1]);
    cluster.run(20);
    cluster.nodes[node].disk[&S1].generation
}

#[test]
fn what_pins_again_after_it_was_copied_is_saved() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    for round in 0..3 {
        cluster.put(leader, S1, b"a", b"1");
        assert_eq!(pin(&mut cluster, leader), round, "copied forward, once");
        assert_eq!(pin(&mut cluster, leader), round + 1, "saved");
        let state = &cluster.nodes[leader].disk[&S1];
        assert!(state.entries.is_empty(), "{:?}", state.entries);
        assert_eq!(pin(&mut cluster, leader), round + 1, "nothing was applied since");
    }
}

#[test]
fn a_snapshot_of_what_was_deleted_since_goes_though_nobody_writes_any_more() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", &vec![7; 2 << 20]);
    let look_around = |cluster: &mut Cluster| {
        for _ in 0..60 {
            cluster.nodes[leader].multi.maybe_flush_deleted();
            cluster.run(100);
        }
        cluster.nodes[leader].disk[&S1].generation
    };
    cluster.nodes[leader].multi.free_bases(&[S1]);
    let full = look_around(&mut cluster);
    assert_eq!((full, look_around(&mut cluster)), (1, 1), "all of it is still there");
    let command = encode_delete(1, b"a").expect("a small deletion");
    cluster.ask(leader, Request::Write { shard: S1, command });
    assert_eq!((look_around(&mut cluster), look_around(&mut cluster)), (2, 2), "once");
}

/// A snapshot would free nothing while none of the log's entries is committed.
#[test]
fn a_log_that_is_not_committed_is_copied_whenever_it_pins() {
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
        let is_named = |shard: &ShardId| !cluster.nodes[0].is_resetting(*shard);
        let pinning: Vec<ShardId> = segment.pinning.iter().copied().filter(is_named).collect();
        cluster.nodes[0].multi.free_bases(&pinning);
        cluster.run(20);
        let resets = std::mem::take(&mut cluster.nodes[0].resets);
        segment.passes += 1;
        segment.largest = segment.largest.max(resets.len());
        for shard in resets {
            assert!(segment.pinning.remove(&shard), "{shard} was written twice");
        }
        assert!(segment.passes < 2_000, "{} still pin it", segment.pinning.len());
    }
    segment
}

#[test]
fn ten_thousand_cold_shards_neither_pin_the_log_nor_are_rewritten_in_a_storm() {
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
