//! `Expiry`: how the meta shard's leader lets rows expire, although no row has a time.
//!
//! Each tenth of a TTL it asks the shards for the version of their last write. If that has risen it becomes a *mark*: a
//! span, a version, and a time that was taken afterwards. While there are marks, one batch per interval, the *tick*,
//! advances a clock and saves the new ones. When a mark is a TTL old, a *sweep* deletes its rows up to its version.
//!
//! The placement driver only schedules sweeps. The node that leads a shard reads and deletes its rows (`sweep.rs`), one
//! slice per request (`leader_sweeps.rs`), so expiry scales with shards and nodes as writing does.
//!
//! ```text
//! "ttl/rules"                                  the rules and the clock
//! "ttl/mark/" time u64, number u32, big-endian   a mark
//! ```
//!
//! Invariants:
//! - The clock advances by 99 % of the time since this leader has read or set it. So no wall clock makes a row early.
//! - Only a committed clock makes a mark due. So a deposed leader deletes only what was due before its rule was
//!   removed.
//! - A mark goes only when all its span is swept, when a newer due mark covers it, or with its rule.

mod leader_sweeps;
mod sweep;
mod tasks;
#[cfg(test)]
mod tests;

pub(crate) use leader_sweeps::LeaderSweeps;
pub use tasks::{ExpiryTask, Sweeper};

use crate::placement::ttl::{Rule, Rules};
use bytes::Bytes;
use floe_raft::{Bug, Nanos};
use floe_shard::archive::{pack_behind, unpack_behind};
use floe_shard::transaction::Span;
use floe_shard::{Row, ShardMap, WriteBatch};
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use tasks::{Survey, Sweep};

pub(crate) const RULES_KEY: &[u8] = b"ttl/rules";
pub(crate) const MARKS_PREFIX: &[u8] = b"ttl/mark/";
/// Sweeps at a time, of the shards that one node leads.
const SWEEPS_MAX: usize = 16;
/// The same while the placement driver does all sweeps itself, and so holds their pages in its own memory.
const DRIVER_SWEEPS_MAX: usize = 2;
/// How many batches a sweep has in flight while it is on time, and at most.
const WINDOW_MIN: usize = 2;
const WINDOW_MAX: usize = 64;
/// A tick saves no further mark beyond this, and deletes so many.
const TICK_BYTES: usize = 1 << 20;
const TICK_DELETES: usize = 16_384;
/// A little more than ten per TTL make up for the slow clock.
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
type Finding = (u64, Span, u64);

struct Mark {
    row: Bytes,
    version: u64,
    time: Nanos,
    /// The time of the oldest mark that it has replaced.
    waits_since: Nanos,
    /// What is left to sweep.
    rest: Span,
    failed_at: Nanos,
}

/// What is known of one rule in one span.
#[derive(Default)]
struct Track {
    /// The oldest comes first.
    marks: VecDeque<Mark>,
    /// The newest version that was heard of, and when to ask again.
    version: u64,
    ask_at: Nanos,
    /// The [`window`] for the sweep of its oldest mark.
    window: usize,
    /// The version of its newest due mark.
    due_through: u64,
}

/// The state of expiry in one term of the meta shard.
#[derive(Default)]
pub(crate) struct Expiry {
    /// As they are committed.
    pub rules: Rules,
    /// The clock as this leader has read or set it last, and when that was.
    clock: (Nanos, Nanos),
    tracks: BTreeMap<(u64, Span), Track>,
    unsaved: Vec<Finding>,
    /// The rows of marks that are gone.
    dropped: Vec<Bytes>,
    /// By rule.
    survey_at: BTreeMap<u64, Nanos>,
    surveys: BTreeMap<u64, (Nanos, Arc<Survey>)>,
    /// Since when each survey of a rule has missed a shard. Its rows get no mark meanwhile.
    unheard_since: BTreeMap<u64, Nanos>,
    /// Tracks with a due mark, by the node that leads. The next one comes last.
    due: BTreeMap<Option<u64>, Vec<(u64, Span)>>,
    sweeps: BTreeMap<(u64, Span), (Option<u64>, Arc<Sweep>)>,
    /// By rule.
    overdue_ns: BTreeMap<u64, Nanos>,
}

impl Expiry {
    pub fn new(now: Nanos, rules: Rules, marks: Vec<Row>) -> Self {
        let mut expiry = Self { clock: (rules.clock, now), rules, ..Self::default() };
        for Row { key, value } in marks {
            match unpack_behind(b"", &value.value) {
                Some((finding, time)) => expiry.add_mark(key, finding, time),
                None => expiry.dropped.push(key),
            }
        }
        expiry
    }

