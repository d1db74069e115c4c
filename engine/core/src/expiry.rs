//! `Expiry` implements TTLs on the placement driver, which is the meta shard's leader. Rows have no timestamps, so
//! it maps versions to times instead.
//!
//! About twelve times per TTL, a *survey* asks each shard under a rule for the version of its last write. If that
//! has risen, it becomes a *mark*: a span, a version, and a time that was taken afterwards. Every row up to that
//! version was written before that time. When a mark is one TTL old, a *sweep* deletes the rows in its span that
//! still have such a version.
//!
//! For example, under a TTL of 60 s, a row is written with version 870 at second 98. The next survey finds version
//! 900, and saves the mark (900, second 101). At second 161 on the same clock, the row is deleted. If the row had
//! been written again in the meantime, its version would be above 900, and it would stay.
//!
//! Times come from a logical clock that is stored in the meta shard. While there are marks, a periodic write, the
//! *tick*, advances the clock and saves the new marks.
//!
//! The placement driver only schedules sweeps. The node that leads a shard reads and deletes its rows (`sweep.rs`),
//! one time slice per request (`leader_sweeps.rs`), so expiry scales with shards and nodes as writes do.
//!
//! The meta shard stores these rows:
//!
//! ```text
//! "ttl/rules"                                  the rules and the clock
//! "ttl/mark/" time u64, number u32, big-endian   a mark
//! ```
//!
//! Invariants:
//!
//! - The clock advances by 99 % of the monotonic time since this leader last read or set it. Neither a drift of
//!   up to 1 % nor a wrong wall clock can therefore make a row expire early.
//! - Only a committed clock value makes a mark due. A deposed leader therefore deletes only rows that were already
//!   due before their rule was removed.
//! - A mark is removed only when its whole span has been swept, when a newer due mark covers it, or with its rule.

mod leader_sweeps;
mod sweep;
mod tasks;
#[cfg(test)]
mod tests;

pub(crate) use leader_sweeps::LeaderSweeps;
pub use tasks::{ExpiryTask, Sweep};

use crate::placement::ttl::{Rule, Rules};
use bytes::Bytes;
use floe_raft::{Nanos, if_planted};
use floe_shard::archive::{decode_with_magic, encode_with_magic};
use floe_shard::transaction::Span;
use floe_shard::{Row, ShardMap, WriteBatch};
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use tasks::Survey;

pub(crate) const RULES_KEY: &[u8] = b"ttl/rules";
pub(crate) const MARKS_PREFIX: &[u8] = b"ttl/mark/";
/// The maximum number of concurrent sweeps among the shards that one node leads.
const SWEEPS_MAX: usize = 16;
/// The number of batches that a sweep has in flight while it is on time, and the maximum.
const WINDOW_MIN: usize = 2;
const WINDOW_MAX: usize = 64;
/// A tick saves new marks up to this size, and deletes up to `TICK_DELETES` old ones.
const TICK_BYTES: usize = 1 << 20;
const TICK_DELETES: usize = 16_384;
/// Rows should be late by at most a tenth of the TTL. Slightly more than ten surveys make up for the slow clock.
const SURVEYS_PER_TTL: Nanos = 12;

/// How many batches a sweep may have in flight.
///
/// A shard applies entries in order, so sweeps and writers share it in proportion to what each has in flight. A small
/// window keeps the writers' latency low. A sweep that is still running when the next mark falls due is losing ground,
/// so the window quadruples with each such period until the sweep keeps pace.
fn window(overdue_ns: Nanos, ttl_ns: Nanos) -> usize {
    let mark_period_ns = (ttl_ns / SURVEYS_PER_TTL).max(1_000_000_000);
    let doublings = (overdue_ns / mark_period_ns * 2).min((WINDOW_MAX / WINDOW_MIN).ilog2().into());
    WINDOW_MIN << doublings
}

/// A rule's id, a span, and a version.
type SurveyResult = (u64, Span, u64);

/// States that all rows of a span up to `version` were written before `time`.
struct ExpiryMark {
    /// The mark's key in the meta shard.
    row: Bytes,
    version: u64,
    time: Nanos,
    /// The time of the oldest mark that this one has replaced, from which the delay is measured.
    waits_since: Nanos,
    /// The part of the span that has not been swept yet.
    rest: Span,
    failed_at: Nanos,
}

