//! The options of `cluster`, `tables` and `ycsb`.

use crate::load::ycsb::Distribution;
use crate::options::{not_negative, positive};
use crate::setup::Setup;
use clap::{Parser, ValueEnum};
use serde::Serialize;
use std::fmt;

/// The options of `cluster`.
#[derive(Parser, Clone, Debug)]
pub struct ClusterOptions {
    /// Callers; each has one operation under way at a time
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    pub concurrency: u32,
    /// closed: a caller begins its next operation when the last one is done; open: operations begin at --rate
    #[arg(long, value_enum, default_value_t = Mode::Closed)]
    pub mode: Mode,
    /// Operations per second with --mode open; latency counts from the moment each was due
    #[arg(long, required_if_eq("mode", "open"), value_parser = positive)]
    pub rate: Option<f64>,
    /// Seconds measured in each phase
    #[arg(long, default_value = "10", value_parser = positive)]
    pub seconds: f64,
    /// Seconds at the start of each phase that are verified but not measured
    #[arg(long, default_value = "1", value_parser = not_negative)]
    pub warmup: f64,
    /// Phases in order: put, get, cold-get, mixed (nine reads to one write), or YCSB's workloads (a means ycsb-a)
    #[arg(long, value_enum, value_delimiter = ',', default_value = "put,get,mixed")]
    pub phases: Vec<Workload>,
    /// How YCSB's workloads choose keys [default: latest in D, zipfian in the others]
    #[arg(long, value_enum)]
    pub distribution: Option<Distribution>,
    /// Sample memory and log space at this interval (10 seconds without a number), and fail if one of them still grows
    /// in the second half of a phase
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, default_missing_value = "10", value_parser = positive)]
    pub soak: Option<f64>,
    /// Begin the first phase at this time, in seconds since 1970, together with other load machines: see `sum`
    #[arg(long, requires = "endpoints", value_name = "TIME")]
    pub start_at: Option<u64>,
    #[command(flatten)]
    pub setup: Setup,
}

/// What callers do in a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// Writes only.
    Put,
    /// Linearizable reads only.
    Get,
    /// The same, while the nodes' files are kept out of the page cache.
    ColdGet,
    /// Nine reads to one write.
    Mixed,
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
    /// When the caller's previous operation is done.
    Closed,
    /// At fixed times, evenly spaced.
    Open,
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("every workload has a name").get_name())
    }
}
