//! Schedules the trials within the time budget, and picks the winning settings.
//!
//! 1. The *sweep* tries each change on its own. Trials of the defaults are interleaved to measure the noise.
//! 2. The best changes are tried in combination.
//! 3. The best of many noisy trials is partly lucky. So that *challenger* is measured again in a *duel*, in which
//!    it alternates with the defaults. It is recommended only if it wins by more than the noise.
//!
//! A trial with an election or an unknown outcome cannot win.

use super::knobs::Assignment;
use crate::common::error::BenchError;
use crate::report::change::Change;
use clap::ValueEnum;
use serde::Serialize;

/// The defaults are measured again after this many changes.
const DEFAULTS_EVERY: usize = 4;
/// The best two changes are tried together, then the best three, and so on up to this number.
const COMBINED_MAX: usize = 4;
/// The order of the trials in the duel, where true means the challenger. This order cancels out a steady drift in
/// the machine's speed.
const DUEL: [bool; 8] = [false, true, true, false, true, false, false, true];
/// The time budget is divided into slots. The warm-up and each trial of the duel get this many slots, and other
/// trials get one.
const LONG: usize = 2;
/// The minimum length of a trial. If time is short, changes are skipped instead.
const SECONDS_MIN: f64 = 0.2;

/// A function that runs a trial with the given changes to the defaults, for the given number of seconds.
pub type Measure<'a> = dyn FnMut(&[Assignment], f64) -> Result<TrialMetrics, BenchError> + 'a;

/// What `tune` looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Goal {
    /// The most operations per second.
    Throughput,
    /// The lowest p99.
    Latency,
    /// The highest ratio of throughput to p99.
    Balanced,
}

/// The results of a trial.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct TrialMetrics {
    /// The throughput, which is always positive.
    pub ops_per_second: f64,
    /// The p99 latency, which is always positive.
    pub p99_us: f64,
    /// The number of elections plus the number of writes with an unknown outcome.
    pub troubles: u64,
    /// The total duration of the trial, including its verification.
    pub seconds: f64,
}

impl TrialMetrics {
    /// A higher score is better.
    pub fn score(&self, goal: Goal) -> f64 {
        match goal {
            Goal::Throughput => self.ops_per_second,
            Goal::Latency => 1.0 / self.p99_us,
            Goal::Balanced => (self.ops_per_second / self.p99_us).sqrt(),
        }
    }
}

/// One measurement.
#[derive(Clone, Debug, Serialize)]
pub struct Trial {
    /// How the settings differed from the defaults.
    pub changes: Vec<Assignment>,
    /// The trial's results.
    #[serde(flatten)]
    pub metrics: TrialMetrics,
}

/// The result of a search.
#[derive(Serialize)]
pub struct SearchResult {
    /// The goal of the search.
    pub goal: Goal,
    /// The trials before the duel.
    pub sweep: Vec<Trial>,
    /// The changes for which there was no time.
    pub untried: Vec<Assignment>,
    /// The best changes of the sweep.
    pub challenger: Vec<Assignment>,
    /// The trials of the duel. It is empty if there was no challenger.
    pub duel: Vec<Trial>,
    /// The challenger if it won the duel, and otherwise empty.
    pub recommended: Vec<Assignment>,
}

/// Compares a metric between the trials with `changes` and the trials of the defaults.
pub fn effect(trials: &[Trial], changes: &[Assignment], metric: impl Fn(&TrialMetrics) -> f64) -> Change {
    let [before, after] = [&[], changes].map(|side| with(trials, side).map(&metric).collect::<Vec<_>>());
    Change::between(&before, &after)
}

/// Like [`effect`], but the baseline is only the nearest trial of the defaults on either side, to compensate for
/// drift. The noise is still estimated from all trials of the defaults.
pub fn effect_nearby(
    sweep: &[Trial],
    changes: &[Assignment],
    metric: impl Fn(&TrialMetrics) -> f64,
) -> Change {
    let (earlier, later) = sweep.split_at(sweep.iter().take_while(|trial| trial.changes != changes).count());
    let around = with(earlier, &[]).last().into_iter().chain(with(later, &[]).next());
    let around: Vec<_> = around.map(&metric).collect();
    let overall = effect(sweep, changes, &metric);
    Change { noise: overall.noise, ..Change::between(&around, &[overall.after]) }
}

