//! Shrinks a failing run to fewer faults, operations, clients, keys, shards and nodes, for as long as the same
//! property is still violated.
//!
//! The search is greedy, like delta debugging (Zeller & Hildebrandt 2002). It tries all ways to make the case
//! smaller, large steps first, takes the first one that still fails, and repeats until none does. A smaller case
//! diverges from the original run at the first difference, so it may violate the same property in a different
//! place.

use crate::Options;
use crate::overrides::{FaultNumbers, Overrides, kinds};
use crate::runs::{RunResult, run_all};
use floe_sim::run::Report;
use std::collections::BTreeSet;
use std::process::ExitCode;

/// The parameters that are shrunk. `Ord` is needed only for the set of cases that were already tried.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Case {
    faults: Vec<u64>,
    operations: u64,
    clients: u32,
    keys: u32,
    shards: u32,
    nodes: usize,
}

impl Case {
    /// Returns the unshrunk case of a seed, with every fault that was drawn before it failed.
    fn original(overrides: &Overrides, seed: u64, report: Option<&Report>) -> Self {
        let plan = overrides.plan(seed);
        // A run that panicked has no report, so assume a generous number of faults.
        let drawn = report.map_or(1_000, |report| report.faults_drawn);
        let faults = plan.faults_only.clone().unwrap_or_else(|| (0..drawn).collect());
        Self {
            faults: faults.into_iter().filter(|number| *number < drawn).collect(),
            operations: report.map_or(plan.load.operations, |report| report.operations.begun),
            clients: plan.load.clients,
            keys: plan.load.keys,
            shards: plan.shards,
            nodes: plan.cores.len(),
        }
    }

    fn overrides(&self, base: &Overrides) -> Overrides {
        Overrides {
            ops: Some(self.operations),
            clients: Some(self.clients),
            keys: Some(self.keys),
            shards: Some(self.shards),
            nodes: Some(self.nodes),
            only_faults: Some(FaultNumbers(self.faults.iter().copied().collect())),
            explore: false,
            bug: base.bug,
            elastic: base.elastic,
            splits: base.splits,
            transactions: base.transactions,
            merges: base.merges,
            combined: base.combined,
            support: base.support,
            low_space: base.low_space,
            spoil: base.spoil,
            shipped: base.shipped,
            store: base.store,
        }
    }

    /// Returns the candidates for a smaller case, large steps first.
    fn smaller_cases(&self) -> Vec<Self> {
        let mut cases = Vec::new();
        let with = |edit: &dyn Fn(&mut Self)| {
            let mut case = self.clone();
            edit(&mut case);
            case
        };
        let fewer_faults = without_chunks(&self.faults);
        let last = fewer_faults.len().saturating_sub(1);
        for (at, faults) in fewer_faults.into_iter().enumerate() {
            cases.push(Self { faults, ..self.clone() });
            // Try the other parameters after removing all faults, and again after removing single ones.
            if at == 0 || at == last {
                for (part, parts) in [(1, 4), (1, 2), (3, 4), (9, 10)] {
                    cases.push(with(&|case| case.operations = (case.operations * part / parts).max(1)));
                    cases.push(with(&|case| {
                        case.clients = (case.clients * part as u32 / parts as u32).max(1)
                    }));
                    cases.push(with(&|case| case.keys = (case.keys * part as u32 / parts as u32).max(1)));
                }
                cases.push(with(&|case| case.shards = 1));
                cases.push(with(&|case| case.shards = (case.shards - 1).max(1)));
                cases.push(with(&|case| case.nodes = case.nodes.min(3)));
            }
        }
        if self.faults.is_empty() {
            for (part, parts) in [(1, 4), (1, 2), (3, 4), (9, 10)] {
                cases.push(with(&|case| case.operations = (case.operations * part / parts).max(1)));
            }
        }
        // A shard without any key cannot contribute to a failure.
        cases.retain(|case| case != self && case.keys >= case.shards);
        cases
    }
}

/// Returns the lists that lack one chunk of `numbers`: first everything, then each half, and so on to single numbers.
pub fn without_chunks(numbers: &[u64]) -> Vec<Vec<u64>> {
    let mut lists = Vec::new();
    let mut chunk = numbers.len();
    while chunk > 0 {
        for from in (0..numbers.len()).step_by(chunk) {
            let to = (from + chunk).min(numbers.len());
            lists.push([&numbers[..from], &numbers[to..]].concat());
        }
        chunk /= 2;
    }
    lists
}

/// Returns the smallest failing case that is found in about `runs` runs. The closure `smaller` lists the candidates for
/// a case. `first_failing` runs up to `at_once` cases, and returns the index of the first one that fails.
pub fn minimise<C: Clone + Ord>(
    original: C,
    smaller: impl Fn(&C) -> Vec<C>,
    runs: usize,
    at_once: usize,
    first_failing: &mut dyn FnMut(&[C]) -> Option<usize>,
) -> C {
    let mut smallest = original;
    let mut tried = BTreeSet::new();
    let mut runs_left = runs;
    'smaller: loop {
        let mut cases = smaller(&smallest);
        cases.retain(|case| !tried.contains(case));
        for batch in cases.chunks(at_once) {
            tried.extend(batch.iter().cloned());
            if runs_left == 0 {
                return smallest;
            }
            runs_left = runs_left.saturating_sub(batch.len());
            if let Some(failing) = first_failing(batch) {
                smallest = batch[failing].clone();
                continue 'smaller;
            }
        }
        return smallest;
    }
}

