//! `floe-bench raft` measures the cost of the Raft core alone.
//!
//! It runs three in-memory replicas on one thread, with no network or disk latency. Each entry is proposed,
//! replicated, committed and applied on all three. The result is in entries per second of *CPU time*, so that it
//! remains comparable on a busy machine.

use crate::common::error::BenchError;
use crate::common::options::positive;
use crate::measure::usage;
use crate::report::{ReportHeader, write_json};
use bytes::Bytes;
use clap::{Args, value_parser};
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::Duration;
use trio::Trio;

// This is a symlink to a file in `floe-raft`'s tests, so that the file is packaged with this crate.
mod trio;

/// The number of batches between two readings of the clock.
const BATCHES: u64 = 500;

/// The options of `raft`.
#[derive(Args, Clone, Debug)]
pub struct RaftOptions {
    /// Entries per proposed batch
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u32).range(1..=4096))]
    batch: u32,
    /// Entry size in bytes
    #[arg(long, default_value_t = 128, value_parser = value_parser!(u32).range(0..=1 << 12))]
    payload: u32,
    /// CPU seconds per run
    #[arg(long, default_value = "2", value_parser = positive)]
    seconds: f64,
    /// Number of runs
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The results of a run.
#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    head: ReportHeader,
    batch: u32,
    payload: u32,
    /// For each run in order, the entries that were applied on all replicas per CPU second.
    entries_per_cpu_second: Vec<f64>,
}

/// Runs the benchmark. Returns false if the replicas disagree.
pub fn run(options: &RaftOptions) -> Result<bool, BenchError> {
    let payload = Bytes::from(vec![7; options.payload as usize]);
    let mut rates = Vec::new();
    for run in 1..=options.runs {
        let mut trio = Trio::new();
        // Warm up.
        measure(&mut trio, options.batch, &payload, Duration::from_millis(300));
        let rate = measure(&mut trio, options.batch, &payload, Duration::from_secs_f64(options.seconds));
        if !trio.all_have_applied(trio.proposed(), payload.len()) {
            return Ok(false);
        }
        println!("run {run}: {rate:>12.0} entries per CPU-second, {:.0} ns each", 1e9 / rate);
        rates.push(rate);
    }
    let batch = options.batch;
    let payload = options.payload;
    let mut sorted = rates.clone();
    sorted.sort_by(f64::total_cmp);
    println!("median {:.2} million, batches of {batch} of {payload} B", sorted[sorted.len() / 2] / 1e6);
    let head = ReportHeader::new("raft", Path::new("."));
    let report = Report { head, batch, payload, entries_per_cpu_second: rates };
    write_json(&report, options.json.as_deref())?;
    Ok(true)
}

/// Runs for about `time` of CPU time, and returns the entries per CPU second.
fn measure(trio: &mut Trio, batch: u32, payload: &Bytes, time: Duration) -> f64 {
    let begun = usage::cpu_time();
    let first = trio.proposed();
    loop {
        for _ in 0..BATCHES {
            trio.batch(u64::from(batch), payload);
        }
        let used = usage::cpu_time() - begun;
        if used >= time {
            return (trio.proposed() - first) as f64 / used.as_secs_f64();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measured_entries_are_applied_on_all_replicas() {
        let mut trio = Trio::new();
        let payload = Bytes::from_static(&[7; 16]);
        assert!(measure(&mut trio, 8, &payload, Duration::ZERO) > 0.0);
        assert_eq!(trio.proposed(), 8 * BATCHES);
        assert!(trio.all_have_applied(8 * BATCHES, 16));
        assert!(!trio.all_have_applied(8 * BATCHES + 1, 16));
        assert!(!trio.all_have_applied(8 * BATCHES, 17));
    }
}
