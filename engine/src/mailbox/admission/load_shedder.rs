//! Admission control. It keeps an overloaded core's queue short by rejecting writes before they cost anything.
//!
//! Normally a core accepts any burst up to `requests_max`, so an application can start thousands of calls and await
//! them later. Under sustained overload, however, a queue of that length only makes every write slow. So once a
//! queue limit has been hit, the [`AdmissionController`] admits only as many writes as the core can finish in about
//! 10 ms. For example, a core that completes 200,000 writes per second is limited to a queue of 2,000. The
//! [`LoadShedder`] rejects further writes on their callers' threads, before they are encoded. Shedding stops after
//! a second in which hardly any write was rejected.
//!
//! A write no longer counts as queued once a later write has completed. It must be waiting for something else, such
//! as a leader election, and should not keep out writes to other shards.

use floe_raft::Nanos;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

const MS: Nanos = 1_000_000;
/// The budget value that means no write is rejected.
const UNLIMITED: i64 = i64::MAX;
/// The target latency of a write under overload, unless the disk or the network is slow.
const TARGET_LATENCY_NS: Nanos = 10 * MS;
/// With a slow disk or network, the target latency is this multiple of the fastest write observed.
const FASTEST_WRITE_MULTIPLE: u64 = 4;
/// The minimum queue limit. A shorter queue would make batches inefficient.
const LIMIT_MIN: u64 = if cfg!(test) { 2 } else { 768 };
/// Even without overload, the worker is given at most this multiple of the queue limit. Further writes wait in the
/// backlog.
const WORKER_LIMIT_MULTIPLE: u64 = 5;
/// The window over which the core's throughput is measured.
const WINDOW_NS: Nanos = 100 * MS;
/// The core counts as overloaded while more than one write is rejected per this many completed writes.
const WRITES_PER_REJECTION: u64 = 16;
/// Shedding stops this long after the overload has ended.
const COOLDOWN_NS: Nanos = 1_000 * MS;

/// The callers' side of admission control. It rejects writes once the budget for the current turn is used up.
pub struct LoadShedder {
    /// The number of writes that may still be admitted before the core's next turn.
    room: AtomicI64,
    /// The number of writes rejected since the core's last turn.
    rejected: AtomicU64,
}

impl LoadShedder {
    pub(in crate::mailbox) fn new() -> Self {
        Self { room: AtomicI64::new(UNLIMITED), rejected: AtomicU64::new(0) }
    }

    /// Whether a write must be rejected now. If so, the rejection is counted.
    pub fn rejects(&self) -> bool {
        let rejects = self.room.load(Relaxed) <= 0;
        if rejects {
            self.rejected.fetch_add(1, Relaxed);
        }
        rejects
    }

    /// Admits a write, if the budget allows it.
    pub(in crate::mailbox) fn enter(&self) -> bool {
        let take = |room| (1..UNLIMITED).contains(&room).then(|| room - 1);
        self.room.try_update(Relaxed, Relaxed, take).is_ok() || !self.rejects()
    }
}

/// The time at which a request arrived, and its position in the sequence of all writes.
#[derive(Clone, Copy, Default)]
pub struct Arrival {
    at: Nanos,
    writes: u64,
    is_write: bool,
}

impl Arrival {
    /// The arrival of the write that is `places` positions behind this one in the same batch.
    pub fn behind(self, places: u32) -> Self {
        Self { writes: self.writes + u64::from(places), ..self }
    }
}

/// The core's side of admission control. It measures the core's throughput and sets the load shedder's budget.
#[derive(Default)]
pub struct AdmissionController {
    /// The total number of writes that have arrived.
    arrived: u64,
    /// All writes up to this position have completed or been overtaken by a later write.
    passed: u64,
    fastest_write_ns: Option<Nanos>,
    /// The time at which shedding stops.
    shed_until: Nanos,
    window_began: Nanos,
    written: u64,
    rejected: u64,
    /// The number of writes that may be queued during an overload.
    limit: u64,
}

impl AdmissionController {
    /// Records that the core has taken one request or a batch of writes. Returns the arrival of the first.
    pub fn on_requests(&mut self, now: Nanos, writes: usize) -> Arrival {
        let first = Arrival { at: now, writes: self.arrived + 1, is_write: writes > 0 };
        self.arrived += writes as u64;
        first
    }

    /// Records a completed request. Requests other than writes are ignored.
    pub fn on_written(&mut self, now: Nanos, arrival: Arrival) {
        if !arrival.is_write {
            return;
        }
        debug_assert!(
            arrival.writes <= self.arrived,
            "write {} of {} completed",
            arrival.writes,
            self.arrived
        );
        let took_ns = now - arrival.at;
        self.passed = self.passed.max(arrival.writes);
        self.fastest_write_ns = Some(self.fastest_write_ns.map_or(took_ns, |fastest| fastest.min(took_ns)));
        self.written += 1;
    }

    /// Starts or extends shedding, because the core had to reject a request when its queues were full.
    pub fn on_bound_reached(&mut self, now: Nanos) {
        self.shed_until = now + COOLDOWN_NS;
    }

    /// The number of writes in the worker, given `in_flight` requests in flight, of which `in_backlog` are in the
    /// backlog.
    pub fn in_worker(&self, in_flight: usize, in_backlog: usize) -> usize {
        in_flight.min((self.arrived - self.passed) as usize).saturating_sub(in_backlog)
    }

