//! [`Download`] collects the chunks of one snapshot on the follower, from the first pull until the checksum is
//! verified.
//!
//! A machine with files keeps only a few chunks in memory, and *stages* each one into its own files. For a machine
//! without files, the whole snapshot is buffered beside the current state. That buffer reserves address space for
//! the length in the offer, but uses memory only as the chunks arrive.
//!
//! `multi_raft/snapshot/receiver.rs` owns the download, and sends the pulls that `next_pull` returns.

use super::file_pulls::FilePulls;
use super::outgoing::READS_MAX;
use crate::machine::{Dump, DumpHead, Job, JobDone, Stage, StateMachine};
use crate::message::ids::ShardId;
use crate::message::peer::ChunkPosition;
use crate::state::snapshot_file::{SnapshotFile, SnapshotReader};
use crate::state::system_state::SystemState;
use bytes::Bytes;
use floe_raft::{Mark, Nanos};
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;

/// The number of pulls in flight when the round trip to the leader is short.
const PULLS_IN_FLIGHT: usize = 2;
/// The leader sends an empty chunk if it cannot read the snapshot, or no longer has it.
const BAD_CHUNK: DownloadEnd = DownloadEnd::Failed("the leader did not send the requested chunk");

pub(crate) struct Download {
    offered: (ShardId, Mark),
    len: u64,
    reader: SnapshotReader,
    target: DownloadTarget,
    /// Chunks that arrived out of order, by offset.
    out_of_order: BTreeMap<u64, Bytes>,
    /// The bytes up to this offset have been requested.
    pulled: u64,
    heard_at: Nanos,
}

/// Where the chunks go.
enum DownloadTarget {
    Memory(Vec<u8>),
    Files(Staging),
}

/// Chunks that are being written into a machine's files.
struct Staging {
    stage: Box<dyn Stage>,
    /// Chunks that are next in order, each with its end offset in the snapshot file.
    waiting: VecDeque<(u64, Bytes)>,
    /// The token of the running job, and the end offset of its chunk.
    job: Option<(u64, u64)>,
    /// The snapshot file is staged up to this offset.
    staged_to: u64,
    /// The missing parts of the files, if the snapshot is a manifest.
    files: FilePulls,
}

/// A snapshot that is complete and matches its offer.
pub(crate) struct Received {
    pub(crate) head: DumpHead,
    pub(crate) system: SystemState,
    /// The bytes to pass to the machine's `restore`.
    pub(crate) body: Bytes,
    /// The length of the saved file, if that file can also be sent to a follower.
    pub(crate) len: Option<NonZeroU64>,
}

/// How a download ends.
pub(crate) enum DownloadEnd {
    /// The snapshot is complete, and this file has to be saved.
    Complete(Box<dyn Dump>, Box<Received>),
    /// The download cannot continue, for this reason.
    Failed(&'static str),
    /// The data does not match the offer or its checksum.
    Corrupt,
}

impl Download {
    /// Returns `None` if the buffer cannot be allocated.
    pub(crate) fn new(
        now: Nanos,
        offered: (ShardId, Mark),
        len: u64,
        machine: &mut dyn StateMachine,
    ) -> Option<Self> {
        let target = if machine.has_files() {
            DownloadTarget::Files(Staging {
                stage: machine.stage(),
                waiting: VecDeque::new(),
                job: None,
                staged_to: 0,
                files: FilePulls::default(),
            })
        } else {
            let mut buffer = Vec::new();
            buffer.try_reserve_exact(usize::try_from(len).ok()?).ok()?;
            DownloadTarget::Memory(buffer)
        };
        let reader = SnapshotReader::new(len);
        Some(Self { offered, len, reader, target, out_of_order: BTreeMap::new(), pulled: 0, heard_at: now })
    }

    pub(super) fn has_begun(&self) -> bool {
        self.reader.read() > 0
    }

    /// Since when the download has been waiting for the leader, or `None` if it is waiting for its own job.
    pub(crate) fn waits_since(&self) -> Option<Nanos> {
        let is_staging = matches!(self.target, DownloadTarget::Files(Staging { job: Some(_), .. }));
        if is_staging { None } else { Some(self.heard_at) }
    }

    pub(crate) fn on_chunk(
        &mut self,
        now: Nanos,
        position: ChunkPosition,
        data: Bytes,
        chunk_bytes: u64,
    ) -> Option<DownloadEnd> {
        self.heard_at = now;
        let offset = match (position, &mut self.target) {
            (ChunkPosition::Snapshot(offset), _) => offset,
            (ChunkPosition::File(position), DownloadTarget::Files(staging)) => {
                let is_valid = staging.files.on_chunk(position, data);
                return if is_valid { None } else { Some(BAD_CHUNK) };
            }
            (ChunkPosition::File(_), _) => return Some(BAD_CHUNK),
        };

        // Accept only the exact chunks that were requested. Otherwise overlapping pieces could pile up in
        // `out_of_order` without limit.
        let len = chunk_bytes.min(self.len.saturating_sub(offset));
        if offset >= self.pulled || !offset.is_multiple_of(chunk_bytes) || data.len() as u64 != len {
            return Some(BAD_CHUNK);
        }
        let matches_offer = self.add(offset, data);
        debug_assert!(
            self.reader.read() <= self.pulled,
            "read {} of {} requested bytes",
            self.reader.read(),
            self.pulled
        );
        if matches_offer { None } else { Some(DownloadEnd::Corrupt) }
    }