/// Returns a trial's score relative to the nearest trials of the defaults.
pub fn relative_score(sweep: &[Trial], trial: &Trial, goal: Goal) -> f64 {
    let change = effect_nearby(sweep, &trial.changes, |metrics| metrics.score(goal));
    change.after / change.before
}

/// Iterates over the results of the trials that had exactly these changes.
pub fn with<'a>(trials: &'a [Trial], changes: &'a [Assignment]) -> impl Iterator<Item = &'a TrialMetrics> {
    trials.iter().filter(move |trial| trial.changes == changes).map(|trial| &trial.metrics)
}

/// Divides the remaining time among the remaining trials.
struct Budget<'a, 'b> {
    measure: &'a mut Measure<'b>,
    seconds: f64,
    slots: usize,
    /// The seconds that the last trial took beyond its requested length.
    overhead: f64,
}

impl Budget<'_, '_> {
    fn trial(&mut self, changes: &[Assignment], slots: usize) -> Result<Trial, BenchError> {
        let length = (self.seconds * slots as f64 / self.slots as f64 - self.overhead).max(SECONDS_MIN);
        let metrics = (self.measure)(changes, length)?;
        self.seconds -= metrics.seconds;
        self.slots -= slots;
        self.overhead = metrics.seconds - length;
        Ok(Trial { changes: changes.to_vec(), metrics })
    }

    /// Whether the duel still fits after one more trial.
    fn has_room(&self) -> bool {
        self.seconds >= (LONG * DUEL.len() + 1) as f64 * (SECONDS_MIN + self.overhead)
    }
}

/// Runs the search for about `seconds`. The first change and the duel are always measured, even if that takes
/// longer.
pub fn run(
    goal: Goal,
    candidates: &[Assignment],
    seconds: f64,
    measure: &mut Measure<'_>,
) -> Result<SearchResult, BenchError> {
    let of_sweep = candidates.len() + candidates.len().div_ceil(DEFAULTS_EVERY) + COMBINED_MAX;
    let mut budget = Budget { measure, seconds, slots: of_sweep + LONG * (1 + DUEL.len()), overhead: 0.0 };

    // Discard the first trial, because a new cluster has nothing to flush yet.
    budget.trial(&[], LONG)?;
    let mut sweep = Vec::new();
    let mut untried = Vec::new();
    for (number, &change) in candidates.iter().enumerate() {
        if number > 0 && !budget.has_room() {
            untried.push(change);
            continue;
        }
        if number % DEFAULTS_EVERY == 0 {
            sweep.push(budget.trial(&[], 1)?);
        }
        sweep.push(budget.trial(&[change], 1)?);
    }
    sweep.push(budget.trial(&[], 1)?);

    let improving_changes = improving_changes(&sweep, goal);
    for count in 2..=improving_changes.len().min(COMBINED_MAX) {
        if budget.has_room() {
            sweep.push(budget.trial(&improving_changes[..count], 1)?);
        }
    }

    let challenger = ranked(&sweep, goal).first().map_or_default(|best| best.changes.clone());
    let mut result =
        SearchResult { goal, sweep, untried, challenger, duel: Vec::new(), recommended: Vec::new() };
    if !result.challenger.is_empty() {
        duel(&mut result, &mut budget)?;
    }
    Ok(result)
}

/// Returns the trials that beat the defaults and had no elections or unknown outcomes, best first.
fn ranked(sweep: &[Trial], goal: Goal) -> Vec<&Trial> {
    let mut trials: Vec<_> = sweep.iter().filter(|trial| !trial.changes.is_empty()).collect();
    trials.retain(|trial| trial.metrics.troubles == 0 && relative_score(sweep, trial, goal) > 1.0);
    trials.sort_by(|a, b| relative_score(sweep, b, goal).total_cmp(&relative_score(sweep, a, goal)));
    trials
}

