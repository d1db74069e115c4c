//! Compaction: some neighbouring runs are merged into the oldest of them.
//!
//! A merge goes through the keys in *slices* of a few tables of that run, and commits each. So it needs little free
//! space however large the shard is. A large table that overlaps no other one is taken over as it is.
//!
//! Invariants:
//! - A deletion is dropped only where no older run lies below the merge.
//! - A table of a newer run goes only when no older input overlaps it any more. It may hide one of its rows.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::cache::Use;
use super::cursor::{Course, Cursor};
use super::extent::{Extent, Run, overlapping, without};
use super::{END, Reach, Rows, Tree};
use crate::error::StoreError;
use crate::format::Keys;
use crate::limiter::Reason;

/// Extents of the oldest run in one slice.
const SLICE_EXTENTS: usize = 4;

/// One merge under way.
pub(super) struct Merge {
    /// What is left of them, from new to old.
    pub(super) inputs: Vec<Run>,
    /// No older run lies below.
    pub(super) is_deepest: bool,
    /// No table is taken over as it is.
    pub(super) rewrites_all: bool,
}

impl Merge {
    /// Returns false if it was overtaken: a flush has cut or dropped an input.
    pub(super) fn run(&mut self, tree: &Tree) -> Result<bool, StoreError> {
        // A merge would give the rows of a foreign table a sound checksum.
        tree.tables().check_names()?;
        tree.limiter
            .check_room(&tree.folder.path)
            .map_err(|error| StoreError::io(&tree.folder.path, &error))?;
        let mut low = Vec::new();
        while low != END {
            let next = self.inputs.last().and_then(|oldest| oldest.get(SLICE_EXTENTS));
            let high = next.map_or(END.to_vec(), |extent| extent.keys.start.clone());
            let output = self.write(tree, low..high.clone())?;
            if !self.commit(tree, output, &high)? {
                return Ok(false);
            }
            low = high;
        }
        Ok(true)
    }

    /// Merges the inputs within `keys` into new tables, which no list names yet.
    pub(super) fn write(&self, tree: &Tree, keys: Keys) -> Result<Run, StoreError> {
        let is_moved = |extent: &Extent| {
            !self.rewrites_all
                && extent.is_whole()
                && extent.size.bytes >= tree.limiter.moved_bytes_min()
                && keys.start <= extent.keys.start
                && extent.keys.end <= keys.end
                && (!self.is_deepest || extent.size.deleted == 0)
                && overlaps(&self.inputs, extent) == 1
        };
        let mut moved =
            Vec::from_iter(self.inputs.iter().flatten().filter(|extent| is_moved(extent)).cloned());
        sort(&mut moved);
        let read = without(&self.inputs, is_moved);
        let mut cursor =
            Cursor::new(&read, Course { keys, reverse: false, reach: Reach::Disk, used: Use::Once })?;
        let (mut moved, mut rows) = (moved.into_iter().peekable(), Rows::new(tree, Reason::Merge(&tree.lag)));
        while let Some(key) = cursor.stored_key() {
            while let Some(extent) = moved.next_if(|extent| *extent.keys.start < *key) {
                rows.add_extent(extent)?;
            }
            match cursor.value() {
                None if self.is_deepest => {}
                value => rows.add(key, value.as_ref().map(std::slice::from_ref))?,
            }
            cursor.step()?;
        }
        moved.try_for_each(|extent| rows.add_extent(extent))?;
        rows.finish()
    }

    /// Puts the output of the slice that ends at `high` in the place of its inputs.
    fn commit(&mut self, tree: &Tree, output: Run, high: &[u8]) -> Result<bool, StoreError> {
        let (mut list, tables) = (tree.list.lock(), tree.tables());
        let listed = BTreeSet::from_iter(tables.extents().map(|extent| extent.id));
        if self.inputs.iter().flatten().any(|extent| !listed.contains(&extent.id)) {
            return Ok(false);
        }
        let oldest = self.inputs.last().expect("a merge has inputs")[0].id;
        let target = tables.runs.iter().position(|run| run.iter().any(|extent| extent.id == oldest));
        let mut passed = BTreeSet::new();
        for at in (0..self.inputs.len()).rev() {
            let (run, older) = self.inputs[at..].split_first_mut().expect("it is one of them");
            let goes = |extent: &mut Arc<Extent>| *extent.keys.end <= *high && overlaps(older, extent) == 0;
            passed.extend(run.extract_if(.., goes).map(|extent| extent.id));
        }
        let mut runs = without(&tables.runs, |extent| passed.contains(&extent.id));
        let target = &mut runs[target.expect("it is listed")];
        target.extend(output);
        sort(target);
        drop(tables);
        tree.commit(&mut list, runs, None).map(|()| true)
    }
}

fn sort(run: &mut Run) {
    run.sort_by(|one, other| one.keys.start.cmp(&other.keys.start));
}

/// How many extents of these runs overlap an extent.
fn overlaps(runs: &[Run], extent: &Extent) -> usize {
    runs.iter().map(|run| overlapping(run, &extent.keys).len()).sum()
}
