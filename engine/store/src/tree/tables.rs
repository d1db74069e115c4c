//! [`Tables`]: one version of a tree, and what it tells without reading rows.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use floe_shard::StoredKey;

use super::files::Reach;
use super::folder::Folder;
use super::halves::Kept;
use super::table::{Size, Table};
use super::{META_KEY, RUNS_MAX, users};
use crate::memtable::{Range, covering};
use crate::ranges::Ranges;

/// Runs of a damaged tree, which takes no new writes beyond [`RUNS_MAX`]. A list has room for 256.
const DAMAGED_RUNS_MAX: usize = 200;

/// Tables that are disjoint and ascend.
pub(super) type Run = Vec<Arc<Table>>;

/// The tables of a run that reach `low`, and whose first keys are low enough.
pub(super) fn overlapping<'a>(
    run: &'a Run,
    low: &[u8],
    is_low_enough: impl Fn(&[u8]) -> bool,
) -> &'a [Arc<Table>] {
    let from = &run[run.partition_point(|table| *table.last < *low)..];
    &from[..from.partition_point(|table| is_low_enough(&table.first))]
}

/// The runs without some of their tables.
pub(super) fn without(runs: &[Run], goes: impl Fn(&Table) -> bool) -> Vec<Run> {
    runs.iter().map(|run| run.iter().filter(|table| !goes(table)).cloned().collect()).collect()
}

pub(crate) struct Tables {
    /// From new to old. None is empty.
    pub(super) runs: Vec<Run>,
    pub(super) folder: Arc<Folder>,
    pub(crate) size: Size,
    /// What merges keep; `None` = everything.
    pub(super) kept: Option<Kept>,
    /// Bytes outside of that, roughly, by the tables' numbers. One that couldn't be read is missing.
    pub(super) foreign_bytes: BTreeMap<u64, u64>,
}

/// The last holder of a replaced table is mostly a core or a caller, and neither may wait for its file to be removed.
impl Drop for Tables {
    fn drop(&mut self) {
        if !self.all().all(|table| table.is_listed()) {
            let held = std::mem::take(&mut self.runs);
            // Without a thread they are dropped here.
            let _ = self.folder.files.remover.run(move || drop(held));
        }
    }
}

impl Tables {
    pub(super) fn new(folder: &Arc<Folder>, mut runs: Vec<Run>) -> Self {
        runs.retain(|run| !run.is_empty());
        let size = runs.iter().flatten().sum();
        Self { runs, folder: folder.clone(), size, kept: None, foreign_bytes: BTreeMap::new() }
    }

    /// The tree's next version. May wait for the disk.
    pub(super) fn next(&self, runs: Vec<Run>, kept: Option<Kept>) -> Self {
        let mut next = Self::new(&self.folder, runs);
        let foreign = |table: &Arc<Table>| {
            let known = self.foreign_bytes.get(&table.number).copied().filter(|_| self.kept == kept);
            Some((table.number, known.or_else(|| kept.as_ref()?.foreign_bytes(table).ok())?))
        };
        next.foreign_bytes = next.all().filter_map(foreign).collect();
        next.kept = kept;
        next
    }

    /// The runs, with a newer one above them. It joins the newest if it goes on where that ends.
    pub(super) fn below(&self, newer: Run) -> Vec<Run> {
        let mut runs = self.runs.clone();
        let is_continued =
            |run: &&mut Run| run.last().zip(newer.first()).is_some_and(|(old, new)| old.last < new.first);
        match runs.first_mut().filter(is_continued) {
            Some(newest) => newest.extend(newer),
            None => runs.insert(0, newer),
        }
        runs
    }

    /// What is left without the tables whose own rows all lie in one of these ranges; `None` if there is no such table.
    pub(super) fn without_covered(&self, deleted: &[Range]) -> Option<Self> {
        let key = |stored| StoredKey::new(&users(stored));
        let (start, end) = self.kept.as_ref().map_or((&[][..], &META_KEY[..]), |kept| (&kept.0, &kept.1));
        let is_covered = |table: &Table| {
            let first = StoredKey::new(&users(start.max(&table.first)));
            let reaches = |high: &StoredKey| match *table.last < *end {
                true => StoredKey::new(&users(&table.last)) < *high,
                false => end != META_KEY && key(end) <= *high,
            };
            *table.first != META_KEY
                && covering(deleted, &first).is_some_and(|(_, high)| high.as_ref().is_none_or(reaches))
        };
        (!deleted.is_empty() && self.all().any(|table| is_covered(table)))
            .then(|| Self::new(&self.folder, without(&self.runs, is_covered)))
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.runs.iter().flatten()
    }

    pub(crate) fn path_of(&self, table: u64) -> PathBuf {
        self.folder.path_of(table)
    }

    /// Whether another flush may add a run. A damaged tree gets no compaction, and must still let its log go.
    pub(crate) fn take_flushes(&self) -> bool {
        !self.are_piled_up() || self.damage().is_some() && self.runs() < DAMAGED_RUNS_MAX
    }

    /// Whether too many runs wait for compaction.
    pub(crate) fn are_piled_up(&self) -> bool {
        self.runs() >= RUNS_MAX
    }

    pub(crate) fn runs(&self) -> usize {
        self.runs.len()
    }

    /// Names of its tables' files.
    pub(crate) fn numbers(&self) -> impl Iterator<Item = u64> + '_ {
        self.all().map(|table| table.number)
    }

    /// Bytes that `deleted` more deletions and these deleted ranges would free. This is a guess from the mean size of a
    /// row and the first key of each table. O(tables).
    pub(crate) fn bytes_freed_by(&self, deleted: u64, ranges: &Ranges) -> u64 {
        let covered: Size =
            self.all().filter(|table| ranges.covering(&StoredKey::new(&users(&table.first))).is_some()).sum();
        (covered.bytes + self.size.bytes / self.size.keys.max(1) * deleted).min(self.size.bytes)
    }

    /// Shows one key of each block, with the bytes that it stands for. Waits for the disk.
    pub(crate) fn sample(&self, see: &mut dyn FnMut(&[u8], u64)) -> Result<(), String> {
        for table in self.all() {
            let ends = table.block_ends()?;
            let bytes = table.size.bytes / ends.len().max(1) as u64;
            // The very last key is mostly that of the flush's own row, so the table's first one stands in for it.
            let keys = ends.iter().rev().skip(1).map(|key| &key[..]).chain([&*table.first]);
            keys.filter(|key| *key != META_KEY).for_each(|key| see(&users(key), bytes));
        }
        Ok(())
    }

    /// The snapshot file that the last flush brought along.
    pub(crate) fn meta(&self) -> Result<Option<Bytes>, String> {
        Ok(self.find(&META_KEY, Reach::Disk)?.map(|found| Bytes::copy_from_slice(&found)))
    }

    /// The version and the user's bytes of a stored value.
    pub(crate) fn split_version<'a>(&self, value: &'a [u8]) -> Result<(u64, &'a [u8]), String> {
        let short =
            || format!("{}: a value of {} bytes has no version", self.folder.path.display(), value.len());
        let (version, value) = value.split_first_chunk().ok_or_else(short)?;
        Ok((u64::from_le_bytes(*version), value))
    }
}
