//! Tests the checkers by planting each known bug, and running seeds until a safety check finds it.
//!
//! A mere lack of progress does not count as a find. It could have any cause, and it tends to disappear with the
//! next change to how plans are drawn.

use crate::Options;
use crate::overrides::Overrides;
use crate::runs::{RunResult, run_all};
use floe_raft::Hunt;
use floe_sim::plan::Bug;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::Instant;

/// The properties that fail when a run or the linearizability checker makes no progress. They do not count as a
/// find.
const PROGRESS_PROPERTIES: [&str; 4] = ["load", "liveness", "convergence", "linearizability unknown"];

/// Prints a table with each bug, the seeds needed, how many of them reached the bug's line, and the property that
/// caught it. Fails if any bug is not found.
pub fn run_planted(options: &Options) -> ExitCode {
    if !cfg!(feature = "planted") {
        eprintln!("build with `--features planted` to plant bugs");
        return ExitCode::FAILURE;
    }
    let earlier_table = match options.planted_before.as_ref().map(std::fs::read_to_string).transpose() {
        Ok(table) => table.unwrap_or_default(),
        Err(error) => {
            eprintln!("--planted-before: {error}");
            return ExitCode::FAILURE;
        }
    };
    println!("{:<24} {:>8} {:>8} {:>10}  found by", "planted bug", "seeds", "reached", "seconds");
    let mut missed = 0;
    let bugs = Vec::from_iter(Bug::all().filter(|&bug| options.overrides.bug.is_none_or(|only| only == bug)));
    for (&bug, earlier_search) in bugs.iter().zip(retry_earlier_seeds(options, &bugs, &earlier_table)) {
        let started = Instant::now();
        let overrides = overrides_for(bug, options);
        let BugSearch { seeds, reached, found } =
            earlier_search.unwrap_or_else(|| search(options, &overrides));
        missed += u32::from(found.is_none());
        let found = found.map_or("NOT FOUND".into(), |(seed, property)| format!("{property} (seed {seed})"));
        println!(
            "{:<24} {seeds:>8} {reached:>8} {:>10.1}  {found}",
            bug.name(),
            started.elapsed().as_secs_f64()
        );
    }
    if missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the mode in which a bug is hunted. Like a real cluster, a simulated one has a meta shard and takes the
/// shortcuts.
fn overrides_for(bug: Bug, options: &Options) -> Overrides {
    let hunt = bug.hunt();
    if options.overrides.explore || hunt == Hunt::Explorer {
        return Overrides { bug: Some(bug), explore: true, ..Overrides::default() };
    }
    Overrides {
        bug: Some(bug),
        elastic: hunt == Hunt::Elastic,
        splits: hunt == Hunt::Splits,
        transactions: matches!(hunt, Hunt::Transactions | Hunt::Backups),
        merges: hunt == Hunt::Merges,
        combined: hunt == Hunt::Combined,
        support: hunt == Hunt::Support,
        low_space: hunt == Hunt::LowSpace,
        shipped: Some(true),
        store: Some(matches!(hunt, Hunt::Store | Hunt::Backups | Hunt::LowSpace)),
        ..options.overrides.clone()
    }
}

/// Returns the seed that found a bug, according to the table of an earlier search.
fn seed_in(table: &str, bug: Bug) -> Option<u64> {
    let line = table.lines().find(|line| line.starts_with(&format!("{} ", bug.name())))?;
    line.rsplit_once("(seed ")?.1.strip_suffix(')')?.parse().ok()
}

/// The search for one bug.
#[derive(Default)]
struct BugSearch {
    seeds: u64,
    reached: u64,
    /// The seed that found the bug, and the violated property.
    found: Option<(u64, String)>,
}

impl BugSearch {
    fn of(runs: impl Iterator<Item = RunResult>, passes_without: impl Fn(u64) -> bool) -> Self {
        let mut bug_search = Self::default();
        for run in runs {
            bug_search.seeds += 1;
            bug_search.reached += u64::from(run.has_reached_bug);
            if let Some(property) = violated_safety_property(&run)
                && passes_without(run.seed)
            {
                bug_search.found = Some((run.seed, property));
                break;
            }
        }
        bug_search
    }
}

/// Tries each bug with the seed that found it in an earlier search, several bugs in parallel.
fn retry_earlier_seeds(options: &Options, bugs: &[Bug], earlier_table: &str) -> Vec<Option<BugSearch>> {
    let mut bug_searches = Vec::from_iter(bugs.iter().map(|_| None));
    let rest = Mutex::new(bugs.iter().zip(&mut bug_searches));
    let next = || rest.lock().expect("the lock is not poisoned").next();
    let work = || {
        while let Some((&bug, bug_search)) = next() {
            let Some(seed) = seed_in(earlier_table, bug) else { continue };
            let overrides = overrides_for(bug, options);
            let runs = run_all(1, [overrides.run_of(seed, false)]).into_iter().take(1);
            let retried = BugSearch::of(runs, |seed| passes_without(&overrides, seed));
            if retried.found.is_some() {
                *bug_search = Some(retried);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..options.jobs {
            scope.spawn(work);
        }
    });
    bug_searches
}

fn search(options: &Options, overrides: &Overrides) -> BugSearch {
    let count = if overrides.explore { options.planted_scenarios } else { options.planted_seeds };
    let owned = overrides.clone();
    let runs = run_all(options.jobs, (0..count).map(move |seed| owned.run_of(seed, false)));
    BugSearch::of(runs.into_iter().take(count as usize), |seed| passes_without(overrides, seed))
}

fn violated_safety_property(finished: &RunResult) -> Option<String> {
    finished
        .failure()
        .map(|(property, _)| property)
        .filter(|property| !PROGRESS_PROPERTIES.contains(&&**property))
}

/// Whether a seed passes without the bug. If it fails anyway, it proves nothing. Passes are cached, because the
/// same seeds find many bugs.
fn passes_without(overrides: &Overrides, seed: u64) -> bool {
    static PASSED: Mutex<BTreeSet<(u64, Overrides)>> = Mutex::new(BTreeSet::new());
    let passed = || PASSED.lock().expect("the lock is not poisoned");
    let run = (seed, Overrides { bug: None, ..overrides.clone() });
    if passed().contains(&run) {
        return true;
    }
    let passes =
        run_all(1, [run.1.run_of(seed, false)]).recv().is_ok_and(|finished| finished.failure().is_none());
    if passes {
        passed().insert(run);
    }
    passes
}
