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
pub type Measure<'a> = dyn FnMut(&[Assignment], f64) -> Result<Figures, BenchError> + 'a;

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
pub struct Figures {
    /// The throughput, which is always positive.
    pub ops_per_second: f64,
    /// The p99 latency, which is always positive.
    pub p99_us: f64,
    /// The number of elections plus the number of writes with an unknown outcome.
    pub troubles: u64,
    /// The total duration of the trial, including its verification.
    pub seconds: f64,
}

impl Figures {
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
    pub figures: Figures,
}

/// The result of a search.
#[derive(Serialize)]
pub struct Found {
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
pub fn effect(trials: &[Trial], changes: &[Assignment], figure: impl Fn(&Figures) -> f64) -> Change {
    let [before, after] = [&[], changes].map(|side| with(trials, side).map(&figure).collect::<Vec<_>>());
    Change::between(&before, &after)
}

/// Like [`effect`], but the baseline is only the nearest trial of the defaults on either side, to compensate for
/// drift. The noise is still estimated from all trials of the defaults.
pub fn effect_nearby(sweep: &[Trial], changes: &[Assignment], figure: impl Fn(&Figures) -> f64) -> Change {
    let (earlier, later) = sweep.split_at(sweep.iter().take_while(|trial| trial.changes != changes).count());
    let around = with(earlier, &[]).last().into_iter().chain(with(later, &[]).next());
    let around: Vec<_> = around.map(&figure).collect();
    let overall = effect(sweep, changes, &figure);
    Change { noise: overall.noise, ..Change::between(&around, &[overall.after]) }
}

/// Returns a trial's score relative to the nearest trials of the defaults.
pub fn merit(sweep: &[Trial], trial: &Trial, goal: Goal) -> f64 {
    let change = effect_nearby(sweep, &trial.changes, |figures| figures.score(goal));
    change.after / change.before
}

/// Iterates over the results of the trials that had exactly these changes.
pub fn with<'a>(trials: &'a [Trial], changes: &'a [Assignment]) -> impl Iterator<Item = &'a Figures> {
    trials.iter().filter(move |trial| trial.changes == changes).map(|trial| &trial.figures)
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
        let figures = (self.measure)(changes, length)?;
        self.seconds -= figures.seconds;
        self.slots -= slots;
        self.overhead = figures.seconds - length;
        Ok(Trial { changes: changes.to_vec(), figures })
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
) -> Result<Found, BenchError> {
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

    let gainers = gainers(&sweep, goal);
    for count in 2..=gainers.len().min(COMBINED_MAX) {
        if budget.has_room() {
            sweep.push(budget.trial(&gainers[..count], 1)?);
        }
    }

    let challenger = ranked(&sweep, goal).first().map(|best| best.changes.clone()).unwrap_or_default();
    let mut found = Found { goal, sweep, untried, challenger, duel: Vec::new(), recommended: Vec::new() };
    if !found.challenger.is_empty() {
        duel(&mut found, &mut budget)?;
    }
    Ok(found)
}

/// Returns the trials that beat the defaults and had no elections or unknown outcomes, best first.
fn ranked(sweep: &[Trial], goal: Goal) -> Vec<&Trial> {
    let mut trials: Vec<_> = sweep.iter().filter(|trial| !trial.changes.is_empty()).collect();
    trials.retain(|trial| trial.figures.troubles == 0 && merit(sweep, trial, goal) > 1.0);
    trials.sort_by(|a, b| merit(sweep, b, goal).total_cmp(&merit(sweep, a, goal)));
    trials
}

/// Returns the best value of each setting that beat the defaults, best first.
fn gainers(sweep: &[Trial], goal: Goal) -> Vec<Assignment> {
    let mut seen = std::collections::BTreeSet::new();
    ranked(sweep, goal).iter().map(|trial| trial.changes[0]).filter(|(name, _)| seen.insert(*name)).collect()
}

fn duel(found: &mut Found, budget: &mut Budget<'_, '_>) -> Result<(), BenchError> {
    budget.slots = LONG * DUEL.len();
    for challenges in DUEL {
        found.duel.push(budget.trial(if challenges { &found.challenger } else { &[] }, LONG)?);
    }
    let gain = effect(&found.duel, &found.challenger, |figures| figures.score(found.goal));
    let troubles = |side| with(&found.duel, side).map(|figures| figures.troubles).sum::<u64>();
    let is_better = gain.after > gain.before && gain.noise.is_some_and(|noise| gain.exceeds(noise));
    if is_better && troubles(&found.challenger) <= troubles(&[]) {
        found.recommended = found.challenger.clone();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CANDIDATES: [Assignment; 5] =
        [("wide", "1"), ("deep", "1"), ("quick", "1"), ("rash", "1"), ("lucky", "1")];

    /// Runs a search on a simulated machine with 4 % noise. It also returns the time spent.
    fn search(goal: Goal, candidates: &[Assignment], seconds: f64) -> (Found, f64) {
        let mut count = 0;
        let mut spent = 0.0;
        let mut luck = 3.0;
        let found = run(goal, candidates, seconds, &mut |changes, seconds| {
            count += 1;
            spent = spent + seconds + 0.1;
            let ops_per_second = f64::from(100 + count * 3 % 5);
            let mut figures = Figures { ops_per_second, p99_us: 100.0, troubles: 0, seconds: seconds + 0.1 };
            for (name, _) in changes {
                let (rate, p99, troubles) = match *name {
                    "wide" => (1.5, 3.0, 0),
                    "deep" => (1.3, 1.1, 0),
                    "quick" => (0.8, 0.5, 0),
                    "rash" => (9.0, 0.1, 1),
                    _ => (std::mem::replace(&mut luck, 1.01), 1.0, 0),
                };
                figures.ops_per_second *= rate;
                figures.p99_us *= p99;
                figures.troubles += troubles;
            }
            Ok(figures)
        });
        (found.unwrap(), spent)
    }

    #[test]
    fn each_goal_gets_its_knobs_and_none_that_causes_elections() {
        let [wide, deep, quick, ..] = CANDIDATES;
        let recommended = |goal| search(goal, &CANDIDATES[..4], 60.0).0.recommended;
        assert_eq!(recommended(Goal::Throughput), [wide, deep]);
        assert_eq!(recommended(Goal::Latency), [quick]);
        assert_eq!(recommended(Goal::Balanced), [quick, deep]);
    }

    #[test]
    fn a_machine_that_gets_faster_does_not_favour_late_trials() {
        let early = &CANDIDATES[..1];
        let late = &CANDIDATES[1..2];
        let rates = [(&[][..], 10.0), (early, 15.0), (&[], 12.0), (late, 16.0), (&[], 30.0)];
        let sweep = rates.map(|(changes, ops_per_second)| Trial {
            changes: changes.to_vec(),
            figures: Figures { ops_per_second, p99_us: 1.0, troubles: 0, seconds: 1.0 },
        });
        assert_eq!(gainers(&sweep, Goal::Throughput), early);
    }

    #[test]
    fn a_lucky_trial_wins_the_sweep_but_not_the_duel() {
        let (found, _) = search(Goal::Throughput, &CANDIDATES[4..], 60.0);
        assert_eq!((found.challenger, found.recommended), (vec![("lucky", "1")], vec![]));
    }

    #[test]
    fn the_search_keeps_to_its_time_and_names_what_it_left_out() {
        for (seconds, is_complete) in [(60.0, true), (6.0, false)] {
            let (found, spent) = search(Goal::Throughput, &CANDIDATES, seconds);
            assert!((spent - seconds).abs() < 0.01, "{spent} of {seconds}");
            assert_eq!(found.untried.is_empty(), is_complete);
        }
    }
}
