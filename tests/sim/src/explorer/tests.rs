//! Tests of the explorer itself. Its planted bugs are searched for by `sim --planted`.

use super::calls::CallKind;
use super::*;
use std::collections::BTreeSet;

fn run(seed: u64, only: Option<BTreeSet<u64>>) -> Report {
    explore(&Scenario { seed, only, ..Scenario::default() })
}

#[test]
fn scenarios_pass_and_exercise_every_feature() {
    let mut totals = Counts::new();
    for seed in 0..2_000 {
        let report = run(seed, None);
        assert_eq!(report.violation, None, "seed {seed}");
        for (name, count) in report.counts {
            *totals.entry(name).or_default() += count;
        }
    }
    let features = ["commits", "snapshots", "watch events", "recoveries", "splits", "merge tasks"];
    let gets = ["locked gets", "unlocked gets"];
    for name in features.into_iter().chain(gets).chain(["stalls", "losses", "leader changes", "crashes"]) {
        assert!(totals.get(name).is_some_and(|count| *count >= 100), "too few {name}: {totals:?}");
    }
    let reads = ["successful reads on snapshots", "widenings"];
    for name in
        reads.into_iter().chain(["shared snapshots", "commits on snapshots", "conflicts on snapshots"])
    {
        assert!(totals[name] >= 30, "too few {name}: {totals:?}");
    }
}

/// A split leaves a read lock that extends beyond the left shard. If that shard absorbs its neighbour and splits again,
/// the new child gets a copy of the part, in a range that the coordinator has already resolved.
#[test]
fn merge_waits_for_read_lock_that_a_split_left_beyond_the_shard() {
    let numbers = BTreeSet::from([0, 1, 2, 260, 277, 463, 524, 957]);
    let features = Features::draw(2_659_921);
    let has_snapshot_calls = CallKind::ON_SNAPSHOTS.iter().any(|kind| features.call_kinds.contains(kind));
    assert!(!features.serves_unlocked_reads && !has_snapshot_calls, "the seed has changed its scenario");
    assert_eq!(run(2_659_921, Some(numbers)).violation, None);
}

/// The last page of the list covers a single key, so the node serves it as a get.
#[test]
fn list_of_views_has_a_last_shard_of_one_key() {
    assert_eq!(run(1_799_590_155_996, Some(BTreeSet::from([3, 4, 228, 233]))).violation, None);
}

#[test]
fn selecting_all_clients_and_faults_reproduces_the_same_run() {
    let mut hashes = BTreeSet::new();
    for seed in 0..100 {
        let report = run(seed, None);
        assert_eq!(report, run(seed, Some((0..NUMBER_LIMIT).collect())), "seed {seed}");
        hashes.insert(report.hash);
    }
    assert_eq!(hashes.len(), 100);
}

#[test]
fn scenario_without_clients_and_faults_runs_only_its_final_calls() {
    for seed in 0..20 {
        let counts = run(seed, Some(BTreeSet::new())).counts;
        assert!(
            counts["commits"] > 0 && !counts.contains_key("stalls") && counts["snapshots"] == 0,
            "{counts:?}"
        );
    }
}
