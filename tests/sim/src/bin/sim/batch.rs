//! Runs a batch of seeds, and prints its progress, its totals and optionally a JSON summary.

use crate::Options;
use crate::runs::{Run, run_all};
use floe_sim::plan::{FaultKind, RunPlan};
use floe_sim::record::coverage;
use floe_sim::record::coverage::{Coverage, Role};
use floe_sim::record::rare_events::RareEvents;
use floe_sim::run::{FAULTS_MIN, Report};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

/// How many extra seeds run between two checks of the coverage. They are chosen from the next `TOP_UP_AMONG` seeds.
const TOP_UP_SEEDS: u64 = 20;
const TOP_UP_AMONG: usize = 10_000;
const SEEDS_PER_TIME_CHECK: u64 = 20;

/// Totals over many runs.
#[derive(Default)]
struct Totals {
    count: u64,
    failures: BTreeMap<u64, String>,
    time_ns: u64,
    steps: u64,
    operations: u64,
    runs_with_few_faults: u64,
    found: RareEvents,
    busy: u64,
    faults: Coverage,
}

impl Totals {
    fn run(&mut self, options: &Options, plans: Vec<RunPlan>, started: Instant) {
        let first = self.count + 1;
        self.count += plans.len() as u64;
        let plans = plans.into_iter().map(|plan| Run::Cluster(plan.into()));
        for (done, finished) in (first..=self.count).zip(run_all(options.jobs, plans)) {
            let failure = finished.failure();
            if options.hashes {
                println!("{}", finished.hash_line());
            } else if let Some((property, detail)) = &failure {
                println!("seed {} FAILED: {property}: {detail}", finished.seed);
            }
            self.failures.extend(failure.map(|(property, _)| (finished.seed, property)));
            if let Some(report) = finished.report() {
                self.add(report);
            }
            if self.count > 1 && (done % 10 == 0 || done == self.count) {
                progress(done, self.count, self.failures.len(), started);
            }
        }
    }

    /// Fills gaps in the fault coverage. While some fault has hit some role fewer than `hits_min` times, runs later
    /// seeds that have this fault, but at most doubles the batch. Returns the pairs that are still rare.
    fn fill_coverage_gaps(
        &mut self,
        options: &Options,
        hits_min: u64,
        next_seed: u64,
        started: Instant,
    ) -> Vec<(FaultKind, Role)> {
        let overrides = &options.overrides;
        let count_max = 2 * self.count;
        let has_changes = overrides.elastic
            || overrides.splits
            || overrides.transactions
            || overrides.merges
            || overrides.combined;
        let mut later = (next_seed..u64::MAX).map(|seed| overrides.plan(seed));
        loop {
            let mut rare = self.faults.rarer_than(hits_min);
            rare.retain(|(kind, _)| !has_changes || kind.occurs_in_changing_clusters());
            let Some(&(kind, role)) = rare.first() else { return rare };
            let can_fill_gap = |plan: &RunPlan| {
                plan.faults.iter().any(|(drawn, _)| *drawn == kind)
                    && (role != Role::Candidate || plan.aims_at_candidates)
            };
            let wanted = TOP_UP_SEEDS.min(count_max - self.count) as usize;
            let plans = Vec::from_iter(later.by_ref().take(TOP_UP_AMONG).filter(can_fill_gap).take(wanted));
            if plans.is_empty() {
                return rare;
            }
            self.run(options, plans, started);
        }
    }

    fn add(&mut self, report: &Report) {
        self.time_ns += report.time_ns;
        self.steps += report.steps;
        self.operations += report.operations.begun;
        self.runs_with_few_faults += u64::from(report.faults.strikes() < FAULTS_MIN);
        self.found += report.found;
        self.busy += report.operations.busy;
        self.faults.add(&report.faults);
    }

    fn simulated_seconds(&self) -> f64 {
        self.time_ns as f64 / 1e9
    }

    fn print(&self, elapsed: f64, cpu: f64) {
        let Self { count, operations, steps, runs_with_few_faults, found, busy, faults, .. } = self;
        let simulated = self.simulated_seconds();
        println!("{count} seeds, {operations} operations, {steps} steps, {simulated:.0} simulated s");
        println!(
            "{elapsed:.1} s, {cpu:.1} CPU s: {:.1} simulated s and {:.2} seeds per CPU s",
            simulated / cpu,
            *count as f64 / cpu
        );
        println!(
            "{found:?}; {busy} times busy; runs with fewer than {FAULTS_MIN} faults: {runs_with_few_faults}"
        );
        print!("{faults}");
        if !self.failures.is_empty() {
            println!("{} failed: {:?}", self.failures.len(), self.failures);
        }
    }

    /// Returns the summary as JSON.
    fn json(&self, from: u64, elapsed: f64, cpu: f64) -> serde_json::Value {
        serde_json::json!({
            "commit": crate::commit(),
            "first": from,
            "seeds": self.count,
            "passed": self.count - self.failures.len() as u64,
            "failed": self.failures.iter().collect::<Vec<_>>(),
            "simulated_seconds": self.simulated_seconds(),
            "cpu_seconds": cpu,
            "elapsed_seconds": elapsed,
            "operations": self.operations,
            "steps": self.steps,
            "runs_with_few_faults": self.runs_with_few_faults,
            "found": self.found,
            "busy": self.busy,
            "faults": self.faults.by_kind(),
            "coverage": self.faults,
        })
    }
}

/// Runs the seeds `from..to`.
pub fn run_seeds(options: &Options, (from, to): (u64, u64)) -> ExitCode {
    let started = Instant::now();
    let mut totals = Totals::default();
    let step = if options.seconds.is_some() { SEEDS_PER_TIME_CHECK } else { to - from };
    let mut next = from;
    while next < to && !options.is_out_of_time(started) {
        let end = to.min(next + step);
        totals.run(options, (next..end).map(|seed| options.overrides.plan(seed)).collect(), started);
        next = end;
    }
    if options.hashes {
        return if totals.failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    let hits_min = options.coverage.unwrap_or(u64::from(next - from >= coverage::BATCH_MIN));
    let rare = totals.fill_coverage_gaps(options, hits_min, next, started);
    eprintln!();
    let elapsed = started.elapsed().as_secs_f64();
    let cpu = cpu_seconds();
    totals.print(elapsed, cpu);
    if let Some(path) = &options.json
        && let Err(error) = write_json(path, &totals.json(from, elapsed, cpu))
    {
        eprintln!("{}: {error}", path.display());
        return ExitCode::FAILURE;
    }
    if !rare.is_empty() {
        println!("hit fewer than {hits_min} times: {rare:?}");
    }
    if totals.failures.is_empty() && rare.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints a batch's progress to standard error.
pub fn progress(done: u64, count: u64, failed: usize, started: Instant) {
    eprint!("\r{done}/{count} seeds, {failed} failed, {} s ", started.elapsed().as_secs());
}

fn write_json(path: &Path, summary: &serde_json::Value) -> std::io::Result<()> {
    std::fs::write(path, format!("{summary:#}\n"))
}

/// Returns the CPU seconds used by this process and by the children that it has waited for, or 0 without Linux's
/// `/proc`.
pub fn cpu_seconds() -> f64 {
    // This is fixed on Linux, regardless of the kernel's own tick rate.
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The name in parentheses may contain spaces. The 12th to 15th fields after it are the user and system ticks of
    // the process, and then those of its children.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let ticks: u64 = fields.skip(11).take(4).filter_map(|field| field.parse::<u64>().ok()).sum();
    ticks as f64 / TICKS_PER_SECOND
}
