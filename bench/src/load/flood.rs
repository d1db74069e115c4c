//! An open-loop load of puts, which sends at a fixed rate no matter how many requests are in flight.
//!
//! Nothing waits for a response, so a slow cluster cannot slow the load down. A rejected request is counted and not
//! retried. Latency is measured from the moment of sending. If the thread itself cannot keep up with the rate, it
//! skips requests, and the tally records how many it actually sent.
//!
//! Several writes to one key may be in flight at once. The key must then end up with the acknowledged write to
//! which Floe assigned the highest version.

use crate::load::caller::Caller;
use crate::load::executor::Pool;
use crate::load::tally::{ErrorKind, Operation};
use crate::load::worker::Worker;
use floe::WriteError;
use std::time::{Duration, Instant};

/// The time between two bursts. Waking up for each request would cost more than the request itself.
const PAUSE: Duration = Duration::from_micros(250);
/// The maximum number of requests to send before processing responses again.
const BURST_MAX: u64 = 256;
/// Requests that are overdue by more than this are skipped.
const LATE_MAX: Duration = Duration::from_millis(50);

/// Computes how many requests are due.
struct Schedule {
    rate: f64,
    /// The number of requests that were sent or skipped so far.
    passed: u64,
}

impl Schedule {
    /// Returns how many requests to send now, at `elapsed` after the start.
    fn take(&mut self, elapsed: Duration) -> u64 {
        let due_by = |time: Duration| (time.as_secs_f64() * self.rate) as u64;
        self.passed = self.passed.max(due_by(elapsed.saturating_sub(LATE_MAX)));
        let burst = (due_by(elapsed) - self.passed).min(BURST_MAX);
        self.passed += burst;
        burst
    }
}

/// A request in flight.
struct Sent {
    /// The key's index in the owner's keys.
    key_index: usize,
    version: u32,
    at: Instant,
}

/// Records the outcomes of one thread's requests.
struct Flood<'a> {
    owner: &'a mut Caller,
    worker: &'a Worker<'a>,
    /// For each key, the highest version that Floe has returned in an acknowledgement.
    newest: Vec<u64>,
    last_success: Instant,
}

/// Sends `rate` puts per second to the keys of `owner` until the phase ends, and then waits for the remaining
/// responses.
pub fn run(owner: &mut Caller, rate: f64, worker: &Worker<'_>) {
    let window = worker.window;
    let keys = owner.keys.len();
    let mut flood = Flood { owner, worker, newest: vec![0; keys], last_success: window.begin };
    let mut schedule = Schedule { rate, passed: 0 };
    let mut pool = Pool::new();
    let mut key_indexes = (0..keys).cycle();
    let mut next_client = 0;

    while let at = Instant::now()
        && at < window.end
    {
        let burst = schedule.take(at - window.start);
        for key_index in key_indexes.by_ref().take(burst as usize) {
            let state = &mut flood.owner.keys[key_index];
            state.issued += 1;
            let sent = Sent { key_index, version: state.issued, at };
            if let Some((outcome, sent)) = pool.start(worker.put(state, &mut next_client), sent) {
                flood.record_outcome(outcome, &sent);
            }
        }
        if burst < BURST_MAX {
            pool.sleep(Some(at + PAUSE));
        }
        pool.poll_woken(|outcome, sent| flood.record_outcome(outcome, &sent));
    }

    flood.end_stall(window.end);
    while !pool.is_empty() {
        pool.sleep(None);
        pool.poll_woken(|outcome, sent| flood.record_outcome(outcome, &sent));
    }
}

impl Flood<'_> {
    fn record_outcome(&mut self, outcome: Result<u64, WriteError>, sent: &Sent) {
        let state = &mut self.owner.keys[sent.key_index];
        let counts = u64::from(sent.at >= self.worker.window.begin);
        self.worker.tally.borrow_mut().offered += counts;
        match outcome.map_err(|error| self.worker.write_failed(&error)) {
            Ok(order) => {
                if order > self.newest[sent.key_index] {
                    self.newest[sent.key_index] = order;
                    state.current = sent.version;
                }
                self.count_success(sent.at, Instant::now());
            }
            Err(ErrorKind::Busy) => self.worker.tally.borrow_mut().offered_busy += counts,
            Err(ErrorKind::Unknown) => self.owner.unknown.entry(state.id).or_default().push(sent.version),
            Err(_) => {}
        }
    }

    fn count_success(&mut self, sent: Instant, done: Instant) {
        let window = self.worker.window;
        self.worker.step();
        if sent >= window.begin {
            self.worker.tally.borrow_mut().latency(Operation::Put, done - sent);
        }
        if (window.begin..=window.end).contains(&done) {
            self.worker.tally.borrow_mut().done(Operation::Put);
            self.end_stall(done);
        }
    }

    fn end_stall(&mut self, at: Instant) {
        let mut tally = self.worker.tally.borrow_mut();
        tally.stall = tally.stall.max(at - self.last_success);
        self.last_success = at;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::setup::Route;
    use crate::load::caller::ExpectedKeys;
    use crate::load::worker::{Target, Window};
    use floe::{BusyReason, UnknownReason};

    #[test]
    fn schedule_catches_up_after_short_delay_and_skips_requests_after_long_one() {
        let mut schedule = Schedule { rate: 10_000.0, passed: 0 };
        let bursts = [10, 10, 40, 40, 1050, 1050, 1050].map(|ms| schedule.take(Duration::from_millis(ms)));
        assert_eq!(bursts, [100, 0, 256, 44, 256, 244, 0]);
    }

    #[test]
    fn flood_tracks_newest_write_and_longest_stall_despite_reordered_responses() {
        let target = Target { clients: Vec::new(), leaders: Vec::new(), route: Route::Any, payload: 16 };
        let at = Instant::now();
        let steps = 0.into();
        let hour = Duration::from_secs(3600);
        let worker = Worker::new(&target, &steps, Window { start: at, begin: at, end: at + 9 * hour }, None);
        let owner = &mut ExpectedKeys::new(1, |_| 0).distribute(1)[0];
        let mut flood = Flood { owner, worker: &worker, newest: vec![0], last_success: at };
        let busy = WriteError::Busy(BusyReason::Requests);
        let unknown = WriteError::OutcomeUnknown(UnknownReason::DeadlinePassed);
        for (version, outcome) in (1..).zip([Ok(8), Ok(7), Err(busy), Err(unknown)]) {
            flood.record_outcome(outcome, &Sent { key_index: 0, version, at });
        }
        for hours in [1, 4, 5, 20] {
            flood.count_success(at, at + hours * hour);
        }
        assert_eq!((flood.owner.keys[0].current, &flood.owner.unknown[&0]), (1, &vec![4]));
        let tally = worker.tally.borrow();
        assert_eq!((tally.offered, tally.offered_busy, tally.puts_done, tally.stall), (4, 1, 5, 3 * hour));
    }
}
