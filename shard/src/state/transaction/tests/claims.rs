//! Claims (places in the queue for a key), the ages of rows, and ranges that the leader validates.

use std::assert_matches;

use super::*;

pub(super) fn ticket(number: u64) -> Ticket {
    Ticket { number, call: 0 }
}

fn all() -> Span {
    KeyRange::all().into()
}

impl Leader {
    /// Sends a request with a new id. Returns its reply if that is immediate.
    pub(super) fn send(&mut self, request: LeaderRequest) -> Option<LeaderResponse> {
        self.requests += 1;
        let route = Route { shard: SHARD, range_epoch: 1 };
        self.multi.submit_to_leader(self.now, RequestId(self.requests), route, request).unwrap();
        self.run_for(0);
        self.responses.pop()
    }

    /// Reads the first row of a span, for update if a ticket number is given. Returns `None` if the read has to wait.
    pub(super) fn read(&mut self, number: Option<u64>, span: Span) -> Option<Pages> {
        let reader = Some(self.requests.into());
        let spans = vec![(span, Access::Write)];
        let reads = Reads { reader, ticket: number.map(ticket), spans, limit: 1, ..Reads::default() };
        self.send(LeaderRequest::ReadMany(reads.into())).map(|response| match response {
            LeaderResponse::Pages(pages) => pages,
            other => panic!("{other:?}"),
        })
    }
}

#[test]
fn queue_consumers_wait_for_lower_tickets_while_producers_proceed() {
    let mut leader = Leader::new();
    for key in ["a", "b"] {
        leader.call(put(key, ""));
    }
    assert!(leader.read(Some(5), all()).is_some() && leader.read(Some(7), all()).is_none());
    assert!(leader.read(Some(3), all()).is_some());
    assert!(
        leader.read(None, all()).is_some_and(|found| found.claimed == Some(0) && found.highest_ticket == 7)
    );
    assert!(is_written(leader.call(put("c", ""))));
    assert_eq!(leader.call(prepare(1, put_part("a", 1))), LOCKED);
    leader.send(LeaderRequest::Leave(ticket(3)));
    let delete = encode(WriteBatch::new().delete("a"), 1).unwrap();
    let next = leader.send(LeaderRequest::Propose(ticket(5), delete));
    assert_matches!(&next, Some(LeaderResponse::Pages(found)) if found.pages[0].rows[0].0 == "b".into());
}

#[test]
fn queued_claims_of_dead_client_expire_together() {
    let mut leader = Leader::new();
    leader.multi.outbox_mut().limit_blocked(100);
    for number in 1..50 {
        leader.read(Some(number), all());
    }
    let waiting = leader.submit(put("a", ""));
    leader.run_for(SECOND * 9 / 10);
    assert_eq!((leader.answer(waiting), &leader.responses), (None, &vec![LeaderResponse::Resend; 48]));
    leader.run_for(SECOND * 3 / 10);
    assert!(is_written(leader.answer(waiting)));
}

#[test]
fn read_with_ticket_sees_in_flight_put() {
    let mut leader = Leader::new();
    leader.submit(put("a", ""));
    assert_eq!(leader.read(Some(1), all()).unwrap().pages[0].rows.len(), 1);
}

#[test]
fn read_age_counts_from_put_of_row_or_from_last_delete_if_absent() {
    let mut leader = Leader::new();
    let age_ms =
        |leader: &mut Leader, key: &str| leader.read(None, Span::Key(key.into())).unwrap().age_ns / 1_000_000;
    leader.call(put("old", ""));
    leader.run_for(SECOND);
    // The age counts from the next turn, 10 ms after the put, and is reduced by safety margins of 1 % and 1 ms.
    assert_eq!(age_ms(&mut leader, "old"), 979);
    leader.call(put("new", ""));
    assert_eq!(["old", "absent", "new"].map(|key| age_ms(&mut leader, key)), [979, 979, 0]);
    leader.call(write(encode(WriteBatch::new().delete("new"), 1).unwrap()));
    assert_eq!(["old", "absent"].map(|key| age_ms(&mut leader, key)), [979, 0]);
}

#[test]
fn leader_validated_range_has_version_4_and_conflicts_with_in_flight_put() {
    for meets_put in [false, true] {
        let mut leader = Leader::new();
        let lock = leader.read(None, all()).unwrap().pages[0].lock;
        let validated_range = LeaderValidatedRange { range: ("".into(), "".into()), shard: SHARD.0, lock };
        let part = Part { checks: vec![Check::LeaderValidated(validated_range.into())], ..put_part("a", 1) };
        let command = TransactionStep::Commit { id: id(1, 1), primary: "a".into(), others: Vec::new(), part }
            .encode(1, None);
        assert_eq!(CommandHead::version_of(&command), 4);
        if meets_put {
            leader.submit(put("b", ""));
        }
        assert_eq!(
            leader.send(LeaderRequest::Propose(ticket(1), command)),
            meets_put.then_some(LeaderResponse::Broken { read: Some(0) })
        );
        assert_eq!(leader.value("a").is_none(), meets_put);
    }
}

/// A `Leave` overtakes a read of the same call, so the read must not leave a claim behind. Such a stale claim used to
/// make the next attempt fail, which then left a stale claim of its own.
#[test]
fn read_that_arrives_after_its_leave_claims_nothing() {
    let mut leader = Leader::new();
    leader.send(LeaderRequest::Leave(ticket(1)));
    assert!(leader.read(Some(1), all()).is_some() && leader.read(Some(2), all()).is_some());
}

