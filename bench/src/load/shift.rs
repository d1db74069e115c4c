//! One thread's part of a phase: when its operations begin, where they go, and how they are counted.

use crate::load::executor::Timers;
use crate::load::prefix;
use crate::load::tally::{ErrorKind, Operation, Tally};
use crate::load::workload::{KeyState, fill_value, key};
use crate::measure::usage;
use crate::setup::Route;
use floe::{Call, Client, ReadError, WriteError};
use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How long a caller waits after a failed operation.
const BACK_OFF: Duration = Duration::from_millis(1);

/// The cluster as callers see it.
pub struct Site {
    /// A client of each node, or the remote clients.
    pub clients: Vec<Client>,
    /// The leading node of each shard, as its place in `clients`. Kept fresh during phases.
    pub leaders: Vec<AtomicU8>,
    /// Where requests enter.
    pub route: Route,
    /// Bytes of a value.
    pub payload: usize,
}

impl Site {
    /// The client for the next request to `shard`; `turn` is the caller's place in the round of clients.
    pub fn client(&self, shard: u32, turn: &mut usize) -> &Client {
        let node = match self.route {
            Route::Leader => usize::from(self.leaders[shard as usize].load(Ordering::Relaxed)),
            Route::Any => {
                *turn += 1;
                *turn % self.clients.len()
            }
        };
        &self.clients[node]
    }
}

/// When a phase begins, when its measured part does, and when it ends.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    /// The first operation.
    pub start: Instant,
    /// The end of the warm-up.
    pub begin: Instant,
    /// The end. No operation begins after it.
    pub end: Instant,
}

/// The times at which an open loop's operations are due, of one thread: evenly spaced, taken by
/// whichever caller is free.
pub struct Pacer {
    next: Cell<u64>,
    start: Instant,
    end: Instant,
    interval: Duration,
}

impl Pacer {
    /// `rate` operations per second from `start` to `end`; those of thread number `thread` lie
    /// between the others'.
    pub fn new(window: &Window, rate: f64, thread: usize, threads: usize) -> Self {
        let interval = Duration::from_secs_f64(threads as f64 / rate);
        let start = window.start + interval.mul_f64(thread as f64 / threads as f64);
        Self { next: Cell::new(0), start, end: window.end, interval }
    }

    /// The next operation's time, unless it lies behind the end.
    pub fn take(&self) -> Option<Instant> {
        let number = self.next.get();
        let due = self.start + self.interval.mul_f64(number as f64);
        self.next.set(number + 1);
        (due < self.end).then_some(due)
    }
}

/// Decides when work of any length is given up: when none of it has succeeded for a while.
pub struct Patience {
    lasts: Duration,
    /// When something last succeeded; `None` once the work is given up.
    succeeded_at: Cell<Option<Instant>>,
}

impl Patience {
    fn new(now: Instant, lasts: Duration) -> Self {
        Self { lasts, succeeded_at: Cell::new(Some(now)) }
    }

    /// Something has succeeded.
    pub fn renew(&self, now: Instant) {
        self.succeeded_at.set(self.succeeded_at.get().map(|_| now));
    }

    /// Whether to give up after a failure. The answer is final, or each further key would be waited for as long.
    pub fn has_run_out(&self, now: Instant) -> bool {
        self.succeeded_at.set(self.succeeded_at.get().filter(|&at| now < at + self.lasts));
        self.succeeded_at.get().is_none()
    }
}

/// One thread's part of a phase, shared by its callers.
pub struct Shift<'a> {
    /// The cluster.
    pub site: &'a Site,
    /// This thread's timers.
    pub timers: Timers,
    /// This thread's counts.
    pub tally: RefCell<Tally>,
    /// Steps done, for the progress bar; only this thread writes it.
    pub steps: &'a AtomicU64,
    /// The times of the phase.
    pub window: Window,
    /// In an open loop, when operations are due.
    pub pacer: Option<Pacer>,
    /// When loading and verifying give up: after as long without progress as the window lasts.
    pub patience: Patience,
    /// A buffer for one value. All callers share it, so it stays in the processor's cache.
    value: RefCell<Vec<u8>>,
}

