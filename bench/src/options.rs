//! The command line.

mod setup;

pub use setup::{Route, Setup, Store};

use clap::{Args, Parser, Subcommand, ValueEnum};
use serde::Serialize;
use std::fmt;
use std::path::PathBuf;

const EXAMPLES: &str = "\
Examples:
  floe-bench                                    three nodes, 48 shards, put, get and 9:1 mixed
  floe-bench cluster --payload 1024 --shards 8  bigger values, fewer shards
  floe-bench cluster --shards 48,1000,10000     a sweep: what more shards cost, as a table and a plot
  floe-bench cluster --concurrency 1            latency of one caller at a time
  floe-bench cluster --mode open --rate 50000   latency at a given load, without coordinated omission
  floe-bench cluster --route any                two of three requests are forwarded to the leader
  floe-bench cluster --remote --clients 100     callers use clients that connect over TCP
  floe-bench overload                           what ten times the peak load does to the cluster
  floe-bench ycsb --html ycsb.html              YCSB's workloads A to F, and a page with plots
  floe-bench compare old.json new.json          what changed between two runs
  floe-bench cluster --set wal.spares=4         the nodes run with another setting
  floe-bench tune --goal latency                good settings for this machine, as floe-tuned.toml
  floe-bench raft                               the consensus core alone, in memory
  floe-bench idle                               what 1,000 idle shards cost: processor, frames, memory
  floe-bench lsm                                reads of one hot shard's tables while it flushes
  floe-bench import                             rows into processes that are killed meanwhile, and out again
  floe-bench cluster --soak --phases put --seconds 600  memory and log space over ten minutes of puts
  floe-bench cluster --json run.json            the figures as JSON, with machine, commit and command

Logs of the nodes: RUST_LOG=floe=debug floe-bench ...
Exit status: 0 all values were there, 1 something was lost, wrong or not bounded, 2 the benchmark couldn't run.";

/// Benchmarks of Floe. Without a subcommand: `cluster` with its defaults.
#[derive(Parser)]
#[command(name = "floe-bench", version, after_help = EXAMPLES)]
pub struct Cli {
    #[command(subcommand)]
    benchmark: Option<Benchmark>,
}

impl Cli {
    /// The chosen benchmark.
    pub fn benchmark(self) -> Benchmark {
        self.benchmark.unwrap_or_else(|| Benchmark::Cluster(Box::default()))
    }
}

/// The benchmarks.
#[derive(Subcommand)]
pub enum Benchmark {
    /// A whole cluster in this process: real logs with syncs, real TCP on loopback, verified data
    #[command(after_help = EXAMPLES)]
    Cluster(Box<ClusterOptions>),
    /// `cluster` with YCSB's workloads A to F as its phases, and values of 1,000 bytes
    #[command(mut_arg("phases", |phases| phases.default_value("a,b,c,f,d,e").visible_alias("workloads")))]
    #[command(mut_arg("payload", |payload| payload.default_value("1000")))]
    Ycsb(Box<ClusterOptions>),
    /// Finds the peak of puts, then offers 90 % of it and ten times as much, without waiting for answers
    Overload(Box<OverloadOptions>),
    /// Sweeps batching and timeouts for one workload, and writes the best settings as a file for `floe node`
    Tune(Box<TuneOptions>),
    /// Says what changed beyond the noise between runs of `cluster`, `ycsb` or `overload`
    Compare(CompareOptions),
    /// The consensus core alone: three replicas in memory, entries per CPU-second
    Raft(RaftOptions),
    /// The library below the durable store: how long reads wait while one hot shard flushes
    Lsm(LsmOptions),
    /// Three processes that are killed one after another while rows are imported; needs the command `floe`
    Import(ImportOptions),
    /// A cluster of processes grows, shrinks and is repaired under load; needs the command `floe`
    Elastic(crate::elastic::ElasticOptions),
    /// How long callers wait while their shard splits
    Split(crate::split::SplitOptions),
    /// Counters that are added to exactly once while nodes are killed
    Counters(crate::counters::CounterOptions),
    /// Inserts of new keys into one shard, with and without `if_absent`
    Inserts(crate::inserts::InsertOptions),
    /// Shards in which nothing happens: processor time, frames and memory of three nodes in this process
    Idle(IdleOptions),
}

