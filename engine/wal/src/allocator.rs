//! `SegmentAllocator` prepares segments in advance, one at a time, so that a frame rarely has to
//! wait for one.
//!
//! A segment is ready once its contents, its header and its name are durable. That takes three steps: a `Create` or
//! a `Rename`, a `Write` of the header, and a `SyncDir`.
//!
//! New files are filled with zeros, because synchronous writes into a file that was only `fallocate`d are half as
//! fast. Filling 64 MiB took 45 ms, while a `Rename` with its `SyncDir` took 0.3 ms, so freed files are kept in a
//! pool and reused. (Measured with 2 virtual CPUs, ext4 on virtio, and `O_DIRECT`.)
//!
//! A log is *light* until one boot fills a segment. Its segments are only 768 KiB, and those of earlier boots are
//! freed immediately, so an application that writes little uses little disk space. It has as many spares as any
//! other log, because starting on a full disk needs one.

use super::ops::{OpPurpose, Ops};
use super::segment::{FRAMES_AT, HeaderRecipe, SegmentFile, SegmentHeader, segment_path};
use super::{FrameSeq, RecoveredSegments, StreamEnd, WalConfig};
use crate::WalSettings;
use crate::disk::{BLOCK, DiskCall, DiskCalls, DiskError, DiskErrorKind, DiskResult};
use floe_raft::{Nanos, if_planted};
use std::collections::VecDeque;
use std::ops::RangeInclusive;

/// The delay before retrying after the disk was full.
const RETRY_NS: Nanos = 100_000_000;
/// How long the pool may have surplus files. A busy log frees several files with each round of flushes and needs
/// them again before the next, and a new file would have to be written in full.
const SURPLUS_NS: Nanos = 20_000_000_000;
/// After that, surplus files are removed one at a time, at this interval.
const TRIM_NS: Nanos = 1_000_000_000;
/// The size of a light log's segments. Two of them last long enough to prepare a segment of the default size, whose
/// zeros are written three times as fast as the log.
pub(super) const LIGHT_BYTES: u64 = 768 << 10;

/// The segments that are ready, being prepared, or waiting to be reused.
pub(super) struct SegmentAllocator {
    config: WalConfig,
    next_id: u64,
    /// The id of this boot's first segment, the only one that records where the previous boot's log ends.
    first_id: u64,
    boot_start: StreamEnd,
    /// The size of the last segment that was prepared.
    last_segment_bytes: u64,
    /// New segments do not grow beyond this size.
    pub growth_limit_bytes: u64,
    /// The segments that the progress file could name after a crash, if there is such a file (`progress.rs`).
    pub named: Option<RangeInclusive<u64>>,
    /// Files with lower ids were created under a larger `segment_bytes_max`.
    first_id_since_shrink: u64,
    /// Ascending ids, all above that of the segment in use.
    ready: VecDeque<SegmentFile>,
    pool: Vec<SegmentFile>,
    step: AllocationStep,
    /// When the disk call of `step` was issued.
    step_started_at: Nanos,
    /// The size of the frame that is waiting for the next segment, or 0.
    waiting_frame_bytes: u64,
    is_disk_full: bool,
    /// The number of consecutive renames that have failed. The first is retried at once, because writes are rejected in
    /// the meantime. After that, a file in the pool is no reason to retry early.
    failed_renames: u32,
    /// Whether the log is at rest. Spare segments should then be small, and no file is kept for reuse.
    at_rest: bool,
    /// Whether the disk is nearly full. New files are then as small as possible.
    is_disk_nearly_full: bool,
    /// No boot has needed more than one segment of [`LIGHT_BYTES`].
    is_light: bool,
    bytes_removing: u64,
    /// When the next surplus file may be removed.
    trim_at: Nanos,
}

/// How long the disk may take per byte of a new file before it counts as stalled. 16 ns correspond to 62.5 MB/s.
const ZERO_FILL_NS_PER_BYTE: Nanos = 16;

