//! Runs all callers for one phase, and measures around them.

use crate::load::caller::Book;
use crate::load::nodes::{Counters, Nodes};
use crate::load::shift::{Pacer, Shift, Site, Window};
use crate::load::tally::Tally;
use crate::load::workload::key;
use crate::load::ycsb::{self, Mix, Table};
use crate::load::{executor, flood};
use crate::measure::parts::{self, Parts, Threads};
use crate::measure::usage;
use serde::{Deserialize, Serialize};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

/// How often leaders are looked up and the progress is shown.
const TICK: Duration = Duration::from_millis(50);
/// Most points of a timeline.
const POINTS_MAX: u32 = 100;

/// What a phase lets its callers do.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Job {
    /// Write every key that was never written.
    Load,
    /// Read every key once.
    Verify,
    /// Read and write keys of their own.
    Work { reads_percent: u32 },
    /// Do a workload of YCSB, on keys that all of them share.
    Ycsb(Mix),
    /// Put at this rate per second, without waiting for answers.
    Flood { rate: f64 },
}

/// The parameters of a phase.
pub struct Plan {
    /// What callers do.
    pub job: Job,
    /// The number of callers.
    pub callers: usize,
    /// Time before the measured part.
    pub warmup: Duration,
    /// Length of the measured part, or how long to try without any success.
    pub length: Duration,
    /// Operations per second of an open loop.
    pub rate: Option<f64>,
}

impl Plan {
    /// A plan without a rate; the times are seconds.
    pub fn new(job: Job, callers: u32, warmup: f64, length: f64) -> Self {
        let [warmup, length] = [warmup, length].map(Duration::from_secs_f64);
        Self { job, callers: callers as usize, warmup, length, rate: None }
    }
}

/// The throughput between the point before and this one.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Point {
    /// Time since the end of the warm-up.
    pub seconds: f64,
    /// Successful operations per second.
    pub ops_per_second: f64,
}

/// The results of a phase.
pub struct Outcome {
    /// What callers counted.
    pub tally: Tally,
    /// Real length of the measured part.
    pub elapsed: Duration,
    pub began: SystemTime,
    /// Processor time of this process and the nodes in the measured part.
    pub cpu: Duration,
    /// Bytes that the whole process had fetched from the disk in the measured part.
    pub disk_bytes: u64,
    /// The logs' counters for the measured part.
    pub wal: Counters,
    /// Resident memory at its end.
    pub rss_bytes: u64,
    /// The most resident memory that was seen during the whole phase.
    pub rss_bytes_max: u64,
    /// The parts of `cpu`.
    pub parts: Parts,
    /// Throughput over the measured part.
    pub timeline: Vec<Point>,
}

impl Outcome {
    /// Successful operations per second.
    pub fn rate(&self) -> f64 {
        self.tally.ops() as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }
}

/// A reading of everything that is measured around callers.
struct Gauges {
    at: Instant,
    cpu: Duration,
    disk_bytes: u64,
    wal: Counters,
    threads: Threads,
}

impl Gauges {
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
    /// What is to be done.
    pub plan: &'a Plan,
    /// Threads that drive the callers.
    pub threads: usize,
    /// The cluster as callers see it.
    pub site: &'a Site,
    /// The nodes.
    pub nodes: &'a dyn Nodes,
    /// This function is told the time since the start and the steps done.
    pub progress: &'a mut dyn FnMut(Duration, u64),
}

