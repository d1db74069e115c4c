//! Chooses and runs a tree's next compaction. The compaction threads (`compactors.rs`) call `Tree::compact`
//! repeatedly.
//!
//! Each call takes the first of these that is due and whose inputs no other compaction is using:
//!
//! 1. A *rewrite* of all runs, because an operator requested it or because much of the data is garbage.
//! 2. The runs that `policy` selects, first by its size rules and then to speed up reads.
//! 3. One extent of an SSTable from which splits or range deletes have cut away the most (`garbage.rs`).
//!
//! Several compactions can run in one tree. A new one only takes runs that are newer than every busy run.
//!
//! Scans could trigger a compaction after every flush, so they have a budget. They may have as many bytes rewritten as
//! were flushed, which raises the write amplification by at most one, plus a small constant rate.

use floe_os::environment;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use floe_raft::Index;
use parking_lot::MutexGuard;

use super::compaction::CompactionJob;
use super::extent::{Extent, Run};
use super::garbage::{GarbageTracker, SampleDue};
use super::policy::SizeTieredPicker;
use super::{Tables, Tree};
use crate::error::StoreError;
use crate::format::metadata::Size;
use crate::limiter::COMPACTION_BYTES_MAX;

/// The rate at which the budget for scans grows without flushes, so that a tree that is only read improves too.
const SCAN_BUDGET_BYTES_PER_SECOND: u64 = 64 << 10;
/// The bytes that were flushed before the scans began join the budget after this long without a flush. While flushes
/// continue, the compacted run would soon have others on top of it again.
const LOAD_ENDS_AFTER: Duration = Duration::from_secs(60);
/// Under an even load, all shards would start a full compaction at the same time. A tree whose oldest run has at
/// least this size therefore uses a pseudo-random threshold between 35 and 65 percent.
const STAGGERED_BYTES_MIN: u64 = 16 << 20;

/// The outcome of one compaction step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompactionStep {
    Done,
    /// No compaction was due.
    Idle,
    /// The step should be retried later. For example, another compaction or an export must finish first, or the
    /// disk lacks the space.
    Blocked,
}

/// The state that a tree's compactions share. Its lock is never held during disk I/O.
#[derive(Default)]
pub(super) struct CompactionState {
    /// The ids of the extents that running compactions use as input.
    pub(super) busy: BTreeSet<u64>,
    /// Whether the last compaction included the oldest run and failed. If so, a smaller one is tried next.
    has_failed: bool,
    /// Whether a rewrite is running. Its last output is published before it ends, and must not be rewritten again.
    is_rewriting: bool,
    pub(super) garbage: GarbageTracker,
    /// How many bytes scans may have compacted, as of `scan_budget_at`.
    scan_budget_bytes: u64,
    scan_budget_at: Option<Instant>,
    /// The bytes that were flushed while nobody was scanning, and the time of the last flush.
    loaded_bytes: u64,
    flushed_at: Option<Instant>,
    /// The log index up to which an operator requested a rewrite. `rewritten` is the index up to which one has
    /// finished.
    requested: Index,
    rewritten: Index,
    /// Why the operator's request was abandoned.
    abandon_reason: Option<StoreError>,
}

impl CompactionState {
    pub(super) fn is_busy(&self, extent: &Extent) -> bool {
        self.busy.contains(&extent.id)
    }

    /// Accounts for the run that a flush has added to a tree of `tree_bytes`.
    pub(super) fn on_flushed(&mut self, run: Size, tree_bytes: u64, is_scanned: bool) {
        self.garbage.on_flushed(run.keys);
        self.flushed_at = Some(environment::now());
        let bytes = if is_scanned { &mut self.scan_budget_bytes } else { &mut self.loaded_bytes };
        *bytes = tree_bytes.min(*bytes) + run.bytes;
    }

