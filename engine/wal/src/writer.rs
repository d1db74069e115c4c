//! The WAL writer: it batches records into frames, writes the frames, and tracks how much of the stream is durable.
//!
//! Records are appended to the *open* frame. The core calls [`Wal::submit`] at the end of every turn, which issues
//! that frame if fewer than K frames are in flight and a segment has room for it. Otherwise the frame keeps
//! growing, which is how group commit comes about. A frame that reaches its maximum size is closed, and waits in a
//! queue.
//!
//! To wait for its records, a caller reads `Wal::barrier` after appending them, and holds back its responses until
//! `Wal::durable` reaches that number. Writes may complete in any order, but `durable` advances only over a
//! contiguous prefix, because recovery stops at the first missing frame.
//!
//! # Example
//!
//! K is 4, and all frames up to 10 are durable.
//!
//! ```text
//! event                          in flight       durable   comment
//! frames 11 to 14 are issued     11 12 13 14     10
//! more records are appended      11 12 13 14     10        frame 15 grows, because 15 > 10 + K
//! the write of 12 completes      11 12 13 14     10        11 may still be lost, so 12 does not count yet
//! the write of 11 completes      13 14           12        the records of 11 and 12 are acknowledged
//! frame 15 is issued             13 14 15        12        its header records that 12 is durable
//! ```
//!
//! Suppose that the power fails now, and that frames 14 and 15 reach the disk but 13 is torn. No frame says that 13
//! was durable, so recovery ends the log after 12 and discards the rest, none of which was acknowledged. If it
//! found frame 12 bad instead, the header of 15 would prove that 12 had been durable, and it would report
//! corruption.
//!
//! # Why K is 4
//!
//! Synchronous writes gain a lot from having a few in flight. These commits per second were measured with 2 virtual
//! CPUs, ext4 on virtio, and `O_DIRECT`:
//!
//! | write size | 1 in flight | 4 in flight |
//! |---|---:|---:|
//! | 4 KiB | 7,800 | 19,600 |
//! | 64 KiB | 6,700 | 14,100 |
//! | 256 KiB | 5,500 | 8,000 |
//!
//! However, each write costs CPU time regardless of its size. A small frame therefore waits while the previous one
//! is in flight, up to a group commit delay, which the setting `wal.frame_gap` calls the *gap* (`commit_delay.rs`). As
//! a result, a fast disk has one small write in flight, and a slow disk or a heavy load has K.

use super::allocator::{SegmentAllocator, StreamPosition};
use super::bases::Bases;
use super::frame::{FLAG_PARITY, FrameHeader, FrameRecipe, frame_bytes};
use super::ops::{OpPurpose, Ops};
use super::pins::{PinMove, Pins};
use super::progress::ProgressWriter;
use super::record::Item;
use super::recovered::Recovered;
use super::segment::{FRAMES_AT, SegmentFile};
use super::stats::{WalFailure, WalStats};
use super::{FrameSeq, StreamEnd, WalConfig, salt};
use crate::commit_delay::{DiskQueue, GroupCommitDelay};
use crate::disk::{DiskCall, DiskCalls, DiskErrorKind, DiskResult};
use crate::{Gather, WalSettings};
use floe_raft::{Nanos, if_planted};
use floe_shard::ShardId;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use trimming::Trimming;

mod append;
mod files;
mod freeing;
mod planted;
mod trimming;

const LATENCIES_MAX: usize = 65_536;
/// A frame smaller than this waits for the group commit delay.
const SMALL_FRAME_BYTES: usize = 64 << 10;
/// A disk with more than this many bytes to write is allowed [`ALLOWANCE_NS_PER_BYTE`] for each further byte
/// before it counts as stalled.
const ALLOWANCE_FROM_BYTES: usize = 256 << 10;
const ALLOWANCE_NS_PER_BYTE: Nanos = 200;
const ALLOWANCE_NS_MAX: Nanos = 1_000_000_000;
/// A log is *at rest* after this long without a new entry. It then uses as little disk space as it can.
const REST_NS: Nanos = 15_000_000_000;

/// A frame that has not been issued yet.
#[derive(Default)]
struct OpenFrame {
    seq: FrameSeq,
    /// The records, encoded except for their checksums.
    body: Gather,
    body_bytes: usize,
    records: u32,
    ends_with_seal: bool,
    entries: u64,
    pin_moves: Vec<PinMove>,
}

