//! The counters and latency histograms that each thread keeps during a phase.

use crate::load::stalls::Stalls;
use crate::load::workload::Verdict;
use hdrhistogram::Histogram;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The maximum number of errors and wrong values that are kept as examples.
const SAMPLES_MAX: usize = 5;
/// The range of the latency histograms, in nanoseconds.
const LATENCY_NS: (u64, u64) = (1_000, 1_000_000_000_000);

/// The kind of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A write of one key, or a transaction that writes.
    Put,
    /// A linearizable read of one key, a scan, or a read-only transaction.
    Get,
}

/// How an operation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ErrorKind {
    /// The request was rejected as `Busy`, and is guaranteed not to have been applied.
    Busy,
    /// A write failed for another reason, and is guaranteed not to have been applied.
    Rejected,
    /// A write's outcome is unknown. It may have been applied, or may still be applied later.
    Unknown,
    /// A read failed for a reason other than `Busy`.
    Read,
}

impl ErrorKind {
    /// The name in the report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Busy => "busy",
            Self::Rejected => "refused",
            Self::Unknown => "unknown",
            Self::Read => "read",
        }
    }
}

/// The counts and latencies of one thread. [`Tally::add`] combines those of several threads.
pub struct Tally {
    /// Latencies of puts, in nanoseconds.
    pub puts: Histogram<u64>,
    /// Latencies of gets, in nanoseconds.
    pub gets: Histogram<u64>,
    /// Puts that were acknowledged in the measured window.
    pub puts_done: u64,
    /// Gets that were answered in the measured window.
    pub gets_done: u64,
    /// The open-loop operations that were due in the measured window but never started. Each is recorded with its
    /// age in nanoseconds at the end of the window, which is a lower bound on its latency.
    pub never_started: Histogram<u64>,
    /// The requests that a flood sent in the measured window.
    pub offered: u64,
    /// How many of those were rejected as `Busy`.
    pub offered_busy: u64,
    /// The longest period in a flood's measured window during which one thread saw no success.
    pub stall: Duration,
    /// The periods in which the callers of an open loop were late.
    pub stalls: Stalls,
    /// The conditional writes and transactions on rows that the phase had already written.
    pub rewrites: u64,
    /// The CPU time spent verifying scans in the measured window.
    pub scan_checks: Duration,
    /// The bytes that the callers' own threads read from disk during the whole phase.
    pub disk_bytes: u64,
    /// Failed operations of the whole phase, warm-up included.
    pub errors: BTreeMap<ErrorKind, u64>,
    /// Reads that returned the expected value.
    pub verified: u64,
    /// Reads that missed an acknowledged write, and keys that could not be read at all.
    pub lost: u64,
    /// Reads that returned a value that was never written, or whose write was rejected.
    pub wrong: u64,
    /// A few example messages for errors and for lost or wrong values.
    pub samples: Vec<String>,
}

impl Default for Tally {
    fn default() -> Self {
        let histogram = || {
            Histogram::new_with_bounds(LATENCY_NS.0, LATENCY_NS.1, 3)
                .expect("the bounds are constants in order")
        };
        Self {
            puts: histogram(),
            gets: histogram(),
            puts_done: 0,
            gets_done: 0,
            never_started: histogram(),
            offered: 0,
            offered_busy: 0,
            stall: Duration::ZERO,
            stalls: Stalls::default(),
            rewrites: 0,
            scan_checks: Duration::ZERO,
            disk_bytes: 0,
            errors: BTreeMap::new(),
            verified: 0,
            lost: 0,
            wrong: 0,
            samples: Vec::new(),
        }
    }
}

impl Tally {
    /// Counts an operation that completed in the measured window.
    pub fn done(&mut self, operation: Operation) {
        match operation {
            Operation::Put => self.puts_done += 1,
            Operation::Get => self.gets_done += 1,
        }
    }

    /// Records a latency.
    pub fn latency(&mut self, operation: Operation, latency: Duration) {
        match operation {
            Operation::Put => self.puts.saturating_record(nanos(latency)),
            Operation::Get => self.gets.saturating_record(nanos(latency)),
        }
    }

    /// Records an open-loop operation that was due but never started.
    pub fn never_started(&mut self, age: Duration) {
        self.never_started.saturating_record(nanos(age));
    }

    /// Counts a failed operation.
    pub fn error(&mut self, kind: ErrorKind, error: &dyn fmt::Display) {
        let count = self.errors.entry(kind).or_default();
        *count += 1;
        if *count == 1 {
            self.sample(|| format!("{}: {error}", kind.name()));
        }
    }

    /// Counts the verdict on a read. If the read was not right, `describe` may be called for an example message.
    pub fn verdict(&mut self, verdict: Verdict, describe: impl FnOnce() -> String) {
        match verdict {
            Verdict::Right => self.verified += 1,
            Verdict::Lost => self.lost += 1,
            Verdict::Wrong => self.wrong += 1,
        }
        if verdict != Verdict::Right {
            self.sample(|| format!("{verdict:?}: {}", describe()));
        }
    }

    fn sample(&mut self, text: impl FnOnce() -> String) {
        if self.samples.len() < SAMPLES_MAX {
            self.samples.push(text());
        }
    }

    /// Prints the example messages.
    pub fn print_samples(&self) {
        for sample in &self.samples {
            eprintln!("{:>14}  {sample}", "");
        }
    }

    /// Returns the latencies of puts, gets and operations that never started in one histogram.
    pub fn latencies(&self) -> Histogram<u64> {
        let mut sum = self.puts.clone();
        for part in [&self.gets, &self.never_started] {
            sum.add(part).expect("all have the same bounds");
        }
        sum
    }

    /// The number of operations that completed in the measured window.
    pub fn ops(&self) -> u64 {
        self.puts_done + self.gets_done
    }

    /// Adds another thread's counts.
    pub fn add(&mut self, other: &Self) {
        self.puts.add(&other.puts).expect("all have the same bounds");
        self.gets.add(&other.gets).expect("all have the same bounds");
        self.scan_checks += other.scan_checks;
        self.disk_bytes += other.disk_bytes;
        self.puts_done += other.puts_done;
        self.gets_done += other.gets_done;
        self.never_started.add(&other.never_started).expect("all have the same bounds");
        self.offered += other.offered;
        self.offered_busy += other.offered_busy;
        self.stall = self.stall.max(other.stall);
        self.stalls.add(&other.stalls);
        self.rewrites += other.rewrites;
        for (kind, count) in &other.errors {
            *self.errors.entry(*kind).or_default() += count;
        }
        self.add_checks(other);
    }

    /// Adds only the results of verification from another tally.
    pub fn add_checks(&mut self, other: &Self) {
        self.verified += other.verified;
        self.lost += other.lost;
        self.wrong += other.wrong;
        for sample in &other.samples {
            self.sample(|| sample.clone());
        }
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
