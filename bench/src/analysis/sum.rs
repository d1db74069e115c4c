//! `floe-bench sum` combines the reports of several load machines that ran against one cluster at the same time.

use crate::common::error::BenchError;
use crate::common::options::new_file;
use crate::common::text::{optional_micros, table_row, whole};
use crate::measure::latency::{Latency, histogram, latency};
use crate::report::raw_results::RawResults;
use crate::report::write_json;
use clap::Args;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The period in which all machines were running must cover at least this fraction of each one's phase.
const OVERLAP_MIN: f64 = 0.8;

/// The options of `sum`.
#[derive(Args, Clone, Debug)]
pub struct SumOptions {
    /// JSON reports from `cluster --endpoints` or `ycsb --endpoints`
    #[arg(required = true, value_name = "RUN.json")]
    reports: Vec<String>,
    /// Write the merged report to this file, which `compare` can read
    #[arg(long, value_name = "FILE", value_parser = new_file)]
    json: Option<PathBuf>,
}

#[derive(Serialize, Deserialize)]
struct Report<P> {
    phases: Vec<P>,
}

#[derive(Deserialize)]
struct Phase {
    workload: String,
    seconds: f64,
    ops_per_second: f64,
    cpu_seconds: f64,
    errors: u32,
    lost: u32,
    wrong: u32,
    share: RawResults,
}

#[derive(Serialize)]
struct Sum {
    workload: String,
    ops_per_second: f64,
    ops_per_cpu_second: f64,
    latency_us: Latency,
    errors: u64,
    lost: u64,
    wrong: u64,
}

/// Prints the combined results. Returns false if any machine found a lost or wrong value.
pub fn run(options: &SumOptions) -> Result<bool, BenchError> {
    let read = |path: &String| {
        let text = std::fs::read(path).map_err(BenchError::file(path))?;
        serde_json::from_slice(&text).map_err(|why| {
            BenchError::Figures(format!(
                "{path} is not a report from cluster or ycsb with --endpoints: {why}"
            ))
        })
    };
    let reports = options.reports.iter().map(read).collect::<Result<Vec<Report<Phase>>, _>>()?;
    let of_all = |at| reports.iter().map(|report| report.phases.get(at)).collect::<Option<Vec<_>>>();
    let phases = (0..).map_while(of_all).map(|all| sum(&all)).collect::<Result<Vec<_>, _>>()?;
    let row = |name, cell: fn(&Sum) -> String| print!("{}", table_row(name, phases.iter().map(cell)));
    row("", |phase| phase.workload.clone());
    row("ops/s", |phase| whole(phase.ops_per_second));
    row("ops per CPU second", |phase| whole(phase.ops_per_cpu_second));
    row("latency p50", |phase| optional_micros(phase.latency_us.p50));
    row("latency p99", |phase| optional_micros(phase.latency_us.p99));
    row("latency p99.9", |phase| optional_micros(phase.latency_us.p999));
    row("errors", |phase| phase.errors.to_string());
    row("lost or wrong", |phase| (phase.lost + phase.wrong).to_string());
    let has_passed = phases.iter().all(|phase| phase.lost + phase.wrong == 0);
    write_json(&Report { phases }, options.json.as_deref()).map(|()| has_passed)
}

fn sum(all: &[&Phase]) -> Result<Sum, BenchError> {
    let workload = all[0].workload.clone();
    let each = |of: fn(&Phase) -> f64| all.iter().map(move |phase| of(phase));
    let first_end = each(|phase| phase.share.began_at + phase.seconds).fold(f64::MAX, f64::min);
    let last_start = each(|phase| phase.share.began_at).fold(0.0, f64::max);
    let overlap = first_end - last_start;
    if all.iter().any(|phase| phase.workload != workload || overlap < OVERLAP_MIN * phase.seconds) {
        return Err(BenchError::NoOverlap(workload));
    }

    let mut times = histogram();
    for &(ns, count) in all.iter().flat_map(|phase| &phase.share.latencies) {
        times.saturating_record_n(ns, count);
    }

    // Every machine has counted the full CPU time of the nodes, so average that part and add up the rest.
    let node_cpus =
        each(|phase| phase.share.nodes_cpu_seconds / phase.seconds).sum::<f64>() / all.len() as f64;
    let caller_cpus =
        each(|phase| (phase.cpu_seconds - phase.share.nodes_cpu_seconds) / phase.seconds).sum::<f64>();
    let ops_per_second = each(|phase| phase.ops_per_second).sum();
    let count = |of: fn(&Phase) -> u32| all.iter().map(|phase| u64::from(of(phase))).sum();
    Ok(Sum {
        workload,
        ops_per_second,
        ops_per_cpu_second: ops_per_second / (node_cpus + caller_cpus),
        latency_us: latency(&times),
        errors: count(|phase| phase.errors),
        lost: count(|phase| phase.lost),
        wrong: count(|phase| phase.wrong),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn phase(began_at: f64, ops: u64, ns: u64) -> Phase {
        let share = RawResults { began_at, nodes_cpu_seconds: 20.0, latencies: vec![(ns, ops)] };
        let ops_per_second = ops as f64 / 10.0;
        Phase {
            workload: "put".into(),
            seconds: 10.0,
            ops_per_second,
            cpu_seconds: 30.0,
            errors: 1,
            lost: 0,
            wrong: 0,
            share,
        }
    }

    #[test]
    fn sum_adds_rates_counts_node_cpu_once_and_rejects_runs_with_little_overlap() {
        let both = sum(&[&phase(100.0, 300, 1_000), &phase(101.0, 100, 9_000)]).unwrap();
        assert_eq!((both.ops_per_second, both.ops_per_cpu_second, both.errors), (40.0, 10.0, 2));
        assert_eq!((both.latency_us.p50, both.latency_us.p99), (1.0, 9.0));
        assert!(sum(&[&phase(100.0, 1, 1), &phase(103.0, 1, 1)]).is_err());
    }
}