/// A frame that has been issued, and is not yet part of the durable prefix.
struct InFlightFrame {
    seq: FrameSeq,
    is_written: bool,
    issued_at: Nanos,
    /// Extra time that the write may take before the disk counts as stalled, based on the bytes that were queued
    /// when it was issued.
    allowance_ns: Nanos,
    body_bytes: usize,
    frame_bytes: u64,
    records: u64,
    entries: u64,
    segment: u64,
    oldest: u64,
    pin_moves: Vec<PinMove>,
}

/// The segment that frames are currently written to.
struct CurrentSegment {
    file: SegmentFile,
    salt: u64,
    offset: u64,
}

/// The writer of one stream.
pub struct Wal {
    config: WalConfig,
    /// The K in this boot's segment headers, and thus its upper limit. The next boot skips this many sequence
    /// numbers.
    frames_in_flight_max: u32,
    commit_delay: GroupCommitDelay,
    /// When the group commit delay ends, if the open frame is waiting for it.
    commit_delay_ends_at: Option<Nanos>,
    ops: Ops,
    allocator: SegmentAllocator,
    /// The segments that hold frames, in ascending order. The current one is last.
    segments: VecDeque<SegmentFile>,
    current: Option<CurrentSegment>,
    /// The frame that new records are appended to.
    open: Option<OpenFrame>,
    /// How many bytes were copied into the last issued frame, used to size the next frame's buffer.
    last_copied_bytes: usize,
    /// Closed frames that could not be issued yet.
    closed: VecDeque<OpenFrame>,
    /// The issued frames, with contiguous sequence numbers starting at `durable + 1`.
    in_flight: VecDeque<InFlightFrame>,
    /// The sequence of the next frame to be opened.
    seq_next: FrameSeq,
    durable: FrameSeq,
    /// The sequence and the segment of the last durable frame. It may be from an earlier boot, unlike `durable`.
    last_durable: (FrameSeq, u64),
    progress: Option<ProgressWriter>,
    /// The last issued frame's link.
    link: u32,
    /// Segments below this id are no longer needed. It never decreases.
    oldest: u64,
    pins: Pins,
    bases: Bases,
    /// The lowest accepted replica of each shard whose base does not record it.
    tombstones: BTreeMap<ShardId, u64>,
    promise: Option<u64>,
    /// Files with frames that recovery discarded. They can be reused once this boot's first segment is ready.
    reusable_later: Vec<SegmentFile>,
    /// How many resets of each shard are appended but not durable.
    resets_pending: BTreeMap<ShardId, u32>,
    /// The last frame with rewritten tombstones or promises. None are rewritten again until it is durable.
    last_rewrite_seq: FrameSeq,
    queued_bytes: usize,
    sealed: bool,
    sealing: bool,
    trimming: Trimming,
    /// Whether the next frame is waiting for a segment.
    is_awaiting_segment: bool,
    active_at: Nanos,
    /// Whether entries were appended since the last `submit`.
    has_entries: bool,
    has_entries_since_reset: bool,
    /// When entries were last appended.
    written_at: Nanos,
    failure: Option<WalFailure>,
    stats: WalStats,
}

impl Wal {
    /// Creates a writer that continues a recovered stream, or starts a new one, in a new segment. Records may be
    /// appended immediately, and wait until that segment is ready.
    ///
    /// # Panics
    /// If the configuration is invalid, or the boot epoch is not higher than all earlier ones.
    pub fn new(config: WalConfig, recovered: Option<&Recovered>, now: Nanos, calls: &mut DiskCalls) -> Wal {
        assert!(config.frames_in_flight > 0, "frames_in_flight must be at least 1");
        let epoch = recovered.map_or(0, |recovered| recovered.boot_epoch);
        assert!(config.boot_epoch > epoch, "boot epoch {} does not exceed {epoch}", config.boot_epoch);

        let end = recovered.map_or(StreamEnd::START, |recovered| recovered.end);
        let seq_next = recovered.map_or(1, |recovered| recovered.seq_next);
        let next_id = recovered.map_or(1, |recovered| recovered.segments.next_id);
        let recovered_segments = recovered.map_or_default(|recovered| recovered.segments.clone());
        let mut wal = Wal {
            frames_in_flight_max: config.frames_in_flight,
            commit_delay: GroupCommitDelay::default(),
            commit_delay_ends_at: None,
            ops: Ops::default(),
            allocator: SegmentAllocator::new(config.clone(), next_id, end, &recovered_segments),
            oldest: recovered_segments.live.first().map_or(next_id, |file| file.id),
            segments: recovered_segments.live.into(),
            current: None,
            open: None,
            last_copied_bytes: 0,
            closed: VecDeque::new(),
            in_flight: VecDeque::new(),
            seq_next,
            durable: seq_next - 1,
            last_durable: (end.seq - 1, end.segment),
            progress: config.progress.clone().map(ProgressWriter::new),
            link: end.link,
            pins: recovered_segments.pins,
            bases: recovered_segments.bases,
            tombstones: recovered.map_or_default(|recovered| recovered.tombstones.clone()),
            promise: recovered.map(|recovered| recovered.promise_ns),
            reusable_later: recovered_segments.reusable_later,
            resets_pending: BTreeMap::new(),
            last_rewrite_seq: 0,
            queued_bytes: 0,
            sealed: true,
            sealing: false,
            trimming: Trimming::Off,
            is_awaiting_segment: false,
            active_at: now,
            has_entries: false,
            has_entries_since_reset: false,
            written_at: now,
            failure: None,
            stats: WalStats::default(),
            config,
        };

        wal.maintain_files(now, calls);
        wal
    }

