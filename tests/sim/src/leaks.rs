//! At the end of a run every file on a node's disk is there for a reason.
//!
//! ```text
//! node.floe   the boot record; beside it perhaps what an attempt to replace it has left, under a fixed name
//! wal/        what a core's log needs or is going to use, spares included; streams of other core counts as long as
//!             the boot record names them: that ends soon, unless peers refuse the node before it has decided its stage
//! dump/       what a replica names as its newest snapshot
//! trees       what such a snapshot names, if the state machines have files
//! ```
//! All else must go within [`PATIENCE_NS`]: whatever is still under way ends by then. Only where the disk has refused
//! calls may something be left, and no longer than until the next start: such a node is started once more.

use crate::checker::Violation;
use crate::clock::{MS, SEC};
use crate::cluster::Cluster;
use crate::disk::Crash;
use crate::machine::tree_of;
use crate::node::{Node, Process};
use floe_core::boot_record::{BootRecord, StreamSet, stream_name};
use floe_core::worker::snapshots::snapshot_path;
use floe_raft::Nanos;
use std::collections::BTreeSet;

/// How long files may be there that nothing names.
const PATIENCE_NS: Nanos = 10 * SEC;
/// Time between two looks at them.
const LOOK_EVERY_NS: Nanos = 50 * MS;

impl Cluster {
    /// Demands that nothing is left on the nodes' disks.
    ///
    /// # Errors
    /// Files that nothing names.
    pub(crate) fn demand_no_leaks(&mut self) -> Result<(), Violation> {
        if self.wait_for_no_leaks()?.is_empty() {
            return Ok(());
        }
        for node in 0..self.nodes.len() {
            let has_refused = |process: &Process| self.nodes[node].disk.errors > process.disk_errors_before;
            if self.nodes[node].process.as_ref().is_some_and(has_refused) {
                self.end_node(node, Crash::Process);
                self.start_node(node);
            }
        }
        self.wait_until_started()?;
        let left = self.wait_for_no_leaks()?;
        if left.is_empty() { Ok(()) } else { Err(Violation::new("leak", left.join("\n"))) }
    }

    /// What is left after a while.
    fn wait_for_no_leaks(&mut self) -> Result<Vec<String>, Violation> {
        let end = self.now() + PATIENCE_NS;
        loop {
            let left: Vec<String> = self.nodes.iter().flat_map(left_on).collect();
            if left.is_empty() || self.now() >= end {
                return Ok(left);
            }
            self.run_for(LOOK_EVERY_NS)?;
        }
    }
}

/// Files that nothing on a running node names.
fn left_on(node: &Node) -> Vec<String> {
    let Some(process) = node.process.as_ref().filter(|_| node.is_started()) else { return Vec::new() };
    let mut named: BTreeSet<String> = ["node.floe", "node.floe.new"].map(str::to_owned).into();
    let mut trees = BTreeSet::new();
    for core in &process.cores {
        named.extend(core.worker.log_files().iter().map(|path| path.to_string()));
        for status in core.worker.statuses().into_iter().flatten() {
            let snapshot = snapshot_path(status.shard, status.replica, status.generation).to_string();
            trees.extend(node.disk.content(&snapshot).and_then(|snapshot| tree_of(&snapshot)));
            named.insert(snapshot);
        }
    }
    let old = old_streams(node);
    let is_old = |path: &String| old.iter().any(|dir| path.starts_with(dir));
    let files = node.disk.listing().into_iter().map(|(path, _)| path);
    let files = files.filter(|path| !named.contains(path) && !is_old(path));
    let unnamed = node.disk.machine_files.trees().into_iter().filter(|tree| !trees.contains(tree));
    let left = files.chain(unnamed.map(|tree| format!("tree {tree}")));
    left.map(|file| format!("{}: {file}", node.id)).collect()
}

/// Directories of streams that a node which hasn't decided its stage still needs.
fn old_streams(node: &Node) -> Vec<String> {
    let record = node.disk.content("node.floe").and_then(|bytes| BootRecord::decode(&bytes).ok());
    let Some(record) = record.filter(|record| record.stage.is_open()) else { return Vec::new() };
    let streams = record.old_sets().iter().flat_map(StreamSet::ids);
    streams.map(|stream| format!("wal/{}/", stream_name(stream))).collect()
}