    fn add_mark(&mut self, row: Bytes, (rule, span, version): Finding, time: Nanos) {
        let track = self.tracks.entry((rule, span.clone())).or_default();
        track.version = track.version.max(version);
        track.marks.push_back(Mark { row, version, time, waits_since: time, rest: span, failed_at: 0 });
    }

    fn clock_at(&self, now: Nanos) -> Nanos {
        self.clock.0 + (now - self.clock.1) / 100 * 99
    }

    /// Takes the committed row. Sweeps under other rules end with their current slice.
    pub fn on_committed(&mut self, rules: Rules) {
        if rules.version != self.rules.version {
            (self.sweeps, self.survey_at, self.surveys, self.unheard_since) = Default::default();
            self.tracks.values_mut().for_each(|track| track.ask_at = 0);
        }
        self.rules = rules;
    }

    /// Finds the marks that are due, and drops those that aren't needed. O(tracks).
    pub fn review(&mut self, now: Nanos, leader_at: impl Fn(&[u8]) -> Option<u64>) {
        let ttls = BTreeMap::from_iter(self.rules.all.iter().map(|rule| (rule.id, rule.ttl_ns)));
        let clock = if Bug::DueBeforeTick.is_planted() { self.clock_at(now) } else { self.rules.clock };
        let mut due = Vec::new();
        (self.due, self.overdue_ns) = Default::default();
        self.tracks.retain(|id, Track { marks, ask_at, window: own_window, due_through, .. }| {
            let Some(&ttl_ns) = ttls.get(&id.0) else {
                self.dropped.extend(marks.drain(..).map(|mark| mark.row));
                return false;
            };
            let (is_due, is_swept) =
                (|mark: &&Mark| clock.saturating_sub(mark.time) >= ttl_ns, self.sweeps.contains_key(id));
            while !is_swept
                && marks.get(1).filter(is_due).is_some()
                && let Some(covered) = marks.pop_front()
            {
                (marks[0].waits_since, marks[0].failed_at) = (covered.waits_since, covered.failed_at);
                self.dropped.push(covered.row);
            }
            if let Some(oldest) = marks.front().filter(is_due) {
                let (overdue_ns, most) =
                    (clock - oldest.waits_since - ttl_ns, self.overdue_ns.entry(id.0).or_default());
                *most = overdue_ns.max(*most);
                *own_window = window(overdue_ns, ttl_ns);
                *due_through = marks.iter().take_while(is_due).last().unwrap_or(oldest).version;
                // One that has failed goes behind the others, or two stuck shards would hold up their whole node.
                due.extend(
                    (!is_swept).then(|| (std::cmp::Reverse(oldest.failed_at), overdue_ns, id.clone())),
                );
            }
            !marks.is_empty() || now < ask_at.saturating_add(ttl_ns.saturating_mul(4))
        });
        due.sort_unstable();
        due.into_iter().for_each(|(.., id)| self.due.entry(leader_at(id.1.start())).or_default().push(id));
    }

    /// By how much the rows of a rule are late, because a shard can't be swept or doesn't answer.
    pub fn overdue_ns(&self, now: Nanos, rule: &Rule) -> Nanos {
        let unheard_ns = self.unheard_since.get(&rule.id).map_or(0, |since| now - since);
        unheard_ns.max(self.overdue_ns.get(&rule.id).copied().unwrap_or(0))
    }

    /// Has `write` propose a tick, if there are marks. It says whether the batch has entered the log.
    pub fn maybe_tick(&mut self, now: Nanos, write: impl FnOnce(&mut WriteBatch) -> bool) {
        if self.unsaved.len() + self.dropped.len() == 0 && self.tracks.values().all(|it| it.marks.is_empty())
        {
            return;
        }
        let (clock, mut batch, mut rows, mut bytes) = (self.clock_at(now), WriteBatch::new(), Vec::new(), 0);
        let time = if Bug::MarkStampedEarly.is_planted() { self.rules.clock } else { clock };
        for (finding, number) in self.unsaved.iter().zip(0_u32..) {
            let row = Bytes::from([MARKS_PREFIX, &clock.to_be_bytes(), &number.to_be_bytes()].concat());
            let value = pack_behind(b"", &(finding.clone(), time));
            bytes += value.len();
            batch.put(row.clone(), value);
            rows.push(row);
            if bytes > TICK_BYTES {
                break;
            }
        }
        let kept = self.dropped.len().saturating_sub(TICK_DELETES);
        self.dropped[kept..].iter().for_each(|row| _ = batch.delete(row.clone()));
        if write(batch.put(RULES_KEY, Rules { clock, ..self.rules.clone() }.encode())) {
            self.clock = (clock, now);
            self.dropped.truncate(kept);
            let saved = Vec::from_iter(self.unsaved.drain(..rows.len()));
            rows.into_iter().zip(saved).for_each(|(row, finding)| self.add_mark(row, finding, time));
        }
    }

