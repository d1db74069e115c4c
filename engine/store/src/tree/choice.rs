//! Chooses a tree's next merge. The first of these that is due and whose inputs are free is taken:
//!
//! 1. a *rewrite* of all runs, because an operator wants it or because tombstones hide much;
//! 2. what the `policy` wants for the sake of writes, and then of reads;
//! 3. one extent of a table that is mostly cut away.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use floe_raft::Index;
use parking_lot::MutexGuard;

use super::extent::{Extent, Run};
use super::merge::Merge;
use super::policy::Shape;
use super::{Tables, Tree};
use crate::error::StoreError;
use crate::format::metadata::Size;
use crate::limiter::MERGE_BYTES_MAX;

/// The pause after a sample that found little garbage is so many times as long as the sample took.
const SAMPLE_PAUSE_PART: u32 = 100;
const SAMPLE_PAUSE_MAX: Duration = Duration::from_secs(20);
/// Under an even load all shards would merge all their runs at the same time. So larger ones draw their thresholds.
const STAGGERED_BYTES_MIN: u64 = 16 << 20;

/// What came of a step of compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Done,
    /// No step was due.
    Idle,
    /// Another merge or an export must end first, or the disk lacks the space.
    Blocked,
}

/// What the merges of a tree know of each other. Nobody waits for the disk while holding it.
#[derive(Default)]
pub(super) struct Merges {
    /// The inputs of those under way, by their ids.
    busy: BTreeSet<u64>,
    /// The last merge of all runs has failed: something smaller is next.
    has_failed: bool,
    /// The tombstones that the tree had at its last sample, and when the next one may be taken.
    sampled: Option<(u64, Instant)>,
    has_much_hidden: bool,
    /// The flush up to which an operator wants all rows written anew, and that up to which this was done.
    ordered: Index,
    rewritten: Index,
    /// Why the order was given up.
    refusal: Option<String>,
}

impl Merges {
    pub(super) fn has(&self, extent: &Extent) -> bool {
        self.busy.contains(&extent.id)
    }

    fn is_ordered(&self) -> bool {
        self.ordered > self.rewritten
    }

    fn give_order_up(&mut self, why: &str) {
        if self.is_ordered() {
            (self.ordered, self.refusal) = (0, Some(why.into()));
        }
    }
}

impl Tables {
    pub(super) fn shape(&self, width: u8) -> Shape {
        let sizes =
            Vec::from_iter(self.runs.iter().map(|run| run.iter().map(|it| it.size.bytes).sum::<u64>()));
        let oldest = self.runs.last().filter(|_| sizes.last() >= Some(&STAGGERED_BYTES_MIN));
        let newer_percent = oldest.map_or(50, |run| 35 + (run[0].table.checksum % 31) as u64);
        Shape { sizes, free: self.runs(), width: width.into(), newer_percent }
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
        self.tables().may_have_much_hidden() && self.tables().have_much_hidden().expect("the disk works")
    }

    /// Whether a tree that was just opened may have a step to take.
    pub(crate) fn may_need_compaction(&self) -> bool {
        let tables = self.tables();
        self.lag().0 > 0 || tables.may_have_much_hidden() || tables.most_cut().is_some()
    }

    /// Whether scans or idleness have made a merge due.
    pub(crate) fn is_due_for_reads(&self) -> bool {
        (self.folder.scans.load(Relaxed) > 0 || self.is_idle())
            && self.due_for_reads(&self.tables().shape(self.limiter.compact_after_tables())).is_some()
    }

    /// A start alone rewrites nothing.
    fn is_idle(&self) -> bool {
        self.limiter.is_idle.load(Relaxed) && self.has_changed.load(Relaxed)
    }

    fn due_for_reads(&self, shape: &Shape) -> Option<Range<usize>> {
        shape
            .due_after(self.folder.scans.load(Relaxed))
            .or_else(|| self.is_idle().then(|| shape.due_when_idle())?)
    }

    /// Orders a rewrite of what was flushed up to an index, unless that is done. Returns whether it is.
    pub(crate) fn rewrite_up_to(&self, index: Index) -> Result<bool, String> {
        let mut merges = self.merges.lock();
        self.folder.damage.get().cloned().or(merges.refusal.take()).map_or(Ok(()), Err)?;
        merges.ordered = merges.ordered.max(index);
        Ok(merges.rewritten >= index)
    }

