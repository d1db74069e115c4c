//! Collects the metrics of each phase of `floe-bench store`, and formats them as a table.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use super::rows::KEY_BYTES;
use super::{Phase, StoreOptions};
use crate::common::text::{table_row, whole};
use crate::load::phase::Point;
use crate::measure::usage;

const WARMED_BYTES_MAX: u64 = 4 << 30;

/// Returns the total size of these SSTables. A file that is hard-linked into several shards counts once.
pub fn bytes_of(tables: &[PathBuf]) -> u64 {
    tables.iter().flat_map(|file| file.metadata()).map(|file| file.len() / file.nlink().max(1)).sum()
}

/// The metrics that are available for both engines.
#[derive(Default, Serialize)]
pub struct PhaseMetrics {
    pub ops_per_second: f64,
    pub ops_per_cpu_second: f64,
    /// The bytes written to disk, including the WAL, per byte of the keys and values that were put.
    pub write_amplification: Option<f64>,
    /// Read system calls per operation.
    pub reads_per_op: Option<f64>,
    pub table_bytes: u64,
}

impl fmt::Display for PhaseMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} per second, {} per CPU second",
            whole(self.ops_per_second),
            whole(self.ops_per_cpu_second)
        )
    }
}

/// The process's counters at the beginning of a phase.
pub struct Meter {
    cpu: Duration,
    written_bytes: u64,
    reads: u64,
}

impl Meter {
    /// Starts measuring a phase.
    ///
    /// Before a read phase, this loads the SSTables into the page cache unless they are too large. Otherwise the
    /// engine that ran less recently would be at a disadvantage.
    pub fn start(phase: Phase, tables: &[PathBuf]) -> Self {
        if !phase.puts() && bytes_of(tables) <= WARMED_BYTES_MAX {
            for mut file in tables.iter().flat_map(File::open) {
                _ = io::copy(&mut file, &mut io::sink());
            }
        }
        Self::now()
    }

    fn now() -> Self {
        Self { cpu: usage::cpu_time(), written_bytes: usage::written_bytes(), reads: usage::read_calls() }
    }

    pub fn stop(
        self,
        phase: Phase,
        options: &StoreOptions,
        ops: f64,
        seconds: f64,
        table_bytes: u64,
    ) -> PhaseMetrics {
        let now = Self::now();
        let put_bytes = ops * (KEY_BYTES as f64 + f64::from(options.payload));
        PhaseMetrics {
            ops_per_second: ops / seconds.max(1e-3),
            ops_per_cpu_second: ops / (now.cpu - self.cpu).as_secs_f64(),
            write_amplification: phase
                .puts()
                .then(|| (now.written_bytes - self.written_bytes) as f64 / put_bytes),
            reads_per_op: (!phase.puts() && phase != Phase::DeleteHalf)
                .then(|| (now.reads - self.reads) as f64 / ops),
            table_bytes,
        }
    }
}

/// The metrics of a phase on Floe, including those that RocksDB's side doesn't have.
#[derive(Default, Serialize)]
pub struct FloeMetrics {
    #[serde(flatten)]
    pub common: PhaseMetrics,
    pub timeline: Vec<Point>,
    pub worst_second: Option<f64>,
    /// How long the SSTables kept changing after the last request.
    pub settle_seconds: f64,
    /// The highest resident memory, sampled once per second.
    pub rss_bytes: u64,
    pub runs_max: u64,
    /// The number of puts that were rejected as busy and retried.
    pub busy: u64,
    /// The number of reads that returned a wrong result.
    pub wrong: u64,
}

#[derive(Serialize)]
pub struct ComparedPhase {
    name: String,
    #[serde(flatten)]
    floe: FloeMetrics,
    rocksdb: Option<PhaseMetrics>,
    /// Floe's operations per CPU second, divided by RocksDB's.
    ratio: Option<f64>,
}

impl ComparedPhase {
    pub fn new(phase: Phase, floe: FloeMetrics, rocksdb: Option<PhaseMetrics>) -> Self {
        let ratio =
            rocksdb.as_ref().map(|rocksdb| floe.common.ops_per_cpu_second / rocksdb.ops_per_cpu_second);
        Self { name: phase.name(), floe, rocksdb, ratio }
    }
}

pub fn fraction(number: f64) -> String {
    format!("{number:.2}")
}

pub fn megabytes(bytes: u64) -> Option<String> {
    Some(whole(bytes as f64 / 1e6) + " MB")
}

type Cell<T> = fn(&T) -> Option<String>;

const COMMON_ROWS: [(&str, Cell<PhaseMetrics>); 5] = [
    ("per second", |metrics| Some(whole(metrics.ops_per_second))),
    ("per CPU second", |metrics| Some(whole(metrics.ops_per_cpu_second))),
    ("bytes written per byte", |metrics| metrics.write_amplification.map(fraction)),
    ("reads per operation", |metrics| metrics.reads_per_op.map(fraction)),
    ("SSTables", |metrics| megabytes(metrics.table_bytes)),
];

const FLOE_ROWS: [(&str, Cell<FloeMetrics>); 6] = [
    ("slowest second", |metrics| metrics.worst_second.map(whole)),
    ("seconds until settled", |metrics| {
        (metrics.settle_seconds > 0.0).then(|| whole(metrics.settle_seconds))
    }),
    ("most runs in a shard", |metrics| Some(metrics.runs_max.to_string())),
    ("resident memory", |metrics| megabytes(metrics.rss_bytes)),
    ("rejected as Busy", |metrics| Some(metrics.busy.to_string())),
    ("wrong reads", |metrics| Some(metrics.wrong.to_string())),
];

/// Formats the results as a table with one column per phase.
pub fn format_table(phases: &[ComparedPhase]) -> String {
    let row = |name: &str, cell: &dyn Fn(&ComparedPhase) -> Option<String>| {
        if phases.iter().all(|phase| cell(phase).is_none()) {
            return String::new();
        }
        table_row(name, phases.iter().map(|phase| cell(phase).unwrap_or_default()))
    };
    let mut text = row("Floe", &|phase| Some(phase.name.clone()));
    for (name, cell) in COMMON_ROWS {
        text += &row(name, &|phase| cell(&phase.floe.common));
        text += &row("  RocksDB", &|phase| cell(phase.rocksdb.as_ref()?));
    }
    text.extend(FLOE_ROWS.map(|(name, cell)| row(name, &|phase| cell(&phase.floe))));
    text + &row("Floe / RocksDB, per CPU", &|phase| phase.ratio.map(fraction))
}
