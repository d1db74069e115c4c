//! Runs the product's offline checks, `floe wal` and `floe salvage`, on the directory of a node that is about to start.
//!
//! They must report a loss only if a fault has caused one. A salvage that drops rows runs on a copy of the store, which
//! must be intact afterwards.

use crate::checker::Violation;
use crate::world::World;
use crate::world::disk::Disk;
use crate::world::machine::Machine;
use bytes::Bytes;
use floe_checker::random::Random;
use floe_core::worker::snapshots::snapshot_path;
use floe_os::vfs::DataPath;
use floe_shard::open_snapshot;
use floe_wal::disk::{DiskCall, DiskError};
use floe_wal::{Survey, survey_streams};
use std::collections::BTreeMap;

/// The percentage of starts that are preceded by the checks, unless the disk is known to be corrupt.
const INSPECTED_PERCENT: u64 = 20;

pub(crate) fn inspect_offline(world: &mut World, node: usize) {
    let disk = &mut world.nodes[node].disk;
    let is_corrupted = disk.is_corrupted() || disk.has_lost_files;
    if world.plan.machine != Machine::RealStore || !is_corrupted && !world.random.percent(INSPECTED_PERCENT) {
        return;
    }
    let inspected = inspect(disk, is_corrupted, world.random.fork());
    world.stores.forget_pools();
    if let Err(detail) = inspected {
        world.record_violation(Violation::new("offline check", format!("node {}: {detail}", node + 1)));
    }
}

fn inspect(disk: &mut Disk, is_corrupted: bool, random: Random) -> Result<(), String> {
    let surveys = survey_wal(disk).map_err(|error| error.message)?;
    if let Some(survey) = surveys.iter().find(|survey| !survey.is_sound() && !is_corrupted) {
        return Err(format!("an intact WAL has the findings {:?}", survey.findings));
    }
    let copy = DataPath::root_on(disk.store_files.copy().mount(random), "copy".as_ref());
    let mut replicas = Vec::from_iter(
        surveys.iter().flat_map(|survey| survey.shards.values().map(move |state| (survey, state))),
    );
    // After the number of cores has changed, several streams have the same shard.
    replicas.sort_by_key(|(_, state)| (state.replica, state.home_epoch));
    let newest = BTreeMap::from_iter(replicas.into_iter().map(|replica| (replica.1.shard, replica)));
    for (shard, (survey, state)) in newest {
        let in_file = || disk.content(&snapshot_path(shard, state.replica, state.generation));
        if let Some(Ok((_, body))) =
            survey.snapshots.get(&shard).cloned().or_else(in_file).map(|snapshot| open_snapshot(&snapshot))
        {
            salvage(&copy, &body, is_corrupted)?;
        }
    }
    Ok(())
}

fn survey_wal(disk: &mut Disk) -> Result<Vec<Survey>, DiskError> {
    let Some((record, progress)) = disk.progress() else { return Ok(Vec::new()) };
    disk.with_data_directory(|_, executor| {
        let mut read_only = |call: &DiskCall| {
            executor.execute(match call {
                DiskCall::List { dir } => DiskCall::List { dir: dir.clone() },
                &DiskCall::Read { ref path, offset, len } => {
                    DiskCall::Read { path: path.clone(), offset, len }
                }
                other => panic!("a survey makes the call {other:?}"),
            })
        };
        survey_streams(progress.streams(&record), record.store_uuid, &mut read_only)
    })
}

fn salvage(dir: &DataPath, snapshot: &Bytes, is_corrupted: bool) -> Result<(), String> {
    let found = match floe_store::salvage(dir, snapshot, true) {
        // A tree without a table list cannot be salvaged.
        Err(_) if is_corrupted => return Ok(()),
        found => found?,
    };
    if found.errors.is_empty() {
        return Ok(());
    } else if !is_corrupted {
        return Err(format!("an intact tree has the errors {:?}", found.errors));
    }
    match floe_store::salvage(dir, snapshot, false) {
        Ok(left) if left.errors.is_empty() => Ok(()),
        left => Err(format!("after a salvage of {found:?}, the tree has {left:?}")),
    }
}
