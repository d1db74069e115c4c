//! Recovery reads one stream at startup, decides where its log ends, and rebuilds the state of each shard.
//!
//! 1. It lists the directory, reads the segment headers, and groups the files into *runs*, one per boot
//!    (`scan.rs`).
//! 2. It reads all frames in order and replays their records (`replay.rs`). For every boot but the newest, the next
//!    boot has recorded the exact end, so any shortfall is corruption. A frame with one damaged block is rebuilt from
//!    its parity (`recovery/frames.rs`).
//! 3. Where the newest boot's scan stops, at frame `s`, it looks ahead for valid frame headers with higher sequence
//!    numbers. A header proves that `s` had been durable if it records a durable sequence of at least `s`, or if it
//!    is K or more frames after `s`, where K is the limit on frames in flight that it records. In that case the log is
//!    corrupt. Otherwise the log ends before `s`: either `s` was never written, or it is a torn write, and the frames
//!    after it were in flight and never acknowledged. Every log ends like this, even after a clean shutdown.
//! 4. It rewrites the *unproven* frames, which are part of the log although no later header proves them durable. They
//!    may have been read from the device's volatile cache, so they are written again in place, byte for byte, before
//!    anything relies on them. Rebuilt frames and missing header copies are rewritten too.
//!
//! Recovery writes only after it has decided where the log ends, and it writes no new data. It can therefore crash
//! at any point, and the next attempt reaches the same result.

use super::frame::{FrameHeader, parse_frame_header};
use super::record::Item;
use super::recovered::{Recovered, RecoveryError};
use super::replay::{Contradiction, Replay};
use super::scan::{BootRun, HeaderCopies, ScanCursor, ScannedSegment, read_header, runs};
use super::segment::{FRAMES_AT, SegmentHeader, segment_files};
use super::{FrameSeq, StreamEnd, salt};
use crate::disk::{
    BLOCK, DirEntry, DiskCall, DiskCalls, DiskDone, DiskError, DiskErrorKind, DiskPath, DiskResult, OpId,
    OpOwner,
};
use bytes::Bytes;
use floe_raft::if_planted;
use floe_shard::ShardId;
use frames::{FrameProbe, HeaderSearches};
use std::collections::{BTreeSet, VecDeque};

mod frames;
mod result;
mod tail;

/// The size of each read.
const READ_BYTES: u64 = 2 << 20;

enum RecoveryPhase {
    Listing,
    /// Reading the segment headers, with this many reads still in flight.
    Headers(usize),
    /// Searching for first frames whose headers are damaged, from the file with this index on.
    FirstFrames(usize),
    Scanning,
    LookingAhead(LookAhead),
    Rewriting(PendingRewrites),
    Done,
}

/// The search for a frame which proves that the frame at which the scan stopped had been acknowledged.
struct LookAhead {
    stop: ScanStop,
    /// The files left to search: indexes into `Recovery::scanned`, each with the offset to start at.
    remaining: VecDeque<(usize, u64)>,
}

/// A position at which the scan stops, because it does not hold the expected frame. That alone is no fault, because
/// the frames of every segment and of every log end at such a position.
#[derive(Clone)]
struct ScanStop {
    file_index: usize,
    offset: u64,
    seq: FrameSeq,
    reason: &'static str,
    shards: Vec<ShardId>,
    /// The frame's length if it has the expected header and fits into the file, but its records are corrupt. Otherwise
    /// it is 0.
    corrupt_bytes: u64,
}

impl ScanStop {
    /// Stands in for the end of the scan in a stream that has no log. Its sequence is below that of every real
    /// frame, so any frame that the search finds proves that a log has been lost.
    const BEFORE_ANY_FRAME: Self = Self {
        file_index: 0,
        offset: 0,
        seq: 0,
        reason: "no segment has a valid header",
        shards: Vec::new(),
        corrupt_bytes: 0,
    };

    /// Whether the expected frame is at this position, but with corrupt records.
    fn has_corrupt_records(&self) -> bool {
        self.corrupt_bytes > 0
    }
}

/// The calls that remain to make the recovered log durable.
struct PendingRewrites {
    calls: VecDeque<DiskCall>,
    frames: VecDeque<StoredFrame>,
}

/// A frame that is part of the log, and its position.
#[derive(Clone)]
struct StoredFrame {
    file_index: usize,
    offset: u64,
    header: FrameHeader,
}

/// A byte range of a segment file.
#[derive(Clone, Copy)]
struct FileRange {
    file_index: usize,
    offset: u64,
    len: u64,
}

/// The result of the most recent read.
struct ReadBuffer {
    file_index: usize,
    offset: u64,
    bytes: Bytes,
}

