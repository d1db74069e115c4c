//! The calls of a remote client that are waiting for a range lookup, because the routing table does not cover their
//! key.
//!
//! One page is requested at a time, for the call that has waited longest, and its response resumes every call whose
//! key it covers. A page stays within one gap of the client's map, so no range is fetched twice.

use floe_core::protocol::control::listing::Lookup;
use floe_core::routing::routing_table::Position;
use floe_core::routing::slot::Slot;
use floe_raft::Nanos;
use floe_shard::{KeyRange, ShardMap};
use std::collections::VecDeque;
use std::sync::Arc;

/// A call that is waiting for a range lookup.
pub(super) struct Waiter {
    pub(super) position: Position,
    /// The call waits for all ranges from `position` upwards, including those that the client already knows.
    pub(super) is_sweep: bool,
    /// The size of its request.
    pub(super) bytes: usize,
    pub(super) deadline: Nanos,
    pub(super) slot: Arc<Slot>,
}

/// The waiting calls, oldest first.
#[derive(Default)]
pub(super) struct Lookups {
    waiting: VecDeque<Waiter>,
    bytes: usize,
}

impl Lookups {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The total size of the waiting requests.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, waiter: Waiter) {
        self.bytes += waiter.bytes;
        self.waiting.push_back(waiter);
    }

    /// Returns the next lookup to send, and the position that its page must cover.
    pub(super) fn next(&self, map: &ShardMap) -> Option<(Lookup, Position)> {
        let Waiter { position, is_sweep, .. } = self.waiting.front()?;
        let KeyRange { start, end } = &position.entry_in(map)?.range;
        let lookup = match position {
            Position::At(key) if *is_sweep => Lookup::ranges_from(key),
            Position::At(key) => {
                Lookup::Ranges { start: start.to_vec(), end: end.to_vec(), from: Some(key.to_vec()) }
            }
            Position::Below(end) => Lookup::Ranges { start: start.to_vec(), end: end.to_vec(), from: None },
        };
        Some((lookup, position.clone()))
    }

    /// Called when the ranges in `span` have been learned. Returns the slots of the calls that can continue. Takes
    /// time linear in the number of waiting calls.
    pub(super) fn on_page(&mut self, span: &KeyRange) -> Vec<Arc<Slot>> {
        let mut done = Vec::new();
        for waiter in self.take(|waiter| waiter.position.is_within(span)) {
            if waiter.is_sweep && !span.end.is_empty() {
                self.push(Waiter { position: Position::At(span.end.clone()), ..waiter });
            } else {
                done.push(waiter.slot);
            }
        }
        done
    }

    /// Removes and returns the calls that satisfy `is_over`.
    pub(super) fn take(&mut self, is_over: impl Fn(&Waiter) -> bool) -> VecDeque<Waiter> {
        if !self.waiting.iter().any(&is_over) {
            return VecDeque::new();
        }
        let taken: VecDeque<_>;
        (taken, self.waiting) = std::mem::take(&mut self.waiting).into_iter().partition(is_over);
        self.bytes -= taken.iter().map(|waiter| waiter.bytes).sum::<usize>();
        debug_assert!(
            !self.waiting.is_empty() || self.bytes == 0,
            "{} bytes are counted for no call",
            self.bytes
        );
        taken
    }
}
