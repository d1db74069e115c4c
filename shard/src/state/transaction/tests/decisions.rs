//! Reads from decided parts, deferred cleanups, and the notes of views.

use std::assert_matches;

use super::*;

const MS: Nanos = 1_000_000;

impl Leader {
    pub(super) fn with_shortcuts() -> Self {
        let mut leader = Self::new();
        leader.multi.enable_transaction_shortcuts();
        leader
    }

    /// Sends a cleanup, which may be deferred.
    pub(super) fn clean_up(&mut self, cleanup: Cleanup) -> RequestId {
        self.send(LeaderRequest::Cleanup(cleanup));
        RequestId(self.requests)
    }

    /// A transaction's get, which returns the row's version and value, or `None` if it has to wait.
    fn get(&mut self, key: &str, accepts_decided: bool) -> Option<Vec<(u64, SmallBytes)>> {
        let spans = vec![(Span::Key(key.into()), Access::Read)];
        let reads = Reads { reader: Some(1), spans, accepts_decided, ..Reads::default() };
        let LeaderResponse::Pages(mut found) = self.send(LeaderRequest::ReadMany(reads.into()))? else {
            panic!("the reply has no pages")
        };
        Some(found.pages.remove(0).rows.into_iter().map(|(_, version, value)| (version, value)).collect())
    }
}

fn resolve(number: u64, commits: bool) -> Cleanup {
    Cleanup::Resolve { id: id(1, number), commits }
}

#[test]
fn get_reads_committed_part_while_resolve_is_deferred() {
    let mut leader = Leader::with_shortcuts();
    leader.call(prepare(1, put_part("a", 2)));
    assert_eq!(leader.get("a", true), None);
    let resolved = leader.clean_up(resolve(1, true));
    assert_eq!(leader.get("a", true), Some(vec![(0, "xx".into())]));
    leader.run_for(4 * MS);
    assert_eq!(leader.answer(resolved), None);
    leader.run_for(2 * MS);
    assert!(is_written(leader.answer(resolved)));
    assert!(leader.multi.lock_stats().optimistic_bytes > 0, "the entry must not break the reader's lock");
}

#[test]
fn get_reads_stored_row_if_part_is_aborted() {
    let mut leader = Leader::with_shortcuts();
    leader.call(prepare(1, put_part("a", 2)));
    let resolved = leader.clean_up(resolve(1, false));
    assert_eq!((leader.get("a", true), leader.answer(resolved)), (Some(Vec::new()), None));
}

#[test]
fn deferred_resolve_is_proposed_immediately_when_a_request_needs_it() {
    let needs: [fn(&mut Leader) -> bool; 5] = [
        |leader| leader.get("a", false).is_some_and(|rows| rows[0].0 > 0),
        |leader| leader.get("long", true).is_some_and(|rows| rows[0].0 > 0),
        |leader| {
            let answer = leader.call(scan(Consistency::Linearizable));
            matches!(answer, Some(ShardResponse::Rows { rows, .. }) if !rows.is_empty())
        },
        |leader| is_written(leader.call(prepare(2, put_part("a", 1)))),
        |leader| is_written(leader.call(put("unrelated", ""))),
    ];
    for (at, need) in needs.into_iter().enumerate() {
        let mut leader = Leader::with_shortcuts();
        let mut part = put_part("a", 2);
        part.changes.extend(put_part("long", 1025).changes);
        leader.call(prepare(1, part));
        let resolved = leader.clean_up(resolve(1, true));
        assert!(need(&mut leader) && is_written(leader.answer(resolved)), "case {at}");
    }
}

#[test]
fn deferred_cleanup_is_rejected_when_range_epoch_changes() {
    let mut leader = Leader::with_shortcuts();
    leader.call(prepare(1, put_part("a", 2)));
    let resolved = leader.clean_up(resolve(1, true));
    leader.multi.cancel_split(leader.now, SHARD, 1);
    assert_matches!(leader.answer(resolved), Some(ShardResponse::Rejected(Rejection::WrongEpoch { .. })));
}

#[test]
fn view_note_covers_only_rows_and_deletes_older_than_50_ms() {
    let mut leader = Leader::with_shortcuts();
    leader.call(put("old", ""));
    leader.run_for(SECOND / 10);
    assert_eq!(leader.multi.view_note(SHARD), None, "without a history, deletes are not tracked");
    leader.get("old", true);
    let covered_by_note = |leader: &Leader| {
        let view = leader.multi.replicas().view(SHARD).unwrap().view;
        let note = leader.multi.view_note(SHARD).unwrap();
        let version_of = |key: &str| view.get(key.as_bytes()).unwrap().map(|row| row.version);
        ["old", "new", "absent"].map(|key| note.unchanged_since(version_of(key)).is_some())
    };
    leader.call(write(encode(WriteBatch::new().put("new", "").delete("absent"), 1).unwrap()));
    leader.run_for(40 * MS);
    assert_eq!(covered_by_note(&leader), [true, false, false]);
    leader.run_for(20 * MS);
    assert_eq!(covered_by_note(&leader), [true; 3]);
}

#[test]
fn view_note_gives_older_rows_a_higher_age_but_stays_below_the_true_one() {
    let mut leader = Leader::with_shortcuts();
    let keys = ["a", "b", "c", "d"];
    let written_at = keys.map(|key| {
        let began = leader.now;
        leader.call(put(key, ""));
        leader.get(key, true);
        leader.run_for(SECOND / 2);
        began
    });
    let view = leader.multi.replicas().view(SHARD).unwrap().view;
    let note = leader.multi.view_note(SHARD).unwrap();
    for (key, written_at) in keys.into_iter().zip(written_at) {
        let version = view.get(key.as_bytes()).unwrap().map(|row| row.version);
        let age_ns = note.age_ns(version, leader.now).unwrap();
        // The default margins are a drift of 1 % and a slack of 1 ms.
        let limit_ns = (leader.now - written_at) / 100 * 99 - MS;
        assert!((limit_ns - 100 * MS..=limit_ns).contains(&age_ns), "{key}: {age_ns} of {limit_ns} ns");
    }
}

#[test]
fn release_0_5_neither_sets_nor_forwards_the_flag_for_unlocked_reads() {
    #[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
    struct OldReads {
        reader: Option<u128>,
        ticket: Option<Ticket>,
        spans: Vec<(Span, Access)>,
        limit: u32,
        flags: [bool; 4],
    }
    use rkyv::rancor::Error;

    let spans = vec![(Span::Key("a".into()), Access::Read)];
    let locked = Reads { reader: Some(1), spans, accepts_decided: true, ..Reads::default() };
    let sent = rkyv::to_bytes::<Error>(&Reads { accepts_unlocked: true, ..locked.clone() }).unwrap();
    let forwarded = rkyv::to_bytes::<Error>(&rkyv::from_bytes::<OldReads, Error>(&sent).unwrap()).unwrap();
    assert_eq!(rkyv::from_bytes::<Reads, Error>(&forwarded).unwrap(), locked);
}