    /// Asks the shards whose time has come. One that doesn't answer is asked again with the next call.
    pub fn survey(&mut self, now: Nanos, map: &ShardMap, mut start: impl FnMut(ExpiryTask)) {
        for Rule { id, span, ttl_ns } in &self.rules.all {
            if self.survey_at.get(id).is_some_and(|at| now < *at) {
                continue;
            }
            let (mut next_at, mut shards) = (Nanos::MAX, Vec::new());
            for shard in map.covering(&span.to_range()) {
                let Some(own) = span.clip(&shard.range).map(Span::from) else { continue };
                let ask_at = self.tracks.get(&(*id, own.clone())).map_or(0, |track| track.ask_at);
                shards.extend((ask_at <= now).then(|| (shard.route(), own)));
                next_at = next_at.min(ask_at);
            }
            self.survey_at.insert(*id, next_at);
            if !shards.is_empty() && !self.surveys.contains_key(id) {
                let survey = Arc::new(Survey { shards, found: OnceLock::new() });
                self.surveys.insert(*id, (now + ttl_ns / SURVEYS_PER_TTL, survey.clone()));
                start(ExpiryTask::Survey(survey));
            }
        }
    }

    /// Takes in what tasks have brought, and begins the next sweeps. Returns how many rows were deleted.
    pub fn follow_tasks(&mut self, now: Nanos, sweeper: Sweeper, start: impl FnMut(ExpiryTask)) -> u64 {
        // A task that was dropped has failed, and is begun again.
        let is_over = |survey: &Arc<Survey>| survey.found.get().is_some() || Arc::strong_count(survey) == 1;
        for (rule, (ask_at, survey)) in self.surveys.extract_if(.., |_, (_, it)| is_over(it)) {
            match survey.found.get().is_some_and(|found| found.len() == survey.shards.len()) {
                true => _ = self.unheard_since.remove(&rule),
                false => _ = self.unheard_since.entry(rule).or_insert(now),
            }
            for (span, version) in survey.found.get().into_iter().flatten() {
                let track = self.tracks.entry((rule, span.clone())).or_default();
                self.unsaved.extend((*version > track.version).then(|| (rule, span.clone(), *version)));
                (track.version, track.ask_at) = (track.version.max(*version), ask_at);
            }
        }
        let mut deleted = 0;
        self.sweeps.retain(|id, (_, sweep)| {
            let (has_task, rest) = (Arc::weak_count(sweep) > 0, sweep.rest.get());
            deleted += sweep.deleted.swap(0, Relaxed);
            let Track { marks, window, due_through, .. } =
                self.tracks.get_mut(id).expect("a track stays while it is swept");
            sweep.through.store(*due_through, Relaxed);
            sweep.window.store(*window, Relaxed);
            match rest {
                Some(Some(rest)) if !Bug::MarkDroppedEarly.is_planted() => {
                    (marks[0].rest, marks[0].failed_at) = (rest.clone(), now)
                }
                Some(_) => self.dropped.extend(marks.pop_front().map(|mark| mark.row)),
                None => {}
            }
            rest.is_none() && has_task
        });
        self.start_sweeps(sweeper, start);
        deleted
    }

    fn start_sweeps(&mut self, sweeper: Sweeper, mut start: impl FnMut(ExpiryTask)) {
        let sweeps_max = match sweeper {
            Sweeper::PlacementDriver => DRIVER_SWEEPS_MAX,
            Sweeper::Leader => SWEEPS_MAX,
        };
        let mut running = BTreeMap::<Option<u64>, usize>::new();
        for (node, _) in self.sweeps.values() {
            *running.entry(*node).or_default() += 1;
        }
        for (&node, due) in &mut self.due {
            for _ in running.get(&node).copied().unwrap_or(0)..sweeps_max {
                let Some(id) = due.pop() else { break };
                let track = &self.tracks[&id];
                let sweep = Arc::new(Sweep::new(track.due_through, track.window));
                start(ExpiryTask::Sweep(track.marks[0].rest.clone(), sweeper, Arc::downgrade(&sweep)));
                self.sweeps.insert(id, (node, sweep));
            }
        }
    }
}