impl ReadBuffer {
    fn get(&self, range: FileRange) -> Option<Bytes> {
        let from = range.offset.checked_sub(self.offset).filter(|_| self.file_index == range.file_index)?;
        let end = from + range.len;
        (end <= self.bytes.len() as u64).then(|| self.bytes.slice(from as usize..end as usize))
    }
}

/// The state machine that recovers one stream.
pub struct Recovery {
    dir: DiskPath,
    stream: u32,
    store_uuid: u128,
    last_op_number: u64,
    phase: RecoveryPhase,
    /// All segment files in ascending order. A `file_index` refers to this list.
    scanned: Vec<ScannedSegment>,
    runs: Vec<BootRun>,
    cursor: ScanCursor,
    buffer: Option<ReadBuffer>,
    /// Why the scan stopped at the cursor, remembered while the start of the next segment is being read.
    stop_at_cursor: Option<ScanStop>,
    pending_read: Option<FileRange>,
    replay: Replay,
    /// The replayed frames of the newest run above `durable_known`. Torn frames are never among them.
    unproven_frames: VecDeque<StoredFrame>,
    /// The replayed frames that have a damaged block.
    rebuilt_frames: Vec<StoredFrame>,
    header_searches: HeaderSearches,
    /// The highest sequence that a frame header of the newest run has recorded as durable.
    durable_known: FrameSeq,
    /// Segments below this id are not needed, according to what was read so far.
    oldest: u64,
    frames: u64,
    bytes: u64,
    torn_bytes: u64,
    /// Files with frames beyond the end of the log, as indexes into `scanned`.
    torn_files: BTreeSet<usize>,
}

impl Recovery {
    /// Starts to recover the stream, by adding the first disk call to `calls`.
    pub fn new(dir: DiskPath, stream: u32, store_uuid: u128, calls: &mut DiskCalls) -> Recovery {
        let mut recovery = Recovery {
            dir: dir.clone(),
            stream,
            store_uuid,
            last_op_number: 0,
            phase: RecoveryPhase::Listing,
            scanned: Vec::new(),
            runs: Vec::new(),
            cursor: ScanCursor { run: 0, index_in_run: 0, offset: FRAMES_AT, seq: None, link: None },
            buffer: None,
            stop_at_cursor: None,
            pending_read: None,
            replay: Replay::default(),
            unproven_frames: VecDeque::new(),
            rebuilt_frames: Vec::new(),
            header_searches: HeaderSearches::default(),
            durable_known: 0,
            oldest: 0,
            frames: 0,
            bytes: 0,
            torn_bytes: 0,
            torn_files: BTreeSet::new(),
        };
        recovery.issue(DiskCall::List { dir }, calls);
        recovery
    }

    fn issue(&mut self, call: DiskCall, calls: &mut DiskCalls) {
        assert!(
            matches!(call, DiskCall::List { .. } | DiskCall::Read { .. })
                || matches!(self.phase, RecoveryPhase::Rewriting(_)),
            "recovery issues {call:?} before it knows where the log ends"
        );
        self.last_op_number += 1;
        calls.push((OpId { owner: OpOwner::Recovery(self.stream), number: self.last_op_number }, call));
    }

    /// Handles the result of a disk call. Returns the recovered stream once it has been read completely and all
    /// its frames are durable.
    ///
    /// # Errors
    /// The stream cannot be used, and this recovery must not be continued.
    pub fn on_disk(
        &mut self,
        number: u64,
        result: DiskResult,
        calls: &mut DiskCalls,
    ) -> Result<Option<Recovered>, RecoveryError> {
        match (&mut self.phase, result?) {
            (RecoveryPhase::Listing, DiskDone::Listed(listed)) => self.on_listed(&listed, calls),
            (RecoveryPhase::Headers(reads_left), DiskDone::Read(bytes)) => {
                *reads_left -= 1;
                // The listing was call 1, and the header reads follow in the order of the files.
                self.on_header(number as usize - 2, &bytes)?;
                if !matches!(self.phase, RecoveryPhase::Headers(0)) {
                    return Ok(None);
                }
                self.phase = RecoveryPhase::FirstFrames(0);
            }
            (
                RecoveryPhase::FirstFrames(_)
                | RecoveryPhase::Scanning
                | RecoveryPhase::LookingAhead(_)
                | RecoveryPhase::Rewriting(_),
                DiskDone::Read(bytes),
            ) => {
                self.on_read(bytes)?;
            }
            (RecoveryPhase::Rewriting(_), DiskDone::Done) => {}
            (_, done) => panic!("recovery did not ask for {done:?}"),
        }
        self.advance(calls)
    }