    /// Changes the limits for future frames and segments. This is safe because each frame records the K under which
    /// it was issued.
    ///
    /// # Panics
    /// If K is 0, or above the K that the log was opened with.
    pub fn tune(&mut self, settings: &WalSettings, seal_after_ns: Nanos, frame_gap_ns: Nanos) {
        let wanted = settings.frames_in_flight;
        let limit = self.frames_in_flight_max;
        assert!((1..=limit).contains(&wanted), "frames_in_flight {wanted} is outside 1..={limit}");
        self.config.frames_in_flight = wanted;
        self.config.frame_bytes_max = settings.frame_bytes_max;
        self.config.segment_bytes_min = settings.segment_bytes_min;
        self.config.seal_idle_ns = seal_after_ns;
        self.commit_delay.gap_ns = frame_gap_ns;
        self.allocator.tune(settings);
    }

    /// Tells the writer that `logs` WALs share its disk, and coordinate through `queue`. Call it before the first
    /// frame.
    pub fn share_disk(&mut self, queue: Arc<DiskQueue>, logs: u16) {
        self.commit_delay.disk = queue;
        self.commit_delay.logs = logs;
    }

    /// Adds a parity block to all future frames.
    pub fn enable_parity(&mut self) {
        self.config.has_parity = true;
    }

    /// Issues frames as far as K and the segments allow. Call it at the end of every turn.
    pub fn submit(&mut self, now: Nanos, calls: &mut DiskCalls) {
        if self.failure.is_some() {
            return;
        }

        // Appending takes no time argument, so new entries are timestamped here.
        if std::mem::take(&mut self.has_entries) {
            self.written_at = now;
        }
        self.allocator.set_at_rest(self.wants_to_shrink(now));

        self.commit_delay_ends_at = None;
        // Closed frames go first, because they have lower sequence numbers than the open one.
        while let Some(frame) = self.closed.front().or(self.open.as_ref()) {
            let bytes = frame_bytes(frame.body_bytes, self.config.has_parity);
            // Count K from the durable prefix, not from the writes that have completed. Recovery relies on this: a
            // frame proves that the one K before it was durable.
            let seq_max = self.durable + u64::from(self.config.frames_in_flight);
            if frame.seq > seq_max {
                break;
            }

            // Delay only a small open frame, which can still grow. Closed frames are full already.
            let is_small = self.closed.is_empty() && frame.body_bytes < SMALL_FRAME_BYTES;
            let delay_ends_at = self.commit_delay.ends_at(now);
            if is_small && now < delay_ends_at {
                self.commit_delay_ends_at = Some(delay_ends_at);
                break;
            }

            // If no segment is ready, the frame stays queued until the allocator has prepared one.
            self.is_awaiting_segment = !self.ensure_room(bytes);
            if self.is_awaiting_segment {
                break;
            }

            let frame =
                self.closed.pop_front().or_else(|| self.open.take()).expect("a frame was found above");
            self.issue(frame, now, calls);
        }

        self.maintain_files(now, calls);
    }

    /// Whether records are waiting for [`Wal::submit`].
    #[inline]
    pub fn has_unissued_frames(&self) -> bool {
        self.open.is_some() || !self.closed.is_empty()
    }

