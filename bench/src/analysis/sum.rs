//! `floe-bench sum` combines the reports of several load machines that ran against one cluster at the same time.

use crate::common::error::BenchError;
use crate::common::options::new_file;
use crate::common::text::{micros, table_row, whole};
use crate::measure::latency::{Latency, histogram, latency};
use crate::report::share::Share;
use crate::report::write_json;
use clap::Args;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The period in which all machines were running must cover at least this fraction of each one's phase.
const TOGETHER_MIN: f64 = 0.8;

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
    share: Share,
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
    let of_all = |at| reports.iter().map(|it| it.phases.get(at)).collect::<Option<Vec<_>>>();
    let phases = (0..).map_while(of_all).map(|all| sum(&all)).collect::<Result<Vec<_>, _>>()?;
    let row = |name, cell: fn(&Sum) -> String| print!("{}", table_row(name, phases.iter().map(cell)));
    row("", |it| it.workload.clone());
    row("ops/s", |it| whole(it.ops_per_second));
    row("ops per CPU second", |it| whole(it.ops_per_cpu_second));
    row("latency p50", |it| micros(it.latency_us.p50));
    row("latency p99", |it| micros(it.latency_us.p99));
    row("latency p99.9", |it| micros(it.latency_us.p999));
    row("errors", |it| it.errors.to_string());
    row("lost or wrong", |it| (it.lost + it.wrong).to_string());
    let is_sound = phases.iter().all(|it| it.lost + it.wrong == 0);
    write_json(&Report { phases }, options.json.as_deref()).map(|()| is_sound)
}

fn sum(all: &[&Phase]) -> Result<Sum, BenchError> {
    let workload = all[0].workload.clone();
    let each = |of: fn(&Phase) -> f64| all.iter().map(move |it| of(it));
    let together = each(|it| it.share.began_at + it.seconds).fold(f64::MAX, f64::min)
        - each(|it| it.share.began_at).fold(0.0, f64::max);
    if all.iter().any(|it| it.workload != workload || together < TOGETHER_MIN * it.seconds) {
        return Err(BenchError::NotTogether(workload));
    }

    let mut times = histogram();
    all.iter()
        .flat_map(|it| &it.share.latencies)
        .for_each(|&(ns, count)| times.saturating_record_n(ns, count));

    // Every machine has counted the full CPU time of the nodes, so average that part and add up the rest.
    let processors = each(|it| it.share.nodes_cpu_seconds / it.seconds).sum::<f64>() / all.len() as f64
        + each(|it| (it.cpu_seconds - it.share.nodes_cpu_seconds) / it.seconds).sum::<f64>();
    let ops_per_second = each(|it| it.ops_per_second).sum();
    let count = |of: fn(&Phase) -> u32| all.iter().map(|it| u64::from(of(it))).sum();
    Ok(Sum {
        workload,
        ops_per_second,
        ops_per_cpu_second: ops_per_second / processors,
        latency_us: latency(&times),
        errors: count(|it| it.errors),
        lost: count(|it| it.lost),
        wrong: count(|it| it.wrong),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn phase(began_at: f64, ops: u64, ns: u64) -> Phase {
        let share = Share { began_at, nodes_cpu_seconds: 20.0, latencies: vec![(ns, ops)] };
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
    fn rates_add_up_the_nodes_count_once_and_runs_at_other_times_are_refused() {
        let both = sum(&[&phase(100.0, 300, 1_000), &phase(101.0, 100, 9_000)]).unwrap();
        assert_eq!((both.ops_per_second, both.ops_per_cpu_second, both.errors), (40.0, 10.0, 2));
        assert_eq!((both.latency_us.p50, both.latency_us.p99), (1.0, 9.0));
        assert!(sum(&[&phase(100.0, 1, 1), &phase(103.0, 1, 1)]).is_err());
    }
}
