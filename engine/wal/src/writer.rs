//! The writer gathers records into frames, writes the frames, and knows up to where the stream is durable.
//!
//! Records go into the open frame. [`Wal::submit`], called at the end of every turn of the core, issues it if fewer
//! than K frames are in flight and it fits into a segment. Otherwise the open frame goes on growing: that is group
//! commit.
//!
//! Synced writes gain much from a few in flight, hence K = 4. With writes of 4, 64 and 256 KiB a disk made 7,800, 6,700
//! and 5,500 commits per second with one write in flight, and 19,600, 14,100 and 8,000 with four. (Measured with 2
//! virtual processors, ext4 on virtio, and O_DIRECT.)
//!
//! But each write costs processor time, whatever it holds. So a small frame keeps a gap to the one before it, as long
//! as that one is in flight. A fast disk then has one small write in flight, and a slow disk or a heavy load has K.

use super::bases::Bases;
use super::frame::{FrameHeader, FrameRecipe, frame_bytes};
use super::ops::{Ops, Purpose};
use super::pins::{PinMove, Pins};
use super::record::Item;
use super::recovered::Recovered;
use super::segment::{FRAMES_AT, SegmentFile};
use super::stats::{WalFailure, WalStats};
use super::supply::{Position, Supply};
use super::{FrameSeq, StreamEnd, WalConfig, salt};
use crate::disk::{DiskCall, DiskCalls, DiskErrorKind, DiskPath, DiskResult};
use crate::gap::{DiskQueue, Gap};
use crate::{Gather, WalSettings};
use floe_raft::{Nanos, Planted, if_planted, is_planted};
use floe_shard::ShardId;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

mod append;
mod freeing;
mod planted;

const LATENCIES_MAX: usize = 65_536;
/// A frame with fewer bytes than this keeps the gap.
const SMALL_FRAME_BYTES: usize = 64 << 10;
/// A disk that has more bytes than this to write gets [`BYTE_NS`] for each further one before it counts as silent.
const ALLOWANCE_FROM: usize = 256 << 10;
const BYTE_NS: Nanos = 200;
const ALLOWANCE_NS_MAX: Nanos = 1_000_000_000;
/// A log is at rest after this time without a new entry. It takes as little of the disk as it can then.
const REST_NS: Nanos = 15_000_000_000;

/// A frame before it is issued.
#[derive(Default)]
struct Open {
    seq: FrameSeq,
    /// The records, encoded except for their checksums.
    body: Gather,
    body_bytes: usize,
    records: u32,
    ends_with_seal: bool,
    entries: u64,
    moves: Vec<PinMove>,
}

/// A frame on its way to the disk.
struct InFlight {
    seq: FrameSeq,
    done: bool,
    issued_at: Nanos,
    /// How much longer the write may take because of the bytes that waited for the disk then.
    allowance_ns: Nanos,
    body_bytes: usize,
    frame_bytes: u64,
    records: u64,
    entries: u64,
    segment: u64,
    oldest: u64,
    moves: Vec<PinMove>,
}

/// The segment that frames go to.
struct Current {
    file: SegmentFile,
    salt: u64,
    offset: u64,
}

