//! The shard's side of commits in one round.

use super::*;
use crate::state::locks::{CommitRecord, LockTable, PreparedPart, StagedInfo};

const NOT_DECIDED: Option<ShardResponse> = Some(ShardResponse::Undecided);
const ABORTED: Option<ShardResponse> = Some(ShardResponse::Rejected(Rejection::Aborted));
const STAMP: Stamp = Stamp { handle: 1, number: 1, lowest_open: 1 };

/// Stages a put of `key` for a transaction whose primary key is `p`.
fn stage(number: u64, key: &'static str, stamp: Option<Stamp>) -> Request {
    let covering_spans =
        if key == "p" { vec![Span::Key("p".into()), Span::Key("z".into())] } else { Vec::new() };
    let step = TransactionStep::Stage {
        time_to_live_ms: 1000,
        primary: "p".into(),
        id: id(1, number),
        witness: key.into(),
        covering_spans,
        part: put_part(key, 1),
    };
    write(step.encode(1, stamp))
}

impl Leader {
    fn status(&mut self, number: u64, key: &str) -> Option<ShardResponse> {
        self.request_leader(LeaderRequest::Cleanup(Cleanup::CheckStatus {
            id: id(1, number),
            key: key.into(),
        }))
    }

    fn decide(&mut self, number: u64, commits: bool) -> Option<ShardResponse> {
        self.request_leader(LeaderRequest::Cleanup(Cleanup::Decide {
            id: id(1, number),
            primary: "p".into(),
            commits,
        }))
    }
}

#[test]
fn check_status_finds_staged_part_and_its_receipt_only_at_witness_key() {
    let mut leader = Leader::new();
    assert!(is_written(leader.call(stage(1, "a", None))));
    assert_eq!([leader.status(1, "a"), leader.status(1, "b")], [NOT_DECIDED, ABORTED]);
    leader.request_leader(LeaderRequest::Cleanup(Cleanup::Resolve { id: id(1, 1), commits: true }));
    assert!(is_written(leader.status(1, "a")));
    assert_eq!(leader.status(1, "b"), ABORTED);
    leader.run_for(2 * SECOND);
    let TransactionRecovery { kind, spans, .. } = &leader.recoveries[0];
    assert_eq!((*kind, &spans[..]), (RecoveryKind::Record, &[Span::Key("p".into())][..]));
}

#[test]
fn stage_that_arrives_after_check_status_is_aborted() {
    let mut leader = Leader::new();
    assert_eq!([leader.status(1, "a"), leader.call(stage(1, "a", None))], [ABORTED, ABORTED]);
}

#[test]
fn overdue_staged_primary_lists_all_parts_and_only_first_decide_counts() {
    for commits in [false, true] {
        let mut leader = Leader::with_shortcuts();
        leader.call(stage(1, "p", None));
        leader.run_for(SECOND * 3 / 2);
        let [TransactionRecovery { kind, spans, .. }] = &leader.recoveries[..] else {
            panic!("{:?}", leader.recoveries)
        };
        assert_eq!((*kind, spans.len()), (RecoveryKind::StagedPrimary, 2));
        assert!(is_written(leader.decide(1, commits)), "a `Decide` must not be deferred");
        assert_eq!(leader.decide(1, !commits), NOT_DECIDED);
        assert_eq!((leader.value("p").is_some(), is_written(leader.status(1, "p"))), (commits, commits));
    }
}

#[test]
fn exactly_once_probe_waits_for_staged_primary_and_reports_its_outcome() {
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
            assert_eq!(
                leader.call(stage(2, "p", Some(STAMP))),
                Some(ShardResponse::ConditionFailed { condition: 0 }),
                "the probe bars later attempts"
            );
        }
    }
}

#[test]
fn staged_part_round_trips_and_follows_its_witness_through_split() {
    let mut results = Results::default();
    let changes = ["a", "x"].map(|key| Change::Delete(key.into())).into();
    results.0.locks.add_part(
        id(1, 1),
        PreparedPart { primary: "x".into(), time_to_live_ms: 1, reads: Vec::new(), changes },
    );
    let record =
        CommitRecord { key: "x".into(), spans_to_resolve: vec![Span::Range("a".into(), "y".into())] };
    results.0.locks.add_staged(id(1, 1), StagedInfo { record, stamp: Some((1, 2, 3)) });
    assert_eq!(Results::decode(&results.encode()).as_ref(), Some(&results));

    let side = |start: &'static str, end: &'static str| -> LockTable {
        results.0.locks.within(&KeyRange { start: start.into(), end: end.into() })
    };
    let sides = [side("", "m"), side("m", "")];
    assert_eq!(
        sides.map(|side| (side.has(id(1, 1)), side.staged_covering_spans(id(1, 1)).is_some())),
        [(true, false), (true, true)]
    );
}

#[test]
fn only_committed_staged_parts_share_one_resolve_entry() {
    let mut leader = Leader::with_shortcuts();
    for step in [stage(1, "a", None), stage(2, "b", None), stage(3, "c", None), prepare(4, put_part("d", 1))]
    {
        assert!(is_written(leader.call(step)));
    }
    let requests =
        [1, 2, 3, 4].map(|at| leader.clean_up(Cleanup::Resolve { id: id(1, at), commits: at != 2 }));
    leader.run_for(SECOND / 100);
    assert!(requests.into_iter().all(|request| is_written(leader.answer(request))));

    let view = leader.multi.replicas().view(SHARD).unwrap().view;
    let [a, b, c, d] = [b"a", b"b", b"c", b"d"].map(|key| view.get(key).unwrap().map(|row| row.version));
    assert!(a.is_some() && a == c && b.is_none() && d.is_some() && d != a, "{:?}", [a, b, c, d]);
    assert!(is_written(leader.status(3, "c")), "each part leaves its receipt");
}
