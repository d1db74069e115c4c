//! The report of work that isn't Floe's. Its phases have the field names of `cluster`, so both fit one table.

use super::{Head, write_json};
use crate::error::BenchError;
use crate::text::{micros, table_row, whole};
use serde::Serialize;
use std::path::Path;
use std::time::Duration;

/// How fast one kind of operation went.
#[derive(Serialize)]
pub struct Rate {
    workload: &'static str,
    ops_per_second: f64,
    /// Counts the processor time of servers and clients.
    ops_per_cpu_second: f64,
    latency_us: Option<Percentiles>,
}

#[derive(Serialize)]
struct Percentiles {
    p50: f64,
    p99: f64,
}

impl Rate {
    /// `ops` operations took so many seconds, and so much processor time.
    pub fn new(workload: &'static str, ops: f64, seconds: f64, cpu: Duration) -> Result<Self, BenchError> {
        if ops == 0.0 {
            return Err(BenchError::NothingDone { seconds });
        }
        let (ops_per_second, ops_per_cpu_second) = (ops / seconds, ops / cpu.as_secs_f64());
        Ok(Self { workload, ops_per_second, ops_per_cpu_second, latency_us: None })
    }

    /// Adds the latency, in microseconds.
    pub fn with_latency(self, p50: f64, p99: f64) -> Self {
        Self { latency_us: Some(Percentiles { p50, p99 }), ..self }
    }
}

/// Prints the rates as a table, and writes them as JSON if a file is named. `version` is that of a peer.
pub fn report(
    head: Head,
    version: Option<&str>,
    phases: &[Rate],
    json: Option<&Path>,
) -> Result<(), BenchError> {
    #[derive(Serialize)]
    struct Report<'a> {
        #[serde(flatten)]
        head: Head,
        version: Option<&'a str>,
        phases: &'a [Rate],
    }
    let row = |name, cell: &dyn Fn(&Rate) -> String| print!("{}", table_row(name, phases.iter().map(cell)));
    row(version.unwrap_or_default(), &|rate| rate.workload.into());
    row("ops/s", &|rate| whole(rate.ops_per_second));
    row("ops per CPU second", &|rate| whole(rate.ops_per_cpu_second));
    row("latency p50", &|rate| rate.latency_us.as_ref().map_or("-".into(), |it| micros(it.p50)));
    row("latency p99", &|rate| rate.latency_us.as_ref().map_or("-".into(), |it| micros(it.p99)));
    write_json(&Report { head, version, phases }, json)
}
