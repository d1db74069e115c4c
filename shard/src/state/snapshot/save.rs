//! [`SaveState`] tracks the saving of one replica's snapshots. `multi_raft/snapshot/schedule.rs` decides when they
//! start.

use crate::machine::Export;
use bytes::Bytes;
use floe_raft::{Mark, Nanos};
use std::sync::Arc;

/// What a snapshot holds, and for whom it is made.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SnapshotKind {
    /// The whole state of a machine without files. The WAL refers to it, and it can be sent to followers.
    WholeState,
    /// References to the files that a machine has flushed its state into. The WAL refers to it.
    FileNames,
    /// The whole state or the manifest of a machine with files, or the state before an unfinished split. It is only
    /// for followers, and the WAL never refers to it.
    ForFollower,
}

/// The state of a replica's own snapshots.
#[derive(Default)]
pub(crate) struct SaveState {
    /// The bytes of the entries that were applied since the last snapshot.
    pub(crate) unsaved_bytes: usize,
    /// The bytes that are counted for this replica in the core's budget (see `multi_raft/snapshot/log_budget.rs`).
    pub(crate) log_bytes_counted: usize,
    pub(crate) saving: Option<Box<SavingSnapshot>>,
    /// The replica is in the `for_log` or the `large` queue.
    pub(crate) is_queued: bool,
    /// The replica is in the `for_followers` queue.
    pub(crate) is_queued_for_follower: bool,
    /// After a failure, no snapshot is started before this time.
    pub(crate) not_before: Nanos,
    /// After the next snapshot, the replica must be rewritten with a `Reset`, so that old WAL segments can be
    /// freed.
    pub(crate) reset_after: bool,
    /// The log since the last snapshot has been copied forward once. If it pins the WAL again, the shard is saved.
    pub(crate) is_copied: bool,
    /// The base's snapshot is in the WAL and has no file (see `replica/wal_snapshot.rs`).
    pub(crate) is_in_wal: bool,
    /// A snapshot was requested for a reason other than WAL space since the last one began, so a checkpoint is not
    /// enough.
    pub(crate) needs_flush: bool,
}

impl SaveState {
    /// Resets the counters after a leader's snapshot, which is already saved, has replaced the state.
    pub(crate) fn on_restored(&mut self) {
        self.unsaved_bytes = 0;
        self.is_copied = false;
    }

    /// Whether the replica is saving a snapshot of its own state under this number.
    pub(crate) fn is_saving(&self, generation: u64) -> bool {
        self.saving.as_ref().is_some_and(|saving| saving.generation == generation)
    }

    /// Whether a snapshot is being saved or is queued.
    pub(crate) fn is_in_progress(&self) -> bool {
        self.is_queued || self.saving.is_some()
    }

    pub(crate) fn may_queue(&self, now: Nanos) -> bool {
        !self.is_in_progress() && self.not_before <= now
    }
}

/// A snapshot that is being saved.
pub(crate) struct SavingSnapshot {
    pub(crate) generation: u64,
    pub(crate) mark: Mark,
    pub(crate) descriptor: Bytes,
    /// The part of `unsaved_bytes` that the snapshot covers.
    pub(crate) covered_bytes: usize,
    pub(crate) kind: SnapshotKind,
    /// It is expected to fit into the WAL (see `replica/wal_snapshot.rs`).
    pub(crate) is_for_wal: bool,
    pub(crate) is_checkpoint: bool,
    /// It is a small flush or checkpoint, which runs in parallel with others.
    pub(crate) is_small: bool,
    /// The files, if the snapshot is their manifest.
    pub(crate) export: Option<Arc<dyn Export>>,
}
