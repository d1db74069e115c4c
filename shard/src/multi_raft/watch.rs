//! [`Recorders`] tracks the replicas of a core that record changes. It keeps their buffers within the memory
//! budget, and schedules a turn for a leader when a poll times out or recording has been unused for too long.
//!
//! Buffers are full in the steady state, because no replica knows what consumers have read. Eviction therefore
//! decides who gets a gap, and it makes three promises:
//!
//! - The oldest changes of the core go first, whatever their shard. A consumer that keeps up needs only new ones.
//! - Half of the budget is divided evenly among the buffers, and a buffer within its *reserve* loses nothing. So a busy
//!   shard cannot push out the few changes that the absent consumer of a quiet shard still needs.
//! - One entry that is large compared with the budget may exceed it for a few seconds (an [`Overdraft`]). A core's part
//!   of the node's budget can be smaller than a single value, which would otherwise be evicted before anyone reads it.

use crate::replica::table::ReplicaTable;
use crate::state::outbox::TurnOutbox;
use crate::state::watch::{CHUNK_BYTES, ChangeBuffer, WatchLimits};
use floe_raft::{Nanos, if_planted};
use std::collections::{BTreeMap, BTreeSet};

/// How long consumers have to fetch an entry that exceeds the budget.
const OVERDRAFT_NS: Nanos = 10_000_000_000;

/// Replica slots, sorted by a number that is assigned to each.
#[derive(Default)]
struct SlotRanking {
    by_slot: BTreeMap<usize, u64>,
    in_order: BTreeSet<(u64, usize)>,
}

impl SlotRanking {
    fn set(&mut self, slot: usize, number: Option<u64>) {
        let before = match number {
            Some(number) => self.by_slot.insert(slot, number),
            None => self.by_slot.remove(&slot),
        };
        if before == number {
            return;
        }
        if let Some(before) = before {
            self.in_order.remove(&(before, slot));
        }
        if let Some(number) = number {
            self.in_order.insert((number, slot));
        }
        debug_assert_eq!(self.in_order.len(), self.by_slot.len(), "slot {slot} is ranked inconsistently");
    }
}

/// Memory that is temporarily allowed beyond the budget.
struct Overdraft {
    bytes: u64,
    until: Nanos,
}

#[derive(Default)]
pub(crate) struct Recorders {
    pub(crate) limits: WatchLimits,
    pub(crate) bytes: u64,
    /// The size of each buffer, by slot.
    sizes: BTreeMap<usize, u64>,
    /// Buffers that were within their reserve when they were last counted, by size.
    protected: SlotRanking,
    /// All other buffers, by the time of their oldest chunk.
    evictable: SlotRanking,
    overdraft: Option<Overdraft>,
    timers: SlotRanking,
}

impl Recorders {
    pub(crate) fn deadline(&self) -> Nanos {
        let timer = self.timers.in_order.first().map_or(Nanos::MAX, |(at, _)| *at);
        timer.min(self.overdraft.as_ref().map_or(Nanos::MAX, |overdraft| overdraft.until))
    }

    pub(crate) fn tick(&mut self, table: &mut ReplicaTable) {
        while let Some(&(due_at, slot)) = self.timers.in_order.first()
            && due_at <= table.now()
        {
            self.timers.set(slot, None);
            table.enqueue(slot);
        }
        self.overdraft.take_if(|overdraft| overdraft.until <= table.now());
        self.evict(table);
    }

    #[inline]
    pub(crate) fn after_turn(&mut self, slot: usize, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        if table[slot].system.recording.is_some() || self.sizes.contains_key(&slot) {
            let now = table.now();
            let due = table[slot].tick_polls(now, self.limits.keep_for_ns, outbox);
            // Never postpone a timer that is already set. Firing too early costs one turn, whereas moving
            // it would cost every write.
            if due.is_some_and(|due| self.timers.by_slot.get(&slot).is_none_or(|set| due < *set)) {
                self.timers.set(slot, due);
            }
            if let Some(buffer) = &mut table[slot].system.recording {
                buffer.budget_bytes = Some(self.limits.buffer_bytes);
                self.maybe_overdraw(now, buffer.timestamp_new_chunks(now));
            }
            self.count(slot, table);
            self.evict(table);
        }
    }

    fn maybe_overdraw(&mut self, now: Nanos, chunk_bytes: usize) {
        if chunk_bytes > CHUNK_BYTES.max(self.limits.buffer_bytes / 4) {
            if_planted!(Bug::LargestBufferEvicted => return);
            let bytes = self.overdraft_bytes().max(chunk_bytes as u64);
            self.overdraft = Some(Overdraft { bytes, until: now + OVERDRAFT_NS });
        }
    }

    fn overdraft_bytes(&self) -> u64 {
        self.overdraft.as_ref().map_or(0, |overdraft| overdraft.bytes)
    }

    /// The size that each buffer may keep, however old its changes are.
    fn reserve_bytes(&self) -> u64 {
        (self.limits.buffer_bytes / 2 / self.sizes.len().max(1)) as u64
    }

    /// Records the current size and age of a replica's buffer, or that it has none.
    pub(crate) fn count(&mut self, slot: usize, table: &ReplicaTable) {
        let buffer = table[slot].system.recording.as_deref();
        let bytes = buffer.map(|buffer| buffer.bytes() as u64);
        let before = match bytes {
            Some(bytes) => self.sizes.insert(slot, bytes),
            None => self.sizes.remove(&slot),
        };
        self.bytes = self.bytes + bytes.unwrap_or(0) - before.unwrap_or(0);

        let is_protected = bytes.is_some_and(|bytes| bytes <= self.reserve_bytes());
        self.protected.set(slot, if is_protected { bytes } else { None });
        let mut rank = if is_protected { None } else { buffer.map(ChangeBuffer::oldest_written_at) };
        if_planted!(Bug::LargestBufferEvicted if rank.is_some() => rank = bytes.map(|bytes| !bytes));
        self.evictable.set(slot, rank);
        debug_assert_eq!(
            self.protected.by_slot.len() + self.evictable.by_slot.len(),
            self.sizes.len(),
            "each buffer is either protected or evictable"
        );
    }

    fn evict(&mut self, table: &mut ReplicaTable) {
        while self.bytes.saturating_sub(self.overdraft_bytes()) > self.limits.buffer_bytes as u64 {
            // The reserve shrinks when the budget does, and when more shards record.
            if let Some(&(bytes, slot)) = self.protected.in_order.last()
                && bytes > self.reserve_bytes()
            {
                self.count(slot, table);
                continue;
            }
            // The reserves add up to half of the budget, so some buffer exceeds its own.
            debug_assert!(!self.evictable.in_order.is_empty(), "all {} bytes are protected", self.bytes);
            let Some(&(_, slot)) = self.evictable.in_order.first() else { return };
            if let Some(buffer) = &mut table[slot].system.recording {
                buffer.evict();
            }
            self.count(slot, table);
        }
    }
}