    /// Returns how many bytes scans may have compacted now. No more than the size of the tree can be saved up.
    fn scan_budget(&mut self, tables: &Tables) -> u64 {
        let now = environment::now();
        let seconds = self.scan_budget_at.replace(now).map_or(0.0, |at| (now - at).as_secs_f64());
        let mut earned = (seconds * SCAN_BUDGET_BYTES_PER_SECOND as f64) as u64;
        if self.flushed_at.is_some_and(|at| now >= at + LOAD_ENDS_AFTER) {
            earned += std::mem::take(&mut self.loaded_bytes);
        }
        self.scan_budget_bytes = (self.scan_budget_bytes + earned).min(tables.size.bytes);
        self.scan_budget_bytes
    }

    fn is_rewrite_requested(&self) -> bool {
        self.requested > self.rewritten
    }

    fn abandon_request(&mut self, error: &StoreError) {
        if self.is_rewrite_requested() {
            self.requested = 0;
            self.abandon_reason = Some(error.clone());
        }
    }
}

impl Tables {
    /// Describes this version for the compaction policy, with all runs available.
    pub(super) fn picker(&self, width: u8) -> SizeTieredPicker {
        let sizes = Vec::from_iter(
            self.runs.iter().map(|run| run.iter().map(|extent| extent.size.bytes).sum::<u64>()),
        );
        let newer_percent = match self.runs.last() {
            // The checksum serves as a random number that stays the same until the oldest run is rewritten.
            Some(oldest) if sizes.last() >= Some(&STAGGERED_BYTES_MIN) => {
                35 + (oldest[0].table.checksum % 31) as u64
            }
            _ => 50,
        };
        SizeTieredPicker { sizes, available: self.runs(), width: width.into(), newer_percent }
    }

    /// Returns the size of the runs whose compaction is due or running.
    pub(crate) fn backlog_bytes(&self, width: u8) -> u64 {
        let picker = self.picker(width);
        picker.due().map_or(0, |runs| picker.bytes(runs))
    }
}

impl Tree {
    #[cfg(test)]
    pub(crate) fn is_rewrite_due(&self) -> bool {
        self.tables().may_have_much_deleted() && self.tables().sample_garbage().expect("the disk works")
    }

    /// Lets the next compaction step sample the garbage without waiting.
    #[cfg(test)]
    pub(crate) fn skip_pauses(&self) {
        self.compactions.lock().garbage.skip_pauses();
    }

    #[cfg(test)]
    pub(crate) fn would_compact(&self) -> bool {
        self.choose().is_ok()
    }

    /// Pretends that the last flush was long enough ago to end a bulk load.
    #[cfg(test)]
    pub(crate) fn end_load(&self) {
        self.compactions.lock().flushed_at = environment::now().checked_sub(LOAD_ENDS_AFTER);
    }

    /// Whether a tree that was just opened may need a compaction.
    pub(crate) fn may_need_compaction(&self) -> bool {
        let tables = self.tables();
        tables.picker(self.limiter.compact_after_tables()).due().is_some()
            || self.debt().0 > 0
            || tables.may_have_much_deleted()
            || tables.most_cut_extent(false).is_some()
    }

    /// Whether garbage that was tolerated for a while should be examined now.
    pub(crate) fn is_due_for_space(&self) -> bool {
        if !self.may_await_garbage.load(Relaxed) {
            return false;
        }
        let now = environment::now();
        let garbage = &mut self.compactions.lock().garbage;
        let has_stopped_rolling = garbage.maybe_stop_rolling(now);
        let due = garbage.sample_due(&self.tables(), now);
        self.may_await_garbage.store(due != SampleDue::No || garbage.is_waiting(), Relaxed);
        has_stopped_rolling || due == SampleDue::Now
    }

    /// Whether scans or idleness have made a compaction due.
    pub(crate) fn is_due_for_reads(&self) -> bool {
        if self.folder.scans.load(Relaxed) == 0 && !self.is_idle() {
            return false;
        }
        let tables = self.tables();
        let budget_bytes = self.compactions.lock().scan_budget(&tables);
        self.due_for_reads(&tables.picker(self.limiter.compact_after_tables()), budget_bytes).is_some()
    }

