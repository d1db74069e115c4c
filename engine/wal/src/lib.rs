//! The write-ahead log (WAL). Each core has one, which holds the durable Raft state of all its replicas.
//!
//! A core's WAL is a *stream* of preallocated *segment* files. *Records*, such as a shard's new entries or its hard
//! state, are batched into *frames*. Each frame is one synchronous write, and therefore one group commit. Frames
//! have consecutive sequence numbers, and up to *K* of them are in flight at a time. A *boot* is one run of the
//! node's process.
//!
//! [`Wal`] turns records into writes, and [`Recovery`] rebuilds the state of each shard from the files at startup.
//! Both are pure state machines: they emit [`DiskCalls`](crate::disk::DiskCalls), receive the results, and take any
//! time that they need as an argument.
//!
//! # Format
//!
//! All numbers are little-endian, and the number after a field is its size in bytes. Every checksum is a CRC-32C
//! that is seeded with the position of its bytes (see `layout.rs`).
//!
//! ```text
//! stream directory:  <dir>/<segment id, 16 hex digits>.seg
//!
//! segment:  0        4096     8192
//!           | header | header | frame | frame | ...      | unused |
//!             copy 0   copy 1   block-aligned, sequence +1 each
//!
//! segment header copy (4096 bytes, checksum seeded with its place):
//!    0 | magic 8           | format 4  | block size 4 |
//!   16 | segment bytes 8   | directory id 16 ...
//!   40 | stream 4 | feature bits 4     | key id 8          |
//!   56 | segment id 8      | boot epoch 8      | first sequence 8 |
//!   80 | oldest needed segment 8 | K 4 | flags 4: 1 = first segment of a boot |
//!   96 | where the log before this boot ends: segment 8 | offset 8 | sequence 8 | link 4 |
//!  124 | 0 4 | segment in use 8 | zeros ...             4092 | CRC 4 |
//!
//! frame (one aligned write; header CRC seeded with salt and offset):
//!    0 | magic 4 | header CRC 4 over 8..72 |
//!    8 | segment id 8 | sequence 8 | durable sequence 8 | boot epoch 8 | oldest needed segment 8 |
//!   48 | body bytes 4 | records 4 | K 4 | flags 4: 1 = parity | previous frame's link 4 | CRC of record CRCs 4 |
//!   72 | record | record | ... | zeros up to the next block | parity: the XOR of the other blocks 4096 |
//!        link = checksum of bytes 8..68
//!
//! record (8-aligned; CRC seeded with salt, frame sequence, offset):
//!    0 | CRC 4 over 4.. | kind 1 | flags 1: 1 = must be understood | 0 2 | length 4 | entries 4 |
//!   16 | shard 8 | replica 8 | index 8 | term 8 |
//!   48 | body by kind, padded to 8 |
//!
//!    1 Entries         index = first, term = last's; body = entries
//!    2 HardState       index = commit, term;         body = vote 8
//!    3 TruncatePrefix  index, term = flushed mark;   body = generation 8
//!    4 SnapshotInstall index, term = its mark;       body = generation 8 | 1 = keep suffix 4 | length 4 | descriptor
//!    5 ShardReset      index, term = flushed mark;   body = reset id 8 | part 4 | 1 = last 4 | generation 8
//!                      | home epoch 8 | term 8 | vote 8 | commit 8 | lowest replica 8 | first index 8
//!                      | length 4 | 0 4 | descriptor | entries
//!    6 ShardTombstone                                body = lowest replica 8
//!    7 CheckpointLease (reserved)
//!    8 Promise                                       body = nanoseconds 8
//!    9 SegmentFooter (reserved)
//!   10 Seal                                          no body
//!   11 SnapshotReset   like the first part of a ShardReset, but the body ends with
//!                      | length 4 | snapshot's length 4 | descriptor | snapshot | entries
//!
//! entries:  | term 8 | length 4 | kind 1 | version 1 | 0 2 |  once per entry
//!           | payload, padded to 8 |                          once per entry
//! ```
//!
//! # Invariants
//!
//! - Frame `q` is issued only if `q <= d + K`, where all frames up to `d` are durable.
//! - Frames are written to a segment only after its header and its file name are durable.
//! - The first segment of each boot records where the previous boots' log ended. Nothing is ever appended to an old
//!   tail.
//! - The frames of one boot have contiguous sequence numbers, and the next boot starts K beyond the end. No number
//!   is therefore used twice, not even that of a lost frame. For this purpose, segment headers record the highest K
//!   that can be set while the node runs, and each frame records the K under which it was issued.
//! - A segment is freed only after a durable frame has declared it unnecessary, in its `oldest` field.
//! - After a failed write, the stream issues and acknowledges nothing more.
//!
//! # Torn writes and corruption
//!
//! A bad frame at the end of the log may be a torn write, which was never acknowledged and is safe to discard. It
//! may also be acknowledged data that was corrupted later. To tell them apart, recovery looks beyond the first bad
//! frame `s` for a valid frame that proves that `s` had been durable. Such a frame records a durable sequence of at
//! least `s`, or is K or more frames after `s`. If there is one, the log is corrupt. Otherwise `s` is a torn write,
//! and the log ends before it. `writer.rs` has an example.
//!
//! A `Seal` record is written when the log is idle and at a clean shutdown, to prove all frames before it. Nothing in
//! the log can prove its last frames, so two more mechanisms protect them:
//!
//! - A frame's parity block rebuilds any one damaged block (`parity.rs`).
//! - The writer records its newest segment and its last durable frame in another file (`progress.rs`). A log that ends
//!   earlier is corrupt. The header of each spare segment also names the segment that was in use when it was prepared.
//!
//! Corruption is therefore mistaken for a torn write only if it destroys several blocks of a frame from the last second
//! before a crash, and all frames that prove it.
//!
//! A corrupt log keeps the node from starting, rather than being truncated, so that acknowledged data is never
//! discarded. The error names the file, the offset and the affected shards.
//!
//! # Freeing segments
//!
//! A shard's *base* is its last `ShardReset` record, which holds its complete Raft state. Recovery replays each
//! shard from its base, and needs no index. A segment can be freed once every shard has its base in a later
//! segment. To get a new base, a shard with few entries copies them forward, and any other shard is flushed first
//! (`writer/freeing.rs`). Freed segments are reused (`allocator.rs`). Flushes aim to keep the log at `wal.bytes_max`,
//! and writes are rejected at four times that size. A clean shutdown frees all of them (`writer/trimming.rs`).
//!
//! # Snapshots in the WAL
//!
//! A base normally refers to a snapshot file, which takes two syncs to create. With thousands of shards that is a
//! large part of all disk work, so a `SnapshotReset` contains a small snapshot instead. The snapshot is valid until
//! the shard's next reset, or until another record names a newer one.