/// The progress of the segment that is being prepared.
enum AllocationStep {
    Idle,
    /// The progress file still names this segment, so its file must not change yet.
    AwaitingProgress(SegmentFile),
    Creating(SegmentFile),
    /// A file from the pool (the second field) is being renamed to the new segment (the first). The segment keeps its
    /// planned size until that succeeds, because a crash may have left the file at a length that `Create` cannot write.
    Renaming(SegmentFile, SegmentFile),
    WritingHeader(SegmentFile),
    SyncingDirectory(SegmentFile),
    /// The disk is full. The file that `Create` left behind is being removed.
    RemovingPartialFile(SegmentFile),
    /// The disk is full. The next attempt comes at this time.
    AwaitingRetry(SegmentFile, Nanos),
}

/// The state of the stream that a new segment's header records.
#[derive(Clone, Copy)]
pub(super) struct StreamPosition {
    pub seq: FrameSeq,
    pub oldest: u64,
    pub in_use: u64,
}

impl SegmentAllocator {
    /// Creates the allocator. `recovered` has the files of earlier boots, of which the unused ones go into the pool.
    pub fn new(
        config: WalConfig,
        next_id: u64,
        boot_start: StreamEnd,
        recovered: &RecoveredSegments,
    ) -> Self {
        assert!(config.segment_bytes_min <= config.segment_bytes_max, "{config:?}");
        let are_all_small =
            recovered.live.iter().chain(&recovered.reusable_now).all(|file| file.bytes <= LIGHT_BYTES);
        Self {
            is_light: are_all_small && config.segment_bytes_min > LIGHT_BYTES,
            config,
            next_id,
            first_id: next_id,
            boot_start,
            last_segment_bytes: 0,
            growth_limit_bytes: u64::MAX,
            named: None,
            first_id_since_shrink: 0,
            ready: VecDeque::new(),
            pool: recovered.reusable_now.clone(),
            step: AllocationStep::Idle,
            step_started_at: 0,
            waiting_frame_bytes: 0,
            is_disk_full: false,
            failed_renames: 0,
            at_rest: false,
            is_disk_nearly_full: false,
            bytes_removing: 0,
            trim_at: 0,
        }
    }

    /// Changes the size and number of future segments.
    pub fn tune(&mut self, settings: &WalSettings) {
        if settings.segment_bytes_max < self.config.segment_bytes_max {
            self.first_id_since_shrink = self.next_id;
        }
        self.config.segment_bytes_min = settings.segment_bytes_min;
        self.config.segment_bytes_max = settings.segment_bytes_max;
        self.config.spares = settings.spares;
    }

    /// Takes the next segment, if it is ready and has room for a frame of `frame_bytes` bytes.
    pub fn take(&mut self, frame_bytes: u64) -> Option<SegmentFile> {
        self.waiting_frame_bytes = frame_bytes;
        let next = self.next_ready()?;
        let is_named = self.named.as_ref().is_none_or(|named| next.id <= *named.start());
        if !is_named || next.bytes - FRAMES_AT < frame_bytes {
            return None;
        }
        let is_first_and_small = next.id == self.first_id && next.bytes <= LIGHT_BYTES;
        self.waiting_frame_bytes = 0;
        // The log stays light only while it uses this boot's first, small segment.
        self.is_light &= is_first_and_small;
        self.ready.pop_front()
    }

    /// Returns the next segment if it is ready. Segments are used in the order of their ids, so it is not while an
    /// earlier one is being prepared again.
    pub fn next_ready(&self) -> Option<&SegmentFile> {
        self.ready.front().filter(|next| self.in_preparation().is_none_or(|file| file.id > next.id))
    }

    /// Whether the progress file could name this segment, or a later one.
    fn may_be_named(&self, id: u64) -> bool {
        if_planted!(Bug::NamedSegmentRecreated => return false);
        self.named.as_ref().is_some_and(|named| id <= *named.end())
    }

    /// Whether no boot has needed more than one segment of [`LIGHT_BYTES`].
    pub fn is_light(&self) -> bool {
        self.is_light
    }

    /// Tells the allocator whether the log is at rest, which means that no entries are being written.
    pub fn set_at_rest(&mut self, at_rest: bool) {
        self.at_rest = at_rest;
    }

