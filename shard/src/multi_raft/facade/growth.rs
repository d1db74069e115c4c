//! [`Growth`] reserves memory for the results of the commands that a core's leaders have accepted, but not applied yet.
//!
//! Memtables need no reservations, because a replica can wait until flushes have made room (`apply.rs`). Two other
//! kinds of memory are freed only by *later* entries, so waiting for them could deadlock: the lock tables, and the rows
//! of a memory store. Their limits are enforced when a command is proposed. Checking the current usage is not enough,
//! because thousands of small mutations can be in flight, each of which writes 1 MiB.

use crate::machine::{ROW_OVERHEAD_BYTES, StoreInternals};
use crate::message::command::transaction::{MUTATED_BYTES_MAX, Payload, STEP_VERSION_MUTATIONS};
use crate::message::command::{CommandHead, EffectView, with_batch};
use crate::message::ids::ShardId;
use crate::message::request::{BusyReason, Rejection};
use crate::replica::Replica;
use crate::replica::table::ReplicaTable;
use floe_raft::Index;
use std::collections::VecDeque;

/// A result up to this size needs no reservation, because the limit on requests in flight bounds all of those together.
const UNRESERVED_BYTES_MAX: usize = 512;

/// The reservations of one core.
#[derive(Default)]
pub(super) struct Growth {
    locks: Reservations,
    rows: Reservations,
}

impl Growth {
    /// Reserves what a command may add to the lock tables, which have `lock_room` left, and to a memory store.
    #[inline]
    pub(super) fn admit(
        &mut self,
        slot: usize,
        command: &[u8],
        lock_room: usize,
        table: &ReplicaTable,
    ) -> Result<(), BusyReason> {
        let replica = &table[slot];
        let store = replica.machine.internals();
        let row_room = store.room_for_rows();
        if row_room.is_none() && CommandHead::version_of(command) < STEP_VERSION_MUTATIONS {
            return Ok(());
        }

        let mut buffer = None;
        let payload = Payload::parse(command, &mut buffer);
        let is_locked = payload.step().is_some_and(|step| step.locking_transaction().is_some());
        let mutated_bytes = if is_locked || row_room.is_some() { mutated_bytes(payload, store) } else { 0 };
        if is_locked && mutated_bytes > 0 && !self.locks.reserve(mutated_bytes, lock_room, replica, table) {
            return Err(BusyReason::LogMemory);
        }
        if let Some(room) = row_room {
            let bytes = command.len() + mutated_bytes + write_count(payload) * ROW_OVERHEAD_BYTES as usize;
            if !self.rows.reserve(bytes, room as usize, replica, table) && !replica.only_deletes(command) {
                return Err(BusyReason::WriteBuffer);
            }
        }
        Ok(())
    }
}

/// Refuses a command with more than `writes_max` writes. While a write is applied, it takes about ten times its
/// smallest encoding, so the limit on a command's bytes does not protect a small node.
#[inline]
pub(super) fn check_write_count(command: &[u8], writes_max: usize) -> Result<(), Rejection> {
    if command.len() / size_of::<EffectView>() <= writes_max {
        return Ok(());
    }
    let writes = write_count(Payload::parse(command, &mut None));
    if writes <= writes_max {
        return Ok(());
    }
    let reason = format!(
        "{writes} writes to one shard are more than the {writes_max} that its leader has memory for: use smaller \
         batches, or raise memory_bytes"
    );
    Err(Rejection::BadCommand { reason })
}

/// An upper bound on the size of the values that a command's mutations produce from the current rows.
fn mutated_bytes(payload: Payload<'_>, store: &dyn StoreInternals) -> usize {
    let Some(part) = payload.step().and_then(|step| step.part()) else { return 0 };
    let mut bytes = 0;
    for (key, growth_bytes) in part.mutated_keys() {
        // A row that is on disk may have any size.
        let Some(row) = store.row_now(key) else { return MUTATED_BYTES_MAX };
        bytes += row.map_or(0, |row| row.value.len()) + growth_bytes;
        if bytes >= MUTATED_BYTES_MAX {
            return MUTATED_BYTES_MAX;
        }
    }
    bytes
}

fn write_count(payload: Payload<'_>) -> usize {
    match payload {
        Payload::Plain(batch) => with_batch(batch, |batch| batch.command.effects.len()).unwrap_or(0),
        Payload::Step { step, .. } => step.part().map_or(0, |part| part.changes.len()),
    }
}

/// The reservations for one kind of memory, oldest first.
#[derive(Default)]
struct Reservations {
    queue: VecDeque<Reservation>,
    bytes: usize,
}

struct Reservation {
    shard: ShardId,
    /// The index at which the command is expected to enter the log.
    index: Index,
    bytes: usize,
}

impl Reservations {
    /// Reserves `bytes` for the replica's next command. Returns false if that exceeds the `room` that is left.
    fn reserve(&mut self, bytes: usize, room: usize, replica: &Replica, table: &ReplicaTable) -> bool {
        while let Some(ended) = self.queue.pop_front_if(|oldest| oldest.has_ended(table)) {
            self.bytes -= ended.bytes;
        }
        if self.bytes + bytes > room {
            return false;
        }
        if bytes > UNRESERVED_BYTES_MAX {
            let index = replica.raft.last_mark().index + replica.work.held.len() as Index + 1;
            self.queue.push_back(Reservation { shard: replica.shard, index, bytes });
            self.bytes += bytes;
        }
        true
    }
}

impl Reservation {
    /// Whether the command is no longer in flight. One that was rejected after all never gets its index, so it is
    /// enough that the replica has applied everything that it has.
    fn has_ended(&self, table: &ReplicaTable) -> bool {
        table.get(self.shard).is_none_or(|replica| {
            let has_applied_all =
                replica.applied.index == replica.raft.last_mark().index && replica.work.held.is_empty();
            !replica.raft.is_leader() || replica.applied.index >= self.index || has_applied_all
        })
    }
}