/// The writer of one stream.
pub struct Wal {
    config: WalConfig,
    /// The K that this boot's segments state. The next boot skips so many sequences.
    frames_in_flight_max: u32,
    gap: Gap,
    /// When the gap ends that the open frame waits for.
    gap_ends_at: Option<Nanos>,
    ops: Ops,
    supply: Supply,
    /// Segments that hold something, ascending; the one in use is the last.
    segments: VecDeque<SegmentFile>,
    current: Option<Current>,
    /// The frame that takes new records.
    open: Option<Open>,
    /// The bytes that were copied into the last issued frame. The next one expects as many.
    copied_last: usize,
    /// Closed frames that could not be issued yet.
    waiting: VecDeque<Open>,
    /// Ascending sequences without gaps, from `durable + 1`.
    in_flight: VecDeque<InFlight>,
    /// The sequence of the next frame to be opened.
    seq_next: FrameSeq,
    durable: FrameSeq,
    /// The last issued frame's link.
    link: u32,
    /// Segments below this id aren't needed. It never goes back.
    oldest: u64,
    pins: Pins,
    bases: Bases,
    /// The lowest accepted replica of each shard whose base doesn't state it.
    tombstones: BTreeMap<ShardId, u64>,
    promise: Option<u64>,
    /// Files to be reused once the first segment of this boot is ready.
    discarded: Vec<SegmentFile>,
    /// How many resets of each shard are appended but not durable.
    resets_pending: BTreeMap<ShardId, u32>,
    /// The last frame with repeated records of the whole stream. Until it is durable, none is repeated again.
    repeated: FrameSeq,
    queued_bytes: usize,
    sealed: bool,
    sealing: bool,
    /// The next frame waits for a segment.
    blocked: bool,
    active_at: Nanos,
    /// Entries were appended since the last turn.
    has_entries: bool,
    has_entries_since_reset: bool,
    /// When entries were last appended.
    written_at: Nanos,
    failure: Option<WalFailure>,
    stats: WalStats,
}

impl Wal {
    /// Continues a recovered stream in a new segment. Records may be appended at once; they wait until that segment is
    /// ready.
    ///
    /// # Panics
    /// If the configuration makes no sense, or the boot epoch is not higher than all before.
    pub fn new(config: WalConfig, recovered: Option<&Recovered>, now: Nanos, calls: &mut DiskCalls) -> Wal {
        assert!(config.frames_in_flight > 0, "no frame could ever be issued");
        let epoch = recovered.map_or(0, |found| found.boot_epoch);
        assert!(config.boot_epoch > epoch, "boot epoch {} does not exceed {epoch}", config.boot_epoch);
        let end = recovered.map_or(StreamEnd::START, |found| found.end);
        let seq_next = recovered.map_or(1, |found| found.seq_next);
        let next_id = recovered.map_or(1, |found| found.segments.next_id);
        let left = recovered.map(|found| found.segments.clone()).unwrap_or_default();
        let mut wal = Wal {
            frames_in_flight_max: config.frames_in_flight,
            gap: Gap::default(),
            gap_ends_at: None,
            ops: Ops::default(),
            supply: Supply::new(config.clone(), next_id, end, &left),
            oldest: left.used.first().map_or(next_id, |file| file.id),
            segments: left.used.into(),
            current: None,
            open: None,
            copied_last: 0,
            waiting: VecDeque::new(),
            in_flight: VecDeque::new(),
            seq_next,
            durable: seq_next - 1,
            link: end.link,
            pins: left.pins,
            bases: recovered.map(|found| found.shards.values().collect()).unwrap_or_default(),
            tombstones: recovered.map(|found| found.tombstones.clone()).unwrap_or_default(),
            promise: recovered.map(|found| found.promise_ns),
            discarded: left.discarded,
            resets_pending: BTreeMap::new(),
            repeated: 0,
            queued_bytes: 0,
            sealed: true,
            sealing: false,
            blocked: false,
            active_at: now,
            has_entries: false,
            has_entries_since_reset: false,
            written_at: now,
            failure: None,
            stats: WalStats::default(),
            config,
        };
        wal.supply.pump(now, &mut wal.ops, calls);
        wal
    }

    /// Changes the limits of the frames and segments to come. Each frame states the K under which it was issued.
    ///
    /// # Panics
    /// If K is 0, or above the K that the log was opened with.
    pub fn tune(&mut self, settings: &WalSettings, seal_after_ns: Nanos, frame_gap_ns: Nanos) {
        let (wanted, most) = (settings.frames_in_flight, self.frames_in_flight_max);
        assert!((1..=most).contains(&wanted), "{wanted} frames in flight, but the segments state {most}");
        self.config.frames_in_flight = wanted;
        self.config.frame_bytes_max = settings.frame_bytes_max;
        self.config.segment_bytes_min = settings.segment_bytes_min;
        self.config.seal_idle_ns = seal_after_ns;
        self.gap.ns = frame_gap_ns;
        self.supply.tune(settings);
    }