    /// Whether the next frame has room. If it does not fit into the current segment, this moves on to the next one,
    /// provided that it is ready.
    fn ensure_room(&mut self, bytes: u64) -> bool {
        if self.current.as_ref().is_some_and(|current| current.offset + bytes <= current.file.bytes) {
            return true;
        }

        let Some(file) = self.allocator.take(bytes) else { return false };
        let salt = salt(self.config.store_uuid, self.config.stream, file.id);
        assert!(self.segments.back().is_none_or(|last| last.id < file.id), "segment ids must increase");

        // A header of this boot now records where the old log ends, so files with discarded frames can safely be
        // overwritten.
        self.allocator.recycle(self.reusable_later.drain(..));
        self.segments.push_back(file.clone());
        self.current = Some(CurrentSegment { file, salt, offset: FRAMES_AT });
        true
    }

    /// Assigns the frame its position in the current segment, and starts its write.
    fn issue(&mut self, frame: OpenFrame, now: Nanos, calls: &mut DiskCalls) {
        assert_eq!(frame.seq, self.seq_unissued(), "frames are issued in sequence");
        assert!(self.failure.is_none(), "frame {} is issued after {:?}", frame.seq, self.failure);
        let current = self.current.as_mut().expect("make_room has opened a segment");
        assert!(
            self.oldest <= current.file.id,
            "frame {} would free its own segment {}: the oldest needed one is {}",
            frame.seq,
            current.file.id,
            self.oldest
        );

        // `durable` lets recovery tell corruption from a torn write, and `oldest` allows older segments to be freed
        // once this frame is durable. The record checksums are added later, by `FrameRecipe`.
        let header = FrameHeader {
            segment: current.file.id,
            seq: frame.seq,
            durable: self.durable,
            boot_epoch: self.config.boot_epoch,
            oldest: self.oldest,
            body_bytes: frame.body_bytes as u32,
            records: frame.records,
            frames_in_flight: self.config.frames_in_flight,
            flags: if self.config.has_parity { FLAG_PARITY } else { 0 },
            previous: self.link,
            records_crc: 0,
        };

        // The link does not depend on the record checksums, so the next frame can be issued before this one is
        // encoded.
        self.link = header.link(current.salt, current.offset);
        let frame_bytes = header.frame_bytes();
        assert!(
            current.offset + frame_bytes <= current.file.bytes,
            "{frame_bytes} bytes at offset {} do not fit into {:?}",
            current.offset,
            current.file
        );
        self.sealed = frame.ends_with_seal;
        self.last_copied_bytes = frame.body.copied_len();

        // A reset pins its first segment from now on, so that this is not freed before the last part is durable.
        for &pin_move in &frame.pin_moves {
            self.pins.on_issued(pin_move, current.file.id);
        }

        self.in_flight.push_back(InFlightFrame {
            seq: frame.seq,
            is_written: false,
            issued_at: now,
            allowance_ns: (self.queued_bytes.saturating_sub(ALLOWANCE_FROM_BYTES) as Nanos
                * ALLOWANCE_NS_PER_BYTE)
                .min(ALLOWANCE_NS_MAX),
            body_bytes: frame.body_bytes,
            frame_bytes,
            records: u64::from(frame.records),
            entries: frame.entries,
            segment: current.file.id,
            oldest: self.oldest,
            pin_moves: frame.pin_moves,
        });

        let path = current.file.path.clone();
        let offset = current.offset;
        let data = Box::new(FrameRecipe { header, salt: current.salt, offset, body: frame.body });
        current.offset += frame_bytes;
        self.commit_delay.on_issued(now);
        self.active_at = now;
        self.ops.issue(OpPurpose::Frame(frame.seq), DiskCall::Write { path, offset, data }, calls);
    }

    /// Returns the sequence number to wait for: everything appended so far is durable once [`Wal::durable`] reaches
    /// it.
    pub fn barrier(&self) -> FrameSeq {
        self.seq_next - 1
    }

    /// The highest sequence up to which everything is durable.
    pub fn durable(&self) -> FrameSeq {
        if_planted!(Bug::AckBeforeDurable => return self.last_issued());
        self.durable
    }

    /// Handles the result of a disk call, and issues any closed frames that were waiting for K or for a segment.
    /// The open frame is left to [`Wal::submit`], so that it can collect the rest of the turn's records.
    ///
    /// # Errors
    /// A failed write or sync stops the log permanently, and every later call returns the same failure.
    ///
    /// # Panics
    /// If no call with this number is in flight.
    pub fn on_disk(
        &mut self,
        now: Nanos,
        number: u64,
        result: DiskResult,
        calls: &mut DiskCalls,
    ) -> Result<(), WalFailure> {
        let op = self.ops.complete(number);
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }

        let outcome = match op.purpose {
            OpPurpose::Frame(seq) => result.map(|_| self.on_written(seq, now)),
            OpPurpose::SegmentAllocator => {
                self.is_awaiting_segment = false;
                let in_use = self.current.as_ref().map_or(0, |current| current.file.id);
                let position = StreamPosition { seq: self.seq_unissued(), oldest: self.oldest, in_use };
                self.allocator.on_disk(now, result, position, &mut self.ops, calls)
            }
            OpPurpose::Progress => result.map(|_| self.on_progress_written()),
            OpPurpose::Remove(bytes) => match result {
                Err(error) if error.kind != DiskErrorKind::NotFound => Err(error),
                _ => {
                    self.allocator.on_removed(bytes);
                    Ok(())
                }
            },
        };

        // After a failed write, the contents of the file are unknown. The writer does not retry, and leaves it to
        // the next boot's recovery to find out where the log ends.
        if let Err(error) = outcome {
            let failure = WalFailure { file: op.path, offset: op.offset, error };
            self.failure = Some(failure.clone());
            return Err(failure);
        }

        self.advance_oldest();
        self.submit_closed(now, calls);
        Ok(())
    }

    fn submit_closed(&mut self, now: Nanos, calls: &mut DiskCalls) {
        if self.closed.is_empty() {
            return self.maintain_files(now, calls);
        }
        // Hide the open frame from `submit`, so that only closed frames are issued.
        let open = self.open.take();
        self.submit(now, calls);
        self.open = open;
    }

    fn seq_unissued(&self) -> FrameSeq {
        self.in_flight.back().map_or(self.durable, |last| last.seq) + 1
    }

    /// Handles a completed write, and advances the durable prefix as far as possible.
    fn on_written(&mut self, seq: FrameSeq, now: Nanos) {
        let at = usize::try_from(seq - self.durable - 1).expect("at most K frames are in flight");
        let frame = &mut self.in_flight[at];
        assert!(
            frame.seq == seq && !frame.is_written,
            "frame {seq} completed twice, or its slot holds frame {}",
            frame.seq
        );
        frame.is_written = true;

        let took_ns = now.saturating_sub(frame.issued_at);
        if self.stats.write_latencies_ns.len() < LATENCIES_MAX {
            self.stats.write_latencies_ns.push(took_ns);
        }
        self.active_at = now;

        // A frame counts as durable only when all earlier ones are, because recovery discards everything after a
        // missing frame.
        while self.in_flight.front().is_some_and(|frame| frame.is_written) {
            let frame = self.in_flight.pop_front().expect("the front frame was just checked");
            self.on_durable(frame);
        }
        self.commit_delay.on_written(now, took_ns, self.in_flight.is_empty());
    }

    /// Adds the next frame to the durable prefix, and applies its effects on the pins and the segments.
    fn on_durable(&mut self, frame: InFlightFrame) {
        assert_eq!(frame.seq, self.durable + 1, "frames must become durable in sequence");
        assert!(self.failure.is_none(), "frame {} is acknowledged after {:?}", frame.seq, self.failure);
        self.durable = frame.seq;
        self.last_durable = (frame.seq, frame.segment);
        self.queued_bytes -= frame.body_bytes;

        self.stats.frames += 1;
        self.stats.bytes += frame.frame_bytes;
        self.stats.records += frame.records;
        self.stats.entries += frame.entries;

        // Only now can the records that this frame supersedes be given up.
        for pin_move in frame.pin_moves {
            if let PinMove::ResetEnds { shard, .. } = pin_move {
                self.on_reset_durable(shard);
            }
            self.pins.on_durable(pin_move, frame.segment);
        }

        // Use the `oldest` in this durable frame rather than the writer's current value. Recovery only knows what
        // is on disk, and would report a segment as missing if it were reused any earlier.
        let freed = self.segments.iter().take_while(|file| file.id < frame.oldest).count();
        self.allocator.recycle(self.segments.drain(..freed));
    }

    fn on_reset_durable(&mut self, shard: ShardId) {
        let pending = self.resets_pending.get_mut(&shard).expect("a reset is counted when it is appended");
        *pending -= 1;
        if *pending == 0 {
            self.resets_pending.remove(&shard);
        }
    }

    /// Does the work that is due at `now`: it seals an idle log, shrinks one that is at rest, or retries after the
    /// disk was full. It ends with [`Wal::submit`].
    pub fn tick(&mut self, now: Nanos, calls: &mut DiskCalls) {
        let is_idle = self.in_flight.is_empty() && self.closed.is_empty() && self.open.is_none();
        let is_seal_due = self.sealing || now >= self.seal_at();
        // A seal is written only when nothing is in flight, so that its header proves every earlier frame.
        if is_idle && ((is_seal_due && !self.sealed) || self.prepare_shrink(now)) {
            self.push(Item::Seal, None);
        }
        self.submit(now, calls);
    }

    /// Returns when an idle log should be sealed. A stretched group commit delay does not count as idle time.
    fn seal_at(&self) -> Nanos {
        (self.active_at + 2 * self.commit_delay.stretch_ns).saturating_add(self.config.seal_idle_ns)
    }

    /// Whether the log is at rest, which means that no entry has been appended for 15 s.
    pub fn is_at_rest(&self, now: Nanos) -> bool {
        !self.has_entries && now >= self.written_at.saturating_add(REST_NS)
    }

    fn wants_to_shrink(&self, now: Nanos) -> bool {
        self.is_at_rest(now) || self.trimming != Trimming::Off
    }

    /// Makes a log at rest move from a large segment to a small one, and free the segments that it no longer needs.
    /// Returns whether a new frame is needed for that.
    fn prepare_shrink(&mut self, now: Nanos) -> bool {
        if !self.wants_to_shrink(now) {
            return false;
        }

        let is_small = self.allocator.is_small();
        if is_small
            && let Some(current) = &mut self.current
            && current.file.bytes > self.config.segment_bytes_min
        {
            // Treat the segment as full, so that the next frame goes to a small one.
            current.offset = current.file.bytes;
            return true;
        }

        // Unneeded segments are freed only after a durable frame has declared them so.
        self.segments.front().is_some_and(|oldest| oldest.id < self.oldest) || self.trimming_needs_frame()
    }

    /// Returns the latest time at which [`Wal::tick`] must be called next.
    pub fn deadline(&self) -> Nanos {
        if self.failure.is_some() {
            return Nanos::MAX;
        }
        let needs_seal = !self.sealed && self.in_flight.is_empty() && !self.is_awaiting_segment;
        let frame_due_at = match self.commit_delay_ends_at {
            Some(ends_at) => ends_at,
            None if needs_seal => self.seal_at(),
            None => Nanos::MAX,
        };
        let progress_due_at =
            self.progress.as_ref().map_or(Nanos::MAX, |progress| progress.deadline(self.last_durable.0));
        self.allocator.deadline().min(frame_due_at).min(progress_due_at)
    }

    /// Starts a clean shutdown, which seals the stream as soon as everything appended is durable. Keep calling
    /// [`Wal::on_disk`] and [`Wal::tick`] until [`Wal::is_sealed`] returns true.
    pub fn seal(&mut self, now: Nanos, calls: &mut DiskCalls) {
        self.sealing = true;
        self.tick(now, calls);
    }

    /// Whether everything appended is durable and recorded as such, and no record follows the last seal.
    pub fn is_sealed(&self) -> bool {
        let is_recorded =
            self.progress.as_ref().is_none_or(|progress| progress.has_recorded(self.last_durable.0));
        self.sealed && self.in_flight.is_empty() && is_recorded
    }

    /// Returns since when records have been waiting for the disk, to detect a stall. That is when the oldest call
    /// that they depend on was issued, plus an allowance for its bytes under heavy load. Returns `None` if no
    /// record is waiting, or if records are waiting for disk space ([`Wal::is_tight`]).
    pub fn waiting_since(&self) -> Option<Nanos> {
        match self.in_flight.front() {
            Some(frame) => Some(frame.issued_at + frame.allowance_ns),
            None if self.is_awaiting_segment => self
                .allocator
                .waiting_since()
                .or(self.progress.as_ref().and_then(ProgressWriter::writing_since)),
            None => None,
        }
    }

    /// Returns how many disk calls have completed so far.
    pub fn completed_calls(&self) -> u64 {
        self.ops.completed()
    }

    /// Bytes of records that are appended but not durable.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Returns the writer's counters. Each write latency is returned only once.
    pub fn stats(&mut self) -> WalStats {
        let write_latencies_ns = std::mem::take(&mut self.stats.write_latencies_ns);
        let frames_in_flight = self.in_flight.len() as u32;
        WalStats { write_latencies_ns, frames_in_flight, ..self.stats.clone() }
    }

    /// Why the stream has stopped, if it has.
    pub fn failure(&self) -> Option<&WalFailure> {
        self.failure.as_ref()
    }
}
