//! Runs a batch of the explorer's scenarios, and shrinks one that fails.

use crate::Options;
use crate::batch::{cpu_seconds, progress};
use crate::minimise::{first_failing, minimise, print_replay, without_chunks};
use crate::overrides::{FaultNumbers, Overrides};
use crate::runs::{Outcome, run_all};
use floe_sim::explorer::{Counts, NUMBER_LIMIT};
use std::process::ExitCode;
use std::time::Instant;

/// The number of scenarios between two reports of progress.
const PROGRESS_EVERY: u64 = 5_000;
/// A common failure would otherwise flood the output.
const FAILURES_PRINTED_MAX: usize = 20;

/// Runs the scenarios `from..to`.
pub fn run_scenarios(options: &Options, (from, to): (u64, u64)) -> ExitCode {
    let started = Instant::now();
    let mut count = to - from;
    let overrides = options.overrides.clone();
    let results = run_all(options.jobs, (from..to).map(move |seed| overrides.run_of(seed, false)));
    let mut totals = Counts::new();
    let mut failed = 0;
    for (done, finished) in (1..=count).zip(results) {
        let failure = finished.failure();
        failed += usize::from(failure.is_some());
        if options.hashes {
            println!("{}", finished.hash_line());
        } else if let Some((property, detail)) = failure
            && failed <= FAILURES_PRINTED_MAX
        {
            println!("seed {} FAILED: {property}: {detail}", finished.seed);
        }
        if let Outcome::Explorer(report) = finished.outcome {
            for (name, count) in report.counts {
                *totals.entry(name).or_default() += count;
            }
        }
        if done % PROGRESS_EVERY == 0 {
            progress(done, count, failed, started);
        }
        if options.is_out_of_time(started) {
            count = done;
            break;
        }
    }
    if !options.hashes {
        eprintln!();
        let cpu = cpu_seconds();
        println!("{count} scenarios, {failed} failed; {cpu:.1} CPU s, {:.0} per CPU s", count as f64 / cpu);
        println!("{totals:?}");
    }
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Removes clients and faults from a scenario while it violates `property`, and prints the steps that remain.
pub fn shrink(options: &Options, seed: u64, property: &str) -> ExitCode {
    let base = &options.overrides;
    let with_only = |numbers: &Vec<u64>| Overrides {
        only_faults: Some(FaultNumbers(numbers.iter().copied().collect())),
        ..base.clone()
    };
    let all = base
        .only_faults
        .as_ref()
        .map_or_else(|| (0..NUMBER_LIMIT).collect(), |numbers| numbers.0.iter().copied().collect());
    // Scenarios are so short that there is no need to limit their number.
    let smallest =
        minimise(all, |numbers| without_chunks(numbers), usize::MAX, options.jobs.max(1), &mut |cases| {
            first_failing(options, seed, property, &Vec::from_iter(cases.iter().map(with_only)))
        });
    let overrides = with_only(&smallest);
    println!("\nshrunk to {} clients and faults:", smallest.len());
    let last = run_all(1, [overrides.run_of(seed, true)]).recv().expect("every run sends a result");
    print_replay(&overrides, property, &last)
}