    /// Says, before the first frame, that so many logs write to this one's disk.
    pub fn share_disk(&mut self, queue: Arc<DiskQueue>, logs: u16) {
        self.gap.disk = (queue, logs);
    }

    /// New segments grow to no more than this, as far as their least size allows.
    pub fn limit_segments(&mut self, bytes: u64) {
        self.supply.grows_to = bytes;
    }

    /// Issues frames as far as K and the segments allow. Call it at the end of every turn.
    pub fn submit(&mut self, now: Nanos, calls: &mut DiskCalls) {
        if self.failure.is_some() {
            return;
        }
        if std::mem::take(&mut self.has_entries) {
            self.written_at = now;
        }
        self.supply.set_at_rest(self.is_at_rest(now));
        self.gap_ends_at = None;
        while let Some(frame) = self.waiting.front().or(self.open.as_ref()) {
            let bytes = frame_bytes(frame.body_bytes);
            let more = if is_planted(Planted::FrameBeyondLimit) { 2 } else { 0 };
            let allowed = frame.seq <= self.durable + u64::from(self.config.frames_in_flight) + more;
            if !allowed {
                break;
            }
            let is_small = self.waiting.is_empty() && frame.body_bytes < SMALL_FRAME_BYTES;
            self.gap_ends_at = Some(self.gap.ends_at(now)).filter(|&at| is_small && now < at);
            if self.gap_ends_at.is_some() {
                break;
            }
            self.blocked = !self.make_room(bytes);
            if self.blocked {
                break;
            }
            let frame =
                self.waiting.pop_front().or_else(|| self.open.take()).expect("it was looked at above");
            self.issue(frame, now, calls);
        }
        self.supply.pump(now, &mut self.ops, calls);
    }

    /// Whether the next frame has a place. Changes to the next segment where needed.
    fn make_room(&mut self, bytes: u64) -> bool {
        if self.current.as_ref().is_some_and(|current| current.offset + bytes <= current.file.bytes) {
            return true;
        }
        let Some(file) = self.supply.take(bytes) else { return false };
        let salt = salt(self.config.store_uuid, self.config.stream, file.id);
        assert!(
            self.segments.back().is_none_or(|last| last.id < file.id),
            "segments come in the order of their ids"
        );
        self.supply.recycle(self.discarded.drain(..));
        self.segments.push_back(file.clone());
        self.current = Some(Current { file, salt, offset: FRAMES_AT });
        true
    }

    fn issue(&mut self, frame: Open, now: Nanos, calls: &mut DiskCalls) {
        assert_eq!(frame.seq, self.seq_unissued(), "frames are issued in sequence");
        let current = self.current.as_mut().expect("room was made");
        let header = FrameHeader {
            segment: current.file.id,
            seq: frame.seq,
            durable: self.durable,
            boot_epoch: self.config.boot_epoch,
            oldest: self.oldest,
            body_bytes: frame.body_bytes as u32,
            records: frame.records,
            frames_in_flight: self.config.frames_in_flight,
            flags: 0,
            previous: self.link,
            records_crc: 0,
        };
        self.link = header.link(current.salt, current.offset);
        let frame_bytes = header.frame_bytes();
        self.sealed = frame.ends_with_seal;
        self.copied_last = frame.body.copied_len();
        for &moved in &frame.moves {
            self.pins.on_issued(moved, current.file.id);
        }
        self.in_flight.push_back(InFlight {
            seq: frame.seq,
            done: false,
            issued_at: now,
            allowance_ns: (self.queued_bytes.saturating_sub(ALLOWANCE_FROM) as Nanos * BYTE_NS)
                .min(ALLOWANCE_NS_MAX),
            body_bytes: frame.body_bytes,
            frame_bytes,
            records: u64::from(frame.records),
            entries: frame.entries,
            segment: current.file.id,
            oldest: self.oldest,
            moves: frame.moves,
        });
        let (path, offset) = (current.file.path.clone(), current.offset);
        let data = Box::new(FrameRecipe { header, salt: current.salt, offset, body: frame.body });
        current.offset += frame_bytes;
        self.gap.on_issued(now);
        self.active_at = now;
        self.ops.issue(Purpose::Frame(frame.seq), DiskCall::Write { path, offset, data }, calls);
    }

