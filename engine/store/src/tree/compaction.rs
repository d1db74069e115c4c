//! Runs one compaction, which combines adjacent runs into the oldest of them.
//!
//! A compaction proceeds through the key space in *slices*. Each ends when a few SSTables have been written, and is
//! committed on its own: the output joins the oldest run, and all inputs are cut off at that key. A compaction
//! therefore needs little free space, however large the shard is and wherever its new keys are. In this example, the
//! first slice ends at `m`:
//!
//! ```text
//!                 before                                 after the first slice
//! newer run       [b..e]   [k......p]   [s..u]                           [m.p]   [s..u]
//! oldest run      [a-c][d-f][g-i][j---n][o-r][s-z]       [a... output ..l][mn][o-r][s-z]
//! ```
//!
//! A large stretch of an SSTable within which no other input has a key becomes an extent of the output without being
//! rewritten (a trivial move). A time series is therefore written only once, even if each flush also contains a few
//! other keys, so that all its SSTables overlap.
//!
//! # Invariants
//!
//! - A tombstone is dropped only if the compaction includes the tree's oldest run.
//! - A key leaves a newer run only when it has left all older inputs too, because it may hide a row of theirs.

use floe_os::environment;
use floe_raft::if_planted;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::cache::CacheHint;
use super::cursor::{Cursor, ReadOptions, ScanSpec};
use super::extent::{Extent, Run, disk_bytes, replace_extents};
use super::{END, RunWriter, Tree};
use crate::error::StoreError;
use crate::limiter::WriteReason;

/// A slice ends when it has written this many SSTables.
const SLICE_TABLES: u64 = 4;
/// A part of an extent is moved only if it is at least `1 / MOVED_PART` of its SSTable, so that scattered updates do
/// not break a run into many small pieces.
const MOVED_DIVISOR: u64 = 16;

/// A running compaction.
pub(super) struct CompactionJob {
    /// The input extents that have not been replaced yet, by run, newest first.
    inputs: Vec<Run>,
    /// The ids of all extents that have been inputs.
    pub(super) claimed: BTreeSet<u64>,
    /// Whether the inputs include the tree's oldest run, which allows tombstones to be dropped.
    pub(super) is_bottommost: bool,
    /// Whether trivial moves are disabled, so that every SSTable is rewritten.
    pub(super) rewrites_all: bool,
    /// The id of the last extent that was committed as output.
    last_output: Option<u64>,
}

/// The output for all remaining keys below `end`, which is not in the table list yet.
struct CompactionSlice {
    output: Run,
    end: Vec<u8>,
}

impl CompactionJob {
    pub(super) fn new(inputs: Vec<Run>, is_bottommost: bool, rewrites_all: bool) -> Self {
        let claimed = inputs.iter().flatten().map(|extent| extent.id).collect();
        Self { inputs, claimed, is_bottommost, rewrites_all, last_output: None }
    }

    /// Runs the compaction to its end. Returns false if it stopped early because a flush cut or dropped one of its
    /// inputs.
    pub(super) fn run(&mut self, tree: &Tree) -> Result<bool, StoreError> {
        // Check for replaced files first, because compaction would give their rows a valid checksum.
        tree.tables().check_identities()?;
        tree.limiter
            .check_room(&tree.folder.path)
            .map_err(|error| StoreError::io(&tree.folder.path, &error))?;

        let started_at = environment::now();
        let runs = self.inputs.len();
        let input_bytes: u64 = self.inputs.iter().map(disk_bytes).sum();
        let mut output_bytes = 0;
        let mut start = Vec::new();
        while start != END {
            let slice = self.write_slice(tree, start.clone(), SLICE_TABLES * tree.limiter.table_bytes())?;
            debug_assert!(slice.end > start, "a slice from {start:?} to {:?} makes no progress", slice.end);
            output_bytes += disk_bytes(&slice.output);
            environment::preempt();
            if !self.commit(tree, slice.output, &slice.end)? {
                break;
            }
            start = slice.end;
        }

        let is_complete = start == END;
        tracing::debug!(
            dir = %tree.folder.path, runs, input_bytes, output_bytes, complete = is_complete,
            duration_ms = environment::since(started_at).as_millis() as u64, "compaction finished"
        );
        Ok(is_complete)
    }

    /// Compacts all inputs into new SSTables, without committing them.
    pub(super) fn write_all(&self, tree: &Tree) -> Result<Run, StoreError> {
        self.write_slice(tree, Vec::new(), u64::MAX).map(|slice| slice.output)
    }

