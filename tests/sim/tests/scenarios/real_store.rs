//! Seeds that run the real durable store.

use floe_sim::plan::RunPlan;
use floe_sim::record::rare_events::RareEvents;
use floe_sim::run::run;
use floe_sim::world::machine::Machine;

#[test]
fn seeds_compact_transfer_and_restore_trees() {
    let mut found = RareEvents::default();
    for seed in (1..200).step_by(4) {
        let mut plan = RunPlan::draw(seed);
        plan.configure(Some(true), Some(true));
        if plan.machine != Machine::RealStore {
            continue;
        }
        let report = run(plan);
        assert_eq!(report.failure, None, "seed {seed}");
        found += report.found;
        if found.compacted_bytes > 0 && found.installs > 0 && found.checkpoints > 0 {
            return;
        }
    }
    panic!("{found:?}");
}

/// The node changes its number of cores, and then destroys a replica before the old streams are removed.
#[test]
fn salvage_ignores_a_destroyed_replica_in_an_old_stream() {
    let mut plan = RunPlan::draw(2183);
    plan.configure(None, Some(true));
    assert_eq!(run(plan).failure, None);
}

/// A crash leaves a checkpoint of an earlier backup behind, whose file has the lowest name. Its tree must go too.
#[test]
fn restart_keeps_the_checkpoints_of_the_newest_backup() {
    let mut plan = RunPlan::draw(12011);
    plan.add_transactions();
    plan.load.has_snapshot_calls = false;
    plan.configure(None, None);
    assert_eq!(run(plan).failure, None);
}

/// The sync that should make the new directory `dump` durable fails, and the next snapshot finds the directory.
#[test]
fn snapshot_survives_power_cut_after_failed_sync_of_its_directory() {
    let mut plan = RunPlan::draw(26010);
    plan.configure(None, Some(true));
    assert_eq!(run(plan).failure, None);
}

/// Two leaders hold 10 MB of uncommitted entries, more than their followers' small WALs may take. The followers then
/// accept one append per round trip, which is slow but must not stop.
#[test]
fn uncommitted_backlog_larger_than_the_wal_limit_is_replicated() {
    let mut plan = RunPlan::draw(21941);
    plan.configure(None, Some(true));
    assert_eq!(run(plan).failure, None);
}

/// A power failure gives a downloaded SSTable its temporary name back after it was installed. The next transfer finds
/// it under that name, and the power fails again.
#[test]
fn resumed_download_does_not_truncate_an_installed_table() {
    let mut plan = RunPlan::draw(1_799_369_174_933);
    plan.configure(None, None);
    assert_eq!(run(plan).failure, None);
}
