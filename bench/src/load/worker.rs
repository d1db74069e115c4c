//! A [`Worker`] is one thread's share of a phase. It decides when operations start and which node they are sent to,
//! and it records their results.

use crate::common::setup::Route;
use crate::load::executor::Timers;
use crate::load::prefix;
use crate::load::tally::{ErrorKind, Operation, Tally};
use crate::load::workload::{KeyState, Verdict, fill_value, key};
use crate::measure::usage;
use floe::{Call, Client, ReadError, WriteBatch, WriteError};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// How long a caller waits after a failed operation.
const BACK_OFF: Duration = Duration::from_millis(1);

/// The cluster as callers see it.
pub struct Target {
    /// One embedded client per node, or the remote clients.
    pub clients: Vec<Client>,
    /// For each shard, the index in `clients` of its leader. The main thread updates this during a phase.
    pub leaders: Vec<AtomicU8>,
    /// How to choose the node that receives a request.
    pub route: Route,
    /// The size of a value in bytes.
    pub payload: usize,
}

impl Target {
    /// Returns the client for the next request to `shard`. `turn` is the caller's round-robin position.
    pub fn client(&self, shard: u32, next_client: &mut usize) -> &Client {
        let node = match self.route {
            Route::Leader => usize::from(self.leaders[shard as usize].load(Ordering::Relaxed)),
            Route::Any => {
                *next_client += 1;
                *next_client % self.clients.len()
            }
        };
        &self.clients[node]
    }
}

/// The times that delimit a phase and its measured window.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    /// The start of the warm-up.
    pub start: Instant,
    /// The end of the warm-up, and the start of the measured window.
    pub begin: Instant,
    /// The end of the phase. No operation starts after it.
    pub end: Instant,
}

/// One thread's schedule in an open loop. Operations are due at evenly spaced times, and whichever caller is free
/// takes the next one.
///
/// Latency is measured from the due time, and not from the actual start, which avoids coordinated omission.
pub struct Pacer {
    next: Cell<u64>,
    start: Instant,
    end: Instant,
    interval: Duration,
}

impl Pacer {
    /// Creates the schedule of one of `threads` threads that together send `rate` operations per second. The
    /// schedules are staggered so that they interleave evenly.
    pub fn new(window: &Window, rate: f64, thread: usize, threads: usize) -> Self {
        let interval = Duration::from_secs_f64(threads as f64 / rate);
        let start = window.start + interval.mul_f64(thread as f64 / threads as f64);
        Self { next: Cell::new(0), start, end: window.end, interval }
    }

    /// Takes the next operation's due time, or returns `None` if that is not before the end of the phase.
    pub fn take(&self) -> Option<Instant> {
        let number = self.next.get();
        let due = self.start + self.interval.mul_f64(number as f64);
        self.next.set(number + 1);
        (due < self.end).then_some(due)
    }
}

/// A no-progress timeout for work of unknown length. It expires when nothing has succeeded for a while.
pub struct ProgressTimeout {
    length: Duration,
    /// The time of the last success, or `None` once the timeout has expired.
    succeeded_at: Cell<Option<Instant>>,
}

impl ProgressTimeout {
    fn new(now: Instant, length: Duration) -> Self {
        Self { length, succeeded_at: Cell::new(Some(now)) }
    }

    /// Restarts the timeout after a success, unless it has already expired.
    pub fn renew(&self, now: Instant) {
        if self.succeeded_at.get().is_some() {
            self.succeeded_at.set(Some(now));
        }
    }

    /// Whether to give up after a failure. Expiry is permanent, because otherwise the full timeout would be spent
    /// again on each remaining key.
    pub fn has_expired(&self, now: Instant) -> bool {
        if self.succeeded_at.get().is_some_and(|at| now >= at + self.length) {
            self.succeeded_at.set(None);
        }
        self.succeeded_at.get().is_none()
    }
}

/// The state that all callers on one thread share during a phase.
pub struct Worker<'a> {
    /// The cluster.
    pub target: &'a Target,
    /// This thread's timers.
    pub timers: Timers,
    /// This thread's counts.
    pub tally: RefCell<Tally>,
    /// The number of completed steps, for the progress bar and the timeline. Only this thread writes it.
    pub steps: &'a AtomicU64,
    /// The times of the phase.
    pub window: Window,
    /// The schedule, if this is an open loop.
    pub pacer: Option<Pacer>,
    /// The no-progress timeout of loading and verifying. It is as long as the measured window.
    pub progress_timeout: ProgressTimeout,
    /// A buffer for building values. All callers share it, so it stays in the CPU cache.
    value: RefCell<Vec<u8>>,
    /// Whether a call has asked to yield, which [`Self::read`] has put off until the operation is over.
    is_yield_due: Cell<bool>,
}

impl<'a> Worker<'a> {
    /// Creates a worker with an empty tally.
    pub fn new(target: &'a Target, steps: &'a AtomicU64, window: Window, pacer: Option<Pacer>) -> Self {
        let value = RefCell::new(vec![0; target.payload]);
        let progress_timeout = ProgressTimeout::new(window.start, window.end - window.begin);
        let (timers, tally, is_yield_due) = Default::default();
        Self { target, timers, tally, steps, window, pacer, progress_timeout, value, is_yield_due }
    }