impl<'a> Shift<'a> {
    /// A shift that has counted nothing yet.
    pub fn new(site: &'a Site, steps: &'a AtomicU64, window: Window, pacer: Option<Pacer>) -> Self {
        let value = RefCell::new(vec![0; site.payload]);
        let patience = Patience::new(window.start, window.end - window.begin);
        let (timers, tally) = Default::default();
        Self { site, timers, tally, steps, window, pacer, patience, value }
    }

    /// One caller's loop until the window's end: an operation begins when the last one is done, and when it is due.
    pub async fn repeat(&self, mut operate: impl AsyncFnMut() -> Result<Operation, ErrorKind>) {
        let mut now = Instant::now();
        while now < self.window.end {
            let mut due = now;
            if let Some(pacer) = &self.pacer {
                let Some(next) = pacer.take() else { return };
                due = next;
                self.timers.sleep_until(due).await;
            }
            let outcome = operate().await;
            if outcome.is_err() {
                self.back_off().await;
            }
            now = Instant::now();
            if let Ok(operation) = outcome {
                self.step();
                self.record(operation, due, now);
            }
        }
    }

    /// Waits a little after a failure.
    pub async fn back_off(&self) {
        self.timers.sleep_until(Instant::now() + BACK_OFF).await;
    }

    /// Sends the version of a key that was issued last.
    pub fn put(&self, state: &KeyState, turn: &mut usize) -> Call<u64, WriteError> {
        let mut value = self.value.borrow_mut();
        fill_value(state.id, state.issued, &mut value);
        self.site.client(state.shard, turn).put(prefix::before(&key(state.id)), &*value)
    }

    /// Counts a failed write, and returns its kind.
    pub fn write_failed(&self, error: &WriteError) -> ErrorKind {
        let kind = match error {
            WriteError::Busy(_) => ErrorKind::Busy,
            error if error.is_surely_not_done() => ErrorKind::Refused,
            _ => ErrorKind::Unknown,
        };
        self.tally.borrow_mut().error(kind, error);
        kind
    }

    /// Counts a failed read, and returns its kind.
    pub fn read_failed(&self, error: &ReadError) -> ErrorKind {
        let kind = if matches!(error, ReadError::Busy(_)) { ErrorKind::Busy } else { ErrorKind::Read };
        self.tally.borrow_mut().error(kind, error);
        kind
    }

    /// Does a part of a scan's check, and counts its processor time apart.
    pub fn check_scan<T>(&self, check: impl FnOnce() -> T) -> T {
        let before = usage::cpu_time_of_thread();
        let result = check();
        if (self.window.begin..self.window.end).contains(&Instant::now()) {
            self.tally.borrow_mut().scan_checks += usage::cpu_time_of_thread() - before;
        }
        result
    }

    /// Counts a step of progress.
    pub fn step(&self) {
        self.steps.store(self.steps.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Counts a success. Throughput counts what was done within the window. Latency belongs, in a closed
    /// loop, to the same operations; in an open one to all that were due in the window.
    fn record(&self, operation: Operation, due: Instant, done: Instant) {
        let in_window = done >= self.window.begin && done <= self.window.end;
        let mut tally = self.tally.borrow_mut();
        if in_window {
            tally.done(operation);
        }
        if if self.pacer.is_some() { due >= self.window.begin } else { in_window } {
            tally.latency(operation, done - due);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_lasts_while_something_succeeds_and_ends_for_good() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let patience = Patience::new(start, Duration::from_secs(60));
        for seconds in (50..1000).step_by(50) {
            assert!(!patience.has_run_out(at(seconds)));
            patience.renew(at(seconds));
        }
        assert!(patience.has_run_out(at(1010)));
        patience.renew(at(1011));
        assert!(patience.has_run_out(at(1012)));
    }

    #[test]
    fn threads_share_the_rate_without_a_gap() {
        let start = Instant::now();
        let window = Window { start, begin: start, end: start + Duration::from_secs(1) };
        let mut due: Vec<_> = (0..4)
            .flat_map(|thread| {
                let pacer = Pacer::new(&window, 1000.0, thread, 4);
                std::iter::from_fn(move || pacer.take())
            })
            .collect();
        due.sort();
        assert!((999..=1001).contains(&due.len()), "{}", due.len());
        assert!(due.windows(2).all(|pair| pair[1] - pair[0] < Duration::from_micros(1010)));
    }
}
