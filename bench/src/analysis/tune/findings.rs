//! Presents the results of a search: the Pareto front, the effect of each setting, and the final comparison (the
//! *duel*).
//!
//! The Pareto front consists of the trials that no other trial beats in both throughput and p99 latency.

use super::knobs::describe;
use super::search::{Found, Trial, effect, effect_nearby, merit, with};
use crate::common::text::{micros, table_row, whole};
use crate::report::plot;

/// The width of the text plot, in characters.
const COLUMNS: usize = 64;
/// The height of the text plot, in lines.
const ROWS: usize = 14;

fn dot(trial: &Trial) -> (f64, f64) {
    (trial.figures.ops_per_second, trial.figures.p99_us)
}

/// Returns the Pareto front, ordered from the highest throughput to the lowest p99.
fn front(trials: &[Trial]) -> Vec<&Trial> {
    let mut front: Vec<_> = trials.iter().collect();
    front.sort_by(|a, b| dot(b).0.total_cmp(&dot(a).0).then(dot(a).1.total_cmp(&dot(b).1)));
    front.dedup_by(|slower, kept| slower.figures.p99_us >= kept.figures.p99_us);
    front
}

/// Returns the points of all trials, of the trials with default settings, and of the Pareto front.
fn dots(found: &Found) -> [Vec<(f64, f64)>; 3] {
    let defaults = found.sweep.iter().filter(|trial| trial.changes.is_empty());
    [
        found.sweep.iter().map(dot).collect(),
        defaults.map(dot).collect(),
        front(&found.sweep).into_iter().map(dot).collect(),
    ]
}

/// Draws the trials for the HTML page.
pub fn plot_as_svg(found: &Found) -> String {
    let [all, defaults, front] = dots(found);
    plot::front(&all, &defaults, &front)
}

/// Draws the trials for the terminal.
pub fn plot_as_text(found: &Found) -> String {
    let [all, defaults, front] = dots(found);
    let rates = plot::span(all.iter().map(|at| at.0));
    let times = plot::span(all.iter().map(|at| at.1));
    let mut grid = [[' '; COLUMNS]; ROWS];
    let numbered = front.iter().zip(('1'..='9').chain(std::iter::repeat('*')));
    let marks = all.iter().map(|at| (at, '.')).chain(defaults.iter().map(|at| (at, 'x'))).chain(numbered);
    for ((rate, time), mark) in marks {
        let column = COLUMNS as f64 * (rate - rates.start) / (rates.end - rates.start);
        let row = ROWS as f64 * (times.end / time).ln() / (times.end / times.start).ln();
        grid[row as usize][column as usize] = mark;
    }
    let mut labels = [const { String::new() }; ROWS];
    labels[0] = micros(times.end);
    labels[ROWS - 1] = micros(times.start);
    let mut text =
        String::from("p99 (logarithmic) against throughput: x = defaults, digits = Pareto front\n");
    for (label, line) in labels.iter().zip(grid) {
        text += &format!("{label:>10} |{}\n", String::from_iter(line).trim_end());
    }
    let low = whole(rates.start);
    let high = whole(rates.end);
    let half = COLUMNS / 2;
    text + &format!("{0:10} +{0:-<COLUMNS$}\n{0:12}{low:<half$}{high:>half$} ops/s\n", "")
}

/// Formats the tables and the recommendation.
pub fn text(found: &Found) -> String {
    let mut text = format!("front{:>12}{:>12}  settings\n", "ops/s", "p99");
    for (number, Trial { changes, figures }) in (1..).zip(front(&found.sweep)) {
        let rate = whole(figures.ops_per_second);
        let p99 = micros(figures.p99_us);
        text += &format!("{number:>5}{rate:>12}{p99:>12}  {}\n", describe(changes));
    }
    format!("{text}\n{}\n{}Recommended: {}\n", knobs(found), duel(found), describe(&found.recommended))
}