    /// Whether idle compaction applies. The tree must have changed since it was opened, so a restart alone rewrites
    /// nothing.
    fn is_idle(&self) -> bool {
        self.limiter.is_idle.load(Relaxed) && self.has_changed.load(Relaxed)
    }

    fn due_for_reads(&self, picker: &SizeTieredPicker, budget_bytes: u64) -> Option<Range<usize>> {
        let due_for_scans = picker.due_for_scans(self.folder.scans.load(Relaxed), budget_bytes);
        if due_for_scans.is_none() && self.is_idle() {
            return picker.due_when_idle();
        }
        due_for_scans
    }

    /// Requests a rewrite of everything that was flushed up to `index`, and returns whether it has finished. The
    /// caller polls. Fails if the tree is corrupt or the request was abandoned.
    pub(crate) fn rewrite_up_to(&self, index: Index) -> Result<bool, StoreError> {
        let mut compactions = self.compactions.lock();
        let abandoned = compactions.abandon_reason.take();
        if let Some(error) = self.folder.corruption.get().cloned().or(abandoned) {
            return Err(error);
        }
        compactions.requested = compactions.requested.max(index);
        Ok(compactions.rewritten >= index)
    }

    /// Runs one compaction, if one is due. A corrupt tree is never compacted.
    pub(crate) fn compact(&self) -> Result<CompactionStep, StoreError> {
        let step =
            if self.folder.corruption.get().is_some() { Ok(CompactionStep::Idle) } else { self.step() };
        if let Err(error) = &step {
            self.folder.files.record_io_error(&self.folder.path, None, error);
        }

        // A step follows every change of the tree. The lock keeps `is_due_for_space` from clearing the flag on the
        // basis of an older version.
        let mut compactions = self.compactions.lock();
        self.may_await_garbage.store(true, Relaxed);
        step.inspect_err(|error| compactions.abandon_request(error))
    }

    fn step(&self) -> Result<CompactionStep, StoreError> {
        self.resolve_list_in_doubt()?;
        let is_sampled = self.maybe_sample()?;
        // Read the flushed index before choosing the inputs, so that a rewrite covers at least this index.
        let index = self.tables().flushed.as_ref().map_or(0, |flushed| flushed.index);
        let (mut compaction, is_rewrite) = match self.choose() {
            Ok(chosen) => chosen,
            Err(step) => return Ok(if is_sampled { step } else { CompactionStep::Blocked }),
        };

        // `is_complete` is false if a flush cut or dropped an input, which ends the compaction early.
        let is_complete = if compaction.claimed.is_empty() { Ok(true) } else { compaction.run(self) };

        // Release the inputs before propagating any error.
        let mut compactions = self.compactions.lock();
        debug_assert!(
            compaction.claimed.is_subset(&compactions.busy),
            "inputs {:?} were released before their compaction ended",
            compaction.claimed
        );
        compactions.busy.retain(|extent| !compaction.claimed.contains(extent));
        compactions.has_failed = compaction.is_bottommost && is_complete.is_err();
        if is_rewrite {
            compactions.is_rewriting = false;
        }
        if is_complete? && is_rewrite {
            compactions.garbage.on_rewritten();
            if compaction.rewrites_all {
                compactions.rewritten = index;
            }
        }
        Ok(CompactionStep::Done)
    }

    /// Updates the estimate of the garbage. Returns false if a new sample is needed but has to wait.
    fn maybe_sample(&self) -> Result<bool, StoreError> {
        let started_at = environment::now();
        let mut compactions = self.compactions.lock();
        let tables = self.tables();
        let due = compactions.garbage.sample_due(&tables, started_at);
        if due == SampleDue::Now {
            compactions.garbage.begin_sample();
            let is_large = MutexGuard::unlocked(&mut compactions, || tables.sample_garbage());
            compactions.garbage.end_sample(&tables, is_large.as_ref().ok().copied(), started_at);
            is_large?;
        }
        Ok(due != SampleDue::Soon)
    }

