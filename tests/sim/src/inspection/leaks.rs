//! Checks that no node has an orphaned file at the end of a run. Only these files may exist:
//!
//! | files | what is allowed |
//! |---|---|
//! | `node.floe` | the boot record, and a leftover `node.floe.new` from an attempt to replace it |
//! | `progress.floe` | the progress file, and `progress.floe.new`, which reserves space for the next start |
//! | `wal/` | the segments that a core's WAL needs or will use, including spares |
//! | `dump/` | each replica's newest snapshot, unless that is in the WAL |
//! | trees | the trees that those snapshots name, if the state machines have files |
//!
//! The WAL streams of other core counts may also remain while the boot record names them. That ends soon after a
//! start, unless the peers reject the node before it has decided its bootstrap stage.
//!
//! Everything else must disappear within [`TIMEOUT_NS`], by which time any work in progress has ended. A file may
//! be left behind only after disk errors, and only until the next start, so such a node is restarted once more.
//!
//! A leader also keeps the snapshot of an interrupted transfer, so that the follower can resume. If some member never
//! returns, the check therefore waits until such snapshots have expired. Likewise, the view of an abandoned scan keeps
//! a tree of the real store until that view expires.

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::fault::wipe::Wipes;
use crate::world::World;
use crate::world::clock::{MS, SEC};
use crate::world::disk::Crash;
use crate::world::machine::{Machine, tree_of};
use crate::world::node::{Node, Process};
use floe_core::boot_record::{BootRecord, StreamSet, stream_name};
use floe_core::views::held_views::HELD_NS_MAX;
use floe_core::worker::snapshots::snapshot_path;
use floe_raft::Nanos;
use std::collections::BTreeSet;

/// How long orphaned files may exist.
const TIMEOUT_NS: Nanos = 10 * SEC;
/// How long a leader keeps the snapshot of an interrupted transfer.
const RESUMABLE_NS: Nanos = 600 * SEC;
/// The time between two checks.
const POLL_INTERVAL_NS: Nanos = 50 * MS;

impl Cluster {
    /// Checks that no orphaned file is left on any node's disk.
    ///
    /// # Errors
    /// Returns a violation that lists the orphaned files.
    pub(crate) fn require_no_leaks(&mut self) -> Result<(), Violation> {
        if self.wait_for_no_leaks()?.is_empty() {
            return Ok(());
        }
        for node in 0..self.world.nodes.len() {
            let saw_disk_errors =
                |process: &Process| self.world.nodes[node].disk.errors > process.disk_errors_before;
            if self.world.nodes[node].process.as_ref().is_some_and(saw_disk_errors) {
                self.world.end_node(&mut self.checkers, node, Crash::Process);
                self.start_node(node);
            }
        }
        self.wait_until_started()?;
        let mut orphans = self.wait_for_no_leaks()?;
        if !orphans.is_empty()
            && (has_absent_member(&self.world, &self.wipes) || self.world.plan.machine == Machine::RealStore)
        {
            self.run_for(if has_absent_member(&self.world, &self.wipes) {
                RESUMABLE_NS
            } else {
                HELD_NS_MAX
            })?;
            orphans = self.wait_for_no_leaks()?;
        }
        orphans.is_empty().ok_or_else(|| Violation::new("leak", orphans.join("\n")))
    }

    /// Waits for the orphaned files to disappear, and returns those that remain.
    fn wait_for_no_leaks(&mut self) -> Result<Vec<String>, Violation> {
        let end = self.now() + TIMEOUT_NS;
        loop {
            self.transactions.drop_checkpoints(&self.world);
            let orphans: Vec<String> = self.world.nodes.iter().flat_map(orphaned_files_on).collect();
            if orphans.is_empty() || self.now() >= end {
                return Ok(orphans);
            }
            self.run_for(POLL_INTERVAL_NS)?;
        }
    }
}

/// Whether some node or replica is permanently lost.
fn has_absent_member(world: &World, wipes: &Wipes) -> bool {
    world.nodes.iter().any(|node| node.is_retired)
        || world
            .shards
            .iter()
            .filter_map(|descriptor| world.newest_descriptor(descriptor.shard))
            .any(|descriptor| wipes.has_lost_member(descriptor))
}

/// Returns the files on a running node that nothing refers to.
fn orphaned_files_on(node: &Node) -> Vec<String> {
    if !node.is_started() {
        return Vec::new();
    }
    let Some(process) = &node.process else { return Vec::new() };
    let mut referenced: BTreeSet<String> =
        ["node.floe", "node.floe.new", "progress.floe", "progress.floe.new"].map(str::to_owned).into();
    let mut trees = BTreeSet::new();
    for core in &process.cores {
        referenced.extend(core.worker.log_files().iter().map(|path| path.to_string()));
        for status in core.worker.statuses().into_iter().flatten() {
            let snapshot = snapshot_path(status.shard, status.replica, status.generation).to_string();
            trees.extend(node.disk.snapshot(&snapshot).and_then(|snapshot| tree_of(&snapshot)));
            referenced.insert(snapshot);
        }
    }
    let old = old_streams(node);
    let is_old = |path: &String| old.iter().any(|dir| path.starts_with(dir));
    let files = node.disk.listing().into_iter().map(|(path, _)| path);
    let files = files.filter(|path| !referenced.contains(path) && !is_old(path));
    let existing = node.disk.machine_files.trees().into_iter().chain(node.disk.store_files.trees());
    let unreferenced = existing.filter(|tree| !trees.contains(tree));
    let orphans = files.chain(unreferenced.map(|tree| format!("tree {tree}")));
    orphans.map(|file| format!("{}: {file}", node.id)).collect()
}

/// Returns the directories of the old WAL streams that a node still needs because its bootstrap stage is undecided.
fn old_streams(node: &Node) -> Vec<String> {
    let record = node.disk.content("node.floe").and_then(|bytes| BootRecord::decode(&bytes).ok());
    let Some(record) = record.filter(|record| record.stage.is_undecided()) else { return Vec::new() };
    let streams = record.old_sets().iter().flat_map(StreamSet::ids);
    streams.map(|stream| format!("wal/{}/", stream_name(stream))).collect()
}
