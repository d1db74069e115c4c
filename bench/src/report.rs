//! The parts that all reports share: their header, and the JSON output.
//!
//! [`page`] and [`plot`] produce the HTML page, and [`change`] compares sets of runs. [`rate`] is the report format
//! for other systems and for `put-floor`.

pub mod change;
pub mod page;
pub mod plot;
pub mod rate;
pub mod raw_results;

use crate::common::error::BenchError;
use crate::common::setup::Setup;
use crate::measure::machine::{self, Machine};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;

/// The header of every report, which records the benchmark, the machine and the command line.
#[derive(Serialize)]
pub struct ReportHeader {
    /// The name of the subcommand.
    benchmark: &'static str,
    /// The machine that ran it.
    pub machine: Machine,
    /// The commit of the source.
    commit: String,
    /// The command line.
    pub command: String,
    /// The settings that `--set` has changed.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    settings: BTreeMap<String, String>,
}

impl ReportHeader {
    /// Creates the header for this process, whose data is in `dir`.
    pub fn new(benchmark: &'static str, dir: &Path) -> Self {
        let command = std::env::args().collect::<Vec<_>>().join(" ");
        Self {
            benchmark,
            machine: Machine::this(dir),
            commit: machine::commit(),
            command,
            settings: BTreeMap::new(),
        }
    }

    /// Creates the header for a benchmark on a cluster, and prints a description of the machine and the disk.
    pub fn announce(benchmark: &'static str, dir: &Path, setup: &Setup) -> Self {
        let head = Self { settings: setup.set.iter().cloned().collect(), ..Self::new(benchmark, dir) };
        let machine = &head.machine;
        let disk = &machine.disk;
        eprintln!("{:>14}  {}, {} cores, Linux {}", "machine", machine.cpu, machine.cores, machine.kernel);
        if setup.running.has_endpoints() {
            return head;
        }
        eprintln!("{:>14}  {} on {} ({})", "data", dir.display(), disk.device, disk.file_system);
        if disk.is_memory() {
            eprintln!(
                "{:>14}  {} is an in-memory file system, so syncs cost nothing",
                "WARNING", disk.file_system
            );
        }
        head
    }
}

/// Writes a report as JSON, if a path is given.
pub fn write_json(report: &impl Serialize, path: Option<&Path>) -> Result<(), BenchError> {
    let Some(path) = path else { return Ok(()) };
    let mut text = serde_json::to_string_pretty(report).expect("numbers and strings always serialize");
    text.push('\n');
    std::fs::write(path, text).map_err(BenchError::file(path))
}