/// Where figures and data go.
#[derive(Args, Clone, Debug)]
pub struct Output {
    /// Write the figures to this file
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Directory for the data [default: a new one in ./target, or in . if there is none]
    #[arg(long)]
    pub dir: Option<PathBuf>,
}

/// What `compare` runs with.
#[derive(Args, Clone, Debug)]
pub struct CompareOptions {
    /// The JSON file of a run before the change, or those of several runs with commas between them
    #[arg(value_name = "A.json")]
    pub before: String,
    /// The same after the change
    #[arg(value_name = "B.json")]
    pub after: String,
    /// The noise that is assumed with fewer than four runs in all; p99 and p99.9 get three times as much
    #[arg(long, default_value = "15", value_name = "PERCENT", value_parser = not_negative)]
    pub noise: f64,
}

/// What `import` runs with.
#[derive(Args, Clone, Debug)]
pub struct ImportOptions {
    /// Number of rows; they have 109 bytes on average
    #[arg(long, default_value_t = 700_000, value_parser = clap::value_parser!(u32).range(1..=1 << 28))]
    pub rows: u32,
    /// Bytes that each row has in addition
    #[arg(long, default_value_t = 0)]
    pub padding: u16,
    /// Give the shards equal parts of the rows, by `boundaries`. Evenly by their first bytes, a third have all rows
    #[arg(long)]
    pub fit_shards: bool,
    /// Seed of the rows; another seed makes other rows
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Shards that the key space is split into
    #[arg(long, default_value_t = 48, value_parser = clap::value_parser!(u32).range(1..=60_000))]
    pub shards: u32,
    /// State machine of the shards
    #[arg(long, value_enum, default_value_t = Store::Lsm)]
    pub store: Store,
    /// Seconds between the restart of one node and the kill of the next; 0 kills none during the import
    #[arg(long, default_value = "1", value_name = "SECONDS", value_parser = not_negative)]
    pub kill_every: f64,
    /// Path of the command `floe` [default: the one beside this program]
    #[arg(long)]
    pub floe: Option<PathBuf>,
    #[command(flatten)]
    pub output: Output,
}

/// What `idle` runs with.
#[derive(Args, Clone, Debug)]
pub struct IdleOptions {
    /// Numbers of shards to measure, in ascending order; memory per replica is the growth since the first number
    #[arg(long, value_delimiter = ',', default_value = "1,1000", value_parser = shard_count())]
    pub shards: Vec<u32>,
    /// Seconds measured for each number of shards
    #[arg(long, default_value = "10", value_parser = positive)]
    pub seconds: f64,
    #[command(flatten)]
    pub output: Output,
}

/// What `lsm` runs with.
#[derive(Args, Clone, Debug)]
pub struct LsmOptions {
    /// Number of keys; all exist from the start
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u32).range(1..=1 << 24))]
    pub keys: u32,
    /// Bytes of a value; keys have 16 bytes
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u32).range(0..=1 << 16))]
    pub payload: u32,
    /// Rows of one flush
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..=1 << 24))]
    pub flush_rows: u32,
    /// Seconds for each of the two parts
    #[arg(long, default_value = "10", value_parser = positive)]
    pub seconds: f64,
    #[command(flatten)]
    pub output: Output,
}

/// What `raft` runs with.
#[derive(Args, Clone, Debug)]
pub struct RaftOptions {
    /// Entries proposed at a time
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub batch: u32,
    /// Bytes of an entry
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u32).range(0..=1 << 12))]
    pub payload: u32,
    /// Seconds of processor time for each run
    #[arg(long, default_value = "2", value_parser = positive)]
    pub seconds: f64,
    /// Number of runs
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
    /// Write the figures to this file
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

/// What `cluster` runs with.
#[derive(Args, Clone, Debug)]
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
    /// Phases in order: put, get, mixed (nine reads to one write), or YCSB's workloads (a is short for ycsb-a)
    #[arg(long, value_enum, value_delimiter = ',', default_value = "put,get,mixed")]
    pub phases: Vec<Workload>,
    /// How YCSB's workloads choose keys [default: latest in D, zipfian in the others]
    #[arg(long, value_enum)]
    pub distribution: Option<Distribution>,
    /// Sample memory and log space at this interval (10 seconds without a number), and fail if one of them still grows
    /// in the second half of a phase
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, default_missing_value = "10", value_parser = positive)]
    pub soak: Option<f64>,
    #[command(flatten)]
    pub setup: Setup,
}

