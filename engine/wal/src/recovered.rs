//! The result of a recovery: either the stream's state, or why the stream cannot be used.

use super::bases::Bases;
use super::pins::Pins;
use super::segment::SegmentFile;
use super::{FrameSeq, ShardState, StreamEnd};
use crate::disk::{DiskError, DiskPath};
use bytes::Bytes;
use floe_shard::ShardId;
use std::collections::BTreeMap;

/// Advice for an operator who cannot restore lost data. The node must be evicted first, because with an empty
/// directory under the same number it would forget its votes.
pub const LOST_DATA_ADVICE: &str = "Without it, this node must stay down. If other nodes have replicas of its shards, \
                              remove this node from them with `floe evict`, start it with an empty directory, and \
                              copy the data back with `floe admit`. If it is the only node, there is no other \
                              copy of its data, so keep the directory";

/// Why a stream cannot be used. Recovery has not changed its contents.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// Acknowledged data is corrupt or missing.
    #[error(
        "the write-ahead log is corrupt: {file} at offset {offset}, frame {seq}, shards {shards:?}: {reason}. \
         `floe wal verify` lists all corruption. Restore the file. {LOST_DATA_ADVICE}"
    )]
    Corruption {
        /// The file.
        file: DiskPath,
        /// The offset in the file.
        offset: u64,
        /// The sequence of the frame expected there; 0 = unknown.
        seq: FrameSeq,
        /// The shards named by the corrupt records, as far as they can be read.
        shards: Vec<ShardId>,
        /// What is wrong.
        reason: &'static str,
    },
    /// The log ends earlier than its recorded progress.
    #[error(
        "the write-ahead log has lost its end: {file}: {what}, according to progress.floe. Restore the file. \
         {LOST_DATA_ADVICE}, or accept the loss of the last writes with `floe salvage --truncate-wal`"
    )]
    Truncated {
        /// The segment that is missing, or lacks frames.
        file: DiskPath,
        /// What is wrong.
        what: String,
    },
    /// The files belong to another data directory or stream.
    #[error("{file} at offset 0 belongs to store {:032x}, stream {}, not to store {:032x}, stream {}. \
         Check which disk is mounted at the data directory", found.0, found.1, expected.0, expected.1)]
    WrongStore {
        /// The file.
        file: DiskPath,
        /// The directory id and the stream that the file names.
        found: (u128, u32),
        /// The directory id and the stream that it should belong to.
        expected: (u128, u32),
    },
    /// A later version of Floe wrote the file.
    #[error("{file} at offset {offset} was written by a later version: {what}. Start that version of floe")]
    UnknownFormat {
        /// The file.
        file: DiskPath,
        /// The offset in the file.
        offset: u64,
        /// What this version doesn't know.
        what: String,
    },
    /// A call to the disk failed.
    #[error("reading the write-ahead log failed: {0}. Check the disk and restart")]
    Disk(DiskError),
}

impl From<DiskError> for RecoveryError {
    fn from(error: DiskError) -> Self {
        Self::Disk(error)
    }
}

/// A stream as recovery found it.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// The live state of every shard.
    pub shards: BTreeMap<ShardId, ShardState>,
    /// The snapshots of those shards whose base contains theirs.
    pub snapshots: BTreeMap<ShardId, Bytes>,
    /// The lowest accepted replica of each shard whose state does not record it.
    pub tombstones: BTreeMap<ShardId, u64>,
    /// The latest lease promise, or 0 if there is none.
    pub promise_ns: u64,
    /// The highest boot epoch seen; 0 = none.
    pub boot_epoch: u64,
    /// Where the log ends.
    pub end: StreamEnd,
    /// The ids of all segments with a valid header, including spares.
    pub segment_ids: Vec<u64>,
    /// The next boot's first sequence, higher than any that the last boot can have issued.
    pub seq_next: FrameSeq,
    /// The files and pins that the writer takes over.
    pub segments: RecoveredSegments,
    /// Frames replayed.
    pub frames: u64,
    /// Bytes of these frames, padding included.
    pub bytes: u64,
    /// Bytes of unacknowledged frames that were discarded, as far as they could be read.
    pub torn_bytes: u64,
}

impl Recovered {
    /// Returns all files of the stream. They are removed once every shard has moved to another stream.
    pub fn files(&self) -> impl Iterator<Item = &DiskPath> {
        let RecoveredSegments { live, reusable_now, reusable_later, .. } = &self.segments;
        live.iter().chain(reusable_now).chain(reusable_later).map(|file| &file.path)
    }
}

/// The files of a recovered stream, and what pins them.
#[derive(Clone, Debug)]
pub struct RecoveredSegments {
    /// Segments that hold a part of the log, ascending.
    pub(super) live: Vec<SegmentFile>,
    /// Files that can be reused at once.
    pub(super) reusable_now: Vec<SegmentFile>,
    /// Files with discarded frames. They can be reused only after a header of the next boot has recorded where the
    /// log ends, because until then another recovery must find either all of them or none.
    pub(super) reusable_later: Vec<SegmentFile>,
    /// The id of the next segment, above that of every file.
    pub(super) next_id: u64,
    pub(super) pins: Pins,
    /// What the writer must know of each shard, so that the caller can take the entries out of `Recovered::shards`.
    pub(super) bases: Bases,
}

impl Default for RecoveredSegments {
    fn default() -> Self {
        Self {
            live: Vec::new(),
            reusable_now: Vec::new(),
            reusable_later: Vec::new(),
            next_id: 1,
            pins: Pins::default(),
            bases: Bases::default(),
        }
    }
}
