//! Compaction: some neighbouring runs are merged into the oldest of them.
//!
//! A merge goes through the keys in *slices* of a few tables of that run, and commits each. So it needs little free
//! space however large the shard is. A large table that overlaps no other one is taken over as it is.
//!
//! Invariants:
//! - A deletion is dropped only where no older run lies below the merge.
//! - A table of a newer run goes only when no older input overlaps it any more. It may hide one of its rows.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::cache::Use;
use super::cursor::{Course, Cursor};
use super::halves::Kept;
use super::policy::Shape;
use super::table::{Size, Table};
use super::tables::{Run, overlapping, without};
use super::{RUNS_URGENT, Reach, Rows, Tables, Tree, failure};
use crate::limiter::{MERGE_BYTES_MAX, Reason};

/// Tables of the oldest run in one slice.
const SLICE_TABLES: usize = 4;
/// Above every stored key.
const NO_END: [u8; 2] = [0xFF, 2];
/// With fewer deletions than this a tree's tables are never written anew.
const REWRITE_MIN: u64 = 100;

/// What came of a step of compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Done,
    /// No step was due.
    Idle,
    /// Another merge or an export must end first, or the disk lacks the space.
    Blocked,
}

/// What the merges of a tree know of each other.
#[derive(Default)]
pub(super) struct Merges {
    /// The inputs of those under way, by their numbers.
    busy: BTreeSet<u64>,
    /// Deletions that the last rewrite of all tables began with, if it freed little.
    futile: u64,
    /// The last merge of all runs has failed: something smaller is next.
    has_failed: bool,
    /// The range under which all tables were last written anew.
    trimmed_to: Option<Kept>,
}

impl Merges {
    /// Whether all tables are to be written anew, without what is deleted or another shard's.
    fn is_rewrite_due(&self, tables: &Tables) -> bool {
        tables.size.deleted >= tables.rewrite_from(self.futile)
            || tables.are_largely_foreign() && self.trimmed_to != tables.kept
    }
}

/// One merge under way.
struct Merge {
    /// What is left of them, from new to old.
    inputs: Vec<Run>,
    /// No older run lies below.
    is_deepest: bool,
    is_rewrite: bool,
    reason: Reason,
    kept: Option<Kept>,
}

impl Tables {
    /// Number of deletions from which on all tables are written anew, without what is deleted. It is half the number of
    /// keys with a value, so that at least one row goes for each row that is written again. If the last rewrite freed
    /// little, because the deleted rows had not been there, it takes twice as many deletions as last time.
    fn rewrite_from(&self, futile: u64) -> u64 {
        (self.size.keys / 3).max(2 * futile).max(REWRITE_MIN)
    }

    /// Whether so much is deleted that it is worth writing all tables anew.
    pub(crate) fn are_mostly_deleted(&self) -> bool {
        self.size.deleted >= self.rewrite_from(0)
    }

    fn shape(&self, width: u8) -> Shape {
        let sizes = self.runs.iter().map(|run| run.iter().sum::<Size>().bytes).collect();
        Shape { sizes, free: self.runs(), width: width.into() }
    }

    /// Bytes of the runs whose merge is due or under way.
    pub(crate) fn backlog_bytes(&self, width: u8) -> u64 {
        let shape = self.shape(width);
        shape.due().map_or(0, |runs| shape.bytes(runs))
    }
}

impl Tree {
    #[cfg(test)]
    pub(crate) fn is_rewrite_due(&self) -> bool {
        self.merges.lock().is_rewrite_due(&self.tables())
    }

    /// Whether scans have made a merge due.
    pub(crate) fn is_much_scanned(&self) -> bool {
        let scans = self.folder.scans.load(Relaxed);
        scans > 0 && self.tables().shape(self.limiter.compact_after_tables()).due_after(scans).is_some()
    }

    /// One step of compaction.
    pub(crate) fn compact(&self) -> Result<Step, String> {
        if self.folder.damage.get().is_some() {
            return Ok(Step::Idle);
        } else if self.maybe_drop_unneeded()? {
            return Ok(Step::Done);
        }
        let (before, mut merge) = match self.choose() {
            Ok(merge) => (self.tables().size, merge),
            Err(step) => return Ok(step),
        };
        let inputs = BTreeSet::from_iter(merge.inputs.iter().flatten().map(|table| table.number));
        let is_whole = merge.run(self);
        let (mut merges, after) = (self.merges.lock(), self.tables().size);
        merges.busy.retain(|table| !inputs.contains(table));
        merges.has_failed = merge.is_deepest && is_whole.is_err();
        if is_whole? && merge.is_rewrite {
            let is_futile = after.keys - after.deleted > (before.keys - before.deleted) / 4 * 3;
            (merges.futile, merges.trimmed_to) = (if is_futile { before.deleted } else { 0 }, merge.kept);
        }
        Ok(Step::Done)
    }

    /// Drops tables that lie wholly outside of the shard's range, or that only a list in doubt keeps.
    fn maybe_drop_unneeded(&self) -> Result<bool, String> {
        let (mut list, tables) = (self.list.lock(), self.tables());
        let is_foreign =
            |table: &Table| tables.kept.as_ref().is_some_and(|it| it.spares(&table.first, &table.last));
        if !list.is_in_doubt() && !tables.all().any(|table| is_foreign(table)) {
            return Ok(false);
        }
        let runs = without(&tables.runs, is_foreign);
        drop(tables);
        self.commit(&mut list, runs).map(|()| true)
    }