    /// Handles the result of a staging job. The last job returns the bytes that refer to the machine's new files.
    pub(crate) fn on_staged(&mut self, now: Nanos, token: u64, done: Option<JobDone>) -> Option<DownloadEnd> {
        let DownloadTarget::Files(staging) = &mut self.target else { return None };
        let (_, ends_at) = staging.job.take_if(|(job, _)| *job == token)?;
        staging.staged_to = ends_at;
        self.heard_at = now;
        let Some(done) = done else {
            return Some(DownloadEnd::Failed("a chunk could not be written to the store"));
        };
        let JobDone::Staged(body) = done else {
            staging.files.add_lacking(staging.stage.take_missing());
            return None;
        };

        // The file to save is not the one that was received. It has the same header, but its body refers to the
        // staged files.
        let head = self.reader.head().expect("the header is read before staging ends").clone();
        let system = std::mem::take(&mut self.reader.system);
        let file = SnapshotFile::new(&head, &system.encode(), Box::new(body.clone()));
        Some(DownloadEnd::Complete(Box::new(file), Box::new(Received { head, system, body, len: None })))
    }

    /// Stages the next chunk, or returns the complete snapshot. It does nothing if nothing has arrived since the
    /// last call.
    pub(crate) fn advance(&mut self, start_job: impl FnOnce(Job) -> u64) -> Option<DownloadEnd> {
        let is_complete = self.reader.read() == self.len;
        let reader = &mut self.reader;
        match &mut self.target {
            DownloadTarget::Memory(buffer) if is_complete => {
                let Ok(head) = reader.finish().cloned() else { return Some(DownloadEnd::Corrupt) };
                let file = Bytes::from(std::mem::take(buffer));
                let system = std::mem::take(&mut reader.system);
                let body = reader.body_of(&file);
                let len = NonZeroU64::new(self.len);
                return Some(DownloadEnd::Complete(
                    Box::new(file),
                    Box::new(Received { head, system, body, len }),
                ));
            }
            DownloadTarget::Files(staging)
                if staging.job.is_none() && (is_complete || !staging.waiting.is_empty()) =>
            {
                let (ends_at, job) = match (staging.waiting.pop_front(), reader.finish()) {
                    (Some((ends_at, chunk)), _) => (ends_at, staging.stage.take(chunk)),
                    (None, _) if !staging.files.is_empty() => {
                        let chunks = staging.files.take_ready();
                        if chunks.is_empty() {
                            return None;
                        }
                        (self.len, staging.stage.take_file_chunks(chunks))
                    }
                    (None, Ok(head)) => (self.len, staging.stage.finish(head)),
                    (None, Err(_)) => return Some(DownloadEnd::Corrupt),
                };
                staging.job = Some((start_job(job), ends_at));
            }
            _ => {}
        }
        None
    }

    /// The position and length of the next chunk to request, if the window has room. `extra_pulls` widens the window
    /// for a distant leader.
    pub(crate) fn next_pull(&mut self, chunk_bytes: u64, extra_pulls: usize) -> Option<(ChunkPosition, u64)> {
        let window = READS_MAX.min(PULLS_IN_FLIGHT + extra_pulls) as u64;
        if self.pulled < self.len && self.pulled - self.unbuffered_to() < window * chunk_bytes {
            let len = chunk_bytes.min(self.len - self.pulled);
            self.pulled += len;
            return Some((ChunkPosition::Snapshot(self.pulled - len), len));
        }
        let DownloadTarget::Files(staging) = &mut self.target else { return None };
        staging
            .files
            .next_pull(chunk_bytes, extra_pulls)
            .map(|(position, len)| (ChunkPosition::File(position), len))
    }

    /// Adds a chunk. One that is out of order is buffered, and a duplicate is dropped. Returns false if the data
    /// is not the snapshot that was offered.
    fn add(&mut self, offset: u64, data: Bytes) -> bool {
        if offset < self.reader.read() {
            return true;
        }
        self.out_of_order.insert(offset, data);
        while let Some(data) = self.out_of_order.remove(&self.reader.read()) {
            let Ok(body_part) = self.reader.take(&data) else { return false };
            match &mut self.target {
                DownloadTarget::Memory(buffer) => buffer.extend_from_slice(&data),
                DownloadTarget::Files(_) if body_part.is_empty() => {}
                DownloadTarget::Files(staging) => staging.waiting.push_back((self.reader.read(), body_part)),
            }
        }
        self.reader.head().is_none_or(|head| (head.shard, head.mark) == self.offered)
    }

    /// The offset before which no chunk is still buffered for staging.
    fn unbuffered_to(&self) -> u64 {
        match &self.target {
            DownloadTarget::Files(staging) if staging.job.is_some() || !staging.waiting.is_empty() => {
                staging.staged_to
            }
            _ => self.reader.read(),
        }
    }
}
