//! [`StoreInternals`] is what the built-in stores offer in addition to [`StateMachine`](super::StateMachine).
//!
//! It is a separate trait so that it can change freely, while `StateMachine` is released and stays compatible. A
//! replica reaches it through the hidden methods `internals` and `internals_mut`. A custom machine returns
//! [`NoInternals`] there, so callers never need to ask which kind of machine they have.
//!
//! A store returns itself from `internals`. If it implements a method that takes `&mut self`, it must also return
//! itself from `internals_mut`.

use super::{Compacting, Estimate, Export, Job};
use crate::message::descriptor::KeyRange;
use crate::message::query::Versioned;
use floe_raft::Index;
use std::sync::Arc;

/// The internal interface of the built-in stores, and of their stand-ins in tests. All methods are called on the core's
/// thread, except on a backup's checkpoint, and must not block on the disk. The defaults describe a custom machine.
pub trait StoreInternals {
    // Transactions and backups.

    /// Whether the shard can take part in transactions.
    ///
    /// That requires a machine whose commands are [`WriteBatch`](crate::WriteBatch)es on its rows, and which has
    /// views, can split and accepts long results. A batch without conditions must never be `Pending`.
    fn supports_transactions(&self) -> bool {
        false
    }

    /// [`View::get_now`](super::View::get_now) on the current state, without creating a view. Gets and transactions
    /// read their rows with it, and fall back to a job if it returns `None`.
    fn row_now(&self, _key: &[u8]) -> Option<Option<Versioned>> {
        None
    }

    /// Like `row_now`, but returns only the version.
    fn version_now(&self, key: &[u8]) -> Option<Option<u64>> {
        Some(self.row_now(key)?.map(|row| row.version))
    }

    /// A wrapping count of the SSTable blocks that the core has looked for in the caches, for `row_now`, `version_now`
    /// and conditions. Each takes a few microseconds, so a turn limits them.
    fn blocks_read(&self) -> u32 {
        0
    }

    /// Marks the machine as a backup's checkpoint. It gets no more commands, and must never rewrite its files.
    fn freeze(&mut self) {}

    // Corruption and I/O errors.

    /// Describes the corruption that was found in the machine's files, if any. A leader's snapshot then replaces
    /// the state.
    fn corruption(&self) -> Option<String> {
        None
    }

    /// The I/O error that the machine's files currently fail with. Unlike [corruption](Self::corruption), it
    /// can clear, and says nothing about the data. After a failed [`restore`](super::StateMachine::restore), it
    /// indicates that the files may be intact.
    fn io_error(&self) -> Option<String> {
        None
    }

    /// A counter that increases whenever any machine of this node finds [corruption](Self::corruption), or its
    /// [I/O errors](Self::io_error) begin or end. It saves polling every machine.
    fn corruption_count(&self) -> u64 {
        0
    }

    /// Returns a job that checks that the rows which a command depends on are readable, or `None` if they are known to
    /// be. `command` includes its head; [`with_keys_read`](crate::state::transaction::with_keys_read) finds the keys.
    fn preread(&self, _command: &[u8]) -> Option<Job> {
        None
    }

    /// Whether the machine is certain to be able to apply and flush this command although it is corrupt.
    fn can_apply_despite_corruption(&self, _payload: &[u8]) -> bool {
        true
    }

    // Backpressure.

    /// Whether the next entry, although committed, has to wait because the node has no memory for its results. That
    /// memory must be able to become free without this replica applying anything.
    fn must_wait_for_room(&self, _is_leader: bool, _only_deletes: &dyn Fn() -> bool) -> bool {
        false
    }

    /// How many bytes of rows a leader may still add, if the machine keeps all rows in a limited memory.
    fn room_for_rows(&self) -> Option<u64> {
        None
    }

    /// The size of the largest snapshot that such a machine can receive now.
    fn room_for_snapshot(&self) -> Option<u64> {
        None
    }

    /// Whether further commands would take memory for unflushed data that the node's other shards need.
    fn exceeds_share(&self) -> bool {
        false
    }

    /// Whether the machine has about as much unflushed data as the largest one on the node.
    fn is_among_largest(&self) -> bool {
        true
    }

    /// How much to throttle the shard's writers, from 0 (not at all) to 255 (just short of rejecting writes).
    fn write_pressure(&self) -> u8 {
        0
    }

    // Snapshot transfers, maintenance and speed.

    /// Whether the snapshots of this machine, which has files, may be stored in the WAL. They must be small enough to
    /// serialize in memory, and a [`checkpoint`](super::StateMachine::checkpoint) of an unchanged state must be cheap.
    fn suits_wal_snapshots(&self) -> bool {
        false
    }

    /// Whether a flush or a checkpoint would write so little now that it mostly waits for syncs. Many of those run in
    /// parallel.
    fn is_flush_small(&self) -> bool {
        false
    }

    /// Exports the current state as files for a follower. If this returns `None`, the follower gets
    /// [`dump`](super::StateMachine::dump) instead.
    fn export(&self) -> Option<Arc<dyn Export>> {
        None
    }

    /// Returns a function that estimates the size of the current rows within `range`.
    fn size_of(&self, _range: KeyRange) -> Estimate {
        Box::new(|| Err("the state machine can't estimate the size of a range".into()))
    }

    /// Compacts the machine's files, including everything applied up to an index. It is called repeatedly until the
    /// compaction has finished or failed.
    fn compact(&mut self, _up_to: Index) -> Compacting {
        Compacting::Done
    }

    /// Prefetches the memory that the next command will need into the CPU cache.
    fn prefetch(&mut self) {}
}

/// The internals of a custom machine, which has only the defaults.
pub(super) struct NoInternals;

impl StoreInternals for NoInternals {}
