//! Runs one phase of a benchmark, which is a warm-up followed by a measured window.
//!
//! The callers are divided among worker threads. Meanwhile the main thread samples the throughput, keeps the leader
//! table up to date, and reads CPU time and the nodes' counters at both ends of the measured window.

use crate::load::additions::SharedCounters;
use crate::load::caller::ExpectedKeys;
use crate::load::nodes::{Counters, Nodes};
use crate::load::tally::Tally;
use crate::load::transactions::{self, TransactionKind};
use crate::load::worker::{Pacer, Target, Window, Worker};
use crate::load::workload::key;
use crate::load::ycsb::{self, Mix, SharedKeys};
use crate::load::{executor, flood};
use crate::measure::parts::{self, Parts, Threads};
use crate::measure::usage;
use serde::{Deserialize, Serialize};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

/// How often the leader table and the progress display are updated.
const TICK: Duration = Duration::from_millis(50);
/// The maximum number of points in a timeline.
const POINTS_MAX: u32 = 100;

/// The work that the callers do in a phase.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Job {
    /// Write every key that was never written.
    Load,
    /// Read every key once.
    Verify,
    /// Read and write random keys, which are partitioned among the callers.
    Work { reads_percent: u32 },
    /// Run transactions or conditional writes on keys that are partitioned in the same way.
    Transactions(TransactionKind),
    /// Run a YCSB workload on keys that all callers share.
    Ycsb(Mix),
    /// Add to counters that all callers share.
    Add,
    /// Send this many puts per second without waiting for responses.
    Flood { rate: f64 },
}

impl Job {
    /// Whether the job may change a row.
    pub fn writes(self) -> bool {
        use TransactionKind::{GetMany, Gets};
        !matches!(self, Self::Verify | Self::Work { reads_percent: 100 } | Self::Transactions(Gets | GetMany))
    }
}

/// The parameters of a phase.
pub struct PhasePlan {
    /// What callers do.
    pub job: Job,
    /// The number of callers.
    pub callers: usize,
    /// The length of the warm-up.
    pub warmup: Duration,
    /// The length of the measured window. For `Load` and `Verify`, it is how long to keep trying without a success.
    pub length: Duration,
    /// The target rate of an open loop, in operations per second.
    pub rate: Option<f64>,
}

impl PhasePlan {
    /// Creates a plan without a target rate. The times are in seconds.
    pub fn new(job: Job, callers: u32, warmup: f64, length: f64) -> Self {
        let [warmup, length] = [warmup, length].map(Duration::from_secs_f64);
        Self { job, callers: callers as usize, warmup, length, rate: None }
    }
}

/// A point in a timeline, with the throughput since the previous point.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Point {
    /// Time since the end of the warm-up.
    pub seconds: f64,
    /// Successful operations per second.
    pub ops_per_second: f64,
}

/// The results of a phase.
pub struct PhaseOutcome {
    /// The combined counts of all callers.
    pub tally: Tally,
    /// The actual length of the measured window.
    pub elapsed: Duration,
    pub began: SystemTime,
    /// The CPU time of this process and of any remote nodes during the measured window.
    pub cpu: Duration,
    /// The bytes that this process read from disk during the measured window.
    pub disk_bytes: u64,
    /// The increase in the nodes' counters, including those of the WAL, during the measured window.
    pub wal: Counters,
    /// The resident memory of this process and of any remote nodes at the end of the phase.
    pub rss_bytes: u64,
    /// The highest resident memory of this process that was sampled during the whole phase.
    pub rss_bytes_max: u64,
    /// The breakdown of `cpu` by kind of thread.
    pub parts: Parts,
    /// The throughput over time during the measured window.
    pub timeline: Vec<Point>,
}

impl PhaseOutcome {
    /// Successful operations per second.
    pub fn rate(&self) -> f64 {
        self.tally.ops() as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }
}

/// A snapshot of the counters that are read at both ends of the measured window.
struct CounterSnapshot {
    at: Instant,
    cpu: Duration,
    disk_bytes: u64,
    wal: Counters,
    threads: Threads,
}

impl CounterSnapshot {
    fn read(nodes: &dyn Nodes) -> Self {
        Self {
            at: Instant::now(),
            cpu: usage::cpu_time(),
            disk_bytes: usage::disk_bytes(),
            wal: nodes.counters(),
            threads: Threads::read(),
        }
    }
}