    /// How many more writes the worker may be given.
    pub fn worker_room(&self, in_flight: usize, in_backlog: usize) -> usize {
        let in_worker = self.in_worker(in_flight, in_backlog);
        ((WORKER_LIMIT_MULTIPLE * self.limit.max(LIMIT_MIN)) as usize).saturating_sub(in_worker)
    }

    /// Updates the load shedder's budget after a turn. Returns the number of writes rejected since the last call.
    pub fn adjust(
        &mut self,
        load_shedder: &LoadShedder,
        now: Nanos,
        in_mailbox: usize,
        in_backlog: usize,
    ) -> u64 {
        let rejected =
            if load_shedder.rejected.load(Relaxed) > 0 { load_shedder.rejected.swap(0, Relaxed) } else { 0 };
        self.rejected += rejected;

        let window = now - self.window_began;
        if window >= WINDOW_NS {
            let delay = TARGET_LATENCY_NS.max(FASTEST_WRITE_MULTIPLE * self.fastest_write_ns.unwrap_or(0));
            // By Little's law, the queue limit is throughput times target latency. It decays slowly, so that one
            // slow window does not shrink the batches of the following ones.
            self.limit = (self.written.saturating_mul(delay) / window).max(self.limit / 8 * 7);
            if self.rejected * WRITES_PER_REJECTION > self.written {
                self.shed_until = now + COOLDOWN_NS;
            }
            if self.written == 0 {
                // Nothing completed, so the writes in the worker may all be for a stuck shard. Stop counting them.
                self.passed = self.arrived - in_backlog as u64;
            }
            self.window_began = now;
            self.written = 0;
            self.rejected = 0;
        }

        let queued = self.arrived - self.passed + in_mailbox as u64;
        let room =
            if now < self.shed_until { self.limit.max(LIMIT_MIN) as i64 - queued as i64 } else { UNLIMITED };
        if load_shedder.room.load(Relaxed) != room {
            load_shedder.room.store(room, Relaxed);
        }
        rejected
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    /// The throughput of the simulated core, in writes per millisecond.
    const CAPACITY: usize = 100;
    const BOUND: usize = 65_536;

    /// A simulated core behind a real load shedder. It completes at most `CAPACITY` writes per millisecond.
    struct Core {
        load_shedder: LoadShedder,
        controller: AdmissionController,
        queue: VecDeque<Arrival>,
        /// The minimum latency of a write.
        floor_ns: Nanos,
        now: Nanos,
    }

    /// What happened during [`Core::run`].
    struct Totals {
        completed: usize,
        rejected: u64,
        latency_max_ns: Nanos,
    }

    impl Core {
        fn new(floor_ns: Nanos) -> Self {
            Self {
                load_shedder: LoadShedder::new(),
                controller: AdmissionController::default(),
                queue: VecDeque::new(),
                floor_ns,
                now: 0,
            }
        }

        /// Offers writes at a constant rate for `ms` milliseconds.
        fn run(&mut self, ms: usize, offered_per_ms: usize) -> Totals {
            let mut completed = 0;
            let mut rejected = 0;
            let mut latency_max_ns = 0;
            for _ in 0..ms {
                for _ in 0..offered_per_ms {
                    if !self.load_shedder.enter() {
                        continue;
                    }
                    if self.queue.len() < BOUND {
                        self.queue.push_back(self.controller.on_requests(self.now, 1));
                    } else {
                        self.controller.on_bound_reached(self.now);
                    }
                }
                self.now += MS;
                let ready = self.queue.partition_point(|arrival| arrival.at + self.floor_ns <= self.now);
                for arrival in self.queue.drain(..ready.min(CAPACITY)) {
                    self.controller.on_written(self.now, arrival);
                    completed += 1;
                    latency_max_ns = latency_max_ns.max(self.now - arrival.at);
                }
                rejected += self.controller.adjust(&self.load_shedder, self.now, 0, 0);
            }
            Totals { completed, rejected, latency_max_ns }
        }
    }

    #[test]
    fn overloaded_core_keeps_full_throughput_and_target_latency() {
        for floor_ns in [MS, 50 * MS] {
            let mut core = Core::new(floor_ns);
            core.run(2_000, 10 * CAPACITY);
            let Totals { completed, latency_max_ns, .. } = core.run(3_000, 10 * CAPACITY);
            assert_eq!(completed, 3_000 * CAPACITY, "with writes of {floor_ns} ns");
            assert!(
                latency_max_ns <= TARGET_LATENCY_NS.max(FASTEST_WRITE_MULTIPLE * floor_ns),
                "{latency_max_ns} ns"
            );
        }
    }

    #[test]
    fn stuck_writes_do_not_cause_others_to_be_shed() {
        let mut core = Core::new(MS);
        core.run(2_000, 10 * CAPACITY);
        core.queue.clear();
        while core.load_shedder.enter() {
            core.controller.on_requests(core.now, 1);
        }
        core.run(300, CAPACITY);
        assert_eq!(core.run(100, CAPACITY).completed, 100 * CAPACITY);
    }

    #[test]
    fn burst_within_limits_is_fully_admitted_before_and_after_overload() {
        let mut core = Core::new(MS);
        for _ in 0..2 {
            assert_eq!(core.run(6, 10_000).rejected, 0);
            assert!(core.run(1_000, 10 * CAPACITY).rejected > 0);
            core.run(1_500, CAPACITY / 2);
        }
    }
}
