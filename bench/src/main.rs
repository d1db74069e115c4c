//! `floe-bench` benchmarks Floe, and verifies the values that it writes along the way.
//!
//! Each benchmark is a module with its own options, its report and a `run` function. They are grouped as in `--help`,
//! into [`read_write`], [`transactions`], [`operations`], [`components`] and [`analysis`]. [`cluster`] is the default,
//! and also implements the subcommands `tables` and `ycsb`. The groups never import each other. They share the
//! following modules, each of which may only import those further down the list:
//!
//! - [`report`]: the common header of all reports, JSON output, HTML pages and plots.
//! - [`harness`]: nodes and third-party programs that run as child processes, and the cluster for transactions.
//! - [`load`]: the load generator, with an in-process cluster and the verification of reads.
//! - [`measure`]: measurements of the machine, the disk, CPU time and memory.
//! - [`common`]: shared command-line options, errors, the data directory and terminal output.
//!
//! Throughout this crate, a *caller* is one concurrent stream of requests, and a *peer* is another system that Floe
//! is compared with. The exit status is:
//!
//! | status | meaning |
//! |---|---|
//! | 0 | The benchmark ran, and all its checks passed. |
//! | 1 | A check failed. For example, a write was lost, a value was wrong, or resource usage kept growing. |
//! | 2 | The benchmark could not run. |
//! | 3 | The peer's program is not installed. |

mod analysis;
mod common;
mod components;
mod harness;
mod load;
mod measure;
mod operations;
mod read_write;
mod report;
mod transactions;

use crate::analysis::{compare, figures, sum, tune};
use crate::common::allocator;
use crate::common::error::{BenchError, EXIT_CHECK_FAILED, EXIT_COULD_NOT_RUN, EXIT_NOT_INSTALLED};
use crate::components::{peer, put_floor, raft, store};
use crate::operations::{elastic, idle, import, merge, split};
use crate::read_write::{cluster, overload, soak, watch};
use crate::transactions::{bank, reads, tpcc};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use floe::cli::help::{self, Group};
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  floe-bench                                    three nodes, 48 shards, put, get and 9:1 mixed
  floe-bench cluster --payload 1024 --shards 8  bigger values, fewer shards
  floe-bench cluster --shards 48,1000,10000     sweep over shard counts, with a table and a plot
  floe-bench cluster --concurrency 1            latency of one caller at a time
  floe-bench cluster --mode open --rate 50000   latency at a given load, without coordinated omission
  floe-bench cluster --mode open --rate 50%     the same at half of the peak, with every stall above 100 ms
  floe-bench cluster --route any                two of three requests are forwarded to the leader
  floe-bench cluster --remote --clients 100     callers use clients that connect over TCP
  floe-bench cluster --remote --phases tx-gets  their read-only transactions
  floe-bench cluster --endpoints 10.0.0.1:7401  your running cluster, over your network
  floe-bench tables                             more data than the caches hold, also read from a cold disk
  floe-bench store --html store.html            ten million rows on one node, compared with RocksDB
  floe-bench overload                           what ten times the peak load does to the cluster
  floe-bench ycsb --html ycsb.html              YCSB's workloads A to F, with plots in an HTML report
  floe-bench tpcc --html tpcc.html              TPC-C's transactions with 1, 10 and 64 terminals
  floe-bench compare old.json new.json          what changed between two runs
  floe-bench cluster --set wal.spares=4         override a setting on all nodes
  floe-bench tune --goal latency                good settings for this machine, as floe-tuned.toml
  floe-bench figures --out figures              reproduce the documented results on this machine
  floe-bench raft                               the consensus core alone, in memory
  floe-bench idle                               what 1,000 idle shards cost: CPU, frames, memory
  floe-bench import                             import rows while nodes are killed, then export them
  floe-bench cluster --soak --phases put --seconds 600  memory and WAL size over ten minutes of puts
  floe-bench soak                               90 minutes of a mixed load on three processes: does anything grow?
  floe-bench cluster --json run.json            results as JSON, with machine, commit and command

Node logs: RUST_LOG=floe=debug floe-bench ...
Exit status: 0 all checks passed, 1 lost or wrong data or unbounded growth, 2 the benchmark could not run.";

