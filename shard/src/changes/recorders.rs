//! [`Recorders`]: the replicas of a core that record. It bounds their buffers, and gives their leaders a turn when a
//! poll ends or nobody has asked for long.

use crate::outbox::Outbox;
use crate::table::Table;
use floe_raft::Nanos;
use std::collections::{BTreeMap, BTreeSet};

/// The settings `watch.buffer_bytes` and `watch.keep_for`.
#[derive(Clone, Copy, Debug)]
pub struct WatchLimits {
    /// Beyond this, the largest buffer loses its oldest entries.
    pub buffer_bytes: usize,
    /// A shard stops recording after this time without a request.
    pub keep_for_ns: Nanos,
}

impl Default for WatchLimits {
    fn default() -> Self {
        Self { buffer_bytes: 64 << 20, keep_for_ns: 600_000_000_000 }
    }
}

/// Slots in the order of a number that each has.
#[derive(Default)]
struct Ranking {
    by_slot: BTreeMap<usize, u64>,
    in_order: BTreeSet<(u64, usize)>,
}

impl Ranking {
    /// Returns the slot's former number.
    fn set(&mut self, slot: usize, number: Option<u64>) -> Option<u64> {
        let before = match number {
            Some(number) => self.by_slot.insert(slot, number),
            None => self.by_slot.remove(&slot),
        };
        if before != number {
            before.into_iter().for_each(|before| _ = self.in_order.remove(&(before, slot)));
            self.in_order.extend(number.map(|number| (number, slot)));
        }
        before
    }
}

#[derive(Default)]
pub(crate) struct Recorders {
    pub(crate) limits: WatchLimits,
    pub(crate) bytes: u64,
    sizes: Ranking,
    timers: Ranking,
}

impl Recorders {
    pub(crate) fn deadline(&self) -> Nanos {
        self.timers.in_order.first().map_or(Nanos::MAX, |(at, _)| *at)
    }

    pub(crate) fn tick(&mut self, table: &mut Table) {
        while let Some(&(_, slot)) = self.timers.in_order.first().filter(|(at, _)| *at <= table.now()) {
            self.timers.set(slot, None);
            table.enqueue(slot);
        }
        self.evict(table);
    }

    #[inline]
    pub(crate) fn after_turn(&mut self, slot: usize, table: &mut Table, outbox: &mut Outbox) {
        if table[slot].system.recording.is_some() || self.sizes.by_slot.contains_key(&slot) {
            let now = table.now();
            let due = table[slot].look_after_polls(now, self.limits.keep_for_ns, outbox);
            // A timer that is too early costs one turn, and moving it would cost each write.
            if due.is_some_and(|due| self.timers.by_slot.get(&slot).is_none_or(|set| due < *set)) {
                self.timers.set(slot, due);
            }
            self.count(slot, table);
            self.evict(table);
        }
    }

    pub(crate) fn count(&mut self, slot: usize, table: &Table) {
        let bytes = table[slot].system.recording.as_ref().map(|buffer| buffer.bytes() as u64);
        self.bytes = self.bytes + bytes.unwrap_or(0) - self.sizes.set(slot, bytes).unwrap_or(0);
    }

    fn evict(&mut self, table: &mut Table) {
        while self.bytes > self.limits.buffer_bytes as u64
            && let Some(&(_, slot)) = self.sizes.in_order.last()
        {
            table[slot].system.recording.iter_mut().for_each(|buffer| buffer.evict());
            self.count(slot, table);
        }
    }
}