    fn on_listed(&mut self, listed: &[DirEntry], calls: &mut DiskCalls) {
        let files = segment_files(&self.dir, listed);
        for file in &files {
            let len = file.bytes.min(FRAMES_AT + BLOCK as u64) as usize;
            self.issue(DiskCall::Read { path: file.path.clone(), offset: 0, len }, calls);
        }
        self.phase =
            if files.is_empty() { RecoveryPhase::Scanning } else { RecoveryPhase::Headers(files.len()) };
        self.scanned = files
            .into_iter()
            .map(|file| ScannedSegment {
                file,
                header: None,
                copies: [false; 2],
                holds_frames: false,
                recycled: false,
            })
            .collect();
    }

    fn on_header(&mut self, at: usize, bytes: &[u8]) -> Result<(), RecoveryError> {
        let salt = self.salt(at);
        let scanned = &mut self.scanned[at];
        let unknown =
            |what| RecoveryError::UnknownFormat { file: scanned.file.path.clone(), offset: 0, what };
        let HeaderCopies { header, valid, other } = read_header(&scanned.file, bytes).map_err(unknown)?;
        if let Some(header) = &header
            && (header.store_uuid, header.stream) != (self.store_uuid, self.stream)
        {
            return Err(RecoveryError::WrongStore {
                file: scanned.file.path.clone(),
                found: (header.store_uuid, header.stream),
                expected: (self.store_uuid, self.stream),
            });
        }

        // A crash can undo the rename of a recycled file but keep its new header. That is harmless if the header
        // shows that the old segment was no longer needed.
        let own_identity = (self.store_uuid, self.stream);
        let is_reuse_of_file = |next: SegmentHeader| {
            (next.store_uuid, next.stream) == own_identity
                && next.segment > scanned.file.id
                && next.oldest > scanned.file.id
        };
        scanned.recycled = header.is_none() && other.is_some_and(is_reuse_of_file);
        scanned.header = header;
        scanned.copies = valid;

        let first = bytes.get(FRAMES_AT as usize..).unwrap_or_default();
        scanned.holds_frames = parse_frame_header(salt, FRAMES_AT, first).is_some();
        Ok(())
    }

    fn become_scanning(&mut self) -> Result<(), RecoveryError> {
        // Find the oldest segment that the log needs. A value that is too high would skip needed segments, and one that
        // is too low would report freed segments as missing. Each header has the writer's value at the time, but only
        // a durable frame allows the writer to act on that value. So a header is trusted in these cases:
        //
        // - Its segment holds a frame, which has confirmed the value.
        // - It begins a boot. That boot may have freed segments because of the header of a torn segment, and then
        //   reused the torn one, which leaves this header as the only record of the value.
        // - No segment holds a frame, so there is nothing to skip.
        //
        // That excludes unused spares. One may be removed later, and the next recovery would then find a lower value.
        let has_frames = self.scanned.iter().any(|scanned| scanned.holds_frames);
        let begins_boot = |scanned: &ScannedSegment| {
            scanned.header.as_ref().is_some_and(|header| header.boot_start.is_some())
        };
        let trusted =
            self.scanned.iter().filter(|scanned| scanned.holds_frames || begins_boot(scanned) || !has_frames);
        self.oldest = trusted.filter_map(|scanned| Some(scanned.header.as_ref()?.oldest)).max().unwrap_or(0);

        self.runs = runs(&self.scanned, self.oldest);
        for &at in self.runs.iter().flat_map(|run| &run.files) {
            let scanned = &self.scanned[at];
            let header_bytes = scanned.header.as_ref().expect("segments in a run have valid headers").bytes;
            if header_bytes != scanned.file.bytes {
                return Err(self.corruption(
                    at,
                    0,
                    0,
                    "the file's length differs from the length in its header",
                ));
            }
        }

        self.enter_run(0);
        self.phase = RecoveryPhase::Scanning;
        Ok(())
    }

    fn enter_run(&mut self, run: usize) {
        self.stop_at_cursor = None;
        self.cursor = ScanCursor { run, index_in_run: 0, offset: FRAMES_AT, seq: None, link: None };
        if let Some(run) = self.runs.get(run) {
            let header =
                self.scanned[run.files[0]].header.as_ref().expect("segments in a run have valid headers");
            if let Some(start) = header.boot_start {
                self.cursor.seq = Some(header.first_seq);
                self.cursor.link = Some(start.link);
            }
        }
    }

    fn corruption(
        &self,
        file_index: usize,
        offset: u64,
        seq: FrameSeq,
        reason: &'static str,
    ) -> RecoveryError {
        let file = self.scanned[file_index].file.path.clone();
        RecoveryError::Corruption { file, offset, seq, shards: Vec::new(), reason }
    }

