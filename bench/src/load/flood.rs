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
use crate::load::shift::Shift;
use crate::load::tally::{ErrorKind, Operation};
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
    place: usize,
    version: u32,
    at: Instant,
}

/// Records the outcomes of one thread's requests.
struct Flood<'a> {
    owner: &'a mut Caller,
    shift: &'a Shift<'a>,
    /// For each key, the highest version that Floe has returned in an acknowledgement.
    newest: Vec<u64>,
    last_success: Instant,
}

/// Sends `rate` puts per second to the keys of `owner` until the phase ends, and then waits for the remaining
/// responses.
pub fn run(owner: &mut Caller, rate: f64, shift: &Shift<'_>) {
    let window = shift.window;
    let keys = owner.keys.len();
    let mut flood = Flood { owner, shift, newest: vec![0; keys], last_success: window.begin };
    let mut schedule = Schedule { rate, passed: 0 };
    let mut pool = Pool::new();
    let mut places = (0..keys).cycle();
    let mut turn = 0;

    while let at = Instant::now()
        && at < window.end
    {
        let burst = schedule.take(at - window.start);
        for place in places.by_ref().take(burst as usize) {
            let state = &mut flood.owner.keys[place];
            state.issued += 1;
            let sent = Sent { place, version: state.issued, at };
            if let Some((outcome, sent)) = pool.start(shift.put(state, &mut turn), sent) {
                flood.book(outcome, &sent);
            }
        }
        if burst < BURST_MAX {
            pool.sleep(Some(at + PAUSE));
        }
        pool.poll_woken(|outcome, sent| flood.book(outcome, &sent));
    }

    flood.end_stall(window.end);
    while !pool.is_empty() {
        pool.sleep(None);
        pool.poll_woken(|outcome, sent| flood.book(outcome, &sent));
    }
}

impl Flood<'_> {
    fn book(&mut self, outcome: Result<u64, WriteError>, sent: &Sent) {
        let state = &mut self.owner.keys[sent.place];
        let counts = u64::from(sent.at >= self.shift.window.begin);
        self.shift.tally.borrow_mut().offered += counts;
        match outcome.map_err(|error| self.shift.write_failed(&error)) {
            Ok(order) => {
                if order > self.newest[sent.place] {
                    self.newest[sent.place] = order;
                    state.current = sent.version;
                }
                self.count_success(sent.at, Instant::now());
            }
            Err(ErrorKind::Busy) => self.shift.tally.borrow_mut().offered_busy += counts,
            Err(ErrorKind::Unknown) => self.owner.unknown.entry(state.id).or_default().push(sent.version),
            Err(_) => {}
        }
    }

    fn count_success(&mut self, sent: Instant, done: Instant) {
        let window = self.shift.window;
        self.shift.step();
        if sent >= window.begin {
            self.shift.tally.borrow_mut().latency(Operation::Put, done - sent);
        }
        if (window.begin..=window.end).contains(&done) {
            self.shift.tally.borrow_mut().done(Operation::Put);
            self.end_stall(done);
        }
    }

    fn end_stall(&mut self, at: Instant) {
        let mut tally = self.shift.tally.borrow_mut();
        tally.stall = tally.stall.max(at - self.last_success);
        self.last_success = at;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::setup::Route;
    use crate::load::caller::Book;
    use crate::load::shift::{Site, Window};
    use floe::{BusyReason, UnknownReason};

    #[test]
    fn a_short_delay_is_made_up_for_and_a_long_one_is_left_out() {
        let mut schedule = Schedule { rate: 10_000.0, passed: 0 };
        let bursts = [10, 10, 40, 40, 1050, 1050, 1050].map(|ms| schedule.take(Duration::from_millis(ms)));
        assert_eq!(bursts, [100, 0, 256, 44, 256, 244, 0]);
    }

    #[test]
    fn outcomes_in_any_order_leave_the_newest_write_and_the_longest_stall() {
        let site = Site { clients: Vec::new(), leaders: Vec::new(), route: Route::Any, payload: 16 };
        let at = Instant::now();
        let steps = 0.into();
        let hour = Duration::from_secs(3600);
        let shift = Shift::new(&site, &steps, Window { start: at, begin: at, end: at + 9 * hour }, None);
        let owner = &mut Book::new(1, |_| 0).deal(1)[0];
        let mut flood = Flood { owner, shift: &shift, newest: vec![0], last_success: at };
        let busy = WriteError::Busy(BusyReason::Requests);
        let unknown = WriteError::OutcomeUnknown(UnknownReason::DeadlinePassed);
        for (version, outcome) in (1..).zip([Ok(8), Ok(7), Err(busy), Err(unknown)]) {
            flood.book(outcome, &Sent { place: 0, version, at });
        }
        for hours in [1, 4, 5, 20] {
            flood.count_success(at, at + hours * hour);
        }
        assert_eq!((flood.owner.keys[0].current, &flood.owner.unknown[&0]), (1, &vec![4]));
        let tally = shift.tally.borrow();
        assert_eq!((tally.offered, tally.offered_busy, tally.puts_done, tally.stall), (4, 1, 5, 3 * hour));
    }
}