    /// Whether segments are ready and each has the smallest size.
    pub fn is_small(&self) -> bool {
        matches!(self.step, AllocationStep::Idle)
            && !self.ready.is_empty()
            && self.first_large_spare().is_none()
    }

    /// Whether files that were freed are still on the disk.
    pub fn has_freed_files(&self) -> bool {
        !self.pool.is_empty() || self.bytes_removing > 0
    }

    fn first_large_spare(&self) -> Option<usize> {
        self.ready.iter().position(|file| file.bytes > self.config.segment_bytes_min)
    }

    /// Adds files that are no longer needed to the pool.
    pub fn recycle(&mut self, files: impl IntoIterator<Item = SegmentFile>) {
        self.pool.extend(files);
    }

    /// Starts to prepare the next segment and to remove surplus files, if either is due.
    pub fn advance(&mut self, now: Nanos, ops: &mut Ops, calls: &mut DiskCalls) {
        // Until this boot has recorded its progress, the file may name a spare of the previous boot, which is in the
        // pool.
        if self.may_be_named(u64::MAX) {
            return;
        }
        self.remove_oversized(ops, calls);
        if self.waiting_frame_bytes == 0 && matches!(self.step, AllocationStep::Creating(_)) {
            // A driver may create a file slowly while no frame is waiting for it, so that time does not count as a
            // stall.
            self.step_started_at = now;
        }

        if let AllocationStep::AwaitingRetry(file, at) = &self.step
            && (now >= *at || (self.failed_renames <= 1 && self.find_reusable_file(file).is_some()))
        {
            let file = file.clone();
            self.start(now, file, ops, calls);
        }
        if matches!(self.step, AllocationStep::Idle)
            && let Some(file) = self.plan_next_segment()
        {
            self.step = AllocationStep::AwaitingProgress(file);
        }
        if let AllocationStep::AwaitingProgress(file) = &self.step
            && !self.may_be_named(file.id)
        {
            let file = file.clone();
            self.start(now, file, ops, calls);
        }
        self.trim_pool(now, ops, calls);
    }

    /// Chooses the id and the size of the next segment to prepare, if one is needed.
    fn plan_next_segment(&mut self) -> Option<SegmentFile> {
        let needed = FRAMES_AT + self.waiting_frame_bytes;
        if self.ready.front().is_some_and(|next| next.bytes < needed) {
            // The waiting frame does not fit. The segment holds nothing yet, so it is recreated at a larger size
            // with the same id.
            let small = self.ready.pop_front()?;
            return Some(SegmentFile { bytes: needed, ..small });
        }

        // A log at rest replaces its large spares with small ones.
        if self.at_rest
            && self.waiting_frame_bytes == 0
            && self.pool.is_empty()
            && let Some(at) = self.first_large_spare()
        {
            let large = self.ready.remove(at)?;
            return Some(SegmentFile { bytes: self.config.segment_bytes_min, ..large });
        }

        if self.has_all_spares() {
            return None;
        }

        let is_awaited = self.ready.is_empty() && self.waiting_frame_bytes > 0;
        // If a frame is already waiting, choose a small segment, because it is ready sooner.
        let should_be_small = is_awaited || self.at_rest || self.is_disk_nearly_full;
        let wanted =
            if should_be_small { 0 } else { self.growth_limit_bytes.min(self.last_segment_bytes * 2) };
        let preferred = wanted.clamp(self.config.segment_bytes_min, self.config.segment_bytes_max);
        let preferred = if self.is_light { preferred.min(LIGHT_BYTES) } else { preferred };
        let needed = if self.ready.is_empty() { needed } else { 0 };
        let bytes = preferred.max(needed).max(FRAMES_AT + BLOCK as u64).next_multiple_of(BLOCK as u64);

        let id = self.next_id;
        self.next_id += 1;
        Some(SegmentFile { id, path: segment_path(&self.config.dir, id), bytes })
    }

    /// Finds the smallest file in the pool that is large enough. While the disk is full, any file with room for a
    /// frame will do.
    fn find_reusable_file(&self, file: &SegmentFile) -> Option<usize> {
        let bytes_min = if self.is_disk_full {
            FRAMES_AT + self.waiting_frame_bytes.max(BLOCK as u64)
        } else {
            file.bytes
        };
        let fits = self.pool.iter().enumerate().filter(|(_, spare)| spare.bytes >= bytes_min);
        fits.min_by_key(|(_, spare)| (spare.bytes < file.bytes, spare.bytes.abs_diff(file.bytes)))
            .map(|(at, _)| at)
    }

