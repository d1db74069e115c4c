//! Versionstamped keys.

use std::assert_matches;

use super::claims::ticket;
use super::*;

fn append_part(prefix: &str) -> Part {
    let append = |value: &str| Change::Append(Append::new(prefix.into(), value.into()).into());
    Part { checks: Vec::new(), changes: vec![append("first"), append("second")] }
}

fn commit(part: Part) -> Bytes {
    TransactionStep::Commit { id: id(1, 9), primary: "q".into(), others: Vec::new(), part }.encode(1, None)
}

#[test]
fn append_waits_for_lock_on_prefix_and_uses_version_of_its_entry() {
    let mut leader = Leader::new();
    let scanned = Check::Rows(("q".into(), "r".into()), 0, 0);
    assert!(is_written(leader.call(prepare(1, Part { checks: vec![scanned], changes: Vec::new() }))));
    assert_eq!(CommandHead::version_of(&commit(append_part("q"))), 5);
    let appended = leader.submit(write(commit(append_part("q"))));
    assert_eq!(leader.answer(appended), None);
    leader.abort(1);

    let Some(ShardResponse::Written { version }) = leader.answer(appended) else {
        panic!("the append is still waiting")
    };
    let view = leader.multi.replicas().view(SHARD).unwrap().view;
    let value_at = |position| view.get(&[b"q", &version.to_be_bytes()[..], &[0, position]].concat()).unwrap();
    assert_eq!([0, 1].map(|at| value_at(at).unwrap().value), ["first", "second"]);
}

#[test]
fn in_flight_append_invalidates_scan_of_its_prefix() {
    let mut leader = Leader::new();
    let range = (SmallBytes::from("q"), SmallBytes::from("r"));
    let lock = leader.read(None, Span::Range(range.0.clone(), range.1.clone())).unwrap().pages[0].lock;
    leader.submit(write(commit(append_part("q"))));
    let scanned = Check::LeaderValidated(LeaderValidatedRange { range, shard: SHARD.0, lock }.into());
    let command = commit(Part { checks: vec![scanned], ..put_part("a", 1) });
    assert_eq!(
        leader.send(LeaderRequest::Propose(ticket(1), command)),
        Some(LeaderResponse::Broken { read: Some(0) })
    );
}

/// Appends two rows, and returns the range from the start of the prefix to just behind them.
fn filled_queue(leader: &mut Leader) -> (SmallBytes, SmallBytes) {
    let Some(ShardResponse::Written { version }) = leader.call(write(commit(append_part("q")))) else {
        panic!("the append was not written")
    };
    ("q".into(), Append::new("q".into(), "".into()).key(version, 1).successor())
}

#[test]
fn append_raises_the_versions_above_imported_rows() {
    let mut leader = Leader::new();
    let append = Append::new("q".into(), "".into());
    // The higher two are no versionstamps that a cluster could have assigned.
    let keys = [append.key(500, 3), append.key(900, 0).successor(), append.key(1 << 53, 0)];
    let changes = keys.map(|key| Change::Put(key, "imported".into())).into();
    assert!(is_written(leader.call(write(commit(Part { checks: Vec::new(), changes })))));

    let checked = || write(with_checked_appends(&commit(append_part("q"))));
    assert_matches!(leader.call(checked()), Some(ShardResponse::Rejected(Rejection::Locked { .. })));
    for version in [501, 502] {
        assert_eq!(leader.call(checked()), Some(ShardResponse::Written { version }));
    }
}

fn precise_append() -> Request {
    write(with_precise_mutations(&commit(append_part("q"))))
}

#[test]
fn version_6_append_ignores_locks_on_earlier_rows() {
    let mut leader = Leader::new();
    let (start, end) = filled_queue(&mut leader);
    let trim = Part { checks: Vec::new(), changes: vec![Change::DeleteRange(start, end.clone())] };
    assert!(is_written(leader.call(prepare(1, trim))));
    assert!(is_written(leader.call(precise_append())));
    assert_eq!(
        leader.call(write(commit(append_part("q")))),
        None,
        "replicas of release 0.5 would find it locked"
    );

    // A scan that has reached the end of the rows still holds the append back.
    let mut leader = Leader::new();
    let tail = Check::Rows((filled_queue(&mut leader).1, "r".into()), 0, 0);
    leader.submit(prepare(1, Part { checks: vec![tail], changes: Vec::new() }));
    assert_eq!(leader.call(precise_append()), None, "the append must find the lock when it is applied");
    assert_eq!(leader.call(precise_append()), None, "the append must find the lock before it is proposed");
}

#[test]
fn version_6_append_neither_waits_for_consumer_nor_invalidates_its_scan() {
    let mut leader = Leader::new();
    filled_queue(&mut leader);
    let head = leader.read(Some(1), Span::Range("q".into(), "r".into())).unwrap().pages.remove(0);
    assert!(is_written(leader.call(precise_append())));

    leader.submit(precise_append());
    let Span::Range(start, end) = head.covered else { panic!("a scan covers a range") };
    let scanned = LeaderValidatedRange { range: (start, end), shard: SHARD.0, lock: head.lock };
    let consume = commit(Part { checks: vec![Check::LeaderValidated(scanned.into())], ..put_part("a", 1) });
    assert!(is_written(leader.request_leader(LeaderRequest::Propose(ticket(1), consume))));
}

#[test]
fn prepare_with_append_is_rejected() {
    let answer = Leader::new().call(prepare(1, append_part("q")));
    assert_matches!(answer, Some(ShardResponse::Rejected(Rejection::BadCommand { .. })));
}