    /// The frame that makes everything appended so far durable, once [`Wal::durable`] reaches it.
    pub fn barrier(&self) -> FrameSeq {
        self.seq_next - 1
    }

    /// The highest sequence up to which everything is durable.
    pub fn durable(&self) -> FrameSeq {
        if_planted!(Planted::AckBeforeDurable => return self.last_issued());
        if_planted!(Planted::OutOfOrderDurable => return self.last_done());
        self.durable
    }

    /// Takes a disk call's outcome. Closed frames that waited for K or for a segment are issued. The open frame isn't:
    /// [`Wal::submit`] does that.
    ///
    /// # Errors
    /// A failed write or sync is final, and every later call returns the same failure.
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
            Purpose::Frame(seq) => {
                let mut written = result.map(drop);
                if_planted!(Planted::FailedWriteIgnored if written.is_err() => written = Ok(()));
                written.map(|()| self.on_written(seq, now))
            }
            Purpose::Supply => {
                self.blocked = false;
                let in_use = self.current.as_ref().map_or(0, |current| current.file.id);
                let position = Position { seq: self.seq_unissued(), oldest: self.oldest, in_use };
                self.supply.on_disk(now, result, position, &mut self.ops, calls)
            }
            Purpose::Remove(bytes) => match result {
                Err(error) if error.kind != DiskErrorKind::NotFound => Err(error),
                _ => {
                    self.supply.on_removed(bytes);
                    Ok(())
                }
            },
        };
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
        if self.waiting.is_empty() {
            return self.supply.pump(now, &mut self.ops, calls);
        }
        let open = self.open.take();
        self.submit(now, calls);
        self.open = open;
    }

    fn seq_unissued(&self) -> FrameSeq {
        self.in_flight.back().map_or(self.durable, |last| last.seq) + 1
    }

    fn on_written(&mut self, seq: FrameSeq, now: Nanos) {
        let at = usize::try_from(seq - self.durable - 1).expect("at most K frames are in flight");
        let frame = &mut self.in_flight[at];
        assert!(frame.seq == seq && !frame.done, "frame {seq} is done once, found {}", frame.seq);
        frame.done = true;
        let took_ns = now.saturating_sub(frame.issued_at);
        if self.stats.write_latencies_ns.len() < LATENCIES_MAX {
            self.stats.write_latencies_ns.push(took_ns);
        }
        self.active_at = now;
        while self.in_flight.front().is_some_and(|frame| frame.done) {
            let frame = self.in_flight.pop_front().expect("it was looked at");
            self.on_durable(frame);
        }
        self.gap.on_written(now, took_ns, self.in_flight.is_empty());
    }

    fn on_durable(&mut self, frame: InFlight) {
        assert_eq!(frame.seq, self.durable + 1, "durability is contiguous");
        self.durable = frame.seq;
        self.queued_bytes -= frame.body_bytes;
        self.stats.frames += 1;
        self.stats.bytes += frame.frame_bytes;
        self.stats.records += frame.records;
        self.stats.entries += frame.entries;
        for moved in frame.moves {
            if let PinMove::ResetEnds { shard, .. } = moved {
                self.on_reset_durable(shard);
            }
            self.pins.on_durable(moved, frame.segment);
        }
        let freed = self.segments.iter().take_while(|file| file.id < frame.oldest).count();
        self.supply.recycle(self.segments.drain(..freed));
    }

    fn on_reset_durable(&mut self, shard: ShardId) {
        let pending = self.resets_pending.get_mut(&shard).expect("it was counted when it was appended");
        *pending -= 1;
        if *pending == 0 {
            self.resets_pending.remove(&shard);
        }
    }

    /// Does what is due at this time: a seal, or another attempt after the disk was full.
    pub fn tick(&mut self, now: Nanos, calls: &mut DiskCalls) {
        let idle = self.in_flight.is_empty() && self.waiting.is_empty() && self.open.is_none();
        let due = self.sealing || now >= self.seal_at();
        if idle && due && !self.sealed || idle && self.may_shrink(now) {
            self.push(Item::Seal, None);
        }
        self.submit(now, calls);
    }

    /// A stretched gap is no idle time.
    fn seal_at(&self) -> Nanos {
        (self.active_at + 2 * self.gap.stretch_ns).saturating_add(self.config.seal_idle_ns)
    }

    /// Whether the log is at rest: no entry has come for 15 s.
    pub fn is_at_rest(&self, now: Nanos) -> bool {
        !self.has_entries && now >= self.written_at.saturating_add(REST_NS)
    }

    /// Makes a log at rest leave a large segment for a small one, and free the segments that it doesn't need. Returns
    /// whether that takes a new frame.
    fn may_shrink(&mut self, now: Nanos) -> bool {
        if !self.is_at_rest(now) {
            return false;
        }
        let (is_small, least) = (self.supply.is_small(), self.config.segment_bytes_min);
        if let Some(current) = self.current.as_mut().filter(|current| is_small && current.file.bytes > least)
        {
            current.offset = current.file.bytes;
            return true;
        }
        self.segments.front().is_some_and(|oldest| oldest.id < self.oldest)
    }

    /// When [`Wal::tick`] is needed next, at the latest.
    pub fn deadline(&self) -> Nanos {
        if self.failure.is_some() {
            return Nanos::MAX;
        }
        let unsealed = !self.sealed && self.in_flight.is_empty() && !self.blocked;
        let seal = self.seal_at();
        self.supply.deadline().min(self.gap_ends_at.or(unsealed.then_some(seal)).unwrap_or(Nanos::MAX))
    }

    /// A clean shutdown: seals the stream as soon as all that was appended is durable. Go on with
    /// [`Wal::on_disk`] and [`Wal::tick`] until [`Wal::is_sealed`].
    pub fn seal(&mut self, now: Nanos, calls: &mut DiskCalls) {
        self.sealing = true;
        self.tick(now, calls);
    }

    /// Whether everything appended is durable and the last frame says so.
    pub fn is_sealed(&self) -> bool {
        self.sealed && self.in_flight.is_empty()
    }

    /// Bytes of the segments that a restart reads.
    pub fn bytes_in_use(&self) -> u64 {
        self.segments.iter().map(|file| file.bytes).sum()
    }

    /// Bytes of all files of the stream, spares included.
    pub fn bytes_used(&self) -> u64 {
        let files = self.segments.iter().chain(&self.discarded);
        files.map(|file| file.bytes).sum::<u64>() + self.supply.bytes()
    }

    /// Every file that the stream needs or is going to use.
    pub fn files(&self) -> impl Iterator<Item = &DiskPath> {
        let files = self.segments.iter().chain(&self.discarded).chain(self.supply.files());
        files.map(|file| &file.path)
    }

    /// Whether the disk has no space for the next segments. The caller refuses proposals then, but goes on with hard
    /// states, truncations and membership changes.
    pub fn is_tight(&self) -> bool {
        self.supply.is_tight()
    }

    /// Says whether the disk is nearly full. While it is, new segments are short.
    pub fn save_room(&mut self, saves_room: bool) {
        self.supply.save_room(saves_room);
    }

    /// When the oldest disk call was issued that records wait for. `None` if no record waits, or if records wait for
    /// space on the disk ([`Wal::is_tight`]). Under a heavy load the time that its bytes may take is added.
    pub fn waiting_since(&self) -> Option<Nanos> {
        match self.in_flight.front() {
            Some(frame) => Some(frame.issued_at + frame.allowance_ns),
            None if self.blocked => self.supply.waiting_since(),
            None => None,
        }
    }

    /// How many disk calls have come back so far.
    pub fn answers(&self) -> u64 {
        self.ops.completed()
    }

    /// Bytes of records that are appended but not durable.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// What was written so far. The latencies are handed out once.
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
