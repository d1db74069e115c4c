//! Checkpoints, which save a small memtable in the snapshot file instead of flushing it to an SSTable.

use super::*;

fn restored(stores: &Arc<Stores>, snapshot: &Bytes) -> LsmStore {
    let mut store = LsmStore::new(shard(), stores);
    store.restore(snapshot).unwrap();
    store
}

fn state(store: &LsmStore) -> (Vec<Row>, u64) {
    (all_rows(&*store.view().unwrap()), store.state_hash())
}

#[test]
fn checkpoint_creates_no_tree_and_restores_rows_and_buffer_usage() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &stores);
    put(&mut store, 1, "a", "1");
    put(&mut store, 2, "empty", "");
    let checkpoint = store.checkpoint(&head(2)).unwrap();
    let before = state(&store);
    let used = stores.write_buffer().used();
    put(&mut store, 3, "a", "too late");
    let snapshot = saved(checkpoint);
    drop(store);
    assert_eq!(std::fs::read_dir(dir.path().join("store")).unwrap().count(), 0);
    let store = restored(&stores, &snapshot);
    assert_eq!((state(&store), stores.write_buffer().used(), store.newer().is_none()), (before, used, true));
    for cut in [8, 39, 40, snapshot.len() - 1] {
        assert!(LsmStore::new(shard(), &stores).restore(&snapshot.slice(..cut)).is_err(), "cut at {cut}");
    }
}

#[test]
fn backup_of_small_shard_creates_no_tree_and_ignores_later_flushes() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &stores);
    apply(&mut store, 1, &payload(WriteBatch::new().put("a", "1").put("gone", "1")));
    let _flush_in_progress = store.flush(&head(1));
    apply(&mut store, 2, &payload(WriteBatch::new().put("gone too", "2").delete_range("g", "h")));
    let mut copy = store.split(shard(), &KeyRange::all()).unwrap();
    let before = state(&store);
    copy.internals_mut().freeze();
    let snapshot = saved(copy.flush(&head(2)).unwrap());
    copy.flush_ended();
    assert_eq!(std::fs::read_dir(dir.path().join("store")).unwrap().count(), 0);
    put(&mut store, 3, "b", "too late");
    saved(store.flush(&head(3)).unwrap());
    assert_eq!((all_rows(&*copy.view().unwrap()), before.0.len()), (before.0.clone(), 1));
    assert_eq!(state(&restored(&stores, &snapshot)), before);
}

/// A checkpoint is restored on top of the tree that it was taken from. If the tree has been flushed since, the tree
/// wins. If the tree is older than the checkpoint expects, the restore fails.
#[test]
fn checkpoint_overlays_its_tree_yields_to_newer_tree_and_rejects_older_tree() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &stores);
    put(&mut store, 1, "gone", "1");
    saved(store.flush(&head(1)).unwrap());
    put(&mut store, 2, "in the tree", "2");
    saved(store.flush(&head(2)).unwrap());
    apply(&mut store, 3, &payload(WriteBatch::new().delete("gone").put("a", "3")));
    let snapshot = saved(store.checkpoint(&head(3)).unwrap());
    let at_3 = state(&store);
    assert_eq!(at_3.0.len(), 2);
    drop(store);

    let mut store = restored(&stores, &snapshot);
    assert_eq!((state(&store), store.newer().is_none()), (at_3, true));
    put(&mut store, 4, "a", "4");
    // The process exits before a WAL record refers to this flush.
    saved(store.flush(&head(4)).unwrap());
    let at_4 = state(&store);
    drop(store);

    let store = restored(&stores, &snapshot);
    assert_eq!((state(&store), store.newer().unwrap().mark.index), (at_4, 4));
    drop(store);

    // Recreate an earlier state of the tree, as an older backup would have it.
    let other = tempfile::tempdir().unwrap();
    let (stores, _) = super::stores(other.path());
    let mut store = LsmStore::new(shard(), &stores);
    put(&mut store, 1, "gone", "1");
    saved(store.flush(&head(1)).unwrap());
    drop(store);
    let rejected = format!("{:?}", LsmStore::new(shard(), &stores).restore(&snapshot).unwrap_err());
    assert!(rejected.contains("tree 1 is at index 1, but was flushed up to 2"), "{rejected}");
}

#[test]
fn checkpoint_is_declined_after_large_row_range_delete_or_failed_flush() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &stores);
    let batches = [
        payload(WriteBatch::new().put("a", vec![7; 200 << 10])),
        payload(WriteBatch::new().delete_range("a", "b")),
    ];
    for (index, batch) in (1..).zip(batches) {
        apply(&mut store, index, &batch);
        assert!(store.checkpoint(&head(index)).is_none());
        saved(store.flush(&head(index)).unwrap());
        assert!(store.checkpoint(&head(index)).is_some());
    }
    put(&mut store, 3, "b", "3");
    drop(store.flush(&head(3)));
    assert!(store.checkpoint(&head(3)).is_none(), "a failed flush must be followed by another flush");
}

#[test]
fn large_memtable_is_checkpointed_only_if_most_writes_are_overwrites() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &stores);
    let mut index = 0;
    let value = "v".repeat(1000);
    let mut checkpoint_after = |store: &mut LsmStore, puts: u64| {
        for _ in 0..puts {
            index += 1;
            put(store, index, &format!("k{}", index % 300), &value);
        }
        store.checkpoint(&head(index)).map(saved)
    };
    assert!(checkpoint_after(&mut store, 300).is_none());
    let snapshot = checkpoint_after(&mut store, 600).unwrap();
    assert_eq!(state(&restored(&stores, &snapshot)), state(&store));
    assert!(checkpoint_after(&mut store, 300).is_none(), "too little was written since the last checkpoint");
}

#[test]
fn checkpoint_is_declined_if_the_memtable_is_about_to_be_flushed_for_memory() {
    let dir = tempfile::tempdir().unwrap();
    let settings = LsmSettings { write_buffer_bytes: 256 << 10, ..LsmSettings::default() };
    let (stores, _background) = Stores::open(dir.path(), &settings).unwrap();
    let with_row = |len| {
        let mut store = LsmStore::new(shard(), &stores);
        put(&mut store, 1, "a", &"v".repeat(len));
        store
    };
    let mut small = with_row(10_000);
    let mut large = with_row(60_000);
    assert!(large.checkpoint(&head(1)).is_some());
    let _more_than_half_of_the_buffer = [with_row(60_000), with_row(60_000)];
    assert!(large.checkpoint(&head(1)).is_none());
    assert!(small.checkpoint(&head(1)).is_some());
}
