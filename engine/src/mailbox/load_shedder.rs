//! Keeps an overloaded core's queue short, by refusing writes before they cost anything.
//!
//! A core takes any burst up to `requests_max`, so a program may begin thousands of calls and wait for them later. But
//! if more is offered than the core can do, a queue of that length only makes every write late. So once a bound is
//! reached, the [`AdmissionController`] admits only as many requests as the core finishes in about 10 ms. The
//! [`LoadShedder`] refuses further writes on their callers' threads, before they are encoded. Shedding ends when hardly
//! any write was refused for a second.
//!
//! A write that a later one has overtaken doesn't count as queued. It waits for something else, a leader say, and must
//! not keep the writes of other shards out.

use floe_raft::Nanos;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

const MS: Nanos = 1_000_000;
/// The budget of a load shedder that refuses no write.
const OPEN: i64 = i64::MAX;
/// How long a write is to take under overload, unless disk or network are slow.
const DELAY_NS: Nanos = 10 * MS;
/// Where they are slow, it may take this many times as long as the fastest write did.
const TIMES_FASTEST: u64 = 4;
/// Requests that are always let in: fewer would make poor batches.
const LIMIT_MIN: u64 = if cfg!(test) { 2 } else { 768 };
/// Bytes of the writes that may wait between a core's mailbox and its worker.
pub const BACKLOG_BYTES_MAX: usize = if cfg!(test) { 8 << 10 } else { 64 << 20 };
/// The worker is given at most this many times the limit, overload or not. Further writes wait in the driver's backlog.
const WORKER_TIMES_LIMIT: u64 = 5;
/// The core's rate is measured over this time.
const WINDOW_NS: Nanos = 100 * MS;
/// The overload lasts while at least one write is refused for this many answers.
const ANSWERS_PER_REFUSAL: u64 = 16;
/// Shedding ends this long after the overload.
const CALM_NS: Nanos = 1_000 * MS;

/// The callers' side of admission control: refuses writes once the budget for the turn is used up.
pub struct LoadShedder {
    /// Writes that may come in before the core's next turn.
    room: AtomicI64,
    /// Writes that were refused since the core's last turn.
    refused: AtomicU64,
}

impl LoadShedder {
    pub(super) fn new() -> Self {
        Self { room: AtomicI64::new(OPEN), refused: AtomicU64::new(0) }
    }

    /// Whether a write is refused now. If so, it is counted.
    pub fn refuses(&self) -> bool {
        let refuses = self.room.load(Relaxed) <= 0;
        if refuses {
            self.refused.fetch_add(1, Relaxed);
        }
        refuses
    }

    /// Admits a write, if the budget allows it.
    pub(super) fn enter(&self) -> bool {
        let take = |room| (1..OPEN).contains(&room).then(|| room - 1);
        self.room.fetch_update(Relaxed, Relaxed, take).is_ok() || !self.refuses()
    }
}

/// When a request came in, and how many writes had come by then.
#[derive(Clone, Copy, Default)]
pub struct Arrival {
    at: Nanos,
    writes: u64,
    is_write: bool,
}

impl Arrival {
    /// That of the request which came in with this one, `places` behind it.
    pub fn behind(self, places: u32) -> Self {
        Self { writes: self.writes + u64::from(places), ..self }
    }
}

/// The core's side of admission control: measures the core's rate, and sets the load shedder's budget.
#[derive(Default)]
pub struct AdmissionController {
    /// Writes that came in.
    arrived: u64,
    /// The first so many of them are done or overtaken.
    passed: u64,
    fastest_write_ns: Option<Nanos>,
    /// No write is shed from this time on.
    open_at: Nanos,
    window_began: Nanos,
    written: u64,
    refused: u64,
    /// Writes that may be queued during an overload.
    limit: u64,
}

impl AdmissionController {
    /// The core takes a request in, or several writes. Returns the arrival of the first.
    pub fn on_requests(&mut self, now: Nanos, writes: usize) -> Arrival {
        let first = Arrival { at: now, writes: self.arrived + 1, is_write: writes > 0 };
        self.arrived += writes as u64;
        first
    }

    /// A request was done. Only writes count.
    pub fn on_written(&mut self, now: Nanos, arrival: Arrival) {
        if !arrival.is_write {
            return;
        }
        let took_ns = now - arrival.at;
        self.passed = self.passed.max(arrival.writes);
        self.fastest_write_ns = Some(self.fastest_write_ns.map_or(took_ns, |fastest| fastest.min(took_ns)));
        self.written += 1;
    }

    /// The core had to refuse a request because its queues are full.
    pub fn on_bound_reached(&mut self, now: Nanos) {
        self.open_at = now + CALM_NS;
    }

    /// How many writes the worker has. Of the `under_way` requests, `held` are in the backlog.
    pub fn in_worker(&self, under_way: usize, held: usize) -> usize {
        under_way.min((self.arrived - self.passed) as usize).saturating_sub(held)
    }

