//! Runs seeds whose whole plan is random. Some seeds are fixed, so that runs before and after a change can be
//! compared, and others are new each time. `FLOE_SIM_SEEDS` sets the number of each kind.

use floe_sim::plan::RunPlan;
use floe_sim::run::{Report, run};

/// Runs a seed with fewer operations than the `sim` binary uses, because many short runs find more bugs than a few
/// long ones.
fn run_seed(seed: u64) -> Report {
    let mut plan = RunPlan::draw(seed);
    plan.configure(None, None);
    plan.load.operations = 500;
    run(plan)
}

fn budget() -> u64 {
    std::env::var("FLOE_SIM_SEEDS").ok().and_then(|count| count.parse().ok()).unwrap_or(4)
}

fn passes(plan: RunPlan) {
    let Report { seed, failure, .. } = run(plan);
    assert!(failure.is_none(), "seed {seed}: {failure:#?}");
}

fn all_pass(seeds: impl Iterator<Item = u64>) {
    let failed: Vec<Report> = seeds.map(run_seed).filter(|report| report.failure.is_some()).collect();
    let failures: Vec<_> = failed.iter().map(|report| (report.seed, &report.failure)).collect();
    assert!(failures.is_empty(), "replay with `cargo run -p floe-sim -- --ops 500 --seed N`: {failures:#?}");
}

#[test]
fn same_seed_same_hash() {
    for seed in [1, 2, 3, 50] {
        let first = run_seed(seed);
        let second = run_seed(seed);
        assert_eq!(first.hash, second.hash, "seed {seed}");
        assert_eq!(first.operations, second.operations, "seed {seed}");
    }
    assert_ne!(run_seed(1).hash, run_seed(2).hash);
}

#[test]
fn fixed_seeds_pass() {
    all_pass(1_000..1_000 + budget());
}

#[test]
fn seeds_with_splits_reach_session_expiry_and_full_session_tables() {
    let mut found = floe_sim::record::rare_events::RareEvents::default();
    for seed in 0..20 {
        let mut plan = RunPlan::draw(seed);
        plan.add_splits();
        plan.configure(None, None);
        plan.load.operations = 500;
        let report = run(plan);
        assert_eq!(report.failure, None, "replay with `sim --splits --ops 500 --seed {seed}`");
        found += report.found;
        if found.expiries > 0 && found.rejected_by_session_table > 0 {
            return;
        }
    }
    panic!("{found:?}");
}

#[test]
fn seeds_with_transactions_commit_recover_and_repeat_exactly() {
    let mut found = floe_sim::record::rare_events::RareEvents::default();
    // Seeds 1, 4 and 7 have watches and expiry.
    for seed in [1, 4, 7, 2, 3] {
        let mut plan = RunPlan::draw(seed);
        plan.add_transactions();
        plan.configure(None, None);
        let report = run(plan.clone());
        assert_eq!(report.failure, None, "replay with `sim --transactions --seed {seed}`");
        if seed == 1 {
            assert_eq!(run(plan).hash, report.hash, "seed {seed}");
        }
        found += report.found;
        let has_transactions = found.commits > 50 && found.snapshots > 0 && found.overdue_parts > 0;
        let calls = found.snapshot_calls;
        let counts = [calls.successes_on_snapshots, calls.widenings, calls.shared_snapshots, calls.conflicts];
        let has_snapshot_calls = !counts.contains(&0);
        if has_transactions && has_snapshot_calls && found.events > 50 && found.expired_rows > 0 {
            return;
        }
    }
    panic!("{found:?}");
}

#[test]
fn some_seeds_start_replicas_from_checkpoints() {
    let restores = |seed| {
        let mut plan = RunPlan::draw(seed);
        plan.configure(None, None);
        let report = run(plan);
        assert_eq!(report.failure, None, "replay with `sim --seed {seed}`");
        report.found.checkpoints > 0
    };
    assert!((1..200).step_by(2).any(restores));
}

#[test]
fn fresh_seeds_pass() {
    let clock = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let first = clock.expect("the clock is past 1970").as_millis() as u64;
    println!("fresh seeds {first}..{}", first + budget());
    all_pass(first..first + budget());
}

/// Replay with `sim --spoil --ops 700 --seed N`.
#[test]
fn corrupt_replicas_are_repaired_amid_other_faults() {
    for seed in 0..budget() {
        let mut plan = RunPlan::draw(seed);
        plan.configure(None, None);
        plan.load.operations = 700;
        plan.corrupts_replicas = true;
        passes(plan);
    }
}

#[test]
fn shard_that_shrinks_to_its_corrupt_voter_recovers() {
    passes_with_corruption(1_798_626_384_475);
}

#[test]
fn no_disk_error_stops_a_node_after_healing() {
    passes_with_corruption(1_798_626_384_808);
}

fn passes_with_corruption(seed: u64) {
    passes(RunPlan { corrupts_replicas: true, ..RunPlan::draw(seed) });
}

/// A claim may arrive after the same call's `Leave`, which should have released it. It must not make the next attempt
/// fail.
#[test]
fn conflicting_transactions_commit_despite_reordered_requests() {
    passes_with_merges(1_798_554_764_194);
}

/// A node that is still starting drops the tasks of its cores.
#[test]
fn rows_expire_although_an_expiry_task_is_dropped() {
    passes(plan_with_transactions(1_798_596_019_015));
}