/// The marks and the survey state of one rule in one span.
#[derive(Default)]
struct Track {
    /// Oldest first.
    marks: VecDeque<ExpiryMark>,
    /// The highest version that a survey has reported, and when to ask again.
    version: u64,
    next_survey_at: Nanos,
    /// The [`window`] for the sweep of its oldest mark.
    window: usize,
    /// The version of its newest due mark.
    due_through: u64,
}

/// Identifies a track by its rule's id and its span.
type TrackId = (u64, Span);

/// A value of the logical clock, and the local time at which the leader read or set it.
#[derive(Clone, Copy, Default)]
struct ClockReading {
    value: Nanos,
    at: Nanos,
}

/// The state of expiry in one term of the meta shard.
#[derive(Default)]
pub(crate) struct Expiry {
    /// The committed rules and clock.
    pub rules: Rules,
    /// The clock value that this leader last read or set.
    clock: ClockReading,
    tracks: BTreeMap<TrackId, Track>,
    /// The survey results that the next tick saves as marks.
    unsaved: Vec<SurveyResult>,
    /// The keys of removed marks, which the next tick deletes.
    dropped: Vec<Bytes>,
    /// When each rule next needs a survey.
    survey_at: BTreeMap<u64, Nanos>,
    surveys: BTreeMap<u64, (Nanos, Arc<Survey>)>,
    /// For each rule, since when every survey has missed a shard. That shard's rows get no marks in the meantime.
    unresponsive_since: BTreeMap<u64, Nanos>,
    /// The tracks that have a due mark, grouped by the node that leads them. The next one to sweep comes last.
    due: BTreeMap<Option<u64>, Vec<TrackId>>,
    sweeps: BTreeMap<TrackId, (Option<u64>, Arc<Sweep>)>,
    /// By how much the oldest due mark of each rule is late.
    overdue_ns: BTreeMap<u64, Nanos>,
}

impl Expiry {
    pub fn new(now: Nanos, rules: Rules, marks: Vec<Row>) -> Self {
        let mut expiry =
            Self { clock: ClockReading { value: rules.clock, at: now }, rules, ..Self::default() };
        for Row { key, value } in marks {
            match decode_with_magic(b"", &value.value) {
                Some((surveyed, time)) => expiry.add_mark(key, surveyed, time),
                None => expiry.dropped.push(key),
            }
        }
        expiry
    }

    fn add_mark(&mut self, row: Bytes, (rule, span, version): SurveyResult, time: Nanos) {
        let track = self.tracks.entry((rule, span.clone())).or_default();
        track.version = track.version.max(version);
        track.marks.push_back(ExpiryMark { row, version, time, waits_since: time, rest: span, failed_at: 0 });
    }

    fn clock_at(&self, now: Nanos) -> Nanos {
        self.clock.value + (now - self.clock.at) / 100 * 99
    }

    /// Adopts the committed rules and clock. If the rules have changed, running sweeps stop after their current
    /// slice.
    pub fn on_committed(&mut self, rules: Rules) {
        if rules.version != self.rules.version {
            self.sweeps.clear();
            self.survey_at.clear();
            self.surveys.clear();
            self.unresponsive_since.clear();
            for track in self.tracks.values_mut() {
                track.next_survey_at = 0;
            }
        }
        self.rules = rules;
    }

