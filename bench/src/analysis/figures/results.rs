//! The reports of all runs so far, stored in one JSON file. All tables and plots are generated from this file
//! alone.

use super::jobs::Job;
use super::tables::Row;
use crate::common::error::BenchError;
use crate::measure::machine::Machine;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The build and the machine that produced all runs in one file.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    pub machine: Machine,
    pub commit: String,
    /// Whether this was a `--quick` run or a debug build, whose numbers are meaningless.
    pub is_trial: bool,
}

#[derive(Default, Serialize, Deserialize)]
pub struct Results {
    /// `None` if nothing has run.
    pub origin: Option<Origin>,
    /// The reports of each job's runs.
    pub runs: BTreeMap<String, Vec<Value>>,
    /// The jobs that were skipped, and why.
    pub skipped: BTreeMap<String, String>,
}

impl Results {
    /// Reads the results. A missing file gives empty results.
    pub fn read(path: &Path) -> Result<Self, BenchError> {
        if !path.exists() {
            return Ok(Self::default());
        }
        fs::read(path).and_then(|text| Ok(serde_json::from_slice(&text)?)).map_err(BenchError::file(path))
    }

    /// Replaces the file atomically, so that an interrupted run can resume from it.
    pub fn write(&self, path: &Path) -> Result<(), BenchError> {
        let text = serde_json::to_string(self).expect("numbers and strings always serialize") + "\n";
        let new = path.with_extension("new");
        fs::write(&new, text).and_then(|()| fs::rename(&new, path)).map_err(BenchError::file(path))
    }

    pub fn of(&self, job: &str) -> &[Value] {
        self.runs.get(job).map_or(&[], Vec::as_slice)
    }

    /// Whether the job has fewer runs than `passes` passes give it, and wasn't skipped.
    pub fn needs_more_runs(&self, job: &Job, passes: usize) -> bool {
        self.of(job.name).len() < job.runs_in(passes) && !self.skipped.contains_key(job.name)
    }

    /// Returns the minimum, median and maximum of a metric over a job's runs, or `None` if no run has it.
    pub fn spread(&self, row: &Row, column_pointer: &str) -> Option<[f64; 3]> {
        let pointer = format!("{}{column_pointer}", row.pointer);
        let mut values =
            Vec::from_iter(self.of(row.job).iter().filter_map(|run| run.pointer(&pointer)?.as_f64()));
        values.sort_by(f64::total_cmp);
        let last = values.len().checked_sub(1)?;
        Some([values[0], values[last / 2].midpoint(values[last.div_ceil(2)]), values[last]])
    }
}