#[test]
fn replica_removed_during_a_merge_takes_no_more_turns() {
    passes_with_merges(1_798_603_341_334);
}

#[test]
fn rows_expire_in_a_cluster_that_lost_a_founder_at_its_start() {
    passes_with_merges(1_798_603_341_121);
}

/// If those rows were not stored, the next placement driver would list a voter that an evicted node has lost, and the
/// node would create it again.
#[test]
fn shard_directory_rows_are_stored_although_a_turn_is_full() {
    let mut plan = RunPlan::draw(1_798_633_076_456);
    plan.add_splits();
    passes(plan);
}

#[test]
fn support_lapse_trial_waits_for_reads_in_flight() {
    passes(RunPlan::draw(1_798_636_198_436));
}

#[test]
fn removed_voter_may_remain_without_a_placement_driver() {
    passes(RunPlan::draw(1_798_674_821_130));
}

/// The network duplicates an old rejection, which arrives after the leader has been idle.
#[test]
fn an_old_rejection_is_not_reported_as_lost_entries() {
    let mut plan = RunPlan::draw(1_798_699_260_704);
    plan.load.operations = 500;
    passes(plan);
}

/// Two of three replicas lose their state while the third lags behind them.
#[test]
fn a_shard_with_a_corrupt_majority_returns_once_one_replica_is_restored() {
    passes_combined(1_798_900_000_025);
}

/// The only survivor has missed the end of a merge, and the writes after it.
#[test]
fn a_watch_reloads_the_rows_of_a_shard_that_is_recovered_frozen() {
    passes_combined(1_798_900_000_290);
}

/// The last read of a slow operation times out, so its optimistic lock stays until it expires.
#[test]
fn lock_of_a_read_that_timed_out_expires() {
    passes_with_merges(1_799_101_282_000);
}

/// A node stays down after its upgrade, so the run does not wait until the other nodes have caught up.
#[test]
fn no_trial_runs_in_a_cluster_that_is_not_known_to_be_quiet() {
    passes_as_shipped(1_799_128_895_543);
}

/// All three nodes are down for a moment, while the operator is giving a wiped node its replicas back.
#[test]
fn readmission_continues_after_all_nodes_were_down() {
    passes_as_shipped(1_799_128_895_700);
}

/// After a change of its core count, a node finds the disk full when it rewrites its boot record. Then it loses files.
#[test]
fn node_that_has_not_settled_keeps_its_votes_when_it_loses_files() {
    passes_as_shipped(1_799_128_897_205);
}

/// The corrupt replica has the longest log. The next longest has an uncommitted change that leaves only two voters.
#[test]
fn shard_that_loses_one_of_its_two_future_voters_returns_once_that_is_restored() {
    let mut plan = RunPlan { corrupts_replicas: true, ..RunPlan::draw(1_799_128_893_967) };
    plan.configure(None, None);
    passes(plan);
}

/// A node still holds a snapshot whose release was lost, and has no budget for a second one.
#[test]
fn renewed_snapshot_does_not_compete_with_an_abandoned_one() {
    passes_combined_as_shipped(1_799_128_893_263);
}

/// Only the lost nodes have absorbed a frozen shard and written to its keys. The frozen shard has kept its majority,
/// so the recovery gives it no order, but the plan must list it.
#[test]
fn recovery_rolls_back_a_merge_that_only_the_lost_nodes_had_finished() {
    passes_combined_as_shipped(1_799_128_893_625);
}

/// A crash has left a partial WAL segment. On a full disk, the node tries to reuse it, but the rename fails too.
#[test]
fn new_segment_does_not_take_the_length_of_a_partial_file() {
    passes_with_transactions_as_shipped(1_799_171_561_001);
}

/// A snapshot that is alone in its frame also takes a parity block. Unless that is counted, the rewritten snapshots
/// make the log look too long, and an idle WAL rewrites them forever.
#[test]
fn idle_wal_stops_rewriting_its_snapshots() {
    passes_with_transactions_as_shipped(7010);
}

fn passes_as_shipped(seed: u64) {
    let mut plan = RunPlan::draw(seed);
    plan.configure(None, None);
    passes(plan);
}

fn passes_with_transactions_as_shipped(seed: u64) {
    let mut plan = RunPlan::draw(seed);
    plan.add_transactions();
    plan.configure(None, None);
    passes(plan);
}

fn passes_combined_as_shipped(seed: u64) {
    let mut plan = RunPlan::draw(seed);
    plan.add_transactions();
    plan.add_merges();
    plan.combine_all_features();
    plan.configure(None, None);
    passes(plan);
}

/// The seeds of these scenarios were found without the calls on snapshots, which would change their runs.
fn plan_with_transactions(seed: u64) -> RunPlan {
    let mut plan = RunPlan::draw(seed);
    plan.add_transactions();
    plan.load.has_snapshot_calls = false;
    plan
}

fn passes_combined(seed: u64) {
    let mut plan = plan_with_transactions(seed);
    plan.add_merges();
    plan.combine_all_features();
    passes(plan);
}

fn passes_with_merges(seed: u64) {
    let mut plan = plan_with_transactions(seed);
    plan.add_merges();
    passes(plan);
}
