//! `floe-bench tune` searches for the best settings for one workload on this machine.
//!
//! It keeps one cluster running, and changes its settings between trials. [`knobs`] lists the settings to try,
//! [`search`] schedules the trials and picks the winner, and [`findings`] presents the results. In these modules,
//! the *defaults* are the settings that the cluster started with, including those from `--set`.

mod findings;
mod knobs;
mod node_file;
mod search;
mod timeouts;

use self::search::{Goal, SearchResult, TrialMetrics};
use self::timeouts::Timeouts;
use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{new_file, positive};
use crate::common::setup::Setup;
use crate::load::local_cluster::LocalCluster;
use crate::load::phase::{Job, PhasePlan};
use crate::load::tally::ErrorKind;
use crate::load::testbed::{Host, ReopenCheck, Testbed};
use crate::measure::latency::latency;
use crate::report::page::Page;
use crate::report::{ReportHeader, write_json};
use clap::{Args, value_parser};
use floe::Settings;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Instant;

/// The fraction of each trial that is a warm-up, in which the cluster adjusts to the new settings.
const WARMUP_PART: f64 = 0.2;

/// The options of `tune`.
#[derive(Args, Clone, Debug)]
pub struct TuneOptions {
    /// Metric to optimize
    #[arg(long, value_enum, default_value_t = Goal::Balanced)]
    goal: Goal,
    /// Total seconds for all trials; longer trials can detect smaller gains
    #[arg(long, default_value = "180", value_parser = positive)]
    seconds: f64,
    /// Number of concurrent callers; each has one operation in flight at a time
    #[arg(long, visible_alias = "callers", default_value_t = 1024, value_parser = value_parser!(u32).range(1..=1 << 20))]
    concurrency: u32,
    /// Percentage of operations that are reads
    #[arg(long, default_value_t = 0, value_name = "PERCENT", value_parser = value_parser!(u32).range(0..=100))]
    reads: u32,
    /// Write the settings to this file
    #[arg(long, default_value = "floe-tuned.toml", value_name = "FILE", value_parser = new_file)]
    toml: PathBuf,
    #[command(flatten)]
    setup: Setup,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    head: ReportHeader,
    #[serde(flatten)]
    result: SearchResult,
    after_reopen: Option<ReopenCheck>,
    /// The recommended timeouts, for a cluster that was given with `--endpoints`.
    #[serde(skip_serializing_if = "Option::is_none")]
    timeouts: Option<Timeouts>,
}

