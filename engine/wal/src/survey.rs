//! A read-only check of a whole stream, which reports its contents and all corruption in it.
//!
//! The survey runs [`Recovery`] itself, with its writes suppressed, to decide whether the log can be used. But
//! recovery stops at the first corruption, and silently repairs a damaged block. So the survey also
//! walks every segment from end to end, to find frames with corrupt records, missing frames, and lost header
//! copies.
//!
//! As in recovery, a bad frame counts as corruption only if a later frame proves that it had been durable.
//! Otherwise it is a torn write.

use super::frame::{FRAME_HEAD, FrameFault, FrameHeader, claimed_shards, parse_frame, parse_frame_header};
use super::parity::{HeaderSearch, repair};
use super::record::RecordFault;
use super::scan::{HeaderCopies, read_header};
use super::segment::{FRAMES_AT, SegmentFile, SegmentHeader, segment_files};
use super::{FrameSeq, Recovered, Recovery, RecoveryError, ShardState, StreamEnd, StreamProgress, salt};
use crate::disk::{BLOCK, DiskCall, DiskDone, DiskError, DiskErrorKind, DiskPath, DiskResult};
use bytes::Bytes;
use floe_shard::ShardId;
use std::collections::BTreeMap;

/// A function that executes the read-only disk calls, `List` and `Read`.
pub type ReadOnlyDisk<'a> = dyn FnMut(&DiskCall) -> DiskResult + 'a;

/// One problem that the survey has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The file, or the stream's directory if none can be named.
    pub file: DiskPath,
    /// The offset in the file.
    pub offset: u64,
    /// The sequence of the frame there; 0 = unknown.
    pub seq: FrameSeq,
    /// The shards that the corrupt bytes name, as far as they can be read.
    pub shards: Vec<ShardId>,
    /// What is wrong.
    pub what: String,
    /// Whether acknowledged data is lost. If not, the next start repairs the fault.
    pub is_loss: bool,
}

/// One segment file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentSurvey {
    /// The file.
    pub file: SegmentFile,
    /// The boot that wrote it, or `None` if it has no valid header.
    pub boot_epoch: Option<u64>,
    /// The number of valid frames, which is 0 for a spare segment.
    pub frames: u64,
    /// Bytes of these frames, padding included.
    pub frame_bytes: u64,
    /// The sequences of the first and the last frame.
    pub seqs: Option<(FrameSeq, FrameSeq)>,
}

/// The contents of one stream, and the problems found in it.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The stream.
    pub stream: u32,
    /// Its segment files, ascending.
    pub segments: Vec<SegmentSurvey>,
    /// The number of records in valid frames, by kind.
    pub records: BTreeMap<&'static str, u64>,
    /// The live state of every shard; empty if the log can't be replayed.
    pub shards: BTreeMap<ShardId, ShardState>,
    /// The snapshots of those shards whose base contains theirs.
    pub snapshots: BTreeMap<ShardId, Bytes>,
    /// Where the log ends; `None` if it can't be replayed.
    pub end: Option<StreamEnd>,
    /// The bytes of unacknowledged frames that a crash has left after the end of the log.
    pub torn_bytes: u64,
    /// Everything that is wrong, in order of file and offset.
    pub findings: Vec<Finding>,
}

impl Survey {
    /// Whether all acknowledged data is intact.
    pub fn is_sound(&self) -> bool {
        self.findings.iter().all(|finding| !finding.is_loss)
    }
}

/// A frame with a valid header.
struct SurveyedFrame {
    header: FrameHeader,
    /// Index into `Survey::segments`.
    segment_index: usize,
    offset: u64,
    /// Whether it has one damaged block, which its parity rebuilds.
    is_rebuilt: bool,
    /// What is wrong with its records.
    fault: Option<(String, Vec<ShardId>)>,
}

/// A survey in progress.
#[derive(Default)]
struct Surveyor {
    survey: Survey,
    headers: Vec<SegmentHeader>,
    frames: Vec<SurveyedFrame>,
    /// For each position where a frame was expected but no valid header was found, the shards that the bytes there
    /// name.
    shards_at_bad_headers: BTreeMap<(DiskPath, u64), Vec<ShardId>>,
    /// For each shard whose replica the stream records as destroyed, the lowest replica id that may still exist.
    tombstones: BTreeMap<ShardId, u64>,
}

