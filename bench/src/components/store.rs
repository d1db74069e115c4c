//! `floe-bench store` measures a single node as a storage engine, using the workloads of RocksDB's `db_bench`.
//!
//! If `db_bench` is installed, each phase runs on Floe and then on RocksDB. To make the comparison fair, both use
//! the system allocator, LZ4, Bloom filters, equally large caches and one calling thread, and by default both sync
//! at least once per 1,024 rows. The CPU time and disk writes of a write phase include the compactions that follow
//! it.
//!
//! Those compactions include Floe's idle compaction, so both engines have settled before the reads. A read phase
//! starts with up to 4 GiB of SSTables in the page cache. Only Floe's side verifies values.
//!
//! With `--workloads`, it measures the workloads of databases instead (`databases.rs`).

mod databases;
mod metrics;
mod node;
mod rocksdb;
mod rows;
mod workload;

use std::path::PathBuf;

use clap::{Args, ValueEnum, value_parser};
use serde::Serialize;

use self::databases::WorkloadKind;
use self::metrics::{ComparedPhase, format_table};
use self::node::Node;
use self::rocksdb::RocksDb;
use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{Output, new_file, positive};
use crate::report::page::Page;
use crate::report::{ReportHeader, plot, write_json};

/// The options of `store`.
#[derive(Args, Clone, Debug)]
pub struct StoreOptions {
    /// Number of rows; keys are 16 bytes
    #[arg(long, default_value_t = 10_000_000, value_parser = value_parser!(u64).range(1..1 << 40))]
    rows: u64,
    /// Value size in bytes; values compress to about half
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(..=1 << 20))]
    payload: u32,
    /// Phases to run, in order
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "fill,get,get-absent,scan-10,scan-100,scan-all,overwrite"
    )]
    phases: Vec<Phase>,
    /// Instead of the phases, run these workloads of databases, each on an empty store
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["phases", "rows", "payload", "shards", "data", "html"])]
    workloads: Vec<WorkloadKind>,
    /// Size of each workload's rows, in MB
    #[arg(long, default_value_t = 200, requires = "workloads", value_parser = value_parser!(u32).range(1..=20_000))]
    megabytes: u32,
    /// Seconds to run each read phase
    #[arg(long, default_value = "5", value_parser = positive)]
    seconds: f64,
    /// Seconds to run `overwrite` [default: until it has written --rows rows]
    #[arg(long, value_parser = positive)]
    overwrite_seconds: Option<f64>,
    /// Puts in flight, and rows per sync in RocksDB [default: 1024, or as many as fill an eighth of the write buffer]
    #[arg(long, value_parser = value_parser!(u32).range(1..=16_384))]
    concurrency: Option<u32>,
    /// Initial number of shards; they split as they grow
    #[arg(long, default_value_t = 1, value_parser = crate::common::options::shard_count())]
    shards: u32,
    /// Override a node setting; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// Skip RocksDB
    #[arg(long)]
    alone: bool,
    /// Keep the data in this directory, and reuse the data of an earlier run with the same rows
    #[arg(long, value_name = "DIR", conflicts_with = "dir")]
    data: Option<PathBuf>,
    /// Write an HTML report with throughput over time to this file
    #[arg(long, value_name = "FILE", value_parser = new_file)]
    html: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Phase {
    /// Put each row once, in random order
    Fill,
    /// Put each row once, in key order
    FillAscending,
    /// Put randomly chosen rows
    Overwrite,
    /// Get randomly chosen rows
    Get,
    /// Get absent keys that fall between the rows
    GetAbsent,
    /// Scan 10 rows, starting at a random row
    #[value(name = "scan-10")]
    Scan10,
    /// Scan 100 rows, starting at a random row
    #[value(name = "scan-100")]
    Scan100,
    /// Scan all rows once; each row counts as an operation
    ScanAll,
    /// Delete the upper half of the rows as one range, and wait until the SSTables have shrunk (Floe only)
    DeleteHalf,
}

impl Phase {
    fn name(self) -> String {
        self.to_possible_value().expect("none is skipped").get_name().into()
    }

    fn puts(self) -> bool {
        matches!(self, Self::Fill | Self::FillAscending | Self::Overwrite)
    }
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    head: ReportHeader,
    /// The version of `db_bench`, if it ran.
    peer: Option<String>,
    /// The time from opening the node until every shard had served a get.
    open_seconds: f64,
    phases: Vec<ComparedPhase>,
}

/// Runs the benchmark. Returns false if a read returned a wrong result.
pub fn run(options: &StoreOptions) -> Result<bool, BenchError> {
    if !options.workloads.is_empty() {
        return databases::run(options);
    }
    if options.data.is_none() && !matches!(options.phases[0], Phase::Fill | Phase::FillAscending) {
        return Err(BenchError::Command {
            message: "--phases must begin with a fill, unless --data already contains the rows".into(),
        });
    }

    crate::common::allocator::change_to_system().map_err(BenchError::file("/proc/self/exe"))?;
    let data_dir = DataDir::new(options.data.as_deref().or(options.output.dir.as_deref()), false)?;
    let dir = options.data.as_deref().unwrap_or(data_dir.path());
    let mut node = Node::open(&dir.join("floe"), options)?;
    let peer = if options.alone { None } else { RocksDb::find(dir, options, &node)? };

    let mut phases = Vec::new();
    let mut page = Page::default();
    for &phase in &options.phases {
        let floe = node.measure(phase)?;
        page.add(&phase.name(), &[("Floe's throughput over time", plot::throughput(&floe.timeline))]);
        phases.push(ComparedPhase::new(
            phase,
            floe,
            peer.as_ref().and_then(|peer| peer.measure(phase)).transpose()?,
        ));
    }

    let head = ReportHeader::new("store", dir);
    let peer = peer.map(|peer| peer.version);
    let report = Report { head, peer, open_seconds: node.open_seconds, phases };
    let text = format_table(&report.phases);
    let has_passed = node.close();
    print!("{text}");
    write_json(&report, options.output.json.as_deref())?;
    page.write(&report.head, &text, options.html.as_deref())?;
    data_dir.close(!has_passed && options.data.is_none());
    Ok(has_passed)
}
