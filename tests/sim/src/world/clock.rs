//! Virtual time.
//!
//! `Queue` orders all events by time, and events with the same time by insertion, which makes their order
//! deterministic. Time advances only when an event is popped. Nodes never see this *true time*. Each one reads a
//! `NodeClock`, which has its own origin and drift.

use floe_raft::Nanos;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// One microsecond.
pub const US: Nanos = 1_000;
/// One millisecond.
pub const MS: Nanos = 1_000_000;
/// One second.
pub const SEC: Nanos = 1_000_000_000;

#[derive(Debug)]
struct Entry<E> {
    at: (Nanos, u64),
    event: E,
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        self.at == other.at
    }
}

impl<E> Eq for Entry<E> {}

impl<E> PartialOrd for Entry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for Entry<E> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.at.cmp(&other.at)
    }
}

/// The event queue. It also holds the true time, which no node knows.
#[derive(Debug)]
pub struct Queue<E> {
    now: Nanos,
    sequence: u64,
    heap: BinaryHeap<Reverse<Entry<E>>>,
}

impl<E> Default for Queue<E> {
    fn default() -> Self {
        Self { now: 0, sequence: 0, heap: BinaryHeap::new() }
    }
}

impl<E> Queue<E> {
    /// Returns the true time.
    pub fn now(&self) -> Nanos {
        self.now
    }

    /// Schedules an event at the given time, or now if that time has passed.
    pub fn at(&mut self, at: Nanos, event: E) {
        let at = (at.max(self.now), self.sequence);
        self.sequence += 1;
        self.heap.push(Reverse(Entry { at, event }));
    }

    /// Adds an event `delay` from now.
    pub fn after(&mut self, delay: Nanos, event: E) {
        self.at(self.now.saturating_add(delay), event);
    }

    /// Removes the events that match.
    pub fn cancel(&mut self, matches: impl Fn(&E) -> bool) {
        self.heap.retain(|Reverse(entry)| !matches(&entry.event));
    }

    /// Removes the next event, and advances the time to it.
    pub fn pop(&mut self) -> Option<E> {
        let Reverse(Entry { at, event }) = self.heap.pop()?;
        self.now = at.0;
        Some(event)
    }
}

/// A node's monotonic clock. It has an arbitrary origin, and runs slightly too fast or too slow.
#[derive(Clone, Copy, Debug)]
pub struct NodeClock {
    started_at: Nanos,
    origin: Nanos,
    drift_ppm: i64,
}

const MILLION: i128 = 1_000_000;

impl NodeClock {
    /// A clock that reads `origin` at true time `now` and runs `drift_ppm` too fast.
    pub fn new(now: Nanos, origin: Nanos, drift_ppm: i64) -> Self {
        assert!(drift_ppm.abs() < 100_000, "a drift of {drift_ppm} ppm is too large");
        Self { started_at: now, origin, drift_ppm }
    }

    /// What the clock reads at true time `now`.
    pub fn local(&self, now: Nanos) -> Nanos {
        let elapsed = i128::from(now.saturating_sub(self.started_at));
        self.origin + (elapsed * (MILLION + i128::from(self.drift_ppm)) / MILLION) as u64
    }

    /// Returns the earliest true time at which the clock reads at least `local`. `Nanos::MAX` maps to itself.
    pub fn true_time(&self, local: Nanos) -> Nanos {
        if local == Nanos::MAX {
            return local;
        }
        let elapsed = i128::from(local.saturating_sub(self.origin));
        let rate = MILLION + i128::from(self.drift_ppm);
        let elapsed = (elapsed * MILLION + rate - 1) / rate;
        self.started_at.saturating_add(elapsed.min(i128::from(u64::MAX)) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_by_insertion() {
        let mut queue = Queue::default();
        for (at, event) in [(5, 'c'), (1, 'a'), (5, 'd'), (2, 'b')] {
            queue.at(at, event);
        }
        let order: String = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!((order.as_str(), queue.now()), ("abcd", 5));
    }

    #[test]
    fn true_time_is_the_earliest_at_which_the_clock_reaches_a_local_time() {
        for drift in [-4000, 0, 3999] {
            let clock = NodeClock::new(77, SEC, drift);
            for local in [SEC, SEC + 1, SEC + 12_345, 1000 * SEC] {
                let due = clock.true_time(local);
                assert!(clock.local(due) >= local, "{drift} {local}");
                assert!(due == 77 || clock.local(due - 1) < local, "{drift} {local}");
            }
        }
    }
}
