//! Tests of how the placement driver schedules the surveys and sweeps that implement TTLs.

mod sweeps;

use super::*;
use floe_shard::KeyRange;

const TTL_NS: Nanos = 10_000_000_000;

/// Creates an `Expiry` with one rule for all keys, and one mark for version 7 at time 0.
fn expiry_with_one_mark() -> Expiry {
    let span = Span::from(KeyRange::all());
    let mut expiry = Expiry::new(0, Rules::default().with(&span, Some(TTL_NS)).unwrap(), Vec::new());
    expiry.unsaved.push((1, span, 7));
    expiry.maybe_tick(0, |_| true);
    expiry
}

/// Commits the logical clock at `clock`, and returns the sweep that starts as a result, if any. The monotonic time is
/// far past the TTL, so only the committed clock can keep the mark from being due.
fn sweep_at(expiry: &mut Expiry, clock: Nanos) -> Option<(Span, Arc<Sweep>)> {
    let mut task = None;
    expiry.on_committed(Rules { clock, ..expiry.rules.clone() });
    expiry.review(3 * TTL_NS, |_| None);
    expiry.poll_tasks(3 * TTL_NS, |started| task = Some(started));
    let ExpiryTask::Sweep(span, sweep) = task? else { panic!("a task of the wrong kind was started") };
    let sweep = sweep.upgrade()?;
    assert_eq!(sweep.through.load(Relaxed), 7);
    Some((span, sweep))
}

#[test]
fn mark_is_due_only_by_the_committed_clock() {
    let mut expiry = expiry_with_one_mark();
    assert!(sweep_at(&mut expiry, TTL_NS - 1).is_none() && sweep_at(&mut expiry, TTL_NS).is_some());
}

#[test]
fn mark_is_kept_until_its_whole_span_is_swept() {
    let mut expiry = expiry_with_one_mark();
    let rest = Span::Range("m".into(), "".into());
    for (swept, left) in [(KeyRange::all().into(), Some(rest.clone())), (rest, None)] {
        let (span, sweep) = sweep_at(&mut expiry, TTL_NS).unwrap();
        assert_eq!((span, sweep.rest.set(left), expiry.dropped.len()), (swept, Ok(()), 0));
        expiry.poll_tasks(TTL_NS, drop);
    }
    assert!(sweep_at(&mut expiry, TTL_NS).is_none() && expiry.dropped.len() == 1);
}

#[test]
fn dropped_surveys_and_sweeps_are_restarted() {
    let mut expiry = expiry_with_one_mark();
    let mut surveys = 0;
    let map = ShardMap::new(floe_shard::pre_split(&[floe_shard::NodeId(1)], 1, 1));
    for _ in 0..2 {
        assert!(sweep_at(&mut expiry, TTL_NS).is_some());
        expiry.survey(0, &map, |_| surveys += 1);
        expiry.poll_tasks(0, drop);
    }
    assert_eq!(surveys, 2);
}

#[test]
fn rule_is_overdue_while_a_shard_does_not_respond() {
    let mut expiry = expiry_with_one_mark();
    let map = ShardMap::new(floe_shard::pre_split(&[floe_shard::NodeId(1)], 1, 1));
    for (now, responses, overdue_ns) in [(10, 0, 0), (50, 0, 40), (60, 1, 0)] {
        expiry.survey(now, &map, |task| {
            let ExpiryTask::Survey(survey) = task else { panic!("a task of the wrong kind was started") };
            survey.found.set(vec![(KeyRange::all().into(), 7); responses]).unwrap();
        });
        expiry.poll_tasks(now, drop);
        assert_eq!(expiry.overdue_ns(now, &expiry.rules.all[0]), overdue_ns);
    }
}

#[test]
fn overdue_sweep_gets_a_larger_window() {
    let mut expiry = expiry_with_one_mark();
    let mut tasks = Vec::new();
    for (late_seconds, expected) in [(0, WINDOW_MIN), (1, 4 * WINDOW_MIN), (1000, WINDOW_MAX)] {
        let clock = TTL_NS + late_seconds * 1_000_000_000;
        expiry.on_committed(Rules { clock, ..expiry.rules.clone() });
        expiry.review(clock, |_| None);
        expiry.poll_tasks(clock, |task| tasks.push(task));
        let [ExpiryTask::Sweep(.., sweep)] = &tasks[..] else { panic!("there is not exactly one sweep") };
        assert_eq!(sweep.upgrade().unwrap().window.load(Relaxed), expected);
    }
}

#[test]
fn running_sweep_extends_only_to_marks_that_have_become_due() {
    let mut expiry = expiry_with_one_mark();
    for (now, version) in [(TTL_NS / 4, 8), (TTL_NS / 2, 9)] {
        expiry.unsaved.push((1, KeyRange::all().into(), version));
        expiry.maybe_tick(now, |_| true);
    }
    let mut tasks = Vec::new();
    for (clock, through) in [(TTL_NS, 7), (TTL_NS + TTL_NS / 4, 8)] {
        expiry.on_committed(Rules { clock, ..expiry.rules.clone() });
        expiry.review(clock, |_| None);
        expiry.poll_tasks(clock, |task| tasks.push(task));
        let [ExpiryTask::Sweep(.., sweep)] = &tasks[..] else { panic!("there is not exactly one sweep") };
        assert_eq!(sweep.upgrade().unwrap().through.load(Relaxed), through);
    }
}

#[test]
#[cfg(feature = "planted")]
fn planted_bugs_fail_their_tests() {
    use floe_raft::Bug;
    Bug::plant(Some(Bug::DueBeforeTick));
    assert!(std::panic::catch_unwind(mark_is_due_only_by_the_committed_clock).is_err());
    Bug::plant(Some(Bug::MarkDroppedEarly));
    assert!(std::panic::catch_unwind(mark_is_kept_until_its_whole_span_is_swept).is_err());
}