    /// Selects the next compaction and marks its inputs as busy. Also returns whether it is a rewrite. If there is
    /// nothing to run, the error says whether the tree is idle or blocked.
    fn choose(&self) -> Result<(CompactionJob, bool), CompactionStep> {
        // This makes a system call, so it comes before the lock is taken.
        let has_room = self.has_room_to_rewrite(&self.tables());
        let mut compactions = self.compactions.lock();
        let tables = self.tables();
        if !has_room {
            compactions
                .abandon_request(&StoreError::other("too little of the disk is free for a compaction"));
        }

        let mut picker = tables.picker(self.limiter.compact_after_tables());
        let run_count = tables.runs();
        let is_available = |run: &&Run| !run.iter().any(|extent| compactions.is_busy(extent));
        picker.available = tables.runs.iter().take_while(is_available).count();
        let is_rewrite_due = compactions.garbage.is_large || compactions.is_rewrite_requested();
        let has_failed = std::mem::take(&mut compactions.has_failed);
        let is_rewrite = is_rewrite_due
            && !compactions.is_rewriting
            && !has_failed
            && picker.available == run_count
            && has_room;

        let for_reads = || {
            let budget_bytes = compactions.scan_budget(&tables);
            let runs = self.due_for_reads(&picker, budget_bytes)?;
            compactions.scan_budget_bytes = budget_bytes.saturating_sub(picker.bytes(runs.clone()));
            self.folder.scans.store(0, Relaxed);
            Some(runs)
        };
        let mut due = if is_rewrite { Some(0..run_count) } else { picker.due().or_else(for_reads) };

        // A compaction into the oldest run may keep failing, for example for lack of space. Prefer one without that
        // run, so that the number of runs still goes down.
        if has_failed {
            picker.available = picker.available.min(run_count.saturating_sub(1));
            due = picker.due().or(due);
        }

        let job = if let Some(runs) = due {
            let mut inputs = tables.runs[runs.clone()].to_vec();
            if compactions.garbage.is_rolling() && !is_rewrite {
                leave_out_front(&mut inputs);
            }
            let is_bottommost = runs.end == run_count;
            let rewrites_all = is_rewrite && compactions.is_rewrite_requested();
            CompactionJob::new(inputs, is_bottommost, rewrites_all)
        } else if let Some(extent) = tables
            .most_cut_extent(compactions.garbage.is_rolling())
            .filter(|extent| !compactions.is_busy(extent))
        {
            CompactionJob::new(vec![vec![extent.clone()]], false, true)
        } else {
            return Err(if is_rewrite_due { CompactionStep::Blocked } else { CompactionStep::Idle });
        };
        debug_assert!(
            job.claimed.is_disjoint(&compactions.busy),
            "one of the inputs {:?} is busy",
            job.claimed
        );
        compactions.busy.extend(&job.claimed);
        compactions.is_rewriting |= is_rewrite;
        Ok((job, is_rewrite))
    }

    /// Whether the disk has room for a rewrite. The estimate is optimistic: it assumes that each tombstone hides a
    /// row of the maximum size.
    fn has_room_to_rewrite(&self, tables: &Tables) -> bool {
        let Size { bytes, disk_bytes, deleted, row_bytes_max, .. } = tables.size;
        let freed = deleted.saturating_mul(row_bytes_max).max(tables.garbage_bytes());
        let left = bytes.saturating_sub(freed).min(disk_bytes);
        self.limiter.has_room(&self.folder.path, left.min(COMPACTION_BYTES_MAX)).unwrap_or(false)
    }
}

/// Removes the extents at the start of the oldest input that lie below all other inputs, except for the last of them,
/// which identifies the run. A rolling range delete can then keep cutting them while the compaction runs.
fn leave_out_front(inputs: &mut [Run]) {
    let Some((oldest, newer)) = inputs.split_last_mut() else { return };
    let is_below = |extent: &Extent| newer.iter().all(|run| extent.keys.end <= run[0].keys.start);
    let below = oldest.partition_point(|extent| is_below(extent));
    oldest.drain(..below.saturating_sub(1));
}