    /// Finds the marks that are due, and drops those that are no longer needed. Takes time linear in the number of
    /// tracks.
    pub fn review(&mut self, now: Nanos, leader_at: impl Fn(&[u8]) -> Option<u64>) {
        let ttls = BTreeMap::from_iter(self.rules.all.iter().map(|rule| (rule.id, rule.ttl_ns)));
        let mut clock = self.rules.clock;
        if_planted!(Bug::DueBeforeTick => clock = self.clock_at(now));
        let mut due = Vec::new();
        self.due.clear();
        self.overdue_ns.clear();
        self.tracks.retain(|id, Track { marks, next_survey_at, window: own_window, due_through, .. }| {
            let Some(&ttl_ns) = ttls.get(&id.0) else {
                self.dropped.extend(marks.drain(..).map(|mark| mark.row));
                return false;
            };
            let is_due = |mark: &&ExpiryMark| clock.saturating_sub(mark.time) >= ttl_ns;
            let is_being_swept = self.sweeps.contains_key(id);
            // A newer due mark covers all rows of an older one, so only the newest needs a sweep. The marks of a
            // running sweep stay, because its result refers to the first one.
            while !is_being_swept
                && marks.get(1).filter(is_due).is_some()
                && let Some(covered) = marks.pop_front()
            {
                marks[0].waits_since = covered.waits_since;
                marks[0].failed_at = covered.failed_at;
                self.dropped.push(covered.row);
            }
            if let Some(oldest) = marks.front().filter(is_due) {
                let overdue_ns = clock - oldest.waits_since - ttl_ns;
                let rule_overdue_ns = self.overdue_ns.entry(id.0).or_default();
                *rule_overdue_ns = overdue_ns.max(*rule_overdue_ns);
                *own_window = window(overdue_ns, ttl_ns);
                *due_through = marks.iter().take_while(is_due).last().unwrap_or(oldest).version;
                // A track whose sweep has failed goes behind the others. Otherwise a few stuck shards could occupy
                // all sweeps of their node.
                if !is_being_swept {
                    due.push((std::cmp::Reverse(oldest.failed_at), overdue_ns, id.clone()));
                }
            }
            // A track without marks is kept for a while, because it remembers the last version and so avoids
            // needless marks. It is dropped once it is no longer surveyed, for example after a split.
            !marks.is_empty() || now < next_survey_at.saturating_add(ttl_ns.saturating_mul(4))
        });
        due.sort_unstable();
        for (.., id) in due {
            self.due.entry(leader_at(id.1.start())).or_default().push(id);
        }
    }

    /// By how much a rule's rows are late, because a shard cannot be swept or does not respond.
    pub fn overdue_ns(&self, now: Nanos, rule: &Rule) -> Nanos {
        let unresponsive_ns = self.unresponsive_since.get(&rule.id).map_or(0, |since| now - since);
        unresponsive_ns.max(self.overdue_ns.get(&rule.id).copied().unwrap_or(0))
    }

    /// Proposes a tick if there are marks. `write` proposes the batch, and returns whether it has entered the log.
    pub fn maybe_tick(&mut self, now: Nanos, write: impl FnOnce(&mut WriteBatch) -> bool) {
        let has_changes = !self.unsaved.is_empty() || !self.dropped.is_empty();
        if !has_changes && self.tracks.values().all(|track| track.marks.is_empty()) {
            return;
        }

        let clock = self.clock_at(now);
        let mut batch = WriteBatch::new();
        let mut rows = Vec::new();
        let mut bytes = 0;
        // New marks get the clock value of this tick, which is later than their survey, so they never understate
        // when their rows were written.
        let mut time = clock;
        if_planted!(Bug::MarkStampedEarly => time = self.rules.clock);
        for (surveyed, number) in self.unsaved.iter().zip(0_u32..) {
            let row = Bytes::from([MARKS_PREFIX, &clock.to_be_bytes(), &number.to_be_bytes()].concat());
            let value = encode_with_magic(b"", &(surveyed.clone(), time));
            bytes += value.len();
            batch.put(row.clone(), value);
            rows.push(row);
            if bytes > TICK_BYTES {
                break;
            }
        }

        let kept = self.dropped.len().saturating_sub(TICK_DELETES);
        for row in &self.dropped[kept..] {
            batch.delete(row.clone());
        }
        batch.put(RULES_KEY, Rules { clock, ..self.rules.clone() }.encode());
        if write(&mut batch) {
            self.clock = ClockReading { value: clock, at: now };
            self.dropped.truncate(kept);
            let saved = Vec::from_iter(self.unsaved.drain(..rows.len()));
            for (row, surveyed) in rows.into_iter().zip(saved) {
                self.add_mark(row, surveyed, time);
            }
        }
    }