#![forbid(unsafe_code)]

mod allocator;
mod bases;
mod bounds;
mod commit_delay;
pub mod disk;
pub mod frame;
mod gather;
mod layout;
mod ops;
mod parity;
mod pins;
mod progress;
pub mod record;
mod recovered;
mod recovery;
mod replay;
mod reseal;
mod scan;
pub mod segment;
mod settings;
pub mod slots;
mod stats;
mod survey;
#[cfg(test)]
mod tests;
mod writer;

pub use commit_delay::DiskQueue;
pub use gather::{COPY_BYTES_MAX, Gather};
pub use layout::salt;
pub use progress::StreamProgress;
pub use recovered::{LOST_DATA_ADVICE, Recovered, RecoveredSegments, RecoveryError};
pub use recovery::Recovery;
pub use reseal::{ResealedFrame, reseal};
pub use settings::WalSettings;
pub use stats::{WalFailure, WalStats};
pub use survey::{Finding, ReadOnlyDisk, SegmentSurvey, Survey, survey, survey_streams};
pub use writer::Wal;

use crate::disk::DiskPath;
use crate::slots::SlotPair;
use floe_raft::Nanos;

/// A frame's sequence number, counted from 1 over the whole life of its stream. No number is used twice.
pub type FrameSeq = u64;

/// The maximum size of a record, which has room for one entry of 16 MiB and its overhead.
pub const RECORD_BYTES_MAX: usize = 17 << 20;
const _: () =
    assert!(floe_raft::ENTRY_BYTES_MAX + 4096 < RECORD_BYTES_MAX, "a maximal entry must fit a record");

/// The identity and the limits of a stream. The limits may change from one boot to the next.
#[derive(Clone, Debug)]
pub struct WalConfig {
    /// The stream's directory.
    pub dir: DiskPath,
    /// The stream's id, which is never reused for a later stream.
    pub stream: u32,
    /// The id of the data directory that the stream belongs to.
    pub store_uuid: u128,
    /// This boot's number, higher than that of any earlier boot.
    pub boot_epoch: u64,
    /// The size of a boot's first segment. Each later segment is twice as large as the previous one, up to
    /// `segment_bytes_max`. Until one boot has filled a segment, none is larger than 768 KiB.
    pub segment_bytes_min: u64,
    /// The maximum size of a segment. A frame that exceeds it gets a segment that is large enough.
    pub segment_bytes_max: u64,
    /// The limit K on frames in flight, at least 1.
    pub frames_in_flight: u32,
    /// The maximum size of a frame. A larger record gets a frame of its own.
    pub frame_bytes_max: usize,
    /// How many segments are prepared in advance, and also how many freed ones are kept for reuse.
    pub spares: u32,
    /// The stream is sealed after this time without a write.
    pub seal_idle_ns: Nanos,
    /// Whether frames end with a parity block. Release 0.6 cannot read such frames.
    pub has_parity: bool,
    /// Where the stream's [`StreamProgress`] is recorded, if anywhere.
    pub progress: Option<SlotPair>,
}

impl WalConfig {
    /// Creates a configuration with the default limits.
    pub fn new(dir: DiskPath, stream: u32, store_uuid: u128, boot_epoch: u64) -> Self {
        Self {
            dir,
            stream,
            store_uuid,
            boot_epoch,
            segment_bytes_min: 4 << 20,
            segment_bytes_max: 64 << 20,
            frames_in_flight: 4,
            frame_bytes_max: 4 << 20,
            spares: 2,
            seal_idle_ns: 10_000_000,
            has_parity: true,
            progress: None,
        }
    }
}

pub use floe_shard::{Record, ShardState};

/// The position after the last valid frame of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamEnd {
    /// The segment's id; 0 if there is none yet.
    pub segment: u64,
    /// The offset of the first byte after the last frame.
    pub offset: u64,
    /// The first sequence that is not part of the log.
    pub seq: FrameSeq,
    /// The last frame's link: see `frame.rs`.
    pub link: u32,
}

impl StreamEnd {
    /// The end of a stream without any frame.
    pub const START: StreamEnd = StreamEnd { segment: 0, offset: 0, seq: 1, link: 0 };
}
