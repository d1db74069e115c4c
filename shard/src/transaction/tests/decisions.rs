//! Reads from decided parts, deferred cleanups, and the notes of views.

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
    fn get(&mut self, key: &str, takes_decided: bool) -> Option<Vec<(u64, SmallBytes)>> {
        let spans = vec![(Span::Key(key.into()), Access::Read)];
        let reads = Reads { reader: Some(1), spans, takes_decided, ..Reads::default() };
        let LeaderReply::Pages(mut found) = self.send(LeaderRequest::ReadMany(reads.into()))? else {
            panic!()
        };
        Some(found.pages.remove(0).rows.into_iter().map(|(_, version, value)| (version, value)).collect())
    }
}

fn resolve(number: u64, commits: bool) -> Cleanup {
    Cleanup::Resolve { id: id(1, number), commits }
}

#[test]
fn a_get_reads_a_committed_part_whose_resolve_is_still_deferred() {
    let mut leader = Leader::with_shortcuts();
    leader.call(prepare(1, putting("a", 2)));
    assert_eq!(leader.get("a", true), None);
    let resolved = leader.clean_up(resolve(1, true));
    assert_eq!(leader.get("a", true), Some(vec![(0, "xx".into())]));
    leader.pass(4 * MS);
    assert_eq!(leader.answer(resolved), None);
    leader.pass(2 * MS);
    assert!(is_written(leader.answer(resolved)));
    assert!(leader.multi.lock_stats().optimistic_bytes > 0, "the entry must not break the reader's lock");
}

#[test]
fn a_get_reads_the_stored_row_beneath_an_aborted_part() {
    let mut leader = Leader::with_shortcuts();
    leader.call(prepare(1, putting("a", 2)));
    let resolved = leader.clean_up(resolve(1, false));
    assert_eq!((leader.get("a", true), leader.answer(resolved)), (Some(Vec::new()), None));
}

#[test]
fn whoever_needs_the_resolve_gets_it_proposed_at_once() {
    let needs: [fn(&mut Leader) -> bool; 5] = [
        |it| it.get("a", false).is_some_and(|rows| rows[0].0 > 0),
        |it| it.get("long", true).is_some_and(|rows| rows[0].0 > 0),
        |it| matches!(it.call(scan(Consistency::Linearizable)), Some(Answer::Rows { rows, .. }) if !rows.is_empty()),
        |it| is_written(it.call(prepare(2, putting("a", 1)))),
        |it| is_written(it.call(put("unrelated", ""))),
    ];
    for (at, need) in needs.into_iter().enumerate() {
        let mut leader = Leader::with_shortcuts();
        let mut part = putting("a", 2);
        part.changes.extend(putting("long", 1025).changes);
        leader.call(prepare(1, part));
        let resolved = leader.clean_up(resolve(1, true));
        assert!(need(&mut leader) && is_written(leader.answer(resolved)), "case {at}");
    }
}

#[test]
fn a_deferred_cleanup_is_rejected_when_the_range_epoch_ends() {
    let mut leader = Leader::with_shortcuts();
    leader.call(prepare(1, putting("a", 2)));
    let resolved = leader.clean_up(resolve(1, true));
    leader.multi.cancel_split(leader.now, SHARD, 1);
    assert!(matches!(leader.answer(resolved), Some(Answer::Refused(Refusal::WrongEpoch { .. }))));
}

#[test]
fn a_views_note_covers_only_rows_and_gaps_that_are_50_ms_old() {
    let mut leader = Leader::with_shortcuts();
    leader.call(put("old", ""));
    leader.pass(SECOND / 10);
    assert_eq!(leader.multi.view_note(SHARD), None, "without a history, deletes are not tracked");
    leader.get("old", true);
    let dated = |leader: &Leader| {
        let view = leader.multi.view(SHARD).unwrap().view;
        let note = leader.multi.view_note(SHARD).unwrap();
        ["old", "new", "absent"]
            .map(|key| note.unchanged_since(view.get(key.as_bytes()).unwrap().as_ref()).is_some())
    };
    leader.call(write(encode(WriteBatch::new().put("new", "").delete("absent"), 1).unwrap()));
    leader.pass(40 * MS);
    assert_eq!(dated(&leader), [true, false, false]);
    leader.pass(20 * MS);
    assert_eq!(dated(&leader), [true; 3]);
}