    fn start(&mut self, now: Nanos, file: SegmentFile, ops: &mut Ops, calls: &mut DiskCalls) {
        self.step_started_at = now;
        if let Some(at) = self.find_reusable_file(&file) {
            let spare = self.pool.swap_remove(at);
            let call = DiskCall::Rename { from: spare.path.clone(), to: file.path.clone() };
            ops.issue(OpPurpose::SegmentAllocator, call, calls);
            self.step = AllocationStep::Renaming(file, spare);
        } else {
            let call = DiskCall::Create { path: file.path.clone(), len: file.bytes };
            ops.issue(OpPurpose::SegmentAllocator, call, calls);
            self.step = AllocationStep::Creating(file);
        }
    }

    /// Handles the result of the current step's disk call, and starts the next step.
    ///
    /// # Errors
    /// Every failure stops the log permanently, except a lack of space while creating or renaming a file.
    pub fn on_disk(
        &mut self,
        now: Nanos,
        result: DiskResult,
        position: StreamPosition,
        ops: &mut Ops,
        calls: &mut DiskCalls,
    ) -> Result<(), DiskError> {
        let step = std::mem::replace(&mut self.step, AllocationStep::Idle);
        self.step_started_at = now;
        let is_full = matches!(&result, Err(error) if error.kind == DiskErrorKind::Full);
        let is_failed_rename = is_full && matches!(step, AllocationStep::Renaming(..));
        self.failed_renames = if is_failed_rename { self.failed_renames.saturating_add(1) } else { 0 };
        self.step = match step {
            AllocationStep::Creating(file) if is_full => {
                self.is_disk_full = true;
                ops.issue(OpPurpose::SegmentAllocator, DiskCall::Remove { path: file.path.clone() }, calls);
                AllocationStep::RemovingPartialFile(file)
            }
            AllocationStep::Renaming(file, spare) if is_full => {
                self.is_disk_full = true;
                self.pool.push(spare);
                AllocationStep::AwaitingRetry(file, now + RETRY_NS)
            }
            AllocationStep::Creating(file) => {
                result?;
                self.on_file_in_place(file, position, ops, calls)
            }
            AllocationStep::Renaming(file, spare) => {
                result?;
                self.on_file_in_place(SegmentFile { bytes: spare.bytes, ..file }, position, ops, calls)
            }
            AllocationStep::WritingHeader(file) => {
                result?;
                ops.issue(
                    OpPurpose::SegmentAllocator,
                    DiskCall::SyncDir { dir: self.config.dir.clone() },
                    calls,
                );
                AllocationStep::SyncingDirectory(file)
            }
            AllocationStep::SyncingDirectory(file) => {
                result?;
                self.on_ready(file);
                AllocationStep::Idle
            }
            AllocationStep::RemovingPartialFile(file) => {
                result?;
                AllocationStep::AwaitingRetry(file, now + RETRY_NS)
            }
            AllocationStep::Idle
            | AllocationStep::AwaitingProgress(_)
            | AllocationStep::AwaitingRetry(..) => {
                unreachable!("no allocation step was in flight")
            }
        };
        Ok(())
    }

    /// Writes the header of a segment whose file has been created or renamed, and returns the next step.
    fn on_file_in_place(
        &mut self,
        file: SegmentFile,
        position: StreamPosition,
        ops: &mut Ops,
        calls: &mut DiskCalls,
    ) -> AllocationStep {
        self.is_disk_full = false;
        let header = SegmentHeader {
            bytes: file.bytes,
            store_uuid: self.config.store_uuid,
            stream: self.config.stream,
            segment: file.id,
            boot_epoch: self.config.boot_epoch,
            first_seq: position.seq,
            oldest: position.oldest,
            in_use: position.in_use,
            frames_in_flight: self.config.frames_in_flight,
            boot_start: (file.id == self.first_id).then_some(self.boot_start),
        };
        let data = Box::new(HeaderRecipe(header));
        ops.issue(
            OpPurpose::SegmentAllocator,
            DiskCall::Write { path: file.path.clone(), offset: 0, data },
            calls,
        );
        AllocationStep::WritingHeader(file)
    }

