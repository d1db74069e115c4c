//! Test-only access to the store's internals.

use super::{LsmStore, StagedTree, Staging};
use crate::tree::CompactionStep;

impl LsmStore {
    /// Runs one compaction step on this thread. Returns false if none was run.
    pub(crate) fn compact_now(&self) -> bool {
        self.try_compact().expect("the disk works") == CompactionStep::Done
    }

    pub(crate) fn try_compact(&self) -> Result<CompactionStep, String> {
        let tree = self.tree_handle.tree_or_new(&self.stores)?;
        tree.skip_pauses();
        Ok(tree.compact()?)
    }

    /// Returns the numbers of the store's SSTables.
    pub(crate) fn table_numbers(&self) -> std::collections::BTreeSet<u64> {
        self.tree_handle.tables().map_or_else(Default::default, |tables| tables.numbers().collect())
    }

    pub(crate) fn is_rewrite_due(&self) -> bool {
        self.tree_handle.tree_or_new(&self.stores).expect("the disk works").is_rewrite_due()
    }

    /// Runs all compactions that are due.
    pub(crate) fn settle(&self) {
        while self.compact_now() {}
    }

    /// Searches for gaps on this thread.
    pub(crate) fn search_gaps_now(&self) {
        self.gap_tracker.tombstone_scanner().search_gaps().expect("the disk works");
    }

    pub(crate) fn stage_in_batches_of(&mut self, bytes: usize) -> Staging {
        let tree = StagedTree::new(&self.stores, &self.tree_handle);
        self.staged = Some(tree.clone());
        Staging::new(tree).in_batches_of(bytes)
    }

    pub(crate) fn table_runs(&self) -> usize {
        self.tree_handle.tables().map_or(0, |tables| tables.runs())
    }
}