    fn on_read(&mut self, bytes: Bytes) -> Result<(), RecoveryError> {
        let range = self.pending_read.take().expect("a read was issued");
        if (bytes.len() as u64) < range.len {
            let file = &self.scanned[range.file_index].file.path;
            let message = format!(
                "{file}: read only {} of {} bytes at offset {}",
                bytes.len(),
                range.len,
                range.offset
            );
            return Err(RecoveryError::Disk(DiskError { kind: DiskErrorKind::Io, message }));
        }
        self.buffer = Some(ReadBuffer { file_index: range.file_index, offset: range.offset, bytes });
        Ok(())
    }

    /// Continues until recovery needs a disk call or is finished.
    fn advance(&mut self, calls: &mut DiskCalls) -> Result<Option<Recovered>, RecoveryError> {
        loop {
            let call = match &self.phase {
                RecoveryPhase::Listing | RecoveryPhase::Headers(_) => return Ok(None),
                &RecoveryPhase::FirstFrames(file_index) => self.find_first_frame(file_index)?,
                RecoveryPhase::Scanning => self.scan()?,
                RecoveryPhase::LookingAhead(_) => self.look_ahead()?,
                RecoveryPhase::Rewriting(_) => self.next_rewrite()?,
                RecoveryPhase::Done => return self.finish().map(Some),
            };
            if let Some(call) = call {
                self.issue(call, calls);
                return Ok(None);
            }
        }
    }

    /// Returns the wanted bytes, if the last read covers them.
    fn buffered(&self, range: FileRange) -> Option<Bytes> {
        self.buffer.as_ref()?.get(range)
    }

    /// Builds a read of the wanted bytes, which reads ahead up to a whole chunk.
    fn read(&mut self, range: FileRange) -> DiskCall {
        let file = &self.scanned[range.file_index].file;
        let len = range.len.max(READ_BYTES).min(file.bytes - range.offset);
        assert!(len >= range.len, "{}: read beyond the end of the file", file.path);
        debug_assert!(self.pending_read.is_none(), "{}: another read is in flight", file.path);
        self.pending_read = Some(FileRange { len, ..range });
        self.buffer = None;
        DiskCall::Read { path: file.path.clone(), offset: range.offset, len: len as usize }
    }

    fn salt(&self, file_index: usize) -> u64 {
        salt(self.store_uuid, self.stream, self.scanned[file_index].file.id)
    }

    /// Replays the next frame, or returns the read that is needed for it.
    fn scan(&mut self) -> Result<Option<DiskCall>, RecoveryError> {
        let Some(run) = self.runs.get(self.cursor.run) else {
            // The stream has no valid header. All files are unused, unless one of them holds frames.
            self.become_looking_ahead(ScanStop::BEFORE_ANY_FRAME);
            return Ok(None);
        };

        let file_index = run.files[self.cursor.index_in_run];
        let offset = self.cursor.offset;
        let next = run.files.get(self.cursor.index_in_run + 1).copied();
        // An earlier boot's log stops where the next boot says, even if discarded frames follow.
        if let (Some(end), Some(seq)) = (run.end, self.cursor.seq)
            && seq == end.seq
        {
            self.leave_run(end, file_index)?;
            return Ok(None);
        }

        let mut moves_to_next = None;
        let mut probe = match self.stop_at_cursor.clone() {
            Some(stop) => FrameProbe::NoValidFrame(stop),
            None => self.probe(file_index, offset)?,
        };
        if let (FrameProbe::NoValidFrame(here), Some(next)) = (&probe, next) {
            // The writer moves to the next segment when a frame does not fit, so the log may continue there.
            let here = here.clone();
            if self.cursor.follows_freed_segments() && self.scanned[next].holds_frames {
                // The log before this segment was freed, so this segment's first frame must have been durable.
                // Continuing without it would silently lose whole shards.
                return Err(self.corrupt_frame(here, next));
            }

            self.stop_at_cursor = Some(here.clone());
            probe = self.probe(next, FRAMES_AT)?;
            moves_to_next = Some(next);
            // If the expected frame is not at the start of the next segment either, report the original position.
            if matches!(&probe, FrameProbe::NoValidFrame(there) if !there.has_corrupt_records()) {
                probe = FrameProbe::NoValidFrame(here);
            }
        }

        match probe {
            FrameProbe::NeedsRead(range) => Ok(Some(self.read(range))),
            FrameProbe::Valid(header, items) => {
                if let Some(next) = moves_to_next {
                    self.cursor.index_in_run += 1;
                    self.on_frame(next, FRAMES_AT, header, items)?;
                } else {
                    self.on_frame(file_index, offset, header, items)?;
                }
                Ok(None)
            }
            FrameProbe::NoValidFrame(stop) => {
                self.on_scan_stop(stop)?;
                Ok(None)
            }
        }
    }