    fn on_ready(&mut self, file: SegmentFile) {
        self.last_segment_bytes = file.bytes;
        let at = self.ready.partition_point(|other| other.id < file.id);
        assert!(self.ready.get(at).is_none_or(|other| other.id != file.id), "{file:?} was prepared twice");
        self.ready.insert(at, file);
    }

    /// Removes surplus files: one per [`TRIM_NS`], or all at once while the disk is full or the log is at rest.
    fn trim_pool(&mut self, now: Nanos, ops: &mut Ops, calls: &mut DiskCalls) {
        let keep = if self.at_rest { 0 } else { self.config.spares as usize };
        if self.pool.len() <= keep {
            self.trim_at = now + SURPLUS_NS;
            return;
        }
        if self.is_disk_nearly_full {
            self.trim_at = self.trim_at.min(now + TRIM_NS);
        }
        self.pool.sort_by_key(|file| (std::cmp::Reverse(file.bytes), file.id));
        while self.pool.len() > keep && (self.is_disk_full || self.at_rest || now >= self.trim_at) {
            self.trim_at = now + TRIM_NS;
            let file = self.pool.pop().expect("the pool has more files than it keeps");
            self.remove(file, ops, calls);
        }
    }

    /// Removes freed files from before the maximum segment size was lowered, which would otherwise be reused
    /// forever. They are kept while the disk is nearly full, because other files might take their space.
    fn remove_oversized(&mut self, ops: &mut Ops, calls: &mut DiskCalls) {
        let first_id_since_shrink = self.first_id_since_shrink;
        let bytes_max = self.config.segment_bytes_max;
        while !(self.is_disk_full || self.is_disk_nearly_full)
            && let Some(at) =
                self.pool.iter().position(|file| file.id < first_id_since_shrink && file.bytes > bytes_max)
        {
            let file = self.pool.swap_remove(at);
            self.remove(file, ops, calls);
        }
    }

    fn remove(&mut self, file: SegmentFile, ops: &mut Ops, calls: &mut DiskCalls) {
        self.bytes_removing += file.bytes;
        ops.issue(OpPurpose::Remove(file.bytes), DiskCall::Remove { path: file.path }, calls);
    }

    /// Records that a file was removed.
    pub fn on_removed(&mut self, bytes: u64) {
        self.bytes_removing -= bytes;
    }

    fn in_preparation(&self) -> Option<&SegmentFile> {
        match &self.step {
            AllocationStep::Idle => None,
            AllocationStep::AwaitingProgress(file)
            | AllocationStep::Creating(file)
            | AllocationStep::Renaming(file, _)
            | AllocationStep::WritingHeader(file)
            | AllocationStep::SyncingDirectory(file)
            | AllocationStep::RemovingPartialFile(file)
            | AllocationStep::AwaitingRetry(file, _) => Some(file),
        }
    }

    /// Every file that isn't in use.
    pub fn files(&self) -> impl Iterator<Item = &SegmentFile> {
        let renamed = match &self.step {
            AllocationStep::Renaming(_, spare) => Some(spare),
            _ => None,
        };
        self.ready.iter().chain(&self.pool).chain(self.in_preparation()).chain(renamed)
    }

    /// Bytes of all files that aren't in use.
    pub fn bytes(&self) -> u64 {
        let preparing = match &self.step {
            AllocationStep::Renaming(_, spare) => spare.bytes,
            _ => self.in_preparation().map_or(0, |file| file.bytes),
        };
        let spare: u64 = self.ready.iter().chain(&self.pool).map(|file| file.bytes).sum();
        preparing + spare + self.bytes_removing
    }

    /// Whether the disk is too full to prepare all spare segments.
    pub fn is_tight(&self) -> bool {
        self.is_disk_full && !self.has_all_spares()
    }

    /// Whether all spare segments are ready.
    pub fn has_all_spares(&self) -> bool {
        self.ready.len() >= self.config.spares.max(1) as usize
    }