#[test]
fn call_over_memory_budget_keeps_its_claims_and_optimistic_lock() {
    let mut leader = Leader::new();
    let key = |at: usize| format!("{at:05}{}", "x".repeat(16_000));
    let locks = Vec::from_iter((0..20).map(|page| {
        let spans =
            (0..250).map(|at| (Span::Key(key(250 * page + at).as_str().into()), Access::Write)).collect();
        let reads = Reads { reader: Some(1), ticket: Some(ticket(1)), spans, ..Reads::default() };
        let Some(LeaderResponse::Pages(found)) = leader.send(LeaderRequest::ReadMany(reads.into())) else {
            panic!("the reply has no pages")
        };
        found.pages[0].lock
    }));
    assert!(leader.multi.lock_stats().optimistic_bytes <= 64 << 20);
    assert_eq!(
        leader.send(LeaderRequest::Validate { reader: 1, lock: locks[0] }),
        Some(LeaderResponse::Done)
    );
    assert!(leader.read(Some(2), Span::Key(key(0).as_str().into())).is_none());
    assert!(is_written(leader.call(put("z", ""))));
}

/// Claims must not be widened to other keys, because the client's role may cover only the keys that it has read.
#[test]
fn call_with_many_claims_blocks_only_the_claimed_keys() {
    let mut leader = Leader::new();
    leader.read(Some(1), Span::Key("c/1".into()));
    for page in 0..20 {
        let key = |at: usize| Span::Key(format!("a/{}", 250 * page + at).as_str().into());
        let spans = (0..250).map(|at| (key(at), Access::Read)).collect();
        let reads = Reads { reader: Some(1), ticket: Some(ticket(1)), spans, ..Reads::default() };
        assert!(leader.send(LeaderRequest::ReadMany(reads.into())).is_some());
    }
    assert!(is_written(leader.call(put("b/1", ""))));
    assert!(is_written(leader.call(write(encode(WriteBatch::new().delete_range("b/", "b0"), 1).unwrap()))));

    let claimed = ["a/0", "a/4999", "c/1"].map(|key| leader.submit(put(key, "")));
    assert_eq!(claimed.map(|id| leader.answer(id)), [None, None, None]);
    leader.send(LeaderRequest::Leave(ticket(1)));
    assert!(claimed.into_iter().all(|id| is_written(leader.answer(id))));
}

/// A transaction renews a lock at least every 10 s while it uses it, and may then pause for 30 s. The lock must
/// therefore survive 39 s without a renewal, but not 41 s.
#[test]
fn optimistic_lock_expires_only_after_40_seconds_without_renewal() {
    let mut leader = Leader::new();
    let lock = leader.read(None, all()).unwrap().pages[0].lock;
    for (seconds, response) in
        [(39, LeaderResponse::Done), (39, LeaderResponse::Done), (41, LeaderResponse::Broken { read: None })]
    {
        leader.run_for(seconds * SECOND);
        assert_eq!(leader.send(LeaderRequest::Validate { reader: 0, lock }), Some(response));
    }
}

#[test]
fn claim_reply_names_the_outdated_read() {
    let mut leader = Leader::new();
    leader.call(put("c", ""));
    let reads = Vec::from(["a", "b", "c", "d"].map(|key| Check::Absent(key.into())));
    let claim = LeaderRequest::Claim(Claim { ticket: ticket(5), spans: Vec::new(), reads });
    assert_eq!(leader.send(claim.clone()), Some(LeaderResponse::Broken { read: Some(2) }));

    leader.read(Some(3), Span::Key("b".into()));
    assert_eq!(leader.send(claim), Some(LeaderResponse::Broken { read: Some(1) }));
}

#[test]
fn conflict_positions_in_replies_are_compatible_with_release_0_4() {
    #[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Debug, PartialEq)]
    enum OldResponse {
        Done,
        Broken,
        Page(Page),
    }
    #[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Debug, PartialEq)]
    struct OldPages {
        pages: Vec<Page>,
        age_ns: u64,
        highest_ticket: u64,
        are_claimed: bool,
    }
    use rkyv::rancor::Error;

    let old = rkyv::to_bytes::<Error>(&OldResponse::Broken).unwrap();
    assert_eq!(
        rkyv::from_bytes::<LeaderResponse, Error>(&old).unwrap(),
        LeaderResponse::Broken { read: None }
    );
    let new = rkyv::to_bytes::<Error>(&LeaderResponse::Broken { read: Some(7) }).unwrap();
    assert_eq!(rkyv::from_bytes::<OldResponse, Error>(&new).unwrap(), OldResponse::Broken);

    for claimed in [None, Some(7)] {
        let old =
            OldPages { pages: Vec::new(), age_ns: 0, highest_ticket: 0, are_claimed: claimed.is_some() };
        let new = Pages { claimed, ..Pages::without_age(Vec::new()) };
        assert_eq!(
            rkyv::from_bytes::<OldPages, Error>(&rkyv::to_bytes::<Error>(&new).unwrap()).unwrap(),
            old
        );
        let received = rkyv::from_bytes::<Pages, Error>(&rkyv::to_bytes::<Error>(&old).unwrap()).unwrap();
        assert_eq!(received.claimed, claimed.map(|_| 0));
    }
}
