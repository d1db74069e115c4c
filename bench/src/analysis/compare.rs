//! `floe-bench compare` reports which results differ between two sets of runs by more than their noise.
//!
//! The noise can only be estimated from several runs ([`Change`]). The samples within one run are not independent,
//! because they share the state that the machine was in at the time. With too few runs, the noise is taken from
//! `--noise`, and differences are reported as "maybe better" or "maybe worse".
//!
//! Reports are read as untyped JSON, so those from other releases work for whichever metrics they contain.

use crate::common::error::BenchError;
use crate::common::options::not_negative;
use crate::common::text::{optional_micros, table_row, whole};
use crate::report::change::{Change, RUNS_MIN};
use clap::Args;
use serde_json::Value;
use std::collections::BTreeSet;

/// The options of `compare`.
#[derive(Args, Clone, Debug)]
pub struct CompareOptions {
    /// JSON report of a run before the change, or a comma-separated list of reports
    #[arg(value_name = "A.json")]
    before: String,
    /// JSON report of a run after the change, or a comma-separated list of reports
    #[arg(value_name = "B.json")]
    after: String,
    /// Noise level to assume with fewer than four runs in total; tripled for p99 and p99.9
    #[arg(long, default_value = "15", value_name = "PERCENT", value_parser = not_negative)]
    noise: f64,
}

#[derive(Clone, Copy, PartialEq)]
enum MetricKind {
    Rate,
    Time,
    Tail,
    Bytes,
}

/// The metrics to compare: each one's label, its JSON pointer within a phase, and its kind.
const METRICS: [(&str, &str, MetricKind); 7] = [
    ("ops/s", "/ops_per_second", MetricKind::Rate),
    ("ops per CPU second", "/ops_per_cpu_second", MetricKind::Rate),
    ("latency p50", "/latency_us/p50", MetricKind::Time),
    ("latency p99", "/latency_us/p99", MetricKind::Tail),
    ("latency p99.9", "/latency_us/p999", MetricKind::Tail),
    ("resident memory", "/rss_bytes", MetricKind::Bytes),
    ("peak memory", "/rss_bytes_max", MetricKind::Bytes),
];
/// Counters of problems, each with its label and its JSON key. They are shown unless they are 0 in all runs.
const PROBLEM_COUNTERS: [(&str, &str); 7] = [
    ("elections", "elections"),
    ("leader transfers", "hand_overs"),
    ("errors", "errors"),
    ("unknown outcomes", "unknown"),
    ("never started", "unserved"),
    ("lost", "lost"),
    ("wrong", "wrong"),
];
/// The fields of a report or a phase that describe its configuration. Differences in them are pointed out.
const CONFIG_FIELDS: &str = "machine settings driver store nodes replicas cores shards payload_bytes keys \
    concurrency client_threads mode offered_per_second route remote_clients tls distribution compacted";
/// Tail latencies are assumed to be this many times noisier than other metrics.
const TAIL_NOISE: f64 = 3.0;

/// A report, and its phases by name.
struct Run {
    report: Value,
    phases: Vec<(String, Value)>,
}

impl Run {
    fn read(path: &str) -> Result<Self, BenchError> {
        let text = std::fs::read(path).map_err(BenchError::file(path))?;
        let run = serde_json::from_slice(&text).map_err(|error| error.to_string()).and_then(Self::new);
        run.map_err(|reason| BenchError::NoReport { path: path.into(), reason })
    }

    fn new(report: Value) -> Result<Self, String> {
        let mut phases = Vec::<(String, Value)>::new();
        for phase in report["phases"].as_array().ok_or("it has no phases")? {
            let workload = phase["workload"].as_str().ok_or("a phase has no workload")?;
            let is_sweep = report["clusters"].is_array();
            let name =
                if is_sweep { format!("{workload}, {} shards", phase["shards"]) } else { workload.into() };
            let is_like = |other: &Value| other["workload"] == workload && other["shards"] == phase["shards"];
            let name = match phases.iter().filter(|(_, other)| is_like(other)).count() {
                0 => name,
                earlier => format!("{name} ({})", earlier + 1),
            };
            phases.push((name, phase.clone()));
        }
        Ok(Self { report, phases })
    }

    fn phase(&self, name: &str) -> Option<&Value> {
        self.phases.iter().find(|(other, _)| other == name).map(|(_, phase)| phase)
    }
}

/// Prints the comparison. A regression does not affect the exit status.
pub fn run(options: &CompareOptions) -> Result<bool, BenchError> {
    let read = |paths: &str| paths.split(',').map(Run::read).collect::<Result<Vec<_>, _>>();
    print!("{}", compare(&read(&options.before)?, &read(&options.after)?, options.noise / 100.0)?);
    Ok(true)
}

