//! [`Extent`]: the rows of a table within some keys. Runs consist of extents, so a split or a range delete takes rows
//! out of a tree without writing any. Most extents are whole tables.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::table::Table;
use crate::format::Keys;
use crate::format::metadata::Size;

/// Extents that are disjoint and ascend.
pub(super) type Run = Vec<Arc<Extent>>;

pub(super) struct Extent {
    /// No other extent of the node has it.
    pub(super) id: u64,
    pub(super) table: Arc<Table>,
    /// Not empty, though the table may have none of them.
    pub(super) keys: Keys,
    /// An estimate, unless the extent is whole.
    pub(super) size: Size,
}

impl Extent {
    pub(super) fn new(table: &Arc<Table>, keys: Keys, size: Size) -> Arc<Self> {
        Arc::new(Self {
            id: table.folder.files.next_id.fetch_add(1, Relaxed),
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

    /// The extent of the same table with these keys; `None` if they are none. May wait for the disk.
    pub(super) fn with(self: &Arc<Self>, keys: Keys) -> Option<Arc<Self>> {
        if keys == self.keys {
            return Some(self.clone());
        }
        // A damaged index must keep no shard from splitting or deleting.
        let size = (!keys.is_empty()).then(|| self.table.size_of(&keys).unwrap_or(self.size))?;
        Some(Self::new(&self.table, keys, size))
    }
}

/// The keys that lie in both.
pub(crate) fn common(one: &Keys, other: &Keys) -> Keys {
    (&one.start).max(&other.start).clone()..(&one.end).min(&other.end).clone()
}

/// Those of some disjoint and ascending things that have some of these keys.
pub(super) fn overlapping_by<'a, T>(all: &'a [T], keys_of: impl Fn(&T) -> &Keys, keys: &Keys) -> &'a [T] {
    let from = &all[all.partition_point(|it| keys_of(it).end <= keys.start)..];
    &from[..from.partition_point(|it| keys_of(it).start < keys.end)]
}

pub(super) fn overlapping<'a>(run: &'a Run, keys: &Keys) -> &'a [Arc<Extent>] {
    overlapping_by(run, |extent| &extent.keys, keys)
}

/// The runs with each extent replaced by any number of others.
pub(super) fn replaced<I: IntoIterator<Item = Arc<Extent>>>(
    runs: &[Run],
    by: impl Fn(&Arc<Extent>) -> I,
) -> Vec<Run> {
    runs.iter().map(|run| run.iter().flat_map(&by).collect()).collect()
}

/// The runs without some of their extents.
pub(super) fn without(runs: &[Run], goes: impl Fn(&Extent) -> bool) -> Vec<Run> {
    replaced(runs, |extent| (!goes(extent)).then(|| extent.clone()))
}

/// The tables of some runs, each once, by their numbers.
pub(super) fn tables_of(runs: &[Run]) -> Vec<Arc<Table>> {
    let mut tables = Vec::from_iter(runs.iter().flatten().map(|extent| extent.table.clone()));
    tables.sort_unstable_by_key(|table| table.number);
    tables.dedup_by_key(|table| table.number);
    tables
}