/// Benchmarks for Floe. Without a subcommand, runs `cluster` with its defaults.
#[derive(Parser)]
#[command(name = "floe-bench", version, after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    benchmark: Option<Benchmark>,
}

/// The headings under which the help lists the subcommands.
const GROUPS: &[Group] = &[
    ("Reads and writes", &["cluster", "ycsb", "tables", "overload", "watch", "soak"]),
    ("Transactions", &["bank", "tpcc", "reads"]),
    ("Cluster operations", &["import", "elastic", "split", "merge", "idle"]),
    ("Components and baselines", &["raft", "store", "put-floor", "peer"]),
    ("Tuning and reports", &["tune", "compare", "sum", "figures"]),
];

/// The benchmarks.
#[derive(Subcommand)]
enum Benchmark {
    /// Run a whole cluster in this process, with synced WALs, TCP over loopback and data verification
    #[command(after_help = EXAMPLES)]
    Cluster(Box<cluster::ClusterOptions>),
    /// Run `cluster` with YCSB workloads A to F and 1,000-byte values
    #[command(mut_arg("phases", |phases| phases.default_value("a,b,c,f,d,e").visible_alias("workloads")))]
    #[command(mut_arg("payload", |payload| payload.default_value("1000")))]
    Ycsb(Box<cluster::ClusterOptions>),
    /// Run `cluster` with more data than the nodes' caches hold: gets from the page cache, gets from disk, and a mix
    #[command(mut_arg("phases", |phases| phases.default_value("get,cold-get,mixed")))]
    #[command(mut_arg("keys", |keys| keys.default_value("3000000")))]
    #[command(mut_arg("concurrency", |callers| callers.default_value("256")))]
    #[command(mut_arg("client_threads", |threads| threads.default_value("1").help("Threads that run the callers")))]
    Tables(Box<cluster::ClusterOptions>),
    /// Find the peak put throughput, then offer 90 % of it and ten times as much in an open loop
    Overload(Box<overload::OverloadOptions>),
    /// Sweep batching and timeout settings for one workload, and write the best to a config file for `floe node`
    Tune(Box<tune::TuneOptions>),
    /// Compare runs of `cluster`, `ycsb` or `overload`, and report the changes that exceed the noise
    Compare(compare::CompareOptions),
    /// Merge the reports of several load generators that measured one running cluster at the same time
    Sum(sum::SumOptions),
    /// Measure the Raft core alone, in entries per CPU second, with three replicas in memory
    Raft(raft::RaftOptions),
    /// Run db_bench's workloads on a single node, and on RocksDB too if db_bench is installed
    Store(store::StoreOptions),
    /// Import rows while three node processes are killed one after another; requires the `floe` binary
    Import(import::ImportOptions),
    /// Grow, shrink and repair a cluster of processes under load; requires the `floe` binary
    Elastic(elastic::ElasticOptions),
    /// Measure how long callers wait while their shard splits
    Split(split::SplitOptions),
    /// Merge the shards of a dropped table under load; requires the `floe` binary
    Merge(merge::MergeOptions),
    /// Run transactions that transfer money between accounts, with concurrent audits and optional node kills
    Bank(bank::BankOptions),
    /// Run TPC-C's transactions and consistency checks for several terminal counts; does not report tpmC
    Tpcc(tpcc::TpccOptions),
    /// Compare `transact`, `read` and snapshots for reading: their latency, and what they cost concurrent writers
    Reads(reads::ReadOptions),
    /// Measure the cost of watches, their event latency, and the rate at which rows expire
    Watch(watch::WatchOptions),
    /// Run a mixed load for a long time, and fail if resource usage or latency grows; requires the `floe` binary
    Soak(soak::SoakOptions),
    /// Measure the CPU time, network frames and memory of idle shards on three in-process nodes
    Idle(idle::IdleOptions),
    /// Measure a lower bound on the CPU cost of puts, with a minimal program that replicates, syncs and applies
    PutFloor(put_floor::PutFloorOptions),
    /// Run a comparable workload on Redis, RocksDB, etcd, PostgreSQL or fio; exits with 3 if it is not installed
    Peer(peer::PeerOptions),
    /// Measure all results in the documentation, with medians and ranges, and write its tables and an HTML report
    Figures(figures::FiguresOptions),
    /// Internal: clean up after an interrupted run with --endpoints
    #[command(hide = true)]
    Janitor,
    /// Internal: wait for that cleanup
    #[command(hide = true)]
    AwaitJanitor,
}