impl Default for ClusterOptions {
    /// What the command line's defaults say.
    fn default() -> Self {
        match Cli::parse_from(["floe-bench", "cluster"]).benchmark {
            Some(Benchmark::Cluster(options)) => *options,
            _ => unreachable!("the line above names the subcommand"),
        }
    }
}

/// What `overload` runs with.
#[derive(Args, Clone, Debug)]
pub struct OverloadOptions {
    /// Numbers of callers that are tried in the search for the peak, each for a third of --seconds
    #[arg(long, value_delimiter = ',', default_value = "256,1024,4096,16384", value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    pub concurrency: Vec<u32>,
    /// The overload, as a multiple of the peak
    #[arg(long, default_value = "10", value_parser = positive)]
    pub times: f64,
    /// Seconds measured in each step: at the peak, at 90 % of it, and in overload
    #[arg(long, default_value = "10", value_parser = positive)]
    pub seconds: f64,
    /// Seconds at the start of each step that count for neither rates nor latencies
    #[arg(long, default_value = "1", value_parser = not_negative)]
    pub warmup: f64,
    #[command(flatten)]
    pub setup: Setup,
}

/// What `tune` runs with.
#[derive(Args, Clone, Debug)]
pub struct TuneOptions {
    /// What the settings are to be good for
    #[arg(long, value_enum, default_value_t = Goal::Balanced)]
    pub goal: Goal,
    /// Seconds for all trials together; longer trials show smaller gains
    #[arg(long, default_value = "180", value_parser = positive)]
    pub seconds: f64,
    /// Callers; each has one operation under way at a time
    #[arg(long, visible_alias = "callers", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    pub concurrency: u32,
    /// The share of reads among the operations
    #[arg(long, default_value_t = 0, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(0..=100))]
    pub reads: u32,
    /// Write the settings to this file
    #[arg(long, default_value = "floe-tuned.toml", value_name = "FILE", value_parser = new_file)]
    pub toml: PathBuf,
    #[command(flatten)]
    pub setup: Setup,
}

/// What `tune` looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Goal {
    /// The most operations per second.
    Throughput,
    /// The lowest p99.
    Latency,
    /// The highest ratio of throughput to p99.
    Balanced,
}

/// A thousandth of the largest number that is accepted: as seconds, every accepted number fits a `Duration`.
const NUMBER_MAX: f64 = 1e6;

fn shard_count() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=1_000_000)
}

/// Refuses a file in a missing directory before the run rather than after it.
fn new_file(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    match path.parent().filter(|dir| !dir.as_os_str().is_empty() && !dir.is_dir()) {
        Some(dir) => Err(format!("there is no directory {}", dir.display())),
        None => Ok(path),
    }
}

pub fn not_negative(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if (0.0..=NUMBER_MAX * 1e3).contains(&number) => Ok(number),
        _ => Err("must be a number from 0".into()),
    }
}

fn positive(text: &str) -> Result<f64, String> {
    not_negative(text).ok().filter(|number| *number > 0.0).ok_or_else(|| "must be a number above 0".into())
}

/// What callers do in a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// Writes only.
    Put,
    /// Linearizable reads only.
    Get,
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

/// How YCSB's workloads choose keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Distribution {
    /// A few keys are popular; they are spread over the key space.
    Zipfian,
    /// The keys that were inserted last are popular.
    Latest,
    /// All keys are equally popular.
    Uniform,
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

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn no_arguments_mean_the_cluster_benchmark_with_its_defaults() {
        Cli::command().debug_assert();
        let Benchmark::Cluster(options) = Cli::parse_from(["floe-bench"]).benchmark() else { panic!() };
        assert_eq!((options.setup.nodes, options.setup.cores, options.setup.shards()), (3, 1, 48));
        assert_eq!((options.setup.payload, options.concurrency), (128, 1024));
        assert_eq!(options.setup.settings().unwrap().get("driver"), floe::Settings::default().get("driver"));
        assert_eq!(options.setup.store.of_engine(), floe::Store::default());
        assert_eq!(options.phases, [Workload::Put, Workload::Get, Workload::Mixed]);
    }

    #[test]
    fn an_open_loop_needs_a_rate() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' '));
        assert!(parse("floe-bench cluster --mode open").is_err());
        assert!(parse("floe-bench cluster --mode open --rate 0").is_err());
        assert!(parse("floe-bench cluster --mode open --rate 1000").is_ok());
    }
}