/// Runs the benchmark. If a value was lost or wrong, it returns false and writes no configuration file.
pub fn run(options: &TuneOptions) -> Result<bool, BenchError> {
    let setup = &options.setup;
    setup.check_callers(options.concurrency)?;
    let data_dir = DataDir::new(setup.output.dir.as_deref(), setup.keep)?;
    let head = ReportHeader::announce("tune", data_dir.path(), setup);
    let mut testbed = Testbed::open(setup, data_dir.path())?;
    let defaults = if let Host::External(external) = &testbed.host {
        external.first_node_settings()?
    } else {
        setup.settings()?
    };
    // Read the settings before the first trial changes them.
    let running =
        if let Host::External(external) = &testbed.host { Some(external.all_settings()?) } else { None };
    let mut candidates = knobs::candidates(&defaults, &setup.set);
    // Don't change timeouts on an existing cluster, because that could cause elections.
    candidates.retain(|(name, _)| !setup.running.has_endpoints() || !timeouts::NAMES.contains(name));
    eprintln!("{:>14}  up to {} setting changes in {} s", "plan", candidates.len(), options.seconds);

    let before = testbed.host.nodes().counters();
    testbed.load()?;
    let start = Instant::now();
    let mut faults = 0;
    let result = search::run(options.goal, &candidates, options.seconds, &mut |changes, seconds| {
        let at = format!("{:.0} of {} s", start.elapsed().as_secs_f64(), options.seconds);
        eprintln!("{at:>14}  {}", knobs::describe(changes));
        match &testbed.host {
            Host::Local(_, cluster) => tune(cluster, &knobs::changed(&defaults, changes)?)?,
            Host::External(external) => external.tune(changes)?,
        }
        Ok(trial(&mut testbed, options, seconds, &mut faults))
    })?;

    let sync_ms = latency(&testbed.host.nodes().counters().since(&before).latency).p999 / 1e3;
    let round_trip =
        if let Host::External(external) = &testbed.host { external.longest_round_trip() } else { None };
    let timeouts = round_trip.map(|round_trip| Timeouts::fitting(round_trip.as_secs_f64() * 1e3, sync_ms));
    let report = Report { head, result, after_reopen: testbed.reopen()?, timeouts };
    let text =
        findings::text(&report.result) + &String::from_iter(report.timeouts.iter().map(Timeouts::text));
    println!("\n{}\n{text}", findings::plot_as_text(&report.result));

    let has_passed = faults + report.after_reopen.map_or(0, |check| check.lost + check.wrong) == 0;
    data_dir.close((setup.keep || !has_passed) && !setup.running.has_endpoints());
    if has_passed {
        write_node_file(options, running.as_deref(), &report.result.recommended)?;
    }

    write_json(&report, setup.output.json.as_deref())?;
    let mut page = Page::default();
    let caption = "p99 against throughput. Crosses are the defaults; the line is the Pareto front.";
    page.add("Trials", &[(caption, findings::plot_as_svg(&report.result))]);
    page.write(&report.head, &text, setup.html.as_deref())?;
    Ok(has_passed)
}

/// Writes the recommended configuration file. With `--endpoints`, `running` holds the original settings of the
/// cluster's nodes.
fn write_node_file(
    options: &TuneOptions,
    running: Option<&[Settings]>,
    changes: &[knobs::Assignment],
) -> Result<(), BenchError> {
    let (file, advice) = match running {
        Some(nodes) => (
            node_file::for_running_nodes(nodes, changes)?,
            "The file is for the first node, and its header lists how the others differ. Check its members",
        ),
        None => (node_file::for_new_node(&options.setup, changes)?, "Set node, dir and members in the file"),
    };
    std::fs::write(&options.toml, file).map_err(BenchError::file(&options.toml))?;
    println!("{advice}, then: floe node --config {}", options.toml.display());
    Ok(())
}

fn tune(cluster: &LocalCluster, settings: &Settings) -> Result<(), BenchError> {
    let live = Settings::list().iter().filter(|setting| setting.is_live());
    let values: Vec<_> = live.map(|setting| (setting.name(), setting.value(settings))).collect();
    cluster.tune(&values.iter().map(|(name, value)| (*name, value.as_str())).collect::<Vec<_>>())
}

/// Runs one trial. The number of lost and wrong values is added to `faults`.
fn trial(testbed: &mut Testbed<'_>, options: &TuneOptions, seconds: f64, faults: &mut u64) -> TrialMetrics {
    let start = Instant::now();
    let job = Job::Work { reads_percent: options.reads };
    let warmup = WARMUP_PART * seconds;
    let outcome =
        testbed.measure("trial", &PhasePlan::new(job, options.concurrency, warmup, seconds - warmup));
    let tally = &outcome.tally;
    *faults += tally.lost + tally.wrong;
    // A trial that completed nothing counts as one operation that took the whole time.
    let p99_us = if tally.ops() == 0 { seconds * 1e6 } else { latency(&tally.latencies()).p99 };
    TrialMetrics {
        ops_per_second: outcome.rate().max(1.0 / seconds),
        p99_us: p99_us.max(0.1),
        troubles: outcome.wal.elections() + tally.errors.get(&ErrorKind::Unknown).unwrap_or(&0),
        seconds: start.elapsed().as_secs_f64(),
    }
}