/// Checks a stream by reading all of it, one file at a time, without changing anything. Every problem is reported
/// as a [`Finding`], including a file that cannot be read.
///
/// # Errors
/// If the directory cannot be listed.
pub fn survey(
    dir: &DiskPath,
    stream: u32,
    store_uuid: u128,
    disk: &mut ReadOnlyDisk,
) -> Result<Survey, DiskError> {
    Ok(run_surveyor(dir, stream, StreamProgress::default(), store_uuid, disk)?.survey)
}

/// Checks all streams of a node, which are given with their directories and their recorded progress.
///
/// After the number of cores has changed, an old stream may still have a replica that a newer one records as destroyed.
/// A start ignores such a replica, so it is left out here too.
///
/// # Errors
/// If a directory cannot be listed.
pub fn survey_streams(
    streams: impl Iterator<Item = (DiskPath, u32, StreamProgress)>,
    store_uuid: u128,
    disk: &mut ReadOnlyDisk,
) -> Result<Vec<Survey>, DiskError> {
    let mut surveys = Vec::new();
    let mut tombstones = Vec::new();
    for (dir, stream, progress) in streams {
        let surveyor = run_surveyor(&dir, stream, progress, store_uuid, disk)?;
        tombstones.extend(surveyor.tombstones);
        surveys.push(surveyor.survey);
    }
    for (shard, lowest) in tombstones {
        for survey in &mut surveys {
            if survey.shards.get(&shard).is_some_and(|state| state.replica.get() < lowest) {
                survey.shards.remove(&shard);
                survey.snapshots.remove(&shard);
            }
        }
    }
    Ok(surveys)
}

fn run_surveyor(
    dir: &DiskPath,
    stream: u32,
    progress: StreamProgress,
    store_uuid: u128,
    disk: &mut ReadOnlyDisk,
) -> Result<Surveyor, DiskError> {
    let listed = match disk(&DiskCall::List { dir: dir.clone() })? {
        DiskDone::Listed(listed) => listed,
        other => panic!("unexpected result of a listing: {other:?}"),
    };
    let mut surveyor = Surveyor { survey: Survey { stream, ..Survey::default() }, ..Surveyor::default() };
    for file in segment_files(dir, &listed) {
        let salt = salt(store_uuid, stream, file.id);
        match read(&file, disk) {
            Ok(bytes) => surveyor.scan_segment(file, salt, &bytes),
            Err(error) => surveyor.record_loss(&file.path, 0, 0, Vec::new(), &error.message),
        }
    }

    surveyor.report_lost_frames();
    let checked = recover(dir, stream, store_uuid, disk)
        .and_then(|recovered| progress.check(dir, recovered.end, &recovered.segment_ids).map(|()| recovered));
    surveyor.record_recovery_outcome(dir, checked);
    surveyor.survey.findings.sort_by(|one, other| (&one.file, one.offset).cmp(&(&other.file, other.offset)));
    Ok(surveyor)
}

/// Runs a recovery whose writes are suppressed. The result is the same, because recovery writes no new data.
fn recover(
    dir: &DiskPath,
    stream: u32,
    store_uuid: u128,
    disk: &mut ReadOnlyDisk,
) -> Result<Recovered, RecoveryError> {
    let mut calls = Vec::new();
    let mut recovery = Recovery::new(dir.clone(), stream, store_uuid, &mut calls);
    loop {
        let (op, call) = calls.pop().expect("an unfinished recovery has a pending call");
        let result = match &call {
            DiskCall::List { .. } | DiskCall::Read { .. } => disk(&call),
            _ => Ok(DiskDone::Done),
        };
        if let Some(recovered) = recovery.on_disk(op.number, result, &mut calls)? {
            return Ok(recovered);
        }
    }
}

fn read(file: &SegmentFile, disk: &mut ReadOnlyDisk) -> Result<Bytes, DiskError> {
    let len = usize::try_from(file.bytes).expect("segments fit into memory");
    match disk(&DiskCall::Read { path: file.path.clone(), offset: 0, len })? {
        DiskDone::Read(bytes) if bytes.len() == len => Ok(bytes),
        DiskDone::Read(bytes) => {
            let message = format!("only {} of {len} bytes can be read", bytes.len());
            Err(DiskError { kind: DiskErrorKind::Io, message })
        }
        other => panic!("unexpected result of a read: {other:?}"),
    }
}