    fn on_frame(
        &mut self,
        file_index: usize,
        offset: u64,
        header: FrameHeader,
        items: Vec<Item>,
    ) -> Result<(), RecoveryError> {
        self.stop_at_cursor = None;
        let segment = self.scanned[file_index].file.id;
        for item in items {
            if let Err(Contradiction { shard, reason }) = self.replay.apply(item, segment) {
                if_planted!(Bug::TornTailIgnored => continue);
                let file = self.scanned[file_index].file.path.clone();
                return Err(RecoveryError::Corruption {
                    file,
                    offset,
                    seq: header.seq,
                    shards: vec![shard],
                    reason,
                });
            }
        }

        self.frames += 1;
        self.bytes += header.frame_bytes();
        self.oldest = self.oldest.max(header.oldest);
        self.cursor.offset = offset + header.frame_bytes();
        self.cursor.seq = Some(header.seq + 1);
        self.cursor.link = Some(header.link(self.salt(file_index), offset));

        // Keep the newest boot's frames until a later header proves them durable. The rest are rewritten.
        if self.cursor.run + 1 == self.runs.len() {
            self.durable_known = self.durable_known.max(header.durable);
            self.unproven_frames.push_back(StoredFrame { file_index, offset, header });
            self.forget_proven_frames();
        }
        Ok(())
    }

    fn forget_proven_frames(&mut self) {
        while self.unproven_frames.front().is_some_and(|frame| frame.header.seq <= self.durable_known) {
            self.unproven_frames.pop_front();
        }
    }

    fn leave_run(&mut self, end: StreamEnd, file_index: usize) -> Result<(), RecoveryError> {
        let here = (self.scanned[file_index].file.id, self.cursor.offset);
        if here != (end.segment, end.offset) || self.cursor.link.is_some_and(|link| link != end.link) {
            let reason = "the WAL does not end at the position recorded by the next boot";
            return Err(self.corruption(file_index, self.cursor.offset, end.seq, reason));
        }
        self.enter_run(self.cursor.run + 1);
        Ok(())
    }

    fn on_scan_stop(&mut self, stop: ScanStop) -> Result<(), RecoveryError> {
        if self.cursor.run + 1 == self.runs.len() {
            self.become_looking_ahead(stop);
            return Ok(());
        }
        // A later boot has recorded that the log continues beyond this frame, so it cannot be a torn write.
        if_planted!(Bug::TornTailIgnored => { self.enter_run(self.cursor.run + 1); return Ok(()) });
        let last = self.runs[self.cursor.run].files.last().copied().unwrap_or(stop.file_index);
        Err(self.corrupt_frame(stop, last))
    }

    /// Reports a missing frame in a log that is known to continue up to the file `up_to`. If a segment in between has
    /// no valid first frame, that position is reported instead of the end of the preceding segment.
    fn corrupt_frame(&self, mut stop: ScanStop, up_to: usize) -> RecoveryError {
        let lacks_first_frame =
            |at: &usize| self.scanned[*at].header.is_some() && !self.scanned[*at].holds_frames;
        if let Some(at) = (stop.file_index + 1..=up_to).find(lacks_first_frame) {
            stop.file_index = at;
            stop.offset = FRAMES_AT;
            stop.reason = "no valid frame header";
        }
        let ScanStop { file_index, offset, seq, reason, shards, .. } = stop;
        RecoveryError::Corruption {
            file: self.scanned[file_index].file.path.clone(),
            offset,
            seq,
            shards,
            reason,
        }
    }

    fn end(&self) -> StreamEnd {
        let Some(run) = self.runs.last() else { return StreamEnd::START };
        let scanned = &self.scanned[run.files[self.cursor.index_in_run]];
        let first_seq = scanned.header.as_ref().map_or(1, |header| header.first_seq);
        StreamEnd {
            segment: scanned.file.id,
            offset: self.cursor.offset,
            seq: self.cursor.seq.unwrap_or(first_seq),
            link: self.cursor.link.unwrap_or(0),
        }
    }

    /// Returns the newest segment that the writer is known to have reached. The header of each spare names the segment
    /// that was being written when the spare was prepared.
    fn newest_segment_reached(&self) -> u64 {
        self.scanned.iter().filter_map(|scanned| Some(scanned.header.as_ref()?.in_use)).max().unwrap_or(0)
    }
}
