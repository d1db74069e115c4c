//! The durable store's implementation of [`StoreInternals`]: reads for transactions, reports of corruption,
//! backpressure and maintenance.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use floe_os::environment;
use floe_raft::Index;
use floe_shard::transaction::with_keys_read;
use floe_shard::{
    Compacting, Estimate, Export, Job, KeyRange, Pressure, StateMachine, StoreInternals, with_batch,
};

use super::LsmStore;
use crate::estimate::estimate;
use crate::memtable::Entry;
use crate::transfer::export::{TreeExport, UnflushedState};
use crate::tree::Tree;
use crate::view::LsmView;

/// A flush of less than this takes longer to sync than to write.
const SMALL_FLUSH_BYTES: u64 = 1 << 20;

impl StoreInternals for LsmStore {
    fn supports_transactions(&self) -> bool {
        true
    }

    fn row_now(&self, key: &[u8]) -> Option<Entry> {
        self.cached_row(key)
    }

    fn version_now(&self, key: &[u8]) -> Option<Option<u64>> {
        self.cached_version(key)
    }

    fn blocks_read(&self) -> u32 {
        self.blocks_read.load(Relaxed)
    }

    fn suits_wal_snapshots(&self) -> bool {
        true
    }

    fn is_flush_small(&self) -> bool {
        self.unflushed_bytes() < environment::limit(SMALL_FLUSH_BYTES)
    }

    fn freeze(&mut self) {
        self.is_frozen = true;
    }

    fn corruption(&self) -> Option<String> {
        self.tree_handle.corruption().or_else(|| self.origin.as_ref()?.corruption()).map(String::from)
    }

    fn io_error(&self) -> Option<String> {
        let mut trees = std::iter::once(&self.tree_handle).chain(&self.origin);
        let at_open = self.open_error.as_deref().cloned();
        at_open.or_else(|| trees.find_map(|tree_handle| self.stores.io_error(tree_handle))).map(String::from)
    }

    fn corruption_count(&self) -> u64 {
        self.stores.health_changes()
    }

    fn preread(&self, command: &[u8]) -> Option<Job> {
        with_keys_read(command, |keys| self.preread_job(keys))
    }

    fn can_apply_despite_corruption(&self, payload: &[u8]) -> bool {
        // A malformed payload is rejected by `check` instead.
        !self.is_flush_stalled() && with_batch(payload, |batch| batch.is_blind()).unwrap_or(true)
    }

    fn must_wait_for_room(&self, _is_leader: bool, _only_deletes: &dyn Fn() -> bool) -> bool {
        self.stores.write_buffer().is_overfull()
    }

    fn exceeds_share(&self) -> bool {
        self.stores.write_buffer().is_exceeded_by(|| self.unflushed_bytes(), || self.is_flush_stalled())
    }

    fn is_among_largest(&self) -> bool {
        self.pressure() == Pressure::None
            || self.stores.write_buffer().is_among_largest(self.unflushed_bytes())
    }

    fn write_pressure(&self) -> u8 {
        let from_memory = self.stores.write_buffer().write_pressure();
        let from_debt = if self.has_urgent_debt { self.tree_handle.debt().write_pressure() } else { 0 };
        from_memory.max(from_debt)
    }

    fn export(&self) -> Option<Arc<dyn Export>> {
        let state =
            UnflushedState { memtables: self.share_unflushed(), range: self.range.clone(), hash: self.hash };
        Some(Arc::new(TreeExport::start(&self.stores, &self.tree_handle, state)?))
    }

    fn size_of(&self, range: KeyRange) -> Estimate {
        // Leave out flushed memtables, whose rows would count twice. The SSTables are captured afterwards, so
        // nothing is missed.
        let sealed = self.sealed.iter().filter(|sealed| !sealed.is_flushed()).cloned().collect();
        let view = LsmView { sealed, ..self.current_view() };
        Box::new(move || Ok(estimate(&view, &range)?))
    }

    fn compact(&mut self, up_to: Index) -> Compacting {
        // A store has no tree before its first flush. Its rows are then in memtables, or in its parent's tree.
        let is_empty = self.published_tables().is_none()
            && self.sealed.is_empty()
            && self.active.get_mut().drained().is_empty();
        if is_empty {
            return Compacting::Done;
        }
        let is_flushed =
            |tree: &&Tree| tree.tables().flushed.as_ref().is_some_and(|flushed| flushed.index >= up_to);
        let Some(tree) = self.tree_handle.tree().filter(is_flushed) else {
            // Report a failure only once, so that the operator's next request tries again.
            if std::mem::take(&mut self.has_failed_flush) {
                return Compacting::Failed("its last flush has failed; see the node's log".into());
            }
            return Compacting::NeedsFlush;
        };
        let is_done = tree.rewrite_up_to(up_to);
        self.stores.compact(&self.tree_handle);
        match is_done {
            Ok(true) => Compacting::Done,
            Ok(false) => Compacting::InProgress,
            Err(error) => Compacting::Failed(error.into()),
        }
    }

    fn prefetch(&mut self) {
        self.active.get_mut().prefetch();
        self.gap_tracker.prefetch();
    }
}
