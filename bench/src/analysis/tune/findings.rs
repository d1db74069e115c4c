//! Presents the results of a search: the Pareto front, the effect of each setting, and the final comparison (the
//! *duel*).
//!
//! The Pareto front consists of the trials that no other trial beats in both throughput and p99 latency.

use super::knobs::describe;
use super::search::{SearchResult, Trial, effect, effect_nearby, relative_score, with};
use crate::common::text::{micros, table_row, whole};
use crate::report::plot;

/// The width of the text plot, in characters.
const COLUMNS: usize = 64;
/// The height of the text plot, in lines.
const ROWS: usize = 14;

fn point(trial: &Trial) -> (f64, f64) {
    (trial.metrics.ops_per_second, trial.metrics.p99_us)
}

/// Returns the Pareto front, ordered from the highest throughput to the lowest p99.
fn front(trials: &[Trial]) -> Vec<&Trial> {
    let mut front: Vec<_> = trials.iter().collect();
    front.sort_by(|a, b| point(b).0.total_cmp(&point(a).0).then(point(a).1.total_cmp(&point(b).1)));
    front.dedup_by(|slower, kept| slower.metrics.p99_us >= kept.metrics.p99_us);
    front
}

/// Returns the points of all trials, of the trials with default settings, and of the Pareto front.
fn points(result: &SearchResult) -> [Vec<(f64, f64)>; 3] {
    let defaults = result.sweep.iter().filter(|trial| trial.changes.is_empty());
    [
        result.sweep.iter().map(point).collect(),
        defaults.map(point).collect(),
        front(&result.sweep).into_iter().map(point).collect(),
    ]
}

/// Draws the trials for the HTML page.
pub fn plot_as_svg(result: &SearchResult) -> String {
    let [all, defaults, front] = points(result);
    plot::front(&all, &defaults, &front)
}

/// Draws the trials for the terminal.
pub fn plot_as_text(result: &SearchResult) -> String {
    let [all, defaults, front] = points(result);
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
pub fn text(result: &SearchResult) -> String {
    let mut text = format!("front{:>12}{:>12}  settings\n", "ops/s", "p99");
    for (number, Trial { changes, metrics }) in (1..).zip(front(&result.sweep)) {
        let rate = whole(metrics.ops_per_second);
        let p99 = micros(metrics.p99_us);
        text += &format!("{number:>5}{rate:>12}{p99:>12}  {}\n", describe(changes));
    }
    format!("{text}\n{}\n{}Recommended: {}\n", knobs(result), duel(result), describe(&result.recommended))
}

/// Formats a table that compares each individual change with the defaults, best first.
fn knobs(result: &SearchResult) -> String {
    let SearchResult { sweep, goal, untried, .. } = result;
    let mut alone: Vec<_> = sweep.iter().filter(|trial| trial.changes.len() == 1).collect();
    alone.sort_by(|a, b| relative_score(sweep, b, *goal).total_cmp(&relative_score(sweep, a, *goal)));
    let mut text =
        format!("{:<34}{:>10}{:>10}  effect on the goal\n", "change (one trial each)", "ops/s", "p99");
    for Trial { changes, metrics } in alone {
        let gain = effect_nearby(sweep, changes, |metrics| metrics.score(*goal));
        let verdict = match gain.noise {
            _ if metrics.troubles > 0 => "ruled out: elections or unknown outcomes",
            None => "too few trials to tell",
            Some(noise) if !gain.exceeds(noise) => "within noise",
            Some(_) if gain.after > gain.before => "better",
            Some(_) => "worse",
        };
        let rate = effect_nearby(sweep, changes, |metrics| metrics.ops_per_second).percent();
        let p99 = effect_nearby(sweep, changes, |metrics| metrics.p99_us).percent();
        text += &format!("{:<34}{rate:>10}{p99:>10}  {verdict}\n", describe(changes));
    }
    if !untried.is_empty() {
        text += &format!("Ran out of time with {} changes untested; increase --seconds.\n", untried.len());
    }
    text
}

fn duel(result: &SearchResult) -> String {
    let SearchResult { duel, challenger, goal, .. } = result;
    if duel.is_empty() {
        return "No change did better than the defaults.\n".into();
    }
    let rate = effect(duel, challenger, |metrics| metrics.ops_per_second);
    let p99 = effect(duel, challenger, |metrics| metrics.p99_us);
    let gain = effect(duel, challenger, |metrics| metrics.score(*goal));
    let troubles =
        [&[], &challenger[..]].map(|side| with(duel, side).map(|metrics| metrics.troubles).sum::<u64>());
    let noise = 100.0 * gain.noise.expect("a duel has enough trials");
    [
        format!("The best candidate in the sweep was {}\n", describe(challenger)),
        table_row("remeasured, alternating", ["defaults", "candidate", "change"]),
        table_row("ops/s", [whole(rate.before), whole(rate.after), rate.percent()]),
        table_row("p99", [micros(p99.before), micros(p99.after), p99.percent()]),
        table_row("elections + unknown writes", troubles),
        format!("The gain in the goal metric is {}, and the noise is {noise:.1} %.\n", gain.percent()),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::super::search::{Goal, TrialMetrics};
    use super::*;

    #[test]
    fn pareto_front_has_undominated_trials_and_small_effects_count_as_noise() {
        let trial = |(name, ops_per_second, p99_us): (&'static str, f64, f64)| Trial {
            changes: if name.is_empty() { vec![] } else { vec![(name, "1")] },
            metrics: TrialMetrics { ops_per_second, p99_us, troubles: 0, seconds: 1.0 },
        };
        let defaults = [("", 99.0, 6.0), ("", 100.0, 5.0), ("", 101.0, 9.0)];
        let changes = [("a", 50.0, 2.0), ("b", 102.0, 9.0), ("c", 150.0, 8.0)];
        let sweep: Vec<_> = defaults.into_iter().chain(changes).map(trial).collect();
        let result = SearchResult {
            goal: Goal::Throughput,
            sweep,
            untried: vec![],
            challenger: vec![],
            duel: vec![],
            recommended: vec![],
        };
        assert_eq!(points(&result)[2], [(150.0, 8.0), (100.0, 5.0), (50.0, 2.0)]);
        let text = knobs(&result);
        let verdicts: Vec<_> = text.lines().filter_map(|line| Some(line.rsplit_once("%  ")?.1)).collect();
        assert_eq!(verdicts, ["better", "within noise", "worse"]);
    }
}
