//! The election timers of all replicas, in a lazily updated heap.
//!
//! A replica's deadline moves later with every message that it receives, and rarely earlier. Updating the heap each
//! time would be wasteful, so each replica has one valid entry, at or before its real deadline. If that entry fires
//! too early, the caller arms the timer again. An entry that has been superseded by an earlier one is dropped when
//! it reaches the top.

use floe_raft::Nanos;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The timer entries of all replicas, earliest first.
#[derive(Default)]
pub(crate) struct Timers {
    heap: BinaryHeap<Reverse<(Nanos, usize)>>,
    /// For each slot, the time of its valid entry, or `Nanos::MAX` if it has none.
    armed: Vec<Nanos>,
}

impl Timers {
    /// Ensures that the replica's timer fires no later than `at`. It takes O(1) unless the deadline has moved
    /// earlier.
    pub(crate) fn arm(&mut self, slot: usize, at: Nanos) {
        if at == Nanos::MAX {
            return;
        }
        if slot >= self.armed.len() {
            self.armed.resize(slot + 1, Nanos::MAX);
        }
        if at < self.armed[slot] {
            self.armed[slot] = at;
            self.heap.push(Reverse((at, slot)));
        }
    }

    /// Takes the next slot whose entry is due. The caller must check the replica's real deadline and arm it again.
    pub(crate) fn pop_due(&mut self, now: Nanos) -> Option<usize> {
        while let Some(&Reverse((at, slot))) = self.heap.peek()
            && at <= now
        {
            self.heap.pop();
            if self.armed[slot] == at {
                self.armed[slot] = Nanos::MAX;
                return Some(slot);
            }
        }
        None
    }

    /// Frees half of the capacity if most of it is unused.
    pub(crate) fn shrink(&mut self) {
        if self.heap.capacity() > 1024.max(4 * self.heap.len()) {
            self.heap.shrink_to(self.heap.capacity() / 2);
        }
    }

    /// A lower bound on all deadlines.
    pub(crate) fn next(&self) -> Nanos {
        self.heap.peek().map_or(Nanos::MAX, |&Reverse((at, _))| at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_that_was_moved_earlier_fires_only_once() {
        let mut timers = Timers::default();
        timers.arm(3, 100);
        timers.arm(3, 50);
        timers.arm(3, 200);
        assert_eq!(timers.next(), 50);
        assert_eq!(timers.pop_due(49), None);
        assert_eq!(timers.pop_due(150), Some(3));
        assert_eq!(timers.pop_due(150), None, "the entry at 100 no longer counts");
        timers.arm(3, 200);
        assert_eq!(timers.pop_due(200), Some(3));
    }
}