/// A phase that is about to run.
pub struct Phase<'a> {
    /// What to run.
    pub plan: &'a PhasePlan,
    /// The number of threads that drive the callers.
    pub threads: usize,
    /// The cluster as callers see it.
    pub target: &'a Target,
    /// The nodes.
    pub nodes: &'a dyn Nodes,
    /// Called periodically with the elapsed time and the number of completed steps.
    pub progress: &'a mut dyn FnMut(Duration, u64),
}

impl Phase<'_> {
    /// Runs the phase on the given keys.
    pub fn run(self, expected_keys: &mut ExpectedKeys) -> PhaseOutcome {
        let PhasePlan { job, callers, .. } = *self.plan;
        match job {
            Job::Load => expected_keys
                .with_callers(callers, |all| self.drive(all, async |one, worker| one.load(worker).await)),
            Job::Verify => {
                // Reading in key order means that each SSTable block is read only once.
                expected_keys.keys.sort_by_cached_key(|state| key(state.id));
                expected_keys.with_callers(callers, |all| {
                    self.drive(all, async |one, worker| one.verify(worker).await)
                })
            }
            Job::Work { reads_percent } => expected_keys.with_callers(callers, |all| {
                self.drive(all, async |one, worker| one.work(reads_percent, worker).await)
            }),
            Job::Transactions(kind) => expected_keys.with_callers(callers, |all| {
                self.drive(all, async |one, worker| transactions::work(one, kind, worker).await)
            }),
            Job::Ycsb(mix) => {
                let keys = SharedKeys::new(mix, expected_keys, self.target.payload, self.nodes);
                let mut all: Vec<_> = (0..callers).map(|number| ycsb::Caller::new(number, &keys)).collect();
                let outcome = self.drive(&mut all, async |one, worker| one.work(worker).await);
                *expected_keys = keys.into_expected_keys();
                outcome
            }
            Job::Add => {
                let counters = SharedCounters::new(self.nodes);
                let target = self.target;
                let mut all = Vec::from_iter(0..callers);
                let mut outcome = self.drive(&mut all, async |one, worker| counters.work(*one, worker).await);
                counters.finish(target, &mut outcome.tally);
                outcome
            }
            Job::Flood { rate } => expected_keys.with_callers(self.threads, |all| {
                let rate = rate / all.len() as f64;
                self.measure(all, |group, worker| flood::run(&mut group[0], rate, worker))
            }),
        }
    }

    /// Runs `task` concurrently for all callers.
    fn drive<C: Send>(
        self,
        callers: &mut [C],
        task: impl AsyncFn(&mut C, &Worker<'_>) + Sync,
    ) -> PhaseOutcome {
        self.measure(callers, |group, worker| {
            executor::run(group.iter_mut().map(|caller| task(caller, worker)), &worker.timers);
            count_never_started(worker);
        })
    }

    /// Divides the callers among the threads, runs `work` on each thread, and measures until all have finished.
    fn measure<C: Send>(
        self,
        callers: &mut [C],
        work: impl Fn(&mut [C], &Worker<'_>) + Sync,
    ) -> PhaseOutcome {
        let Self { plan, target, .. } = self;
        let start = Instant::now();
        let window = Window { start, begin: start + plan.warmup, end: start + plan.warmup + plan.length };
        let groups = callers.chunks_mut(callers.len().div_ceil(self.threads));
        let steps = Vec::from_fn(groups.len(), |_| Steps::default());
        let working = AtomicUsize::new(steps.len());
        let exit = Mutex::new(());

        let run_worker = &|number: usize, group: &mut [C]| {
            usage::precise_timers();
            let pacer = plan.rate.map(|rate| Pacer::new(&window, rate, number, steps.len()));
            let worker = Worker::new(target, &steps[number].0, window, pacer);
            work(group, &worker);
            // The thread was spawned for this phase, so its counter started at 0.
            worker.tally.borrow_mut().disk_bytes = usage::disk_bytes_of_thread();
            working.fetch_sub(1, Ordering::Relaxed);
            // Keep the thread alive until the main thread has read its CPU time and released `exit`.
            drop(exit.lock());
            worker.tally.into_inner()
        };

        std::thread::scope(|scope| {
            let closed = exit.lock();
            let spawn = |(number, group)| {
                let thread = std::thread::Builder::new().name(parts::CALLERS.into());
                thread
                    .spawn_scoped(scope, move || run_worker(number, group))
                    .expect("a thread can be spawned")
            };
            let threads: Vec<_> = groups.enumerate().map(spawn).collect();
            // No thread can exit normally while `exit` is held, so one that has finished has panicked.
            let has_panicked = || threads.iter().any(|thread| thread.is_finished());
            let monitor = Monitor { phase: self, steps: &steps, window, rss_bytes_max: 0 };
            let mut outcome = monitor.until(&|| working.load(Ordering::Relaxed) == 0 || has_panicked());
            drop(closed);
            for thread in threads {
                outcome.tally.add(&thread.join().expect("a caller doesn't panic"));
            }
            outcome
        })
    }
}

/// One thread's step counter, aligned to avoid false sharing.
#[derive(Default)]
#[repr(align(128))]
struct Steps(AtomicU64);

/// The state of the main thread, which monitors a phase while it runs.
struct Monitor<'a, 'b> {
    phase: Phase<'a>,
    steps: &'b [Steps],
    window: Window,
    rss_bytes_max: u64,
}

impl Monitor<'_, '_> {
    /// Measures from the end of the warm-up until the window ends or the work finishes, and then waits for the
    /// callers. The tally of the returned outcome is still empty.
    fn until(mut self, is_finished: &dyn Fn() -> bool) -> PhaseOutcome {
        let Window { begin, end, .. } = self.window;
        self.wait(begin, is_finished);
        let mut last = (Instant::now(), self.steps());
        let before = CounterSnapshot::read(self.phase.nodes);

        let every = TICK.max((end - begin) / POINTS_MAX);
        let mut timeline = Vec::new();
        while last.0 < end && !is_finished() {
            // The last interval absorbs the remainder, because a very short one would give a noisy rate.
            self.wait(if last.0 + 2 * every > end { end } else { last.0 + every }, is_finished);
            let now = (Instant::now(), self.steps());
            let ops_per_second = ((now.1 - last.1) as f64 / (now.0 - last.0).as_secs_f64()).round();
            timeline.push(Point { seconds: (now.0 - begin).as_secs_f64(), ops_per_second });
            last = now;
        }

        let after = CounterSnapshot::read(self.phase.nodes);
        while !is_finished() {
            self.tick(Instant::now() + TICK);
        }

        let cpu = after.cpu - before.cpu;
        let wal = after.wal.since(&before.wal);
        let mut parts = after.threads.since(&before.threads, cpu);
        if !wal.cpu.is_zero() {
            parts.insert(parts::NODES, wal.cpu.as_secs_f64());
        }
        PhaseOutcome {
            tally: Tally::default(),
            elapsed: after.at - before.at,
            began: SystemTime::now() - before.at.elapsed(),
            cpu: cpu + wal.cpu,
            disk_bytes: after.disk_bytes - before.disk_bytes,
            rss_bytes: usage::rss_bytes() + wal.rss_bytes,
            wal,
            rss_bytes_max: self.rss_bytes_max,
            parts,
            timeline,
        }
    }

    fn wait(&mut self, until: Instant, is_finished: &dyn Fn() -> bool) {
        while Instant::now() < until && !is_finished() {
            self.tick(until);
        }
    }

    fn tick(&mut self, until: Instant) {
        std::thread::sleep(TICK.min(until.saturating_duration_since(Instant::now())));
        self.phase.nodes.refresh(self.phase.target);
        self.rss_bytes_max = self.rss_bytes_max.max(usage::rss_bytes());
        let steps = self.steps();
        (self.phase.progress)(self.window.start.elapsed(), steps);
    }

    fn steps(&self) -> u64 {
        self.steps.iter().map(|own| own.0.load(Ordering::Relaxed)).sum()
    }
}

/// Records the open-loop operations that were due but never started, because all callers were busy. Their age at
/// the end of the phase is a lower bound on their latency.
fn count_never_started(worker: &Worker<'_>) {
    let Some(pacer) = &worker.pacer else { return };
    while let Some(due) = pacer.take() {
        if due >= worker.window.begin {
            worker.tally.borrow_mut().never_started(worker.window.end - due);
            worker.record_stall(due, worker.window.end);
        }
    }
}