impl Phase<'_> {
    /// Runs the phase on the keys of `book`.
    pub fn run(self, book: &mut Book) -> Outcome {
        let Plan { job, callers, .. } = *self.plan;
        match job {
            Job::Load => book.lend(callers, |all| self.drive(all, async |one, shift| one.load(shift).await)),
            Job::Verify => {
                // In the order of the keys, each block of a table is read once.
                book.keys.sort_by_cached_key(|state| key(state.id));
                book.lend(callers, |all| self.drive(all, async |one, shift| one.verify(shift).await))
            }
            Job::Work { reads_percent } => book.lend(callers, |all| {
                self.drive(all, async |one, shift| one.work(reads_percent, shift).await)
            }),
            Job::Ycsb(mix) => {
                let table = Table::new(mix, book, self.site.payload, self.nodes);
                let mut all: Vec<_> = (0..callers).map(|number| ycsb::Caller::new(number, &table)).collect();
                let outcome = self.drive(&mut all, async |one, shift| one.work(shift).await);
                *book = table.into_book();
                outcome
            }
            Job::Flood { rate } => book.lend(self.threads, |all| {
                let rate = rate / all.len() as f64;
                self.measure(all, |crew, shift| flood::run(&mut crew[0], rate, shift))
            }),
        }
    }

    /// Runs `task` once for each caller, all at the same time.
    fn drive<C: Send>(self, callers: &mut [C], task: impl AsyncFn(&mut C, &Shift<'_>) + Sync) -> Outcome {
        self.measure(callers, |crew, shift| {
            executor::run(crew.iter_mut().map(|caller| task(caller, shift)), &shift.timers);
            count_unserved(shift);
        })
    }

    /// Divides the callers among the threads, runs `work` on each thread, and measures until all are done.
    fn measure<C: Send>(self, callers: &mut [C], work: impl Fn(&mut [C], &Shift<'_>) + Sync) -> Outcome {
        let Self { plan, site, .. } = self;
        let start = Instant::now();
        let window = Window { start, begin: start + plan.warmup, end: start + plan.warmup + plan.length };
        let crews = callers.chunks_mut(callers.len().div_ceil(self.threads));
        let steps: Vec<_> = (0..crews.len()).map(|_| Steps::default()).collect();
        let (working, exit) = (AtomicUsize::new(steps.len()), Mutex::new(()));
        let work_shift = &|number: usize, crew: &mut [C]| {
            usage::precise_timers();
            let pacer = plan.rate.map(|rate| Pacer::new(&window, rate, number, steps.len()));
            let shift = Shift::new(site, &steps[number].0, window, pacer);
            work(crew, &shift);
            // The thread was started for this phase, so its count began at 0.
            shift.tally.borrow_mut().disk_bytes = usage::disk_bytes_of_thread();
            working.fetch_sub(1, Ordering::Relaxed);
            // The thread stays until its processor time has been read.
            drop(exit.lock());
            shift.tally.into_inner()
        };
        std::thread::scope(|scope| {
            let closed = exit.lock();
            let spawn = |(number, crew)| {
                let thread = std::thread::Builder::new().name(parts::CALLERS.into());
                thread
                    .spawn_scoped(scope, move || work_shift(number, crew))
                    .expect("the system has a thread left")
            };
            let threads: Vec<_> = crews.enumerate().map(spawn).collect();
            let has_panicked = || threads.iter().any(|thread| thread.is_finished());
            let watch = Watch { phase: self, steps: &steps, window, rss_bytes_max: 0 };
            let mut outcome = watch.until(&|| working.load(Ordering::Relaxed) == 0 || has_panicked());
            drop(closed);
            for thread in threads {
                outcome.tally.add(&thread.join().expect("a caller doesn't panic"));
            }
            outcome
        })
    }
}

/// One thread's count of steps, on a cache line of its own.
#[derive(Default)]
#[repr(align(128))]
struct Steps(AtomicU64);

/// The main thread during a phase.
struct Watch<'a, 'b> {
    phase: Phase<'a>,
    steps: &'b [Steps],
    window: Window,
    rss_bytes_max: u64,
}

impl Watch<'_, '_> {
    /// Measures from the window's begin to its end, or to the end of the work if that is earlier. The outcome's tally
    /// is still empty.
    fn until(mut self, is_finished: &dyn Fn() -> bool) -> Outcome {
        let Window { begin, end, .. } = self.window;
        self.wait(begin, is_finished);
        let mut last = (Instant::now(), self.steps());
        let before = Gauges::read(self.phase.nodes);
        let every = TICK.max((end - begin) / POINTS_MAX);
        let mut timeline = Vec::new();
        while last.0 < end && !is_finished() {
            // The last point takes the remainder along: a very short interval would show a wild rate.
            self.wait(if last.0 + 2 * every > end { end } else { last.0 + every }, is_finished);
            let now = (Instant::now(), self.steps());
            let ops_per_second = ((now.1 - last.1) as f64 / (now.0 - last.0).as_secs_f64()).round();
            timeline.push(Point { seconds: (now.0 - begin).as_secs_f64(), ops_per_second });
            last = now;
        }
        let after = Gauges::read(self.phase.nodes);
        while !is_finished() {
            self.tick(Instant::now() + TICK);
        }
        let (cpu, wal) = (after.cpu - before.cpu, after.wal.since(&before.wal));
        let mut parts = after.threads.since(&before.threads, cpu);
        parts.extend((!wal.cpu.is_zero()).then_some((parts::NODES, wal.cpu.as_secs_f64())));
        Outcome {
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
        self.phase.nodes.refresh(self.phase.site);
        self.rss_bytes_max = self.rss_bytes_max.max(usage::rss_bytes());
        let steps = self.steps();
        (self.phase.progress)(self.window.start.elapsed(), steps);
    }

    fn steps(&self) -> u64 {
        self.steps.iter().map(|own| own.0.load(Ordering::Relaxed)).sum()
    }
}

/// Counts the operations that no caller was free for. Their latency is at least their age at the end.
fn count_unserved(shift: &Shift<'_>) {
    let Some(pacer) = &shift.pacer else { return };
    let mut tally = shift.tally.borrow_mut();
    while let Some(due) = pacer.take() {
        if due >= shift.window.begin {
            tally.unserved(shift.window.end - due);
        }
    }
}
