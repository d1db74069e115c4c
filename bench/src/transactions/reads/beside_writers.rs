//! Measures how much readers slow down callers that keep putting rows.

use super::Nodes;
use crate::common::progress::Progress;
use crate::common::text::{micros, whole};
use crate::load::executor::{self, Timers};
use crate::load::workload::{Random, key};
use crate::measure::latency::{Latency, histogram, latency, record};
use floe::{Client, Error, ScanOptions};
use serde::Serialize;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{fmt, thread};

/// Calls of `read` and plain scans take turns at this interval.
const SCAN_SLICE: Duration = Duration::from_millis(250);
const MAX_AGE: Duration = Duration::from_secs(1);
/// The time between two calls of `snapshot_all`.
const CALL_INTERVAL: Duration = Duration::from_millis(1);
/// The calls are divided among this many callers, so that they keep arriving while a snapshot is being taken.
const SNAPSHOT_CALLERS: u32 = 100;
/// One in this many callers reads from its snapshots, in order to tell them apart.
const READERS_EVERY: u32 = 10;

/// The results of the part `scans`.
#[derive(Serialize)]
pub struct Scans {
    calls: u32,
    successes: u32,
    attempts: u64,
    pub errors: BTreeMap<String, u64>,
    read_us: Latency,
    plain_scan_us: Latency,
    #[serde(flatten)]
    puts: PutRates,
}

/// The results of the part `sharing`.
#[derive(Serialize)]
pub struct Sharing {
    calls_per_second: f64,
    /// The number of different states that the callers saw. At most 100 per second can be told apart.
    snapshots_per_second: f64,
    call_us: Latency,
    #[serde(flatten)]
    puts: PutRates,
}

/// The writers' rate beside the calls that are being measured, and in the slices between them.
#[derive(Serialize)]
struct PutRates {
    puts_per_second: f64,
    baseline_puts_per_second: f64,
    percent_of_baseline: f64,
}

impl PutRates {
    fn new(measured: &Slices, baseline: &Slices) -> Self {
        let puts_per_second = measured.per_second(measured.puts);
        let baseline_puts_per_second = baseline.per_second(baseline.puts);
        let percent_of_baseline = 100.0 * puts_per_second / baseline_puts_per_second.max(1.0);
        Self { puts_per_second, baseline_puts_per_second, percent_of_baseline }
    }
}

/// The totals of all slices of one kind.
#[derive(Default)]
struct Slices {
    puts: u64,
    time: Duration,
}

impl Slices {
    fn per_second(&self, count: u64) -> f64 {
        count as f64 / self.time.as_secs_f64()
    }
}

/// Callers that put random rows.
pub(super) struct Writers<'a> {
    nodes: &'a Nodes,
    /// The client for each row.
    clients: Vec<&'a Client>,
    callers: u16,
    puts: AtomicU64,
}

impl<'a> Writers<'a> {
    /// Writes every row once.
    pub(super) fn load(nodes: &'a Nodes, rows: u32, callers: u16) -> Result<Self, Error> {
        let clients = Vec::from_iter((0..rows).map(|row| nodes.client_for(&key(row))));
        let writers = Self { nodes, clients, callers, puts: AtomicU64::new(0) };
        let next = Cell::new(0);
        writers.put_rows(|| Some(next.replace(next.get() + 1)).filter(|row| *row < rows))?;
        Ok(writers)
    }

    /// Puts the rows that `next` returns.
    fn put_rows(&self, next: impl Fn() -> Option<u32>) -> Result<(), Error> {
        let value = vec![0; self.nodes.target.payload];
        run_callers(self.callers.into(), async |_, _| {
            while let Some(row) = next() {
                self.clients[row as usize].put(key(row), &value).await?;
                self.puts.fetch_add(1, Relaxed);
            }
            Ok(())
        })
    }

