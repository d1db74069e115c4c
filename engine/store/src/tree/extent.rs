//! [`Extent`]: the part of an SSTable that lies within a key range, similar to a virtual SSTable in Pebble.
//!
//! Runs consist of extents, so a split or a range delete can remove rows from a tree without rewriting any. For
//! example, deleting `[f, m)` from an SSTable that covers `[a, z)` leaves the extents `[a, f)` and `[m, z)`, which
//! share the file. Most extents cover a whole SSTable.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::table::Table;
use crate::format::Keys;
use crate::format::metadata::Size;

/// A sorted run: extents whose key ranges are disjoint and ascending.
pub(super) type Run = Vec<Arc<Extent>>;

pub(super) fn disk_bytes(run: &Run) -> u64 {
    run.iter().map(|extent| extent.size.disk_bytes).sum()
}

/// Whether the extents are disjoint and ascending, as those of every run must be.
pub(super) fn is_sorted(run: &Run) -> bool {
    run.is_sorted_by(|extent, next| extent.keys.end <= next.keys.start)
}

pub(super) struct Extent {
    /// Unique among the node's extents. A cut creates new ids, which is how a running compaction notices it.
    pub(super) id: u64,
    pub(super) table: Arc<Table>,
    /// The range is never empty, but the SSTable may have no rows in it.
    pub(super) keys: Keys,
    /// Exact for a whole SSTable, and otherwise an estimate.
    pub(super) size: Size,
}

impl Extent {
    pub(super) fn new(table: &Arc<Table>, keys: Keys, size: Size) -> Arc<Self> {
        Arc::new(Self {
            id: table.folder.files.next_object_id.fetch_add(1, Relaxed),
            table: table.clone(),
            keys,
            size,
        })
    }

    pub(super) fn whole(table: &Arc<Table>) -> Arc<Self> {
        Self::new(table, table.summary.keys.clone(), table.summary.size)
    }

    pub(super) fn is_whole(&self) -> bool {
        self.keys == self.table.summary.keys
    }

    /// Returns an extent of the same SSTable for `keys`, or `None` if that range is empty. May block on disk I/O.
    pub(super) fn with_keys(self: &Arc<Self>, keys: Keys) -> Option<Arc<Self>> {
        if keys == self.keys {
            return Some(self.clone());
        }
        if keys.is_empty() {
            return None;
        }
        // Fall back to the old size, because a corrupt index must not prevent a split or a delete.
        let size = self.table.size_of(&keys).unwrap_or(self.size);
        Some(Self::new(&self.table, keys, size))
    }
}

/// Returns the intersection of two key ranges.
pub(crate) fn intersection(one: &Keys, other: &Keys) -> Keys {
    (&one.start).max(&other.start).clone()..(&one.end).min(&other.end).clone()
}

/// Returns the items that overlap `keys`. The items' ranges must be disjoint and ascending.
pub(super) fn overlapping_by<'a, T>(all: &'a [T], keys_of: impl Fn(&T) -> &Keys, keys: &Keys) -> &'a [T] {
    let from = &all[all.partition_point(|item| keys_of(item).end <= keys.start)..];
    &from[..from.partition_point(|item| keys_of(item).start < keys.end)]
}

pub(super) fn overlapping<'a>(run: &'a Run, keys: &Keys) -> &'a [Arc<Extent>] {
    overlapping_by(run, |extent| &extent.keys, keys)
}

/// Returns the runs with each extent replaced by the extents that `by` returns for it.
pub(super) fn replace_extents<I: IntoIterator<Item = Arc<Extent>>>(
    runs: &[Run],
    by: impl Fn(&Arc<Extent>) -> I,
) -> Vec<Run> {
    runs.iter().map(|run| run.iter().flat_map(&by).collect()).collect()
}

/// Returns the distinct SSTables of these runs, sorted by number.
pub(super) fn tables_of(runs: &[Run]) -> Vec<Arc<Table>> {
    let mut tables = Vec::from_iter(runs.iter().flatten().map(|extent| extent.table.clone()));
    tables.sort_unstable_by_key(|table| table.number);
    tables.dedup_by_key(|table| table.number);
    tables
}