/// Runs a seed once with each of the changes, and returns the results in the same order.
fn run_with_overrides(options: &Options, seed: u64, changes: &[Overrides]) -> Vec<RunResult> {
    let plans: Vec<_> = changes.iter().map(|overrides| overrides.run_of(seed, false)).collect();
    let mut finished: Vec<_> = run_all(options.jobs, plans).into_iter().take(changes.len()).collect();
    finished.sort_by_key(|finished| finished.number);
    finished
}

/// Returns the index of the first change with which the seed violates `property`.
pub fn first_failing(options: &Options, seed: u64, property: &str, changes: &[Overrides]) -> Option<usize> {
    let finished = run_with_overrides(options, seed, changes);
    finished.iter().position(|finished| finished.failure().is_some_and(|(violated, _)| violated == property))
}

/// Shrinks the failing run of a seed, and prints the command that replays it.
pub fn run_minimise(options: &Options, seed: u64) -> ExitCode {
    let base = &options.overrides;
    let first = run_with_overrides(options, seed, std::slice::from_ref(base)).remove(0);
    let Some((property, detail)) = first.failure() else {
        println!("seed {seed} passes: there is nothing to minimise");
        return ExitCode::FAILURE;
    };
    println!("seed {seed} FAILED: {property}: {detail}");
    if base.explore {
        return crate::explore::shrink(options, seed, &property);
    }
    let original = Case::original(base, seed, first.report());
    let mut runs = 0;
    let smallest = minimise(
        original.clone(),
        Case::smaller_cases,
        options.minimise_runs,
        options.jobs.max(1),
        &mut |cases| {
            runs += cases.len();
            let changes: Vec<_> = cases.iter().map(|case| case.overrides(base)).collect();
            eprint!("\r{runs} runs, {} faults, {} operations ", cases[0].faults.len(), cases[0].operations);
            first_failing(options, seed, &property, &changes)
        },
    );
    eprintln!();
    report(options, seed, &property, &original, &smallest)
}

/// Replays the smallest case and prints it, which also confirms that it fails reproducibly.
fn report(options: &Options, seed: u64, property: &str, original: &Case, smallest: &Case) -> ExitCode {
    let overrides = smallest.overrides(&options.overrides);
    let last = run_with_overrides(options, seed, std::slice::from_ref(&overrides)).remove(0);
    println!("\nfrom\n  {}\nto\n  {}", describe(original), describe(smallest));
    println!("kinds of faults drawn from: {:?}", kinds(&overrides.plan(seed)));
    if let Some(report) = last.report() {
        println!("faults that struck: {:?}", report.faults);
    }
    print_replay(&overrides, property, &last)
}

/// Prints the command that replays the smallest case, whose run was `last`. Fails if that run did not violate
/// `property`.
pub fn print_replay(overrides: &Overrides, property: &str, last: &RunResult) -> ExitCode {
    let seed = last.seed;
    let detail = last.failure().filter(|(violated, _)| violated == property).map(|(_, detail)| detail);
    let planted = if overrides.bug.is_some() { " --features planted" } else { "" };
    let flags = overrides.flags().join(" ");
    println!("\nreplay: cargo run -p floe-sim{planted} --bin sim -- --seed {seed} {flags} --trace");
    match detail {
        Some(detail) => println!("{property}: {detail}"),
        None => {
            println!("NOT DETERMINISTIC: the smallest case did not fail again with {property}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

fn describe(case: &Case) -> String {
    let Case { faults, operations, clients, keys, shards, nodes } = case;
    format!(
        "{} faults, {operations} operations of {clients} clients on {keys} keys in {shards} shards of {nodes} nodes",
        faults.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn original() -> Case {
        Case { faults: (0..200).collect(), operations: 2_000, clients: 30, keys: 40, shards: 6, nodes: 5 }
    }

    fn minimised(runs: usize, fails: &dyn Fn(&Case) -> bool) -> Case {
        minimise(original(), Case::smaller_cases, runs, 2, &mut |cases| cases.iter().position(fails))
    }

    #[test]
    fn minimiser_keeps_only_what_the_failure_needs() {
        let needs = |case: &Case| {
            case.faults.contains(&17)
                && case.faults.contains(&99)
                && case.operations >= 100
                && case.clients >= 2
        };
        let smallest = minimised(5_000, &needs);
        assert!(needs(&smallest), "{smallest:?}");
        assert_eq!(smallest.faults, [17, 99]);
        assert!(smallest.operations < 112, "{smallest:?}");
        assert_eq!((smallest.clients, smallest.keys, smallest.shards, smallest.nodes), (2, 1, 1, 3));
    }

    #[test]
    fn unconditional_failure_shrinks_to_no_faults() {
        let smallest = minimised(5_000, &|_| true);
        assert_eq!((smallest.faults.len(), smallest.operations), (0, 1));
    }

    #[test]
    fn minimiser_stops_at_its_run_limit() {
        let mut runs = 0;
        minimise(original(), Case::smaller_cases, 50, 2, &mut |cases| {
            runs += cases.len();
            None
        });
        assert!((50..=51).contains(&runs), "{runs}");
    }
}