    /// Runs `readers` while another thread keeps putting rows.
    fn beside<T>(&self, readers: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let writers = scope.spawn(|| {
                let random = RefCell::new(Random::new(1));
                let rows = self.clients.len() as u32;
                self.put_rows(|| (!is_over.load(Relaxed)).then(|| random.borrow_mut().below(rows)))
            });
            let result = readers();
            is_over.store(true, Relaxed);
            writers.join().expect("writers don't panic").and(result)
        })
    }

    /// Runs one slice, and adds its duration and its puts to `slices`.
    fn slice<T>(&self, slices: &mut Slices, run: impl FnOnce(Instant) -> T) -> T {
        let puts_before = self.puts.load(Relaxed);
        let began = Instant::now();
        let result = run(began);
        slices.time += began.elapsed();
        slices.puts += self.puts.load(Relaxed) - puts_before;
        result
    }

    /// Alternates between scans in `read` and plain scans, one at a time, until `read` has been called `calls` times.
    pub(super) fn beside_scans(&self, calls: u32) -> Result<Scans, Error> {
        let client = &self.nodes.target.clients[0];
        let [mut reading, mut scanning] = [(); 2].map(|()| Slices::default());
        let [mut read_times, mut scan_times] = [(); 2].map(|()| histogram());
        let mut attempts = 0;
        let mut errors = BTreeMap::new();
        let mut read = || {
            let rows = client.read_blocking(|tx| {
                attempts += 1;
                tx.scan_blocking(ScanOptions::default())
            });
            let error = match rows {
                Ok(rows) if rows.len() == self.clients.len() => return,
                Ok(rows) => format!("WRONG: {} rows", rows.len()),
                Err(error) => error.to_string(),
            };
            *errors.entry(error).or_default() += 1;
        };

        let progress = Progress::new("scans", calls.into());
        self.beside(|| {
            while read_times.len() < calls.into() {
                self.slice(&mut reading, |began| {
                    while began.elapsed() < SCAN_SLICE && read_times.len() < calls.into() {
                        let begun = Instant::now();
                        read();
                        record(&mut read_times, begun);
                    }
                });
                self.slice(&mut scanning, |began| {
                    while began.elapsed() < SCAN_SLICE {
                        let begun = Instant::now();
                        client.per_shard().scan_blocking(ScanOptions::default())?;
                        record(&mut scan_times, begun);
                    }
                    Ok::<_, Error>(())
                })?;
                progress.at(read_times.len(), String::new);
            }
            Ok(())
        })?;
        progress.finish(&format!("{calls} reads and {} plain scans", scan_times.len()));

        Ok(Scans {
            calls,
            successes: calls - errors.values().sum::<u64>() as u32,
            attempts,
            errors,
            read_us: latency(&read_times),
            plain_scan_us: latency(&scan_times),
            puts: PutRates::new(&reading, &scanning),
        })
    }

    /// Alternates between slices with and without calls of `snapshot_all`. A slice lasts twice the maximum age.
    pub(super) fn beside_shared_snapshots(&self, duration: Duration) -> Result<Sharing, Error> {
        let client = &self.nodes.target.clients[0];
        let length = (2 * MAX_AGE).min(duration / 2);
        let rounds = (duration.div_duration_f64(length) / 2.0).round() as u64;
        let [mut calling, mut quiet] = [(); 2].map(|()| Slices::default());
        let times = RefCell::new(histogram());
        // Snapshots are told apart by their versions of some rows, one of which is all but certain to have changed.
        let states = RefCell::new(BTreeSet::new());
        let sample = ScanOptions::default().limit(10);

        let caller = async |number: u32, timers: &Timers, began: Instant| {
            let mut due = began + CALL_INTERVAL * number;
            while due <= began + length - CALL_INTERVAL.min(length) {
                timers.sleep_until(due).await;
                let snapshot = client.snapshot_all(MAX_AGE).await?;
                record(&mut times.borrow_mut(), due);
                if number.is_multiple_of(READERS_EVERY) {
                    let rows = snapshot.scan(sample.clone()).await?;
                    states.borrow_mut().insert(Vec::from_iter(rows.iter().map(|row| row.value.version)));
                }
                due += CALL_INTERVAL * SNAPSHOT_CALLERS;
            }
            Ok(())
        };
        let progress = Progress::new("sharing", rounds);
        self.beside(|| {
            for round in 0..rounds {
                progress.at(round, String::new);
                self.slice(&mut quiet, |_| thread::sleep(length));
                self.slice(&mut calling, |began| {
                    run_callers(SNAPSHOT_CALLERS, async |number, timers| caller(number, timers, began).await)
                })?;
            }
            Ok(())
        })?;

        let times = times.into_inner();
        progress.finish(&format!("{} calls", times.len()));
        Ok(Sharing {
            calls_per_second: calling.per_second(times.len()),
            snapshots_per_second: calling.per_second(states.into_inner().len() as u64),
            call_us: latency(&times),
            puts: PutRates::new(&calling, &quiet),
        })
    }
}

/// Runs `count` callers on this thread until all have ended, and returns the first error.
fn run_callers(count: u32, caller: impl AsyncFn(u32, &Timers) -> Result<(), Error>) -> Result<(), Error> {
    let timers = Timers::default();
    let first_error = RefCell::new(None);
    let task = async |number| {
        if let Err(error) = caller(number, &timers).await {
            first_error.borrow_mut().get_or_insert(error);
        }
    };
    executor::run((0..count).map(&task), &timers);
    first_error.into_inner().map_or(Ok(()), Err)
}

impl fmt::Display for Scans {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { calls, successes, attempts, puts, .. } = self;
        writeln!(f, "{successes} of {calls} calls of read succeeded, in {attempts} attempts")?;
        for (error, count) in &self.errors {
            writeln!(f, "{count} failed: {error}")?;
        }
        writeln!(
            f,
            "p50 {}, and {} for a plain scan",
            micros(self.read_us.p50),
            micros(self.plain_scan_us.p50)
        )?;
        writeln!(f, "{puts} beside plain scans")
    }
}

impl fmt::Display for Sharing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let calls = whole(self.calls_per_second);
        writeln!(
            f,
            "{calls} calls of snapshot_all per second took {:.2} snapshots per second",
            self.snapshots_per_second
        )?;
        writeln!(f, "p50 {}, p99 {}", micros(self.call_us.p50), micros(self.call_us.p99))?;
        writeln!(f, "{} without the calls", self.puts)
    }
}

impl fmt::Display for PutRates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [rate, baseline] = [self.puts_per_second, self.baseline_puts_per_second].map(whole);
        write!(f, "{rate} puts per second, {:.1} % of the {baseline}", self.percent_of_baseline)
    }
}
