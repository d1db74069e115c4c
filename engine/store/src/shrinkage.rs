//! Detects a memtable that deletes much of its tree, or replaces large rows with small ones.
//!
//! A soft delete overwrites a large value with an empty one. A hundred of those take almost no memory, so nothing would
//! make the shard flush, and the old values would keep their disk space. The core cannot tell which rows it has
//! replaced without reading SSTables. If it is possible that they are large, it has a background thread draw a sample
//! of the tree's keys, and then looks for those in the memtable.
//!
//! Deletes need no sample if they would free much even with rows of the mean size. Assuming the largest size instead
//! would make a few deletes flush any shard that has one large row.
//!
//! The sample stays valid until a flush or a compaction changes the tree. So however many rows are written until then,
//! they cause at most one sample, and each tree has at most one task in the background thread's queue.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::memtable::ActiveMemtable;
use crate::stores::TreeHandle;
use crate::tree::{RowSize, Tables, stored_keys_of_range};

/// A memtable with more deleted ranges than this is assumed to free much space, because estimating them would stall
/// the core.
const RANGES_MAX: usize = 256;

/// A tree's sample, for comparing with its shard's active memtable.
#[derive(Default)]
pub(crate) struct Shrinkage(Mutex<ShrinkageState>);

#[derive(Default)]
struct ShrinkageState {
    is_sampling: bool,
    /// The version of the tree that was sampled, and keys that each stand for an equal share of its bytes.
    sample: Option<(Weak<Tables>, Vec<Vec<u8>>)>,
}

impl Shrinkage {
    /// Frees the sample, because a flush is about to change the tree.
    pub(crate) fn reset(&self) {
        self.0.lock().sample = None;
    }
}

/// Returns whether flushing `active` would free much space. If only a sample can tell and there is none, it
/// requests one for a later call. Never waits for the disk.
pub(crate) fn frees_much(tree_handle: &Arc<TreeHandle>, active: &mut ActiveMemtable) -> bool {
    let Some(tree) = tree_handle.tree() else { return false };
    let tables = tree.tables();
    let (tombstones, ranges) = active.deletions();
    if ranges.len() > RANGES_MAX {
        return true;
    }
    let ranges = Vec::from_iter(ranges.to_vec().iter().map(stored_keys_of_range));
    if tables.frees_much_by(tombstones, &ranges, RowSize::Mean) {
        return true;
    }
    let bytes = active.row_bytes();
    let may_delete_much = tables.frees_much_by(tombstones, &ranges, RowSize::Largest);
    if !may_delete_much && !tables.may_shrink_much_by(active.row_count(), bytes) {
        return false;
    }

    let mut state = tree.shrinkage.0.lock();
    if let Some((sampled, keys)) = &state.sample
        && sampled.as_ptr() == Arc::as_ptr(&tables)
    {
        let memtable = active.drained();
        let replaced = Vec::from_iter(keys.iter().filter_map(|key| memtable.version(key)));
        let deleted = replaced.iter().filter(|version| version.is_none()).count();
        return may_delete_much && tables.frees_much_by_sample(deleted, keys.len())
            || tables.shrink_much_by(bytes, replaced.len(), keys.len());
    }
    if !state.is_sampling {
        #[cfg(test)]
        SAMPLES_REQUESTED.set(SAMPLES_REQUESTED.get() + 1);
        let weak = Arc::downgrade(tree_handle);
        state.is_sampling = tree_handle.run_later(move || {
            if let Some(tree_handle) = weak.upgrade() {
                sample(&tree_handle);
            }
        });
    }
    false
}

fn sample(tree_handle: &TreeHandle) {
    let Some(tree) = tree_handle.tree() else { return };
    let tables = tree.tables();
    // The tree itself reports files that cannot be read.
    let keys =
        tables.sample_keys().inspect_err(|error| tracing::debug!(%error, "cannot sample a tree's keys"));
    let sample = keys.ok().map(|keys| (Arc::downgrade(&tables), keys));
    *tree.shrinkage.0.lock() = ShrinkageState { is_sampling: false, sample };
}

#[cfg(test)]
thread_local!(pub(crate) static SAMPLES_REQUESTED: std::cell::Cell<u64> = const { std::cell::Cell::new(0) });