impl Cli {
    fn benchmark(self) -> Benchmark {
        self.benchmark.unwrap_or_else(|| Benchmark::Cluster(Box::new(Parser::parse_from(["cluster"]))))
    }
}

fn main() -> ExitCode {
    allocator::configure();
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("warn"));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();

    let matches = help::with_groups(Cli::command(), GROUPS).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let measured = match cli.benchmark() {
        Benchmark::Cluster(options) | Benchmark::Tables(options) | Benchmark::Ycsb(options) => {
            cluster::run(&options)
        }
        Benchmark::Overload(options) => overload::run(&options),
        Benchmark::Compare(options) => compare::run(&options),
        Benchmark::Sum(options) => sum::run(&options),
        Benchmark::Tune(options) => tune::run(&options),
        Benchmark::Raft(options) => raft::run(&options),
        Benchmark::Store(options) => store::run(&options),
        Benchmark::Import(options) => import::run(&options),
        Benchmark::Elastic(options) => elastic::run(&options),
        Benchmark::Split(options) => split::run(&options),
        Benchmark::Merge(options) => merge::run(&options),
        Benchmark::Bank(options) => bank::run(&options),
        Benchmark::Tpcc(options) => tpcc::run(&options),
        Benchmark::Reads(options) => reads::run(&options),
        Benchmark::Watch(options) => watch::run(&options),
        Benchmark::Soak(options) => soak::run(&options),
        Benchmark::Idle(options) => idle::run(&options),
        Benchmark::PutFloor(options) => put_floor::run(&options),
        Benchmark::Peer(options) => peer::run(&options),
        Benchmark::Figures(options) => figures::run(&options),
        Benchmark::Janitor => load::external::janitor::run(),
        Benchmark::AwaitJanitor => load::external::janitor::await_end(),
    };

    match measured {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => {
            eprintln!(
                "floe-bench: FAILED: data was lost or wrong, a phase completed no operations, \
                 or resource usage or latency kept growing; see above"
            );
            ExitCode::from(EXIT_CHECK_FAILED)
        }
        Err(error) => {
            eprintln!("floe-bench: {error}");
            let is_missing = matches!(error, BenchError::NotInstalled { .. });
            ExitCode::from(if is_missing { EXIT_NOT_INSTALLED } else { EXIT_COULD_NOT_RUN })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_arguments_select_the_cluster_benchmark_with_its_defaults() {
        Cli::command().debug_assert();
        let Benchmark::Cluster(options) = Cli::parse_from(["floe-bench"]).benchmark() else { panic!() };
        assert_eq!((options.setup.nodes, options.setup.cores, options.setup.shards()), (3, 1, 48));
        assert_eq!((options.setup.payload, options.concurrency), (128, 1024));
        assert_eq!(options.setup.settings().unwrap().get("driver"), floe::Settings::default().get("driver"));
        assert_eq!(options.setup.store.to_engine_store(), floe::Store::default());
        assert_eq!(Vec::from_iter(options.phases.iter().map(ToString::to_string)), ["put", "get", "mixed"]);
    }

    /// [`help::with_groups`] panics if a subcommand has no group, or several.
    #[test]
    fn every_visible_subcommand_is_in_exactly_one_group() {
        let text = help::with_groups(Cli::command(), GROUPS).render_help().to_string();
        assert!(text.contains("\nReads and writes:\n  cluster    Run a whole cluster"), "{text}");
    }

    #[test]
    fn open_loop_requires_a_positive_rate() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' '));
        assert!(parse("floe-bench cluster --mode open").is_err());
        assert!(parse("floe-bench cluster --mode open --rate 0").is_err());
        assert!(parse("floe-bench cluster --mode open --rate 1000").is_ok());
        assert!(parse("floe-bench cluster --mode open --rate 50%").is_ok());
        assert!(parse("floe-bench cluster --mode open --rate 0%").is_err());
        assert!(parse("floe-bench cluster --mode open --rate %").is_err());
    }
}
