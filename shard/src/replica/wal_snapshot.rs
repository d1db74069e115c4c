//! Stores a small snapshot inside the `Reset` record that makes it the replica's base, instead of in a file.
//!
//! Every replica that is written needs a new base once per lap of the WAL. A file for its snapshot costs two syncs,
//! whereas a record shares the sync of its frame. TiKV's raft-engine rewrites idle groups in a similar way.
//!
//! 1. The worker serializes the snapshot in the background. For a flush, that also makes the SSTables durable.
//! 2. If the result is small and the WAL has room for it, the worker passes it to [`MultiRaft::keep_in_wal`].
//!    Otherwise it saves it as a file.
//! 3. One record then holds both the snapshot and the replica's Raft state, so a crash leaves both or neither.
//!
//! Only snapshots that refer to a built-in store's files qualify. The others may be sent to followers, and a
//! transfer reads its snapshot from a file.
//!
//! # Copying forward
//!
//! A `Reset` supersedes all earlier records of its replica, so it must contain the snapshot again. Keeping the
//! snapshots of all replicas in memory for that would be too expensive. A replica therefore drops its copy, and takes
//! a new checkpoint when it next pins the WAL. It keeps a copy in memory only in these cases:
//!
//! - During startup, when it may move to another core's WAL.
//! - After a start, until the disk is known to have room. Each start uses up a spare segment, so on a full disk it must
//!   free an old one, and a new checkpoint might need a file.
//! - If its state turned out to be lost, because it then cannot take a checkpoint.
//!
//! [`MultiRaft::keep_in_wal`]: crate::MultiRaft::keep_in_wal

use super::state::Replica;
use bytes::Bytes;
use floe_raft::{Entry, Mark, if_planted};

impl Replica {
    /// Whether the replica is saving a snapshot under this number that is expected to fit into the WAL.
    pub(crate) fn is_saving_for_wal(&self, generation: u64) -> bool {
        self.save.saving.as_ref().is_some_and(|saving| saving.generation == generation && saving.is_for_wal)
    }

    /// Whether a snapshot that contains `rows_bytes` of rows is expected to fit into the WAL.
    pub(crate) fn fits_wal(&self, rows_bytes: u64, bytes_max: usize) -> bool {
        self.machine.internals().suits_wal_snapshots() && rows_bytes < bytes_max as u64
    }

    /// Whether a `Reset` for the snapshot that is being saved is due anyway, or would repeat at most `bytes_max` of
    /// log. A hot shard may have written megabytes during its flush, and a file is cheaper than copying those.
    pub(crate) fn is_reset_cheap(&self, bytes_max: usize) -> bool {
        let Some(saving) = &self.save.saving else { return false };
        self.save.reset_after || self.log_bytes_after(saving.mark, bytes_max).is_some()
    }

    /// Records where the base's snapshot is: in the WAL with these bytes, which are then kept in memory, or in a file.
    pub(crate) fn set_wal_snapshot(&mut self, snapshot: Option<Bytes>) {
        self.save.is_in_wal = snapshot.is_some();
        // Avoid allocating `work` only to store nothing in it.
        if snapshot.is_some() || self.work.wal_snapshot.is_some() {
            self.work.wal_snapshot = snapshot;
        }
    }

    /// Frees the copy of the snapshot in the WAL.
    pub(crate) fn drop_wal_snapshot(&mut self) {
        if self.work.wal_snapshot.is_some() {
            self.work.wal_snapshot = None;
        }
    }

    /// Whether a `Reset` can be written without taking a new snapshot first.
    pub(crate) fn can_write_reset(&self) -> bool {
        let has_base = !self.save.is_in_wal || self.work.wal_snapshot.is_some();
        if_planted!(Bug::WalSnapshotNotCopied if !has_base => return true);
        has_base
    }

    /// The size of the log after `mark`. It is `None` if that exceeds `bytes_max`, or if the shard is busy and has
    /// dropped a part of this log from memory.
    pub(crate) fn log_bytes_after(&self, mark: Mark, bytes_max: usize) -> Option<usize> {
        let add = |sum: usize, entry: &Entry| Some(sum + entry.size()).filter(|&sum| sum <= bytes_max);
        self.raft.slice(mark.index + 1..self.raft.last_mark().index + 1).ok()?.try_fold(0, add)
    }
}
