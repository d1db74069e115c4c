//! [`Base`] is the durable starting point of a replica's log.

use bytes::Bytes;
use floe_raft::Mark;
use std::num::NonZeroU64;

/// The snapshot that a replica's log builds on, and the other durable facts that Raft does not track.
#[repr(C)]
pub(crate) struct Base {
    /// The last entry that the snapshot `generation` covers. It is the only field that replication reads.
    pub(crate) flushed: Mark,
    pub(crate) home_epoch: u64,
    /// The number of that snapshot, or 0 if there is none because the state at `flushed` is empty.
    pub(crate) generation: u64,
    /// The snapshot's length, if it can be sent to a follower. It is `None` if the snapshot was saved before a
    /// restart, or only refers to local files.
    pub(crate) snapshot_len: Option<NonZeroU64>,
    /// The encoded descriptor at `flushed`, or `None` if it equals the current one.
    pub(crate) descriptor: Option<Box<Bytes>>,
    pub(crate) lowest_replica: u64,
    /// The number for the next snapshot. It is above that of every snapshot that a record refers to. It may repeat
    /// the number of an unreferenced file, which is safe to overwrite.
    pub(crate) generation_next: u64,
}

impl Base {
    pub(crate) fn take_generation(&mut self) -> u64 {
        self.generation_next += 1;
        self.generation_next - 1
    }
}
