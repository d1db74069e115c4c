//! Which trials are made in the given time, and which settings win.
//!
//! 1. The sweep tries each change alone. Trials of the defaults in between show the noise.
//! 2. The best changes are tried together.
//! 3. The best of many trials is partly luck. So it meets the defaults in a duel of new trials, in turns. It is
//!    recommended only if it wins them by more than their noise.

use super::knobs::Assignment;
use crate::error::BenchError;
use crate::report::change::Change;
use clap::ValueEnum;
use serde::Serialize;

/// The defaults are measured before every so many changes.
const DEFAULTS_EVERY: usize = 4;
/// The best two changes are tried together, then the best three, up to so many.
const COMBINED_MAX: usize = 4;
/// Whose turn it is in the duel; true is the challenger's. A steady drift of the machine favours neither side.
const DUEL: [bool; 8] = [false, true, true, false, true, false, false, true];
/// Time is divided into slots. The warm-up and each trial of the duel get so many, other trials one.
const LONG: usize = 2;
/// No trial is shorter; changes are left out instead.
const SECONDS_MIN: f64 = 0.2;

/// Measures the defaults with these changes for so many seconds.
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

/// What a trial showed.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Figures {
    /// The throughput; above 0.
    pub ops_per_second: f64,
    /// The 99th percentile of latency; above 0.
    pub p99_us: f64,
    /// Elections and unknown outcomes.
    pub troubles: u64,
    /// The trial's whole time, with its verification.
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
    /// The trial's figures.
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
    /// The trials of the duel; none without a challenger.
    pub duel: Vec<Trial>,
    /// The challenger if it has won; else no change.
    pub recommended: Vec<Assignment>,
}

/// How a figure of the trials with `changes` differs from that of the trials of the defaults.
pub fn effect(trials: &[Trial], changes: &[Assignment], figure: impl Fn(&Figures) -> f64) -> Change {
    let [before, after] = [&[], changes].map(|side| with(trials, side).map(&figure).collect::<Vec<_>>());
    Change::between(&before, &after)
}

/// Like [`effect`], but against the two trials of the defaults around the trial, because machines drift. The noise is
/// still that of all trials of the defaults.
pub fn effect_nearby(sweep: &[Trial], changes: &[Assignment], figure: impl Fn(&Figures) -> f64) -> Change {
    let (earlier, later) = sweep.split_at(sweep.iter().take_while(|trial| trial.changes != changes).count());
    let around = with(earlier, &[]).last().into_iter().chain(with(later, &[]).next());
    let (around, overall): (Vec<_>, _) = (around.map(&figure).collect(), effect(sweep, changes, &figure));
    Change { noise: overall.noise, ..Change::between(&around, &[overall.after]) }
}

/// A trial's score as a multiple of that of the defaults around it.
pub fn merit(sweep: &[Trial], trial: &Trial, goal: Goal) -> f64 {
    let change = effect_nearby(sweep, &trial.changes, |figures| figures.score(goal));
    change.after / change.before
}

/// The figures of the trials that had exactly these changes.
pub fn with<'a>(trials: &'a [Trial], changes: &'a [Assignment]) -> impl Iterator<Item = &'a Figures> {
    trials.iter().filter(move |trial| trial.changes == changes).map(|trial| &trial.figures)
}

/// Divides the time that is left among the trials that are left.
struct Budget<'a, 'b> {
    measure: &'a mut Measure<'b>,
    seconds: f64,
    slots: usize,
    /// How much longer than its load the last trial took.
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

/// Searches for `seconds`. The first change and the duel are measured even if that takes longer.
pub fn run(
    goal: Goal,
    candidates: &[Assignment],
    seconds: f64,
    measure: &mut Measure<'_>,
) -> Result<Found, BenchError> {
    let of_sweep = candidates.len() + candidates.len().div_ceil(DEFAULTS_EVERY) + COMBINED_MAX;
    let mut budget = Budget { measure, seconds, slots: of_sweep + LONG * (1 + DUEL.len()), overhead: 0.0 };
    // A new cluster has nothing to flush yet, so its first trial doesn't count.
    budget.trial(&[], LONG)?;
    let (mut sweep, mut untried) = (Vec::new(), Vec::new());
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

/// The trials that beat the defaults without any trouble, the best one first.
fn ranked(sweep: &[Trial], goal: Goal) -> Vec<&Trial> {
    let mut trials: Vec<_> = sweep.iter().filter(|trial| !trial.changes.is_empty()).collect();
    trials.retain(|trial| trial.figures.troubles == 0 && merit(sweep, trial, goal) > 1.0);
    trials.sort_by(|a, b| merit(sweep, b, goal).total_cmp(&merit(sweep, a, goal)));
    trials
}

/// The best value of each knob that gained, the best knob first.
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

    /// Searches on a made-up machine with 4 % of noise. Returns the time spent as well.
    fn search(goal: Goal, candidates: &[Assignment], seconds: f64) -> (Found, f64) {
        let (mut count, mut spent, mut luck) = (0, 0.0, 3.0);
        let found = run(goal, candidates, seconds, &mut |changes, seconds| {
            (count, spent) = (count + 1, spent + seconds + 0.1);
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
        let (early, late) = (&CANDIDATES[..1], &CANDIDATES[1..2]);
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
