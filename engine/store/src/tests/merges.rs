//! Shard merges, in which a store takes back a range that it had split off.

use super::*;

/// The left store's SSTable still contains a row of the range that it split off, and the right shard has since deleted
/// that row. Merging the range back must not resurrect it.
#[test]
fn shard_merge_resurrects_no_row_and_survives_compaction_and_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let [mut left, mut right] = [(); 2].map(|()| LsmStore::new(shard(), &stores));
    let flush = |store: &mut LsmStore, index, end: &'static str| {
        let mut head = head(index);
        head.descriptor.range.end = end.into();
        head.descriptor.epoch.range = index;
        store.shrink(&head.descriptor.range);
        saved(store.flush(&head).unwrap())
    };
    put(&mut left, 1, "a", "left");
    put(&mut left, 2, "n", "deleted in the child");
    flush(&mut left, 2, "");
    flush(&mut left, 3, "m");
    put(&mut right, 70, "x", "right");
    left.merge(Mark::new(1, 71), &KeyRange { start: "m".into(), end: "".into() }, &saved(right.dump()))
        .unwrap();

    let versions = |store: &LsmStore| {
        Vec::from_iter(all_rows(&*store.view().unwrap()).iter().map(|row| row.value.version))
    };
    assert_eq!(versions(&left), [1, 70]);
    let name = (4..10).fold(Bytes::new(), |_, index| flush(&mut left, index, ""));
    while left.compact_now() {}
    drop((left, right, stores, _background));
    let (stores, _background) = super::stores(dir.path());
    let mut restarted = LsmStore::new(shard(), &stores);
    restarted.restore(&name).unwrap();
    assert_eq!(versions(&restarted), [1, 70]);
}

#[test]
#[cfg(feature = "planted")]
#[should_panic = "[1, 2, 70]"]
fn planted_bug_resurrects_rows_in_shard_merge() {
    floe_raft::Bug::plant(Some(floe_raft::Bug::OldRowsNotDeleted));
    shard_merge_resurrects_no_row_and_survives_compaction_and_restart();
}