    /// One step of compaction.
    pub(crate) fn compact(&self) -> Result<Step, StoreError> {
        let step = if self.folder.damage.get().is_some() { Ok(Step::Idle) } else { self.step() };
        step.inspect_err(|error| {
            self.folder.files.note_io_error(&self.folder.path, None, error);
            self.merges.lock().give_order_up(&error.to_string());
        })
    }

    fn step(&self) -> Result<Step, StoreError> {
        self.maybe_end_doubt()?;
        let (is_sampled, index) =
            (self.maybe_sample()?, self.tables().flushed.as_ref().map_or(0, |it| it.index));
        let (mut merge, is_rewrite) = match self.choose() {
            Ok(chosen) => chosen,
            Err(step) => return Ok(if is_sampled { step } else { Step::Blocked }),
        };
        let inputs = BTreeSet::from_iter(merge.inputs.iter().flatten().map(|extent| extent.id));
        let is_whole = if inputs.is_empty() { Ok(true) } else { merge.run(self) };
        let mut merges = self.merges.lock();
        merges.busy.retain(|extent| !inputs.contains(extent));
        merges.has_failed = merge.is_deepest && is_whole.is_err();
        if is_whole? && is_rewrite {
            (merges.has_much_hidden, merges.sampled) = (false, None);
            merges.rewritten = if merge.rewrites_all { index } else { merges.rewritten };
        }
        Ok(Step::Done)
    }

    /// Finds out whether tombstones hide much. Returns false if that has to wait.
    fn maybe_sample(&self) -> Result<bool, StoreError> {
        let (tables, begun, mut merges) = (self.tables(), Instant::now(), self.merges.lock());
        match merges.sampled {
            _ if !tables.may_have_much_hidden() => (merges.has_much_hidden, merges.sampled) = (false, None),
            Some((tombstones, _)) if merges.has_much_hidden || tombstones == tables.size.deleted => {}
            Some((_, not_before)) if begun < not_before => return Ok(false),
            _ => {
                merges.has_much_hidden = MutexGuard::unlocked(&mut merges, || tables.have_much_hidden())?;
                merges.sampled = Some((
                    tables.size.deleted,
                    begun + SAMPLE_PAUSE_MAX.min(SAMPLE_PAUSE_PART * begun.elapsed()),
                ));
            }
        }
        Ok(true)
    }

    /// Takes the inputs of the merge that is due, and says whether that is a rewrite. Or says why there is none.
    fn choose(&self) -> Result<(Merge, bool), Step> {
        let has_room = self.has_room_to_rewrite(self.tables().size);
        let (mut merges, tables) = (self.merges.lock(), self.tables());
        if !has_room {
            merges.give_order_up("too little of the disk is free for a merge of tables");
        }
        let (mut shape, all) = (tables.shape(self.limiter.compact_after_tables()), tables.runs());
        shape.free = tables.runs.iter().take_while(|run: &&Run| !run.iter().any(|it| merges.has(it))).count();
        let (is_rewrite_due, has_failed) =
            (merges.has_much_hidden || merges.is_ordered(), std::mem::take(&mut merges.has_failed));
        let is_rewrite = is_rewrite_due && !has_failed && shape.free == all && has_room;
        let for_reads = || self.due_for_reads(&shape).inspect(|_| self.folder.scans.store(0, Relaxed));
        let mut due = is_rewrite.then_some(0..all).or_else(|| shape.due()).or_else(for_reads);
        if has_failed {
            shape.free = shape.free.min(all.saturating_sub(1));
            due = shape.due().or(due);
        }
        let of_runs = due.map(|runs| (runs.end == all, tables.runs[runs].to_vec()));
        let of_extent = || Some((false, vec![vec![tables.most_cut().filter(|it| !merges.has(it))?.clone()]]));
        let (is_deepest, inputs) =
            of_runs.or_else(of_extent).ok_or(if is_rewrite_due { Step::Blocked } else { Step::Idle })?;
        merges.busy.extend(inputs.iter().flatten().map(|extent| extent.id));
        Ok((Merge { inputs, is_deepest, rewrites_all: is_rewrite && merges.is_ordered() }, is_rewrite))
    }

    /// It guesses that each tombstone hides one of the longest rows.
    fn has_room_to_rewrite(&self, Size { bytes, disk_bytes, deleted, row_bytes_max, .. }: Size) -> bool {
        let left = bytes.saturating_sub(deleted.saturating_mul(row_bytes_max)).min(disk_bytes);
        self.limiter.has_room(&self.folder.path, left.min(MERGE_BYTES_MAX)).unwrap_or(false)
    }
}
