//! The calls of a remote client that wait for ranges.
//!
//! One page is under way at a time, for the call that has waited longest. It ends the wait of every call whose key it
//! covers. A page stays within one gap of the client's map, so no range is fetched twice.

use floe_core::protocol::control::listing::Lookup;
use floe_core::routing::routing_table::Position;
use floe_core::routing::slot::Slot;
use floe_raft::Nanos;
use floe_shard::{KeyRange, ShardMap};
use std::collections::VecDeque;
use std::sync::Arc;

/// A call that waits for ranges.
pub(super) struct Waiter {
    pub(super) position: Position,
    /// It waits for all ranges from there up, also for those that the client knows.
    pub(super) is_sweep: bool,
    /// The size of its request.
    pub(super) bytes: usize,
    pub(super) deadline: Nanos,
    pub(super) slot: Arc<Slot>,
}

/// The calls that wait, the oldest first.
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

    /// Bytes of the requests that wait.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, waiter: Waiter) {
        self.bytes += waiter.bytes;
        self.waiting.push_back(waiter);
    }

    /// What to ask for next, and the position that the page must cover.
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

    /// The ranges of `span` are learned. Returns the slots of the calls that can go on. O(calls that wait).
    pub(super) fn on_page(&mut self, span: &KeyRange) -> Vec<Arc<Slot>> {
        let mut done = Vec::new();
        for waiter in self.take(|waiter| waiter.position.lies_in(span)) {
            match waiter.is_sweep && !span.end.is_empty() {
                true => self.push(Waiter { position: Position::At(span.end.clone()), ..waiter }),
                false => done.push(waiter.slot),
            }
        }
        done
    }

    /// Takes out the calls that are `over`.
    pub(super) fn take(&mut self, is_over: impl Fn(&Waiter) -> bool) -> VecDeque<Waiter> {
        if !self.waiting.iter().any(&is_over) {
            return VecDeque::new();
        }
        let taken: VecDeque<_>;
        (taken, self.waiting) = std::mem::take(&mut self.waiting).into_iter().partition(is_over);
        self.bytes -= taken.iter().map(|waiter| waiter.bytes).sum::<usize>();
        taken
    }
}