    /// Runs one caller's loop until the phase ends. Each operation starts after the previous one has finished, and
    /// in an open loop no earlier than its due time.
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
            if self.pacer.is_some() {
                self.record_stall(due, now);
            }
            if self.is_yield_due.get() {
                self.yield_if_due().await;
                now = Instant::now();
            }
        }
    }

    /// Awaits a read, but does not let it yield to the other callers if its result is ready.
    ///
    /// One ready call in 129 yields, so that a task cannot starve the others on its thread. With 1,024 callers that
    /// never wait, that call would take as long as 132,000 others, and the tail latency would measure the benchmark's
    /// own queue. So the caller yields after the operation instead, in [`Self::yield_if_due`].
    pub async fn read<F: Future>(&self, call: F) -> F::Output {
        let mut call = pin!(call);
        if let Poll::Ready(output) = call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
        // A call that only wanted to yield is ready when it is polled again.
        let mut has_waited = false;
        let poll = |context: &mut Context<'_>| {
            let poll = call.as_mut().poll(context);
            has_waited |= poll.is_pending();
            poll
        };
        let output = poll_fn(poll).await;
        if !has_waited {
            self.is_yield_due.set(true);
        }
        output
    }

    /// Lets the other callers run, if a read has asked for that. Call it between operations.
    pub async fn yield_if_due(&self) {
        if self.is_yield_due.take() {
            self.timers.yield_now().await;
        }
    }

    /// Waits a little after a failure.
    pub async fn back_off(&self) {
        self.timers.sleep_until(Instant::now() + BACK_OFF).await;
    }

    /// Sends a put of the key's most recently issued version.
    pub fn put(&self, state: &KeyState, next_client: &mut usize) -> Call<u64, WriteError> {
        let mut value = self.value.borrow_mut();
        fill_value(state.id, state.issued, &mut value);
        self.target.client(state.shard, next_client).put(prefix::before(&key(state.id)), &*value)
    }

    /// Like [`Self::put`], for a key that was never written, and on the condition that it does not exist.
    pub async fn put_if_absent(&self, state: &KeyState, next_client: &mut usize) -> Result<u64, ErrorKind> {
        let key = prefix::before(&key(state.id)).into_owned();
        let mut value = vec![0; self.target.payload];
        fill_value(state.id, state.issued, &mut value);
        let call = self
            .target
            .client(state.shard, next_client)
            .write(WriteBatch::new().if_absent(&key).put(key, value));
        call.await.map_err(|error| self.write_failed(&error))?.written().map_err(|_| {
            self.tally
                .borrow_mut()
                .verdict(Verdict::Wrong, || format!("{state:?} is new, but `if_absent` failed"));
            ErrorKind::Rejected
        })
    }

    /// Counts a failed write, and returns its kind.
    pub fn write_failed(&self, error: &WriteError) -> ErrorKind {
        let kind = match error {
            WriteError::Busy(_) => ErrorKind::Busy,
            error if error.is_surely_not_done() => ErrorKind::Rejected,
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

    /// Runs a part of a scan's verification, and accounts for its CPU time separately.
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

    /// Records an operation of an open loop as part of a stall, if it was late and was due in the measured window.
    pub fn record_stall(&self, due: Instant, ended: Instant) {
        if let Some(due_after) = due.checked_duration_since(self.window.begin) {
            self.tally.borrow_mut().stalls.record(due_after, ended - due);
        }
    }

    /// Records a successful operation.
    ///
    /// Throughput counts the operations that completed within the measured window. In a closed loop, latency covers
    /// the same operations. In an open loop it covers all that were due within the window, even if they completed
    /// later.
    fn record(&self, operation: Operation, due: Instant, done: Instant) {
        let in_window = done >= self.window.begin && done <= self.window.end;
        let mut tally = self.tally.borrow_mut();
        if in_window {
            tally.done(operation);
        }
        let counts_for_latency = if self.pacer.is_some() { due >= self.window.begin } else { in_window };
        if counts_for_latency {
            tally.latency(operation, done - due);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_timeout_is_renewed_by_success_and_expires_permanently() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let progress_timeout = ProgressTimeout::new(start, Duration::from_secs(60));
        for seconds in (50..1000).step_by(50) {
            assert!(!progress_timeout.has_expired(at(seconds)));
            progress_timeout.renew(at(seconds));
        }
        assert!(progress_timeout.has_expired(at(1010)));
        progress_timeout.renew(at(1011));
        assert!(progress_timeout.has_expired(at(1012)));
    }

    #[test]
    fn callers_yield_between_operations_and_not_during_a_ready_read() {
        let target = Target { clients: Vec::new(), leaders: Vec::new(), route: Route::Any, payload: 16 };
        let start = Instant::now();
        let steps = 0.into();
        let window = Window { start, begin: start, end: start + Duration::from_millis(200) };
        let worker = &Worker::new(&target, &steps, window, None);
        let running = &Cell::new(None);
        let turns = &RefCell::new(Vec::new());
        let caller = |number: u32| {
            worker.repeat(async move || {
                running.set(Some(number));
                let mut has_yielded = false;
                let yield_once = |context: &mut Context<'_>| {
                    if std::mem::replace(&mut has_yielded, true) {
                        return Poll::Ready(());
                    }
                    context.waker().wake_by_ref();
                    Poll::Pending
                };
                worker.read(poll_fn(yield_once)).await;
                assert_eq!(running.get(), Some(number), "another caller ran during the operation");
                turns.borrow_mut().push(number);
                Ok(Operation::Get)
            })
        };
        crate::load::executor::run((0..3).map(caller), &worker.timers);
        let turns = turns.borrow();
        assert!(
            turns.iter().zip((0..3).cycle()).all(|(turn, expected)| *turn == expected),
            "callers take turns"
        );
    }

    #[test]
    fn pacers_of_several_threads_interleave_evenly_at_the_target_rate() {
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
        assert!(due.array_windows().all(|&[a, b]| b - a < Duration::from_micros(1010)));
    }
}
