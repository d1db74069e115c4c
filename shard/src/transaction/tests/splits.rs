//! A shard splits while it has a prepared part.

use super::*;

/// Clipped one by one, these ranges would take 20 MB, which is more than a command may have.
#[test]
fn a_part_with_many_range_deletes_is_written_after_a_split_at_a_long_key() {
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
    leader.pass(SECOND / 2);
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