impl Surveyor {
    /// Records a loss of acknowledged data. Only the first finding at each position is kept.
    fn record_loss(&mut self, file: &DiskPath, offset: u64, seq: FrameSeq, shards: Vec<ShardId>, what: &str) {
        let is_known = |known: &Finding| known.file == *file && known.offset == offset && known.is_loss;
        if self.survey.findings.iter().any(is_known) {
            return;
        }
        let named = || self.shards_at_bad_headers.get(&(file.clone(), offset)).cloned().unwrap_or_default();
        let shards = if shards.is_empty() { named() } else { shards };
        let file = file.clone();
        let what = what.to_owned();
        self.survey.findings.push(Finding { file, offset, seq, shards, what, is_loss: true });
    }

    /// Finds every valid frame header in a segment, and checks the frames and the header copies.
    fn scan_segment(&mut self, file: SegmentFile, salt: u64, bytes: &[u8]) {
        let HeaderCopies { header, valid: copies, .. } = read_header(&file, bytes).unwrap_or_else(|what| {
            self.record_loss(&file.path, 0, 0, Vec::new(), &newer_version_message(&what));
            HeaderCopies { valid: [true; 2], ..HeaderCopies::default() }
        });

        let first = self.frames.len();
        let mut offset = FRAMES_AT;
        let mut expected = FRAMES_AT;
        while let Some(rest) = bytes.get(offset as usize..).filter(|rest| rest.len() >= BLOCK) {
            let found = parse_frame_header(salt, offset, rest).or_else(|| {
                (offset == expected).then(|| HeaderSearch::new(salt, offset, file.bytes).run(bytes))?
            });
            if let Some(header) = found.filter(|found| found.segment == file.id) {
                let len = header.frame_bytes().min(rest.len() as u64);
                let stored = &rest[..len as usize];
                let rebuilt = repair(&header, salt, offset, stored);
                let fault = self.check_frame(&header, salt, offset, rebuilt.as_deref().unwrap_or(stored));
                self.frames.push(SurveyedFrame {
                    header,
                    segment_index: self.survey.segments.len(),
                    offset,
                    is_rebuilt: rebuilt.is_some(),
                    fault,
                });
                offset += len;
                expected = offset;
            } else {
                if offset == expected {
                    self.shards_at_bad_headers
                        .insert((file.path.clone(), offset), claimed_shards(&rest[FRAME_HEAD..]));
                }
                offset += BLOCK as u64;
            }
        }
        self.finish_segment(file, header, copies, first);
    }

    /// Checks a frame's records, and counts them.
    fn check_frame(
        &mut self,
        header: &FrameHeader,
        salt: u64,
        offset: u64,
        bytes: &[u8],
    ) -> Option<(String, Vec<ShardId>)> {
        match parse_frame(header, salt, offset, bytes) {
            Ok(items) => {
                for item in items {
                    *self.survey.records.entry(item.kind_name()).or_default() += 1;
                }
                None
            }
            Err(FrameFault { fault: RecordFault::Damaged(what), shards }) => Some((what.to_owned(), shards)),
            Err(FrameFault { fault: RecordFault::Unknown(what), shards }) => {
                Some((newer_version_message(&what), shards))
            }
        }
    }

    fn finish_segment(
        &mut self,
        file: SegmentFile,
        header: Option<SegmentHeader>,
        copies: [bool; 2],
        first: usize,
    ) {
        let frames = &self.frames[first..];
        let valid_frames = || frames.iter().filter(|frame| frame.fault.is_none());
        self.survey.segments.push(SegmentSurvey {
            boot_epoch: header.as_ref().map(|header| header.boot_epoch),
            frames: valid_frames().count() as u64,
            frame_bytes: valid_frames().map(|frame| frame.header.frame_bytes()).sum(),
            seqs: frames.first().zip(frames.last()).map(|(first, last)| (first.header.seq, last.header.seq)),
            file: file.clone(),
        });
        // Both copies were durable before the first frame was issued. Recovery needs only one.
        for copy in (0..2).filter(|&copy| !copies[copy] && !frames.is_empty() && header.is_some()) {
            self.survey.findings.push(Finding {
                file: file.path.clone(),
                offset: (copy * BLOCK) as u64,
                seq: 0,
                shards: Vec::new(),
                what: format!("header copy {copy} is corrupt; the other copy is used instead"),
                is_loss: false,
            });
        }
        self.headers.extend(header);
    }

