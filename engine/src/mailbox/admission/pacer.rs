//! Batches writes by leaving them in the mailbox while the core is busy with earlier ones.
//!
//! Much of a write's cost is paid per batch: the frames to the peers, the WAL write, and a turn of each replica. A
//! core that took writes as soon as they arrived would form many small batches, although under load they would only
//! queue behind earlier ones. New writes are therefore held back until they match the number already in flight, and
//! their callers do not wake the core in the meantime.
//!
//! For example, with 500 writes in flight and 100 in the mailbox, the core leaves those 100 where they are. It
//! takes them when the two numbers meet, say at 300 each, or when `write_wait_ns_max` has passed since it last took
//! requests.
//!
//! On a node with many cores, each core may have few writes even though the node is busy. In that case a core takes
//! no new writes until its previous batch has completed. So does a core under a medium load (`batch_windows.rs`).
//!
//! Under a light load nothing waits, and reads, heartbeats and votes never do. Waiting only for the WAL write in
//! flight would gain nothing, because appends from other leaders keep the WAL busy anyway.

use super::batch_windows::BatchWindows;
use floe_raft::Nanos;

/// With at most this many writes in flight, latency matters more than batch size.
const UNPACED_MAX: usize = 64;

/// How often a core sums up the writes of the node's other cores.
const COUNT_EVERY_NS: Nanos = 1_000_000;

/// Decides whether a core leaves new writes in its mailbox.
pub(super) struct WritePacer {
    /// See [`CoreTuning::write_wait_ns_max`](floe_core::tuning::CoreTuning::write_wait_ns_max).
    pub(super) wait_ns_max: Nanos,
    /// When the core last took requests.
    taken_at: Nanos,
    /// The time until which new writes are held back, or `Nanos::MAX` if they are not.
    holds_until: Nanos,
    batch_windows: BatchWindows,
    /// The number of writes in flight or queued at the other cores. It is refreshed at `recount_at`.
    writes_at_other_cores: usize,
    recount_at: Nanos,
}

impl WritePacer {
    pub(super) fn new(wait_ns_max: Nanos) -> Self {
        Self {
            wait_ns_max,
            taken_at: 0,
            holds_until: Nanos::MAX,
            batch_windows: BatchWindows::default(),
            writes_at_other_cores: 0,
            recount_at: 0,
        }
    }

    /// Returns how many new writes must be queued before the core takes them, given how many are in the worker and
    /// how many are in the mailbox.
    pub(super) fn decide(&mut self, now: Nanos, in_worker: usize, in_mailbox: usize) -> usize {
        let is_node_busy =
            self.writes_at_other_cores > UNPACED_MAX && in_worker > 0 && in_mailbox <= UNPACED_MAX;
        let has_many_in_flight = in_worker > in_mailbox.max(UNPACED_MAX) || is_node_busy;
        let latest = self.taken_at + self.wait_ns_max;
        let (count, until) = match self.batch_windows.hold(now, in_worker, in_mailbox, self.wait_ns_max) {
            Some(hold) => (hold.count, hold.until),
            None if has_many_in_flight && now < latest => (usize::MAX, latest),
            None => (1, Nanos::MAX),
        };
        self.holds_until = until;
        count
    }

    pub(super) fn maybe_count_others(&mut self, now: Nanos, count: impl FnOnce() -> usize) {
        if now >= self.recount_at {
            self.writes_at_other_cores = count();
            self.recount_at = now + COUNT_EVERY_NS;
        }
    }

    /// Records that the core has taken requests, and now has `in_worker` writes in flight.
    pub(super) fn on_taken(&mut self, now: Nanos, in_worker: usize) {
        self.taken_at = now;
        self.batch_windows.on_taken(now, in_worker);
    }

    /// Records that this node has sent the cleanup of a transaction.
    pub(super) fn on_cleanup(&mut self, now: Nanos) {
        self.batch_windows.on_cleanup(now, self.wait_ns_max);
    }

    /// Returns the latest time at which the core must decide again, or `Nanos::MAX` if new writes will wake it.
    pub(super) fn deadline(&self) -> Nanos {
        self.holds_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mailbox::{Mailbox, Post};
    use bytes::Bytes;
    use floe_core::op::Op;
    use floe_core::routing::slot::Slot;
    use floe_shard::{NodeId, ShardId};
    use std::sync::Arc;
    use std::sync::atomic::AtomicU32;
    use std::sync::atomic::Ordering::Relaxed;
    use std::task::{Wake, Waker};

    #[test]
    fn writes_are_held_until_they_match_those_in_flight_or_time_out() {
        let mut pacer = WritePacer::new(10);
        pacer.on_taken(100, 1);
        assert_eq!(pacer.decide(109, 65, 64), usize::MAX);
        assert_eq!(pacer.deadline(), 110);
        for (now, in_worker, in_mailbox) in [(109, 64, 0), (109, 65, 65), (110, 65, 1)] {
            assert_eq!(pacer.decide(now, in_worker, in_mailbox), 1, "{now}, {in_worker}, {in_mailbox}");
            assert_eq!(pacer.deadline(), Nanos::MAX);
        }
    }

    #[test]
    fn busy_node_holds_writes_unless_the_core_has_none_in_flight() {
        let mut pacer = WritePacer::new(10);
        pacer.maybe_count_others(0, || 65);
        assert_eq!(
            [(1, 64), (1, 65), (0, 1)].map(|(in_worker, in_mailbox)| pacer.decide(0, in_worker, in_mailbox)),
            [usize::MAX, 1, 1]
        );
    }

    #[test]
    fn held_writes_do_not_wake_the_core_but_other_requests_do() {
        struct Wakes(AtomicU32);
        impl Wake for Wakes {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Relaxed);
            }
        }
        let mailbox = Mailbox::new(9);
        let wakes = Arc::new(Wakes(AtomicU32::new(0)));
        let waker = Waker::from(wakes.clone());
        let shard = ShardId(1);
        let post = |request| mailbox.post(Post { request, deadline: 0, park_until: 0, slot: Slot::new() });
        for pass in 0..2 {
            mailbox.hold_writes_until(usize::MAX);
            assert!(mailbox.sleep(&waker));
            post(Op::Write { shard, command: Bytes::new() }).unwrap();
            assert_eq!((wakes.0.load(Relaxed), mailbox.sleep(&waker)), (pass, true));
            mailbox.hold_writes_until(1);
            assert!(mailbox.has_due());
            mailbox.hold_writes_until(usize::MAX);
            post(Op::TransferLeadership { shard, to: NodeId(1) }).unwrap();
            assert_eq!((wakes.0.load(Relaxed), mailbox.sleep(&waker)), (pass + 1, false));
            let mut taken = Vec::new();
            mailbox.take(9, &mut taken);
            assert_eq!(Vec::from_iter(taken.iter().map(|posting| posting.is_write())), [true, false]);
        }

        mailbox.hold_writes_until(3);
        assert!(mailbox.sleep(&waker));
        for expected in [2, 2, 3] {
            post(Op::Write { shard, command: Bytes::new() }).unwrap();
            assert_eq!(wakes.0.load(Relaxed), expected, "the third write wakes the core");
        }
    }
}