/// Returns the best value of each setting that beat the defaults, best first.
fn improving_changes(sweep: &[Trial], goal: Goal) -> Vec<Assignment> {
    let mut seen = std::collections::BTreeSet::new();
    ranked(sweep, goal).iter().map(|trial| trial.changes[0]).filter(|(name, _)| seen.insert(*name)).collect()
}

fn duel(result: &mut SearchResult, budget: &mut Budget<'_, '_>) -> Result<(), BenchError> {
    budget.slots = LONG * DUEL.len();
    for challenges in DUEL {
        result.duel.push(budget.trial(if challenges { &result.challenger } else { &[] }, LONG)?);
    }
    let gain = effect(&result.duel, &result.challenger, |metrics| metrics.score(result.goal));
    let troubles = |side| with(&result.duel, side).map(|metrics| metrics.troubles).sum::<u64>();
    let is_better = gain.after > gain.before && gain.noise.is_some_and(|noise| gain.exceeds(noise));
    if is_better && troubles(&result.challenger) <= troubles(&[]) {
        result.recommended = result.challenger.clone();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CANDIDATES: [Assignment; 5] =
        [("wide", "1"), ("deep", "1"), ("quick", "1"), ("rash", "1"), ("lucky", "1")];

    /// Runs a search on a simulated machine with 4 % noise. It also returns the time spent.
    fn search(goal: Goal, candidates: &[Assignment], seconds: f64) -> (SearchResult, f64) {
        let mut count = 0;
        let mut spent = 0.0;
        let mut luck = 3.0;
        let result = run(goal, candidates, seconds, &mut |changes, seconds| {
            count += 1;
            spent = spent + seconds + 0.1;
            let ops_per_second = f64::from(100 + count * 3 % 5);
            let mut metrics =
                TrialMetrics { ops_per_second, p99_us: 100.0, troubles: 0, seconds: seconds + 0.1 };
            for (name, _) in changes {
                let (rate, p99, troubles) = match *name {
                    "wide" => (1.5, 3.0, 0),
                    "deep" => (1.3, 1.1, 0),
                    "quick" => (0.8, 0.5, 0),
                    "rash" => (9.0, 0.1, 1),
                    _ => (std::mem::replace(&mut luck, 1.01), 1.0, 0),
                };
                metrics.ops_per_second *= rate;
                metrics.p99_us *= p99;
                metrics.troubles += troubles;
            }
            Ok(metrics)
        });
        (result.unwrap(), spent)
    }

    #[test]
    fn search_recommends_best_settings_per_goal_and_none_that_causes_elections() {
        let [wide, deep, quick, ..] = CANDIDATES;
        let recommended = |goal| search(goal, &CANDIDATES[..4], 60.0).0.recommended;
        assert_eq!(recommended(Goal::Throughput), [wide, deep]);
        assert_eq!(recommended(Goal::Latency), [quick]);
        assert_eq!(recommended(Goal::Balanced), [quick, deep]);
    }

    #[test]
    fn machine_that_speeds_up_does_not_favor_late_trials() {
        let early = &CANDIDATES[..1];
        let late = &CANDIDATES[1..2];
        let rates = [(&[][..], 10.0), (early, 15.0), (&[], 12.0), (late, 16.0), (&[], 30.0)];
        let sweep = rates.map(|(changes, ops_per_second)| Trial {
            changes: changes.to_vec(),
            metrics: TrialMetrics { ops_per_second, p99_us: 1.0, troubles: 0, seconds: 1.0 },
        });
        assert_eq!(improving_changes(&sweep, Goal::Throughput), early);
    }

    #[test]
    fn lucky_trial_wins_the_sweep_but_is_not_recommended() {
        let (result, _) = search(Goal::Throughput, &CANDIDATES[4..], 60.0);
        assert_eq!((result.challenger, result.recommended), (vec![("lucky", "1")], vec![]));
    }

    #[test]
    fn search_stays_within_its_time_budget_and_lists_untried_changes() {
        for (seconds, is_complete) in [(60.0, true), (6.0, false)] {
            let (result, spent) = search(Goal::Throughput, &CANDIDATES, seconds);
            assert!((spent - seconds).abs() < 0.01, "{spent} of {seconds}");
            assert_eq!(result.untried.is_empty(), is_complete);
        }
    }
}