    /// Reports the bad and missing frames that are proven to have been durable.
    fn report_lost_frames(&mut self) {
        let mut frames = std::mem::take(&mut self.frames);
        // Ignore frames in freed segments, and frames that a later boot has discarded.
        let oldest = frames.iter().map(|frame| frame.header.oldest).max().unwrap_or(0);
        frames.retain(|frame| frame.header.segment >= oldest && !self.is_discarded(&frame.header));
        frames.sort_by_key(|frame| frame.header.seq);

        for (at, frame) in frames.iter().enumerate() {
            let seq = frame.header.seq;
            let rest = &frames[at + 1..];
            if frame.is_rebuilt {
                self.survey.findings.push(Finding {
                    file: self.survey.segments[frame.segment_index].file.path.clone(),
                    offset: frame.offset,
                    seq,
                    shards: Vec::new(),
                    what: "one block is torn or corrupt; it is rebuilt from the frame's parity".to_owned(),
                    is_loss: false,
                });
            }
            if let Some((what, shards)) = &frame.fault
                && rest.iter().any(|later| later.header.proves(seq))
            {
                let path = self.survey.segments[frame.segment_index].file.path.clone();
                self.record_loss(&path, frame.offset, seq, shards.clone(), what);
            }
            if let Some(next) = rest.first()
                && next.header.seq > seq + 1
                && next.header.boot_epoch == frame.header.boot_epoch
                && rest.iter().any(|later| later.header.proves(seq + 1))
            {
                self.record_missing(frame, next);
            }
        }
    }

    /// Whether a later boot has recorded that the log ends before this frame, which means that it was never
    /// acknowledged.
    fn is_discarded(&self, frame: &FrameHeader) -> bool {
        let mut later = self.headers.iter().filter(|header| header.boot_epoch > frame.boot_epoch);
        later.any(|header| header.boot_start.is_some_and(|end| end.seq <= frame.seq))
    }

    fn record_missing(&mut self, before: &SurveyedFrame, after: &SurveyedFrame) {
        let first = before.header.seq + 1;
        let last = after.header.seq - 1;
        let starts_next = before.segment_index != after.segment_index && after.offset > FRAMES_AT;
        let end = before.offset + before.header.frame_bytes();
        let (at, offset) =
            if starts_next { (after.segment_index, FRAMES_AT) } else { (before.segment_index, end) };
        let path = self.survey.segments[at].file.path.clone();
        self.record_loss(&path, offset, first, Vec::new(), &format!("frames {first} to {last} are missing"));
    }

    fn record_recovery_outcome(&mut self, dir: &DiskPath, outcome: Result<Recovered, RecoveryError>) {
        match outcome {
            Ok(recovered) => {
                self.survey.shards = recovered.shards;
                self.survey.snapshots = recovered.snapshots;
                self.tombstones = recovered.tombstones;
                self.survey.end = Some(recovered.end);
                self.survey.torn_bytes = recovered.torn_bytes;
            }
            Err(RecoveryError::Corruption { file, offset, seq, shards, reason }) => {
                self.record_loss(&file, offset, seq, shards, reason);
            }
            Err(RecoveryError::Truncated { file, what }) => self.record_loss(&file, 0, 0, Vec::new(), &what),
            Err(RecoveryError::UnknownFormat { file, offset, what }) => {
                self.record_loss(&file, offset, 0, Vec::new(), &newer_version_message(&what));
            }
            Err(RecoveryError::WrongStore { file, found: (store, stream), .. }) => {
                let what = format!("the file belongs to stream {stream} of directory id {store:032x}");
                self.record_loss(&file, 0, 0, Vec::new(), &what);
            }
            Err(RecoveryError::Disk(error)) => self.record_loss(dir, 0, 0, Vec::new(), &error.message),
        }
    }
}

fn newer_version_message(what: &str) -> String {
    format!("written by a later version of floe: {what}. Use that version to read it")
}