fn compare(before: &[Run], after: &[Run], assumed: f64) -> Result<String, BenchError> {
    let all = || before.iter().chain(after);
    let mut notes = differences(&all().map(|run| &run.report).collect::<Vec<_>>());
    let mut text = String::new();
    let mut seen = BTreeSet::new();
    for (name, _) in all().flat_map(|run| &run.phases).filter(|(name, _)| seen.insert(name)) {
        let Some(phases) = all().map(|run| run.phase(name)).collect::<Option<Vec<_>>>() else {
            notes.insert(format!("Phase {name} is skipped because some runs do not have it.\n"));
            continue;
        };
        notes.extend(differences(&phases));
        text += &table(name, phases.split_at(before.len()).into(), assumed);
    }
    if text.is_empty() {
        return Err(BenchError::NothingInCommon);
    }
    text.extend(notes);
    text += if all().count() >= RUNS_MIN {
        "The noise is measured from the runs. By chance alone, about one result in twenty exceeds it.\n"
    } else {
        "There are too few runs to measure variance, so the noise is assumed (--noise). To measure it, alternate\n\
         three runs of each side: floe-bench compare a1.json,a2.json,a3.json b1.json,b2.json,b3.json\n"
    };
    Ok(text)
}

/// Returns a line for each configuration field that differs between the objects.
fn differences(objects: &[&Value]) -> BTreeSet<String> {
    let differs = |name: &str| {
        let first = &objects[0][name];
        let other = objects.iter().map(|object| &object[name]).find(|other| *other != first)?;
        Some(format!("The runs differ in {name}: {first} and {other}.\n"))
    };
    CONFIG_FIELDS.split(' ').filter_map(differs).collect()
}

fn table(phase: &str, sides: [&[&Value]; 2], assumed: f64) -> String {
    let mut table = table_row(phase, ["A", "B", "change", "noise", "B is"]);
    for (name, path, kind) in METRICS {
        let values =
            sides.map(|runs| runs.iter().map(|run| run.pointer(path)?.as_f64()).collect::<Option<Vec<_>>>());
        if let [Some(before), Some(after)] = values {
            table += &table_row(name, cells(&before, &after, kind, assumed));
        }
    }
    for (name, key) in PROBLEM_COUNTERS {
        let sums = sides.map(|runs| runs.iter().filter_map(|run| run[key].as_u64()).sum::<u64>());
        if sums != [0, 0] {
            table += &table_row(&format!("{name}, total"), sums);
        }
    }
    table + "\n"
}

fn cells(before: &[f64], after: &[f64], kind: MetricKind, assumed: f64) -> [String; 5] {
    let change = Change::between(before, after);
    let [a, b] = [change.before, change.after].map(|value| match kind {
        MetricKind::Rate => whole(value),
        MetricKind::Time | MetricKind::Tail => optional_micros(value),
        MetricKind::Bytes => format!("{} MiB", value as u64 >> 20),
    });
    if before.iter().chain(after).any(|value| *value <= 0.0) {
        return [a, b, "-".into(), "-".into(), "a run has 0".into()];
    }
    let noise = change.noise.unwrap_or(if kind == MetricKind::Tail { TAIL_NOISE * assumed } else { assumed });
    let direction =
        if (change.after > change.before) == (kind == MetricKind::Rate) { "better" } else { "worse" };
    let verdict = if !change.exceeds(noise) {
        "within noise".into()
    } else if change.noise.is_some() {
        direction.into()
    } else {
        format!("maybe {direction}")
    };
    [a, b, change.percent(), format!("{:.1} %", 100.0 * noise), verdict]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn verdict_needs_a_change_beyond_noise_and_is_tentative_for_single_runs() {
        let verdict = |before: &[f64], after: &[f64], kind| cells(before, after, kind, 0.1)[4].clone();
        assert_eq!(verdict(&[99.0, 100.0, 101.0], &[104.0, 105.0, 106.0], MetricKind::Rate), "better");
        assert_eq!(verdict(&[99.0, 100.0, 101.0], &[104.0, 105.0, 106.0], MetricKind::Tail), "worse");
        assert_eq!(verdict(&[80.0, 100.0, 120.0], &[100.0, 120.0, 140.0], MetricKind::Rate), "within noise");
        assert_eq!(verdict(&[100.0], &[120.0], MetricKind::Rate), "maybe better");
        assert_eq!(verdict(&[100.0], &[120.0], MetricKind::Tail), "within noise");
        assert_eq!(verdict(&[100.0], &[0.0], MetricKind::Time), "a run has 0");
    }

    #[test]
    fn comparison_reports_config_differences_missing_phases_and_lost_writes() {
        let run = |phases| [Run::new(json!({ "phases": phases })).unwrap()];
        let before = run(json!([{ "workload": "put", "shards": 1 }, { "workload": "put", "shards": 1 }]));
        let text =
            compare(&before, &run(json!([{ "workload": "put", "shards": 2, "lost": 1 }])), 0.1).unwrap();
        for part in ["differ in shards: 1 and 2", "put (2) is skipped", "lost, total"] {
            assert!(text.contains(part), "{text}");
        }
        assert!(compare(&before, &run(json!([{ "workload": "get" }])), 0.1).is_err());
    }
}
