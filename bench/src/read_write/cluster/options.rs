//! The options of `cluster`, `tables` and `ycsb`.

use crate::common::options::{not_negative, positive};
use crate::common::setup::Setup;
use crate::load::ycsb::Distribution;
use clap::{Parser, ValueEnum};
use serde::Serialize;
use std::fmt;

/// The options of `cluster`.
#[derive(Parser, Clone, Debug)]
pub struct ClusterOptions {
    /// Number of concurrent callers; each has one operation in flight at a time
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    pub concurrency: u32,
    /// closed: a caller starts its next operation when the previous one completes; open: operations start at --rate
    #[arg(long, value_enum, default_value_t = Mode::Closed)]
    pub mode: Mode,
    /// Operations per second with --mode open, or a share of the peak such as 50%, which a closed loop measures before
    /// each phase; latency is measured from each operation's scheduled start
    #[arg(long, required_if_eq("mode", "open"), value_parser = rate)]
    pub rate: Option<Rate>,
    /// Seconds to measure in each phase
    #[arg(long, default_value = "10", value_parser = positive)]
    pub seconds: f64,
    /// Warm-up seconds at the start of each phase, which are verified but not measured
    #[arg(long, default_value = "1", value_parser = not_negative)]
    pub warmup: f64,
    /// Phases to run, in order; a means ycsb-a
    #[arg(long, value_enum, value_delimiter = ',', default_value = "put,get,mixed")]
    pub phases: Vec<Workload>,
    /// Compact all rows into SSTables before each phase, so that it starts with empty memtables
    #[arg(long, conflicts_with = "endpoints")]
    pub compact: bool,
    /// Key distribution for YCSB workloads [default: latest in D, zipfian in the others]
    #[arg(long, value_enum)]
    pub distribution: Option<Distribution>,
    /// Sample memory and WAL size at this interval (10 seconds if no value is given), and fail if either is still
    /// growing in the second half of a phase
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, default_missing_value = "10", value_parser = positive)]
    pub soak: Option<f64>,
    /// Start the first phase at this Unix time (in seconds), to synchronize several load generators; see `sum`
    #[arg(long, requires = "endpoints", value_name = "TIME")]
    pub start_at: Option<u64>,
    /// Use the system's allocator instead of mimalloc, as an application does by default
    #[arg(long)]
    pub system_allocator: bool,
    #[command(flatten)]
    pub setup: Setup,
}

impl ClusterOptions {
    /// The target rate. It is `None` in a closed loop, which ignores `--rate`.
    pub fn open_loop_rate(&self) -> Option<Rate> {
        match self.mode {
            Mode::Open => self.rate,
            Mode::Closed => None,
        }
    }
}

/// The target rate of an open loop.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Rate {
    PerSecond(f64),
    /// A fraction of the rate that the same callers reach in a closed loop.
    OfPeak(f64),
}

fn rate(text: &str) -> Result<Rate, String> {
    match text.strip_suffix('%') {
        Some(percent) => Ok(Rate::OfPeak(positive(percent)? / 100.0)),
        None => Ok(Rate::PerSecond(positive(text)?)),
    }
}

/// What callers do in a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// Writes only.
    Put,
    /// Writes of new, random keys, in addition to --keys.
    Insert,
    /// Like insert, on the condition that the key does not exist.
    IfAbsent,
    /// Exactly-once additions to four counters.
    Add,
    /// Linearizable reads only.
    Get,
    /// Linearizable reads, with the nodes' files kept out of the page cache.
    ColdGet,
    /// Nine reads per write.
    Mixed,
    /// Read-only transactions of ten gets, one after another.
    TxGets,
    /// Read-only transactions that read ten rows with one `get_many`.
    TxGetMany,
    /// Transactions that read and write two rows of one shard; see --compact.
    TxUpdate,
    /// A get, and then a put on the condition that the row is unchanged; see --compact.
    Conditional,
    /// YCSB A: 50 % reads, 50 % updates.
    #[value(aliases = ["a", "A", "workloada"])]
    YcsbA,
    /// YCSB B: 95 % reads, 5 % updates.
    #[value(aliases = ["b", "B", "workloadb"])]
    YcsbB,
    /// YCSB C: reads only.
    #[value(aliases = ["c", "C", "workloadc"])]
    YcsbC,
    /// YCSB D: 95 % reads of the latest keys, 5 % inserts.
    #[value(aliases = ["d", "D", "workloadd"])]
    YcsbD,
    /// YCSB E: 95 % short scans, 5 % inserts.
    #[value(aliases = ["e", "E", "workloade"])]
    YcsbE,
    /// YCSB F: 50 % reads, 50 % read-modify-writes.
    #[value(aliases = ["f", "F", "workloadf"])]
    YcsbF,
}

/// When an operation begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Closed loop: when the caller's previous operation completes.
    Closed,
    /// Open loop: at fixed, evenly spaced times.
    Open,
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("every workload has a name").get_name())
    }
}
