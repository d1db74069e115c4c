//! `floe-bench reads` compares the ways to read a consistent state, in three parts:
//!
//! - `scans`: whether `read` of a large scan succeeds beside writers of the same rows, and what it costs those writers.
//! - `costs`: the latency of each kind of read, for one caller of an otherwise idle cluster.
//! - `sharing`: what frequent calls of `snapshot_all` with a maximum age cost the writers.
//!
//! Whatever is compared alternates in short slices, so that a drift in the machine's speed affects both sides alike.

mod beside_writers;
mod costs;

use self::beside_writers::{Scans, Sharing, Writers};
use self::costs::ReadKind;
use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{Output, positive, shard_count};
use crate::common::setup::Setup;
use crate::common::text::{micros, table_row};
use crate::load::local_cluster::{LocalCluster, NodeLayout, fix_shards};
use crate::load::nodes::Nodes as _;
use crate::load::worker::Target;
use crate::measure::latency::Latency;
use crate::report::{ReportHeader, write_json};
use clap::{ArgAction, Args, ValueEnum, value_parser};
use floe::Client;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// The options of `reads`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct ReadOptions {
    /// Parts to run
    #[arg(long, value_enum, default_value = "costs,scans,sharing", value_delimiter = ',', action = ArgAction::Set)]
    parts: Vec<Part>,
    /// Number of shards
    #[arg(long, default_value_t = 48, value_parser = shard_count())]
    shards: u32,
    /// Number of rows that the writers put and the scans read; they are spread over all shards
    #[arg(long, default_value_t = 5_000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    rows: u32,
    /// Number of writers; each runs one put at a time
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u16).range(1..))]
    concurrency: u16,
    /// Number of calls of `read` in the part `scans`
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(1..))]
    scans: u32,
    /// Duration of the parts `costs` and `sharing`, each
    #[arg(long, default_value = "16", value_parser = positive)]
    seconds: f64,
    /// Use `Client::connect` over loopback TCP
    #[arg(long)]
    remote: bool,
    #[command(flatten)]
    #[serde(skip)]
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum Part {
    /// The latency of each kind of read of ten adjacent rows
    Costs,
    /// `read` of a scan beside writers of the same rows, compared with a plain scan
    Scans,
    /// Puts beside 1,000 calls of `snapshot_all` per second with a maximum age of 1 s, compared with none
    Sharing,
}

#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    head: ReportHeader,
    options: &'a ReadOptions,
    /// Latencies in microseconds.
    costs: BTreeMap<ReadKind, Latency>,
    scans: Option<Scans>,
    sharing: Option<Sharing>,
}

/// A cluster in this process, and its clients.
struct Nodes {
    cluster: LocalCluster,
    target: Target,
}

impl Nodes {
    /// Returns the remote client, or the embedded client of the node that now leads the key's shard.
    fn client_for(&self, key: &[u8]) -> &Client {
        self.cluster.refresh(&self.target);
        let shard = self.target.clients[0].shard_of(key);
        let index = self.cluster.shards().binary_search(&shard).unwrap_or(0);
        self.target.client(index as u32, &mut 0)
    }
}

/// Runs the benchmark. Returns false if a `read` of the large scan failed or missed rows.
pub fn run(options: &ReadOptions) -> Result<bool, BenchError> {
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let setup = Setup { shards: vec![options.shards], remote: options.remote, ..Setup::default() };
    let layout = NodeLayout::choose(data_dir.path(), &setup)?;
    let cluster = LocalCluster::open(&layout, &setup, |_, _| {})?;
    let nodes = Nodes { target: cluster.target(&layout, &setup)?, cluster };
    fix_shards(&nodes.target.clients[0])?;

    let head = ReportHeader::new("reads", data_dir.path());
    let mut report = Report { head, options, costs: BTreeMap::new(), scans: None, sharing: None };
    let duration = Duration::from_secs_f64(options.seconds);
    let writers = || Writers::load(&nodes, options.rows, options.concurrency);
    for part in &options.parts {
        match part {
            Part::Costs => {
                report.costs = costs::measure(&nodes, duration).map_err(failed)?;
                print!("{}", table_row("ten rows, read by", ["p50", "p99"]));
                for (kind, latency) in &report.costs {
                    print!("{}", table_row(kind.label(), [latency.p50, latency.p99].map(micros)));
                }
            }
            Part::Scans => {
                let scans = writers().and_then(|writers| writers.beside_scans(options.scans));
                print!("{}", report.scans.insert(scans.map_err(failed)?));
            }
            Part::Sharing => {
                let sharing = writers().and_then(|writers| writers.beside_shared_snapshots(duration));
                print!("{}", report.sharing.insert(sharing.map_err(failed)?));
            }
        }
    }
    drop(nodes.target);
    nodes.cluster.close();

    write_json(&report, options.output.json.as_deref())?;
    let has_passed = report.scans.is_none_or(|scans| scans.errors.is_empty());
    data_dir.close(!has_passed);
    Ok(has_passed)
}

fn failed(error: floe::Error) -> BenchError {
    BenchError::Command { message: format!("a call failed: {error}") }
}
