//! Detects a memtable that replaces large rows with small ones.
//!
//! A soft delete overwrites a large value with an empty one. A hundred of those take almost no memory, so nothing would
//! make the shard flush, and the old values would keep their disk space. The core cannot tell which rows it has
//! replaced without reading SSTables. If it is possible that they are large, it has a background thread sample them.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use crate::memtable::{Active, Memtable};
use crate::stores::Home;

/// What is known about the rows that a shard's active memtable replaces.
#[derive(Default)]
pub(crate) struct Shrinkage {
    /// The number of rows that the memtable had at the last sample.
    sampled_rows: AtomicU64,
    is_large: AtomicBool,
}

impl Shrinkage {
    /// Forgets the last sample, because the memtable is being flushed.
    pub(crate) fn reset(&self) {
        self.sampled_rows.store(0, Relaxed);
        self.is_large.store(false, Relaxed);
    }
}

/// Returns whether a sample has found that flushing `active` would free much space. Starts another sample if the rows
/// that were added since the last one could change that. Never blocks.
pub(crate) fn frees_much(home: &Arc<Home>, active: &mut Active) -> bool {
    let Some(tree) = home.tree() else { return false };
    let Shrinkage { sampled_rows, is_large } = &tree.shrinkage;
    let rows = active.row_count();
    let bytes = active.row_bytes();
    let tables = tree.tables();
    // Sample again only once the new rows alone could replace a sixteenth of the tree.
    let new_rows = rows.saturating_sub(sampled_rows.load(Relaxed));
    if !is_large.load(Relaxed)
        && tables.may_shrink_much_by(rows, bytes)
        && tables.may_shrink_much_by(4 * new_rows, 0)
    {
        sampled_rows.store(rows, Relaxed);
        let memtable = active.settled().clone();
        let weak = Arc::downgrade(home);
        home.run_later(move || {
            if let Some(home) = weak.upgrade() {
                sample(&home, &memtable);
            }
        });
    }
    is_large.load(Relaxed)
}

fn sample(home: &Home, memtable: &Memtable) {
    let Some(tree) = home.tree() else { return };
    match tree.tables().shrink_much_by(memtable.row_bytes(), |key| memtable.version(key).is_some()) {
        Ok(is_large) => tree.shrinkage.is_large.store(is_large, Relaxed),
        // The tree itself reports files that cannot be read.
        Err(error) => tracing::debug!(%error, "cannot sample the rows that a memtable replaces"),
    }
}
