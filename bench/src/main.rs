//! `floe-bench`: measures Floe, and verifies every value that it wrote while measuring.
//!
//! Each subcommand is a module of its name with a `run`; [`cluster`] is the one that runs without arguments. They
//! share these parts:
//!
//! - [`options`]: the command line;
//! - [`load`]: a cluster in this process, its callers, and the verification of what they read;
//! - [`processes`]: nodes as processes, for the benchmarks that kill them;
//! - [`measure`]: readings of machine, disk, processor time and memory;
//! - [`report`]: the forms in which figures are written;
//! - [`allocator`]: the allocator and its options.
//!
//! Exit status: 0 = measured and everything was there; 1 = something acknowledged was lost or a
//! value was wrong, or memory or log space grew without end; 2 = it couldn't be measured.

mod allocator;
mod cluster;
mod compare;
mod counters;
mod elastic;
mod error;
mod home;
mod idle;
mod import;
mod inserts;
mod load;
mod lsm;
mod measure;
mod options;
mod overload;
mod processes;
mod progress;
mod raft;
mod report;
mod split;
mod tune;

use clap::Parser;
use options::{Benchmark, Cli};
use std::process::ExitCode;

/// Something acknowledged was lost, a value was wrong, or something grew without end.
const EXIT_UNSOUND: u8 = 1;
/// The measurement couldn't be made.
const EXIT_FAILED: u8 = 2;

fn main() -> ExitCode {
    allocator::configure();
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("warn"));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    let measured = match Cli::parse().benchmark() {
        Benchmark::Cluster(options) | Benchmark::Ycsb(options) => cluster::run(&options),
        Benchmark::Overload(options) => overload::run(&options),
        Benchmark::Compare(options) => compare::run(&options),
        Benchmark::Tune(options) => tune::run(&options),
        Benchmark::Raft(options) => raft::run(&options),
        Benchmark::Lsm(options) => lsm::run(&options),
        Benchmark::Import(options) => import::run(&options),
        Benchmark::Elastic(options) => elastic::run(&options),
        Benchmark::Split(options) => split::run(&options),
        Benchmark::Counters(options) => counters::run(&options),
        Benchmark::Inserts(options) => inserts::run(&options),
        Benchmark::Idle(options) => idle::run(&options),
    };
    match measured {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => {
            eprintln!(
                "floe-bench: FAILED: data was lost or wrong, a phase got nothing done, or memory or log space isn't bounded; see above"
            );
            ExitCode::from(EXIT_UNSOUND)
        }
        Err(error) => {
            eprintln!("floe-bench: {error}");
            ExitCode::from(EXIT_FAILED)
        }
    }
}