/// Formats a table that compares each individual change with the defaults, best first.
fn knobs(found: &Found) -> String {
    let Found { sweep, goal, untried, .. } = found;
    let mut alone: Vec<_> = sweep.iter().filter(|trial| trial.changes.len() == 1).collect();
    alone.sort_by(|a, b| merit(sweep, b, *goal).total_cmp(&merit(sweep, a, *goal)));
    let mut text =
        format!("{:<34}{:>10}{:>10}  did it matter for the goal?\n", "one trial of each", "ops/s", "p99");
    for Trial { changes, figures } in alone {
        let gain = effect_nearby(sweep, changes, |figures| figures.score(*goal));
        let verdict = match gain.noise {
            _ if figures.troubles > 0 => "ruled out: elections or unknown outcomes",
            None => "too few trials to tell",
            Some(noise) if !gain.exceeds(noise) => "within noise",
            Some(_) if gain.after > gain.before => "yes: better",
            Some(_) => "yes: worse",
        };
        let rate = effect_nearby(sweep, changes, |figures| figures.ops_per_second).percent();
        let p99 = effect_nearby(sweep, changes, |figures| figures.p99_us).percent();
        text += &format!("{:<34}{rate:>10}{p99:>10}  {verdict}\n", describe(changes));
    }
    if !untried.is_empty() {
        text += &format!("Ran out of time with {} changes untested; increase --seconds.\n", untried.len());
    }
    text
}

fn duel(found: &Found) -> String {
    let Found { duel, challenger, goal, .. } = found;
    if duel.is_empty() {
        return "No change did better than the defaults.\n".into();
    }
    let rate = effect(duel, challenger, |figures| figures.ops_per_second);
    let p99 = effect(duel, challenger, |figures| figures.p99_us);
    let gain = effect(duel, challenger, |figures| figures.score(*goal));
    let troubles =
        [&[], &challenger[..]].map(|side| with(duel, side).map(|figures| figures.troubles).sum::<u64>());
    let noise = 100.0 * gain.noise.expect("a duel has enough trials");
    [
        format!("The best candidate in the sweep was {}\n", describe(challenger)),
        table_row("measured again, in turns", ["defaults", "the best", "change"]),
        table_row("ops/s", [whole(rate.before), whole(rate.after), rate.percent()]),
        table_row("p99", [micros(p99.before), micros(p99.after), p99.percent()]),
        table_row("elections and unknown", troubles),
        format!("The gain in the goal metric is {}, and the noise is {noise:.1} %.\n", gain.percent()),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::super::search::{Figures, Goal};
    use super::*;

    #[test]
    fn the_front_has_the_unbeaten_trials_and_only_clear_effects_matter() {
        let trial = |(name, ops_per_second, p99_us): (&'static str, f64, f64)| Trial {
            changes: if name.is_empty() { vec![] } else { vec![(name, "1")] },
            figures: Figures { ops_per_second, p99_us, troubles: 0, seconds: 1.0 },
        };
        let defaults = [("", 99.0, 6.0), ("", 100.0, 5.0), ("", 101.0, 9.0)];
        let changes = [("a", 50.0, 2.0), ("b", 102.0, 9.0), ("c", 150.0, 8.0)];
        let sweep: Vec<_> = defaults.into_iter().chain(changes).map(trial).collect();
        let found = Found {
            goal: Goal::Throughput,
            sweep,
            untried: vec![],
            challenger: vec![],
            duel: vec![],
            recommended: vec![],
        };
        assert_eq!(dots(&found)[2], [(150.0, 8.0), (100.0, 5.0), (50.0, 2.0)]);
        let text = knobs(&found);
        let verdicts: Vec<_> = text.lines().filter_map(|line| Some(line.rsplit_once("%  ")?.1)).collect();
        assert_eq!(verdicts, ["yes: better", "within noise", "yes: worse"]);
    }
}