    /// Tells the allocator whether the disk is nearly full.
    pub fn save_room(&mut self, is_disk_nearly_full: bool) {
        self.is_disk_nearly_full = is_disk_nearly_full;
    }

    /// Returns when the disk call was issued that the next segment is waiting for. For a new file, the time allowed
    /// for filling it with zeros is added.
    pub fn waiting_since(&self) -> Option<Nanos> {
        match &self.step {
            AllocationStep::Idle
            | AllocationStep::AwaitingProgress(_)
            | AllocationStep::AwaitingRetry(..) => None,
            AllocationStep::Creating(file) => Some(self.step_started_at + file.bytes * ZERO_FILL_NS_PER_BYTE),
            _ => Some(self.step_started_at),
        }
    }

    /// When to try again after the disk was full.
    pub fn deadline(&self) -> Nanos {
        match self.step {
            AllocationStep::AwaitingRetry(_, at) => at,
            _ => Nanos::MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::disk::DiskDone;

    #[test]
    fn a_rename_that_keeps_failing_is_retried_after_a_pause() {
        let config = crate::tests::crash::config(1);
        let spare =
            SegmentFile { id: 1, path: segment_path(&config.dir, 1), bytes: config.segment_bytes_max };
        let recovered = RecoveredSegments { reusable_now: vec![spare], ..RecoveredSegments::default() };
        let mut allocator = SegmentAllocator::new(config, 2, StreamEnd::START, &recovered);
        let mut ops = Ops::default();
        let mut calls = DiskCalls::default();
        for _ in 0..2 {
            allocator.advance(0, &mut ops, &mut calls);
            assert_matches!(calls.pop(), Some((_, DiskCall::Rename { .. })));
            let full = DiskError { kind: DiskErrorKind::Full, message: String::new() };
            let position = StreamPosition { seq: 1, oldest: 0, in_use: 0 };
            allocator.on_disk(0, Err(full), position, &mut ops, &mut calls).unwrap();
        }
        allocator.advance(RETRY_NS - 1, &mut ops, &mut calls);
        assert!(calls.is_empty(), "{calls:?}");
        allocator.advance(RETRY_NS, &mut ops, &mut calls);
        assert_matches!(calls.pop(), Some((_, DiskCall::Rename { .. })));
    }

    /// A crash during a `Create` leaves a file of any length, which goes into the pool.
    #[test]
    fn new_file_has_the_planned_size_after_a_rename_of_a_partial_file_has_failed() {
        let config = crate::tests::crash::config(1);
        let planned = config.segment_bytes_min;
        let partial = SegmentFile { id: 1, path: segment_path(&config.dir, 1), bytes: planned / 2 + 1 };
        let recovered = RecoveredSegments { reusable_now: vec![partial], ..RecoveredSegments::default() };
        let mut allocator = SegmentAllocator::new(config, 2, StreamEnd::START, &recovered);
        let mut ops = Ops::default();
        let mut calls = DiskCalls::default();
        let full = || Err(DiskError { kind: DiskErrorKind::Full, message: String::new() });
        let position = StreamPosition { seq: 1, oldest: 0, in_use: 0 };

        // The disk is full, so the allocator falls back to the partial file, and cannot rename it either.
        allocator.advance(0, &mut ops, &mut calls);
        allocator.on_disk(0, full(), position, &mut ops, &mut calls).unwrap();
        allocator.on_disk(0, Ok(DiskDone::Done), position, &mut ops, &mut calls).unwrap();
        allocator.advance(0, &mut ops, &mut calls);
        assert_matches!(calls.pop(), Some((_, DiskCall::Rename { .. })));
        assert_eq!(allocator.bytes(), planned / 2 + 1);
        allocator.on_disk(0, full(), position, &mut ops, &mut calls).unwrap();

        // Now a frame arrives that the partial file is too small for.
        assert!(allocator.take(planned / 2).is_none());
        allocator.advance(RETRY_NS, &mut ops, &mut calls);
        let call = calls.pop();
        assert_matches!(call, Some((_, DiskCall::Create { len, .. })) if len == planned);
    }
}
