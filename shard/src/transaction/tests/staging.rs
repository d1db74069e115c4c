//! The shard's side of commits in one round.

use super::lock_table::{LockTable, PreparedPart, CommitRecord, StagedInfo};
use super::*;

const NOT_DECIDED: Option<Answer> = Some(Answer::ConditionFailed { condition: 0 });
const ABORTED: Option<Answer> = Some(Answer::Refused(Refusal::Aborted));
const STAMP: Stamp = Stamp { handle: 1, number: 1, lowest_open: 1 };

/// Stages a put of `key` for a transaction whose primary key is `p`.
fn stage(number: u64, key: &'static str, stamp: Option<Stamp>) -> Request {
    let hulls = if key == "p" { vec![Span::Key("p".into()), Span::Key("z".into())] } else { Vec::new() };
    let step = TransactionStep::Stage {
        time_to_live_ms: 1000,
        primary: "p".into(),
        id: id(1, number),
        witness: key.into(),
        hulls,
        part: putting(key, 1),
    };
    write(step.encode(1, stamp))
}

impl Leader {
    fn status(&mut self, number: u64, key: &str) -> Option<Answer> {
        self.ask(LeaderRequest::Cleanup(Cleanup::CheckStatus { id: id(1, number), key: key.into() }))
    }

    fn decide(&mut self, number: u64, commits: bool) -> Option<Answer> {
        self.ask(LeaderRequest::Cleanup(Cleanup::Decide { id: id(1, number), primary: "p".into(), commits }))
    }
}

#[test]
fn a_witness_speaks_only_for_its_own_part_and_keeps_a_receipt() {
    let mut leader = Leader::new();
    assert!(is_written(leader.call(stage(1, "a", None))));
    assert_eq!([leader.status(1, "a"), leader.status(1, "b")], [NOT_DECIDED, ABORTED]);
    leader.ask(LeaderRequest::Cleanup(Cleanup::Resolve { id: id(1, 1), commits: true }));
    assert!(is_written(leader.status(1, "a")));
    assert_eq!(leader.status(1, "b"), ABORTED);
    leader.pass(2 * SECOND);
    let Recovery { kind, spans, .. } = &leader.recoveries[0];
    assert_eq!((*kind, &spans[..]), (RecoveryKind::Record, &[Span::Key("p".into())][..]));
}

#[test]
fn a_stage_that_its_status_check_has_overtaken_is_rejected() {
    let mut leader = Leader::new();
    assert_eq!([leader.status(1, "a"), leader.call(stage(1, "a", None))], [ABORTED, ABORTED]);
}

#[test]
fn an_overdue_primary_names_all_parts_and_only_the_first_verdict_counts() {
    for commits in [false, true] {
        let mut leader = Leader::with_shortcuts();
        leader.call(stage(1, "p", None));
        leader.pass(SECOND * 3 / 2);
        let [Recovery { kind, spans, .. }] = &leader.recoveries[..] else {
            panic!("{:?}", leader.recoveries)
        };
        assert_eq!((*kind, spans.len()), (RecoveryKind::StagedPrimary, 2));
        assert!(is_written(leader.decide(1, commits)), "a verdict must not be deferred");
        assert_eq!(leader.decide(1, !commits), NOT_DECIDED);
        assert_eq!((leader.value("p").is_some(), is_written(leader.status(1, "p"))), (commits, commits));
    }
}

#[test]
fn a_probe_waits_for_the_staged_primary_and_then_reports_its_outcome() {
    for commits in [false, true] {
        let mut leader = Leader::new();
        leader.call(stage(1, "p", Some(STAMP)));
        let never = encode(WriteBatch::new().if_version("p", 0), 1).unwrap();
        let (head, payload) = CommandHead::split(&never).unwrap();
        let probe = leader.submit(write(CommandHead { stamp: Some(STAMP), ..head }.join(payload)));
        assert_eq!(leader.answer(probe), None);
        leader.decide(1, commits);
        assert_eq!(is_written(leader.answer(probe)), commits);
        if !commits {
            assert_eq!(leader.call(stage(2, "p", Some(STAMP))), NOT_DECIDED, "the probe bars later attempts");
        }
    }
}

#[test]
fn staged_parts_are_saved_and_follow_their_witness_through_a_split() {
    let mut results = Results::default();
    let changes = ["a", "x"].map(|key| Change::Delete(key.into())).into();
    results
        .0
        .locks
        .add_part(id(1, 1), PreparedPart { primary: "x".into(), time_to_live_ms: 1, reads: Vec::new(), changes });
    let record = CommitRecord { key: "x".into(), others: vec![Span::Range("a".into(), "y".into())] };
    results.0.locks.add_staged(id(1, 1), StagedInfo { record, stamp: Some((1, 2, 3)) });
    assert_eq!(Results::decode(&results.encode()).as_ref(), Some(&results));

    let side = |start: &'static str, end: &'static str| -> LockTable {
        results.0.locks.within(&KeyRange { start: start.into(), end: end.into() })
    };
    let sides = [side("", "m"), side("m", "")];
    assert_eq!(
        sides.map(|it| (it.has(id(1, 1)), it.staged_hulls(id(1, 1)).is_some())),
        [(true, false), (true, true)]
    );
}

#[test]
fn only_staged_parts_that_have_committed_share_their_resolve_entry() {
    let mut leader = Leader::with_shortcuts();
    for step in [stage(1, "a", None), stage(2, "b", None), stage(3, "c", None), prepare(4, putting("d", 1))] {
        assert!(is_written(leader.call(step)));
    }
    let requests =
        [1, 2, 3, 4].map(|at| leader.clean_up(Cleanup::Resolve { id: id(1, at), commits: at != 2 }));
    leader.pass(SECOND / 100);
    assert!(requests.into_iter().all(|request| is_written(leader.answer(request))));

    let view = leader.multi.view(SHARD).unwrap().view;
    let [a, b, c, d] = [b"a", b"b", b"c", b"d"].map(|key| view.get(key).unwrap().map(|row| row.version));
    assert!(a.is_some() && a == c && b.is_none() && d.is_some() && d != a, "{:?}", [a, b, c, d]);
    assert!(is_written(leader.status(3, "c")), "each part leaves its receipt");
}