    /// Starts a survey of the shards that are due. A shard that does not respond is asked again on the next call.
    pub fn survey(&mut self, now: Nanos, map: &ShardMap, mut start: impl FnMut(ExpiryTask)) {
        for Rule { id, span, ttl_ns } in &self.rules.all {
            if self.survey_at.get(id).is_some_and(|at| now < *at) {
                continue;
            }
            let mut next_at = Nanos::MAX;
            let mut shards = Vec::new();
            for shard in map.covering(&span.to_range()) {
                let Some(own) = span.clip(&shard.range).map(Span::from) else { continue };
                let next_survey_at =
                    self.tracks.get(&(*id, own.clone())).map_or(0, |track| track.next_survey_at);
                if next_survey_at <= now {
                    shards.push((shard.route(), own));
                }
                next_at = next_at.min(next_survey_at);
            }
            self.survey_at.insert(*id, next_at);
            if !shards.is_empty() && !self.surveys.contains_key(id) {
                let survey = Arc::new(Survey { shards, found: OnceLock::new() });
                self.surveys.insert(*id, (now + ttl_ns / SURVEYS_PER_TTL, survey.clone()));
                start(ExpiryTask::Survey(survey));
            }
        }
    }

    /// Collects the results of surveys and sweeps, and starts the next sweeps. Returns the number of rows deleted.
    pub fn poll_tasks(&mut self, now: Nanos, start: impl FnMut(ExpiryTask)) -> u64 {
        self.collect_surveys(now);
        let deleted = self.collect_sweeps(now);
        self.start_sweeps(start);
        deleted
    }

    /// Queues the versions that the finished surveys have found, for the next tick to save as marks.
    fn collect_surveys(&mut self, now: Nanos) {
        // A task that was dropped counts as failed, and is started again.
        let is_over = |survey: &Arc<Survey>| survey.found.get().is_some() || Arc::strong_count(survey) == 1;
        for (rule, (next_survey_at, survey)) in self.surveys.extract_if(.., |_, (_, survey)| is_over(survey))
        {
            let found = survey.found.get().map_or(&[][..], Vec::as_slice);
            debug_assert!(!survey.shards.is_empty(), "rule {rule} has a survey of no shards");
            if found.len() == survey.shards.len() {
                self.unresponsive_since.remove(&rule);
            } else {
                self.unresponsive_since.entry(rule).or_insert(now);
            }
            for (span, version) in found {
                let track = self.tracks.entry((rule, span.clone())).or_default();
                if *version > track.version {
                    self.unsaved.push((rule, span.clone(), *version));
                    track.version = *version;
                }
                track.next_survey_at = next_survey_at;
            }
        }
    }

    /// Updates the marks of finished sweeps, and the limits of running ones. Returns the number of rows deleted.
    fn collect_sweeps(&mut self, now: Nanos) -> u64 {
        let mut deleted = 0;
        self.sweeps.retain(|id, (_, sweep)| {
            // A task sets `rest` before it ends, so in this order a finished task is never mistaken for a dropped one.
            let has_task = Arc::weak_count(sweep) > 0;
            let result = sweep.rest.get();
            deleted += sweep.deleted.swap(0, Relaxed);
            let Track { marks, window, due_through, .. } =
                self.tracks.get_mut(id).expect("a track outlives its sweep");
            debug_assert!(!marks.is_empty(), "{id:?} has lost the mark that its sweep refers to");
            sweep.through.store(*due_through, Relaxed);
            sweep.window.store(*window, Relaxed);
            let Some(rest) = result else { return has_task };

            // The mark is removed only when its whole span has been swept.
            let mut unswept = rest.as_ref();
            if_planted!(Bug::MarkDroppedEarly if unswept.is_some() => unswept = None);
            if let Some(unswept) = unswept {
                marks[0].rest = unswept.clone();
                marks[0].failed_at = now;
            } else if let Some(mark) = marks.pop_front() {
                self.dropped.push(mark.row);
            }
            false
        });
        deleted
    }

    fn start_sweeps(&mut self, mut start: impl FnMut(ExpiryTask)) {
        let mut running = BTreeMap::<Option<u64>, usize>::new();
        for (node, _) in self.sweeps.values() {
            *running.entry(*node).or_default() += 1;
        }
        for (&node, due) in &mut self.due {
            for _ in running.get(&node).copied().unwrap_or(0)..SWEEPS_MAX {
                let Some(id) = due.pop() else { break };
                debug_assert!(!self.sweeps.contains_key(&id), "{id:?} is already being swept");
                let track = &self.tracks[&id];
                let sweep = Arc::new(Sweep::new(track.due_through, track.window));
                start(ExpiryTask::Sweep(track.marks[0].rest.clone(), Arc::downgrade(&sweep)));
                self.sweeps.insert(id, (node, sweep));
            }
        }
    }
}