    /// How many more writes the worker may be given.
    pub fn worker_room(&self, under_way: usize, held: usize) -> usize {
        let in_worker = self.in_worker(under_way, held);
        ((WORKER_TIMES_LIMIT * self.limit.max(LIMIT_MIN)) as usize).saturating_sub(in_worker)
    }

    /// Sets the load shedder after a turn. Returns how many writes it has refused since the last call.
    pub fn adjust(&mut self, load_shedder: &LoadShedder, now: Nanos, in_mailbox: usize, held: usize) -> u64 {
        let refused =
            if load_shedder.refused.load(Relaxed) > 0 { load_shedder.refused.swap(0, Relaxed) } else { 0 };
        self.refused += refused;
        let window = now - self.window_began;
        if window >= WINDOW_NS {
            let delay = DELAY_NS.max(TIMES_FASTEST * self.fastest_write_ns.unwrap_or(0));
            // The limit falls slowly, so that one slow moment doesn't cost the next ones their batches.
            self.limit = (self.written.saturating_mul(delay) / window).max(self.limit / 8 * 7);
            if self.refused * ANSWERS_PER_REFUSAL > self.written {
                self.open_at = now + CALM_NS;
            }
            if self.written == 0 {
                // All writes in the worker may be for a shard that is stuck.
                self.passed = self.arrived - held as u64;
            }
            (self.window_began, self.written, self.refused) = (now, 0, 0);
        }
        let queued = self.arrived - self.passed + in_mailbox as u64;
        let room = if now < self.open_at { self.limit.max(LIMIT_MIN) as i64 - queued as i64 } else { OPEN };
        if load_shedder.room.load(Relaxed) != room {
            load_shedder.room.store(room, Relaxed);
        }
        refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    /// Writes per millisecond that the model of a core can do.
    const CAPACITY: usize = 100;
    const BOUND: usize = 65_536;

    struct Core {
        load_shedder: LoadShedder,
        keeper: AdmissionController,
        queue: VecDeque<Arrival>,
        /// No write is faster than this.
        floor_ns: Nanos,
        now: Nanos,
    }

    impl Core {
        fn new(floor_ns: Nanos) -> Self {
            Self {
                load_shedder: LoadShedder::new(),
                keeper: AdmissionController::default(),
                queue: VecDeque::new(),
                floor_ns,
                now: 0,
            }
        }

        /// Returns how many writes were done and refused, and how long the slowest took.
        fn run(&mut self, ms: usize, offered_per_ms: usize) -> (usize, u64, Nanos) {
            let (mut done, mut refused, mut slowest) = (0, 0, 0);
            for _ in 0..ms {
                for _ in (0..offered_per_ms).filter(|_| self.load_shedder.enter()) {
                    match self.queue.len() < BOUND {
                        true => self.queue.push_back(self.keeper.on_requests(self.now, 1)),
                        false => self.keeper.on_bound_reached(self.now),
                    }
                }
                self.now += MS;
                let ripe = self.queue.partition_point(|since| since.at + self.floor_ns <= self.now);
                for since in self.queue.drain(..ripe.min(CAPACITY)) {
                    self.keeper.on_written(self.now, since);
                    (done, slowest) = (done + 1, slowest.max(self.now - since.at));
                }
                refused += self.keeper.adjust(&self.load_shedder, self.now, 0, 0);
            }
            (done, refused, slowest)
        }
    }

    #[test]
    fn an_overloaded_core_does_all_it_can_behind_a_short_queue() {
        for floor_ns in [MS, 50 * MS] {
            let mut core = Core::new(floor_ns);
            core.run(2_000, 10 * CAPACITY);
            let (done, _, slowest) = core.run(3_000, 10 * CAPACITY);
            assert_eq!(done, 3_000 * CAPACITY, "with writes of {floor_ns} ns");
            assert!(slowest <= DELAY_NS.max(TIMES_FASTEST * floor_ns), "{slowest} ns");
        }
    }

    #[test]
    fn writes_that_are_stuck_keep_no_others_out() {
        let mut core = Core::new(MS);
        core.run(2_000, 10 * CAPACITY);
        core.queue.clear();
        while core.load_shedder.enter() {
            core.keeper.on_requests(core.now, 1);
        }
        core.run(300, CAPACITY);
        assert_eq!(core.run(100, CAPACITY).0, 100 * CAPACITY);
    }

    #[test]
    fn a_burst_within_the_bounds_is_taken_whole_before_and_after_an_overload() {
        let mut core = Core::new(MS);
        for _ in 0..2 {
            assert_eq!(core.run(6, 10_000).1, 0);
            assert!(core.run(1_000, 10 * CAPACITY).1 > 0);
            core.run(1_500, CAPACITY / 2);
        }
    }
}
