//! The FIFO queue of replicas that need a turn. Each replica is queued at most once, so a hot group cannot starve
//! the others.

use std::collections::VecDeque;

/// A queue of slots without duplicates.
#[derive(Default)]
pub(crate) struct ReadyQueue {
    pub(super) order: VecDeque<usize>,
    queued: Vec<bool>,
}

impl ReadyQueue {
    /// Adds a slot unless it is already queued. It takes O(1).
    #[inline]
    pub(crate) fn push(&mut self, slot: usize) {
        if slot >= self.queued.len() {
            self.queued.resize(slot + 1, false);
        }
        if !std::mem::replace(&mut self.queued[slot], true) {
            self.order.push_back(slot);
        }
    }

    pub(crate) fn contains(&self, slot: usize) -> bool {
        self.queued.get(slot) == Some(&true)
    }

    /// The slot at this distance from the front.
    pub(crate) fn get(&self, ahead: usize) -> Option<usize> {
        self.order.get(ahead).copied()
    }

    pub(super) fn prefetch(&self, slot: usize) {
        if let Some(flag) = self.queued.get(slot) {
            floe_raft::prefetch(flag);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = usize> {
        self.order.iter().copied()
    }

    pub(crate) fn pop(&mut self) -> Option<usize> {
        let slot = self.order.pop_front()?;
        debug_assert!(self.queued[slot], "slot {slot} was in the queue twice");
        self.queued[slot] = false;
        Some(slot)
    }

    /// Frees half of the capacity if most of it is unused.
    pub(crate) fn shrink(&mut self) {
        if self.order.capacity() > 1024.max(4 * self.order.len()) {
            self.order.shrink_to(self.order.capacity() / 2);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.order.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}
