//! The fault that deletes or empties a file or a subdirectory while its node is down, as an operator's mistake or a
//! repair of the file system would.
//!
//! The node may then refuse to start, or report a corrupt replica and get it repaired. It must not carry on as if it
//! had never had the data, which the checker of crash recovery would notice.
//!
//! A single segment of the WAL is never struck. Without its newest segment a WAL looks like one that ended earlier, and
//! Floe does not promise to detect that.

use crate::cluster::Cluster;
use crate::disk::Crash;
use crate::plan::FaultKind;
use floe_raft::Nanos;
use std::collections::BTreeSet;
use std::path::Path;

impl Cluster {
    pub(super) fn lose_files(&mut self, node: usize, down: Nanos) {
        // A node whose bootstrap has not ended cannot tell lost files from those that it has yet to create.
        if self.nodes[node].is_condemned || !self.nodes[node].disk.has_settled() {
            return;
        }
        self.count_fault(FaultKind::LostFiles, node);
        self.damaged.insert(node);
        let crash = *self.random.pick(&[Crash::Process, Crash::Power]);
        self.crash_node(node, crash, down);

        let disk = &mut self.nodes[node].disk;
        let paths = match self.random.percent(50) {
            true => disk.store_files.paths(),
            false => with_directories(disk.listing().iter().map(|(path, _)| path)),
        };
        let paths = Vec::from_iter(paths.into_iter().filter(|path| Path::new(path).extension().is_none()));
        let Some(path) = paths.get(self.random.index(paths.len().max(1))) else { return };
        let is_emptied = self.random.percent(50);
        disk.lose_files(path, is_emptied);

        let verb = if is_emptied { "emptied" } else { "deleted" };
        self.trace
            .note(self.queue.now(), &[41, node as u64], || format!("{path} of node {} is {verb}", node + 1));
    }
}

fn with_directories<'a>(files: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
    let paths = files.flat_map(|file| Path::new(file).ancestors()).filter(|path| path.parent().is_some());
    paths.map(|path| path.display().to_string()).collect()
}
