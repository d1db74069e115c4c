//! A shard splits while it has a prepared part.

use super::*;
use crate::state::locks::{CommitRecord, LockTable, PreparedPart, WitnessStatus};

/// Clipped one by one, these ranges would take 20 MB, which is more than a command may have.
#[test]
fn part_with_many_range_deletes_is_written_after_split_at_long_key() {
    let mut leader = Leader::new();
    for key in ["a", "o"] {
        leader.call(put(key, "old"));
    }
    let delete =
        |at| Change::DeleteRange(format!("n{at:04}").as_str().into(), format!("y{at:04}").as_str().into());
    let mut changes = vec![Change::Put("n1".into(), "deleted again".into())];
    changes.extend((0..RANGE_DELETES_MAX).map(delete));
    changes.push(Change::Put("n2".into(), "new".into()));
    assert!(is_written(leader.call(prepare(1, Part { checks: Vec::new(), changes }))));

    let split = Split { shard: SHARD, range_epoch: 1, child: ShardId(2), key: "p".repeat(5_000).into() };
    leader.multi.order_split(leader.now, split);
    leader.run_for(SECOND / 2);
    let resolve = LeaderRequest::Cleanup(Cleanup::Resolve { id: id(1, 1), commits: true });
    leader
        .multi
        .submit_to_leader(leader.now, RequestId(0), Route { shard: SHARD, range_epoch: 2 }, resolve)
        .unwrap();
    assert!(is_written(leader.answer(RequestId(0))));
    assert_eq!(
        ["a", "n1", "n2", "o"].map(|key| leader.value(key)),
        [Some("old".into()), None, Some("new".into()), None]
    );
}

/// Tries every span over a few keys as a read and as a write, with a split at each of those keys.
#[test]
fn split_keeps_locks_records_and_watermarks_with_their_keys() {
    let keys = ["a", "b", "c", "d", "e"];
    let ranges =
        keys.into_iter().flat_map(|start| keys.map(|end| (start, end))).filter(|(start, end)| start < end);
    let ranges = ranges.map(|(start, end)| Change::DeleteRange(start.into(), end.into()));
    for change in ranges.chain(keys.map(|key| Change::Delete(key.into()))) {
        let span = change.span().cloned();
        for (reads, changes) in [(vec![span.clone()], vec![]), (vec![], vec![change])] {
            let mut table = LockTable::default();
            table
                .add_part(id(1, 2), PreparedPart { primary: "p".into(), time_to_live_ms: 1, reads, changes });
            table.add_record(
                id(1, 3),
                CommitRecord { key: span.start().into(), spans_to_resolve: Vec::new() },
            );
            table.bar(id(1, 1));

            for (split_key, key) in keys.into_iter().flat_map(|split_key| keys.map(|key| (split_key, key))) {
                let (start, end) = if key < split_key { ("", split_key) } else { (split_key, "") };
                let side = table.within(&KeyRange { start: start.into(), end: end.into() });
                let state = |table: &LockTable| {
                    let holder = |access| table.holder(Span::Key(key.as_bytes()), access);
                    let has_record = matches!(table.status(id(1, 3), &key.into()), WitnessStatus::Committed);
                    (holder(Access::Read), holder(Access::Write), has_record, table.is_barred(id(1, 1)))
                };
                assert_eq!(state(&side), state(&table), "{span:?} at {key} after a split at {split_key}");
            }
        }
    }
}