    /// Takes the inputs of the merge that is due, or says why there is none.
    fn choose(&self) -> Result<Merge, Step> {
        let (mut merges, tables) = (self.merges.lock(), self.tables());
        let (mut shape, all) = (tables.shape(self.limiter.compact_after_tables()), tables.runs());
        let is_free = |run: &&Run| run.iter().all(|table| !merges.busy.contains(&table.number));
        shape.free = tables.runs.iter().take_while(is_free).count();
        let (is_rewrite_due, has_failed) =
            (merges.is_rewrite_due(&tables), std::mem::take(&mut merges.has_failed));
        let is_rewrite =
            is_rewrite_due && !has_failed && shape.free == all && self.has_room_to_rewrite(tables.size);
        let for_scans = || {
            shape.due_after(self.folder.scans.load(Relaxed)).inspect(|_| self.folder.scans.store(0, Relaxed))
        };
        let mut due = is_rewrite.then_some(0..all).or_else(|| shape.due()).or_else(for_scans);
        if has_failed {
            shape.free = shape.free.min(all.saturating_sub(1));
            due = shape.due().or(due);
        }
        let runs = due.ok_or(if is_rewrite_due { Step::Blocked } else { Step::Idle })?;
        let (is_deepest, inputs) = (runs.end == all, tables.runs[runs].to_vec());
        merges.busy.extend(inputs.iter().flatten().map(|table| table.number));
        let reason = Reason::Merge { is_urgent: all >= RUNS_URGENT };
        Ok(Merge { inputs, is_deepest, is_rewrite, reason, kept: tables.kept.clone() })
    }

    /// It guesses from the mean size of a row, as if each deletion were of a row.
    fn has_room_to_rewrite(&self, Size { disk_bytes, keys, deleted, .. }: Size) -> bool {
        let left = disk_bytes / keys.max(1) * keys.saturating_sub(2 * deleted);
        self.limiter.has_room(&self.folder.path, left.min(MERGE_BYTES_MAX)).unwrap_or(false)
    }
}

impl Merge {
    /// Returns false if it was overtaken: an input was dropped, or the shard's range has changed.
    fn run(&mut self, tree: &Tree) -> Result<bool, String> {
        // A merge would give the rows of a foreign table a sound checksum.
        tree.tables().check_names()?;
        tree.limiter
            .check_room(&tree.folder.path)
            .map_err(|error| failure(&tree.folder.path, &error.into()))?;
        let mut low = Vec::new();
        while low != NO_END {
            let next = self.inputs.last().and_then(|oldest| oldest.get(SLICE_TABLES));
            let high = next.map_or(NO_END.to_vec(), |table| table.first.to_vec());
            let output = self.write(tree, low..high.clone())?;
            if !self.commit(tree, output, &high)? {
                return Ok(false);
            }
            low = high;
        }
        Ok(true)
    }

    fn write(&self, tree: &Tree, keys: Range<Vec<u8>>) -> Result<Run, String> {
        let is_moved = |table: &Table| {
            table.size.bytes >= tree.limiter.moved_bytes_min()
                && *keys.start <= *table.first
                && *table.last < *keys.end
                && (!self.is_deepest || table.size.deleted == 0)
                && self.kept.as_ref().is_none_or(|kept| kept.has_all(table))
                && overlaps(&self.inputs, table) == 1
        };
        let mut moved = Vec::from_iter(self.inputs.iter().flatten().filter(|table| is_moved(table)).cloned());
        moved.sort_by(|one, other| one.first.cmp(&other.first));
        let read = without(&self.inputs, |table| moved.iter().any(|it| it.number == table.number));
        let mut cursor =
            Cursor::new(&read, Course { keys, reverse: false, reach: Reach::Disk, used: Use::Once })?;
        let (mut moved, mut rows) = (moved.into_iter().peekable(), Rows::new(tree, self.reason));
        while let Some(key) = cursor.stored_key() {
            while let Some(table) = moved.next_if(|table| *table.first < *key) {
                rows.add_table(table)?;
            }
            // An older value of a foreign key may come to light, but nobody reads outside of the range.
            let is_own = self.kept.as_ref().is_none_or(|kept| !kept.spares(key, key));
            if is_own && (!self.is_deepest || cursor.value().is_some()) {
                rows.add(key, cursor.value().map(Into::into))?;
            }
            cursor.step()?;
        }
        moved.try_for_each(|table| rows.add_table(table))?;
        rows.finish()
    }

    /// Puts the output of the slice that ends at `high` in the place of its inputs.
    fn commit(&mut self, tree: &Tree, output: Run, high: &[u8]) -> Result<bool, String> {
        let (mut list, tables) = (tree.list.lock(), tree.tables());
        let listed = BTreeSet::from_iter(tables.numbers());
        if tables.kept != self.kept
            || self.inputs.iter().flatten().any(|table| !listed.contains(&table.number))
        {
            return Ok(false);
        }
        let oldest = self.inputs.last().expect("a merge has inputs")[0].number;
        let target = tables.runs.iter().position(|run| run.iter().any(|table| table.number == oldest));
        let mut passed = BTreeSet::new();
        for at in (0..self.inputs.len()).rev() {
            let (run, older) = self.inputs[at..].split_first_mut().expect("it is one of them");
            let goes = |table: &mut Arc<Table>| *table.last < *high && overlaps(older, table) == 0;
            passed.extend(run.extract_if(.., goes).map(|table| table.number));
        }
        let mut runs = without(&tables.runs, |table| passed.contains(&table.number));
        let target = &mut runs[target.expect("it is listed")];
        target.extend(output);
        target.sort_by(|one, other| one.first.cmp(&other.first));
        drop(tables);
        tree.commit(&mut list, runs).map(|()| true)
    }
}

/// How many tables of these runs overlap a table.
fn overlaps(runs: &[Run], table: &Table) -> usize {
    runs.iter().map(|run| overlapping(run, &table.first, |first| *first <= *table.last).len()).sum()
}
