//! The report format for other systems and for `put-floor`. Its phases use the same field names as those of
//! `cluster`, so that both can appear in one table.

use super::{ReportHeader, write_json};
use crate::common::error::BenchError;
use crate::common::text::{micros, table_row, whole};
use serde::Serialize;
use std::path::Path;
use std::time::Duration;

/// The throughput and latency of one kind of operation.
#[derive(Serialize)]
pub struct Rate {
    workload: &'static str,
    ops_per_second: f64,
    /// This counts the CPU time of both servers and clients.
    ops_per_cpu_second: f64,
    latency_us: Option<Percentiles>,
}

#[derive(Serialize)]
struct Percentiles {
    p50: f64,
    p99: f64,
}

impl Rate {
    /// Computes the rates from an operation count, the elapsed time and the CPU time. Fails if `ops` is 0.
    pub fn new(workload: &'static str, ops: f64, seconds: f64, cpu: Duration) -> Result<Self, BenchError> {
        if ops == 0.0 {
            return Err(BenchError::NothingDone { seconds });
        }
        let ops_per_second = ops / seconds;
        let ops_per_cpu_second = ops / cpu.as_secs_f64();
        Ok(Self { workload, ops_per_second, ops_per_cpu_second, latency_us: None })
    }

    /// Adds the latency, in microseconds.
    pub fn with_latency(self, p50: f64, p99: f64) -> Self {
        Self { latency_us: Some(Percentiles { p50, p99 }), ..self }
    }
}

/// Prints the rates as a table, and writes them as JSON if a path is given. `version` identifies the other system.
pub fn report(
    head: ReportHeader,
    version: Option<&str>,
    phases: &[Rate],
    json: Option<&Path>,
) -> Result<(), BenchError> {
    #[derive(Serialize)]
    struct Report<'a> {
        #[serde(flatten)]
        head: ReportHeader,
        version: Option<&'a str>,
        phases: &'a [Rate],
    }
    let row = |name, cell: &dyn Fn(&Rate) -> String| print!("{}", table_row(name, phases.iter().map(cell)));
    row(version.unwrap_or_default(), &|rate| rate.workload.into());
    row("ops/s", &|rate| whole(rate.ops_per_second));
    row("ops per CPU second", &|rate| whole(rate.ops_per_cpu_second));
    row("latency p50", &|rate| rate.latency_us.as_ref().map_or("-".into(), |latency| micros(latency.p50)));
    row("latency p99", &|rate| rate.latency_us.as_ref().map_or("-".into(), |latency| micros(latency.p99)));
    write_json(&Report { head, version, phases }, json)
}