    /// Compacts the input rows from `start` on, until about `bytes_max` have been written.
    fn write_slice(
        &self,
        tree: &Tree,
        start: Vec<u8>,
        bytes_max: u64,
    ) -> Result<CompactionSlice, StoreError> {
        let seek = |start| {
            let spec =
                ScanSpec { keys: start..END.to_vec(), options: ReadOptions::FORWARD, hint: CacheHint::Once };
            Cursor::new(&self.inputs, spec)
        };
        let mut rows = RunWriter::new(tree, WriteReason::Compaction(&tree.debt));
        let mut cursor = seek(start)?;
        let moved_bytes_min = tree.moved_bytes_min(&tree.tables());
        // The end of the last stretch that was examined for a move.
        let mut examined = Vec::new();

        while let Some(key) = cursor.stored_key() {
            if rows.written_bytes >= bytes_max {
                return Ok(CompactionSlice { end: key.to_vec(), output: rows.finish()? });
            }

            if let Some((extent, next)) = cursor.undisturbed_block()
                && !self.rewrites_all
                && *examined <= *key
            {
                examined = next.map_or(&extent.keys.end[..], |next| next.min(&extent.keys.end)).to_vec();
                if let Some(moved) = self.movable(extent, key, &examined, moved_bytes_min) {
                    rows.add_extent(moved)?;
                    cursor = seek(examined.clone())?;
                    continue;
                }
            }

            // A tombstone can be dropped only if no older run remains in which it could hide a row.
            let is_tombstone = cursor.is_deleted();
            let mut is_dropped = is_tombstone && self.is_bottommost;
            if_planted!(Bug::TombstoneDroppedEarly if is_tombstone && !is_dropped => is_dropped = true);
            if !is_dropped {
                cursor.load_value()?;
                let key = cursor.stored_key().expect("the cursor has not moved");
                rows.add(key, cursor.value().as_ref().map(std::slice::from_ref))?;
            }
            cursor.step()?;
        }
        Ok(CompactionSlice { output: rows.finish()?, end: END.to_vec() })
    }

    /// Returns the part of an extent from `start` to `end`, if it should be moved instead of being rewritten. No other
    /// input has a key there.
    fn movable(&self, extent: &Arc<Extent>, start: &[u8], end: &[u8], bytes_min: u64) -> Option<Arc<Extent>> {
        let table_size = extent.table.summary.size;
        if extent.size.bytes < bytes_min || self.is_bottommost && table_size.deleted > 0 {
            return None;
        }
        let part = extent.with_keys(start.to_vec()..end.to_vec())?;
        let is_all = part.size.disk_bytes == extent.size.disk_bytes;
        let is_large = part.size.bytes >= bytes_min.max(table_size.bytes / MOVED_DIVISOR).max(1);
        (is_all || is_large).then_some(part)
    }

    /// Replaces the inputs of the slice that ends at `end` with its output. Returns false, without a change, if an
    /// input is no longer part of the tree.
    fn commit(&mut self, tree: &Tree, output: Run, end: &[u8]) -> Result<bool, StoreError> {
        let mut list = tree.list.lock();
        let tables = tree.tables();
        // If a flush has cut or dropped an input, the output may contain deleted rows and must be discarded.
        let listed = BTreeSet::from_iter(tables.extents().map(|extent| extent.id));
        let is_intact = |run: &Run| run.iter().all(|extent| listed.contains(&extent.id));
        let mut is_outdated = !self.inputs.iter().all(is_intact);
        if_planted!(Bug::CutInputCommitted if is_outdated && self.inputs.last().is_some_and(is_intact) => is_outdated = false);
        if is_outdated {
            return Ok(false);
        }

        // Flushes may have added runs since the compaction started, so find the target run by its extents. If it has
        // become empty, the oldest remaining input takes its place.
        let oldest_input = self.inputs.iter().rev().find_map(|run| run.first()).map(|extent| extent.id);
        let run_of = |id| tables.runs.iter().position(|run| run.iter().any(|extent| extent.id == id));
        let target = self.last_output.and_then(run_of).or_else(|| run_of(oldest_input?));
        let target = target.expect("an unfinished compaction has an input");
        self.last_output = output.last().map(|extent| extent.id).or(self.last_output);

        let remainders = self.remainders(end);
        let remainder =
            |extent: &Arc<Extent>| remainders.get(&extent.id).cloned().unwrap_or(Some(extent.clone()));
        self.inputs = replace_extents(&self.inputs, remainder);
        let mut runs = replace_extents(&tables.runs, remainder);
        runs[target].extend(output);
        runs[target].sort_by(|one, other| one.keys.start.cmp(&other.keys.start));

        // A cut input has a new id, which must be busy before another compaction can see it.
        let cut = Vec::from_iter(remainders.into_values().flatten().map(|extent| extent.id));
        tree.compactions.lock().busy.extend(&cut);
        self.claimed.extend(cut);

        // Release the old version, so that `commit` can delete the replaced files immediately.
        let bytes_before = tables.size.bytes;
        drop(tables);
        tree.commit(&mut list, runs, None)?;
        tree.tables().on_compacted(bytes_before);
        Ok(true)
    }

    /// Returns the ids of the inputs that the slice up to `end` changes, each with what remains of it.
    fn remainders(&self, end: &[u8]) -> BTreeMap<u64, Option<Arc<Extent>>> {
        let begun =
            self.inputs.iter().flat_map(|run| run.iter().take_while(|extent| *extent.keys.start < *end));
        begun.map(|extent| (extent.id, extent.with_keys(end.to_vec()..extent.keys.end.clone()))).collect()
    }
}
