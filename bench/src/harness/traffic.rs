//! The steady load of `elastic`, `split`, `merge` and `soak`. Its callers share one remote client. In the background
//! of another step, their results are recorded for each second.

use crate::common::error::BenchError;
use crate::common::progress::Progress;
use crate::common::setup::Route;
use crate::harness::processes::NodeProcesses;
use crate::load::caller::{Caller, ExpectedKeys};
use crate::load::executor;
use crate::load::tally::Tally;
use crate::load::worker::{Pacer, Target, Window, Worker};
use floe::Client;
use serde::Serialize;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The size of a value.
pub const PAYLOAD: usize = 1000;
const CALLERS: usize = 256;
/// Loading and verifying give up after a period without progress of one minute plus this much per key.
const PER_KEY: Duration = Duration::from_millis(1);

/// The results for one second of load.
#[derive(Serialize)]
pub struct Second {
    /// The end of this second, counted from the start of the load.
    pub seconds: f64,
    pub ops_per_second: f64,
    pub p99_us: f64,
}

pub struct Traffic {
    target: Target,
    callers: Vec<Caller>,
    keys: u32,
    pub timeline: Vec<Second>,
    /// The combined counts since the keys were loaded.
    pub totals: Tally,
}

pub fn p99_us(tally: &Tally) -> f64 {
    tally.latencies().value_at_quantile(0.99) as f64 / 1e3
}

impl Traffic {
    /// Connects, turns automatic splits off, and writes all keys.
    pub fn fill(nodes: &NodeProcesses, megabytes: u32) -> Result<Self, BenchError> {
        let client = nodes.client_of_fixed_shards()?;
        let target =
            Target { clients: vec![client], leaders: Vec::new(), route: Route::Any, payload: PAYLOAD };
        let keys = megabytes * 1000;
        let callers = ExpectedKeys::new(keys, |_| 0).distribute(CALLERS);
        let mut traffic = Self { target, callers, keys, timeline: Vec::new(), totals: Tally::default() };
        let tally = traffic.run_on_all_keys("filling", async |caller, worker| caller.load(worker).await);
        match traffic.callers.iter().flat_map(|caller| &caller.keys).filter(|key| key.current == 0).count()
            as u64
        {
            0 => Ok(traffic),
            missing => Err(BenchError::Load { missing, keys: keys.into(), reason: tally.samples.join("; ") }),
        }
    }

    pub fn client(&self) -> Client {
        self.target.clients[0].clone()
    }

    /// The callers, with the expected state of their keys.
    pub fn callers(&self) -> &[Caller] {
        &self.callers
    }

    /// Runs `task` for all callers, in an open loop if there is a `rate`. Returns the counts of that load.
    pub fn run(
        &mut self,
        length: Duration,
        rate: Option<u32>,
        task: impl AsyncFn(&mut Caller, &Worker<'_>),
    ) -> Tally {
        let tally = self.run_worker(length, rate, &AtomicU64::new(0), task);
        self.totals.add(&tally);
        tally
    }

    /// Switches to exactly-once writes, so that a write whose node dies is retried safely.
    pub fn write_exactly_once(&mut self) {
        self.target.clients[0] = self.client().exactly_once();
    }

    /// The total duration of the load so far, in seconds.
    pub fn seconds(&self) -> f64 {
        self.timeline.last().map_or(0.0, |last| last.seconds)
    }

    /// Reads and verifies every key.
    pub fn verify(&mut self) {
        let tally = self.run_on_all_keys("verifying", async |caller, worker| caller.verify(worker).await);
        self.totals.add(&tally);
    }

    fn run_on_all_keys(&mut self, name: &str, task: impl AsyncFn(&mut Caller, &Worker<'_>) + Send) -> Tally {
        let keys = self.keys;
        let steps = AtomicU64::new(0);
        let began = Instant::now();
        let progress = Progress::new(name, keys.into());
        thread::scope(|scope| {
            let visits =
                scope.spawn(|| self.run_worker(Duration::from_secs(60) + PER_KEY * keys, None, &steps, task));
            while !visits.is_finished() {
                progress.at(steps.load(Ordering::Relaxed), String::new);
                thread::sleep(Duration::from_millis(50));
            }
            progress.finish(&format!("{keys} keys in {:.1} s", began.elapsed().as_secs_f64()));
            visits.join().expect("callers don't panic")
        })
    }

    /// Runs `step` under a load of `rate` operations per second. Returns its result and the counts of that load.
    pub fn during<T>(&mut self, rate: u32, step: impl FnOnce() -> T) -> (T, Tally) {
        let is_over = AtomicBool::new(false);
        let mut sum = Tally::default();
        let result = thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    sum.add(&self.second(rate));
                }
            });
            let result = step();
            is_over.store(true, Ordering::Relaxed);
            result
        });
        self.totals.add(&sum);
        (result, sum)
    }

    /// Runs one second of load. It takes longer if its last operations are slow.
    fn second(&mut self, rate: u32) -> Tally {
        let began = Instant::now();
        let steps = AtomicU64::new(0);
        let work = async |caller: &mut Caller, worker: &Worker<'_>| caller.work(90, worker).await;
        let tally = self.run_worker(Duration::from_secs(1), Some(rate), &steps, work);
        thread::sleep(Duration::from_secs(1).saturating_sub(began.elapsed()));
        let took = began.elapsed().as_secs_f64();
        let ops_per_second = steps.into_inner() as f64 / took;
        self.timeline.push(Second { seconds: self.seconds() + took, ops_per_second, p99_us: p99_us(&tally) });
        tally
    }

    fn run_worker(
        &mut self,
        length: Duration,
        rate: Option<u32>,
        steps: &AtomicU64,
        task: impl AsyncFn(&mut Caller, &Worker<'_>),
    ) -> Tally {
        let start = Instant::now();
        let window = Window { start, begin: start, end: start + length };
        let worker =
            Worker::new(&self.target, steps, window, rate.map(|rate| Pacer::new(&window, rate.into(), 0, 1)));
        executor::run(self.callers.iter_mut().map(|caller| task(caller, &worker)), &worker.timers);
        while let Some(due) = worker.pacer.as_ref().and_then(Pacer::take) {
            worker.tally.borrow_mut().never_started(due.elapsed());
        }
        worker.tally.into_inner()
    }
}
