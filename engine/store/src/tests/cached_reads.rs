//! Conditions on rows in SSTables, which the core evaluates itself if they are cached. In tests, it reads only one
//! row for a command.

use super::*;

/// Returns a store with the rows `a` to `c` and a long one in an SSTable, and the snapshot that refers to that.
fn with_flushed_rows(stores: &Arc<Stores>) -> (LsmStore, Bytes) {
    let mut store = LsmStore::new(shard(), stores);
    for (index, key) in (1..).zip(["a", "b", "c"]) {
        put(&mut store, index, key, "1");
    }
    put(&mut store, 4, "long", &"v".repeat(10_000));
    let snapshot = saved(store.flush(&head(4)).unwrap());
    store.flush_ended();
    // This fills the block cache, because not every file system can read the page cache without blocking.
    for key in ["a", "long"] {
        store.current_view().get(key.as_bytes()).unwrap();
    }
    (store, snapshot)
}

#[test]
fn cached_and_uncached_rows_give_the_same_results() {
    let commands = [
        (payload(WriteBatch::new().if_version("a", 2).put("x", "")), CommandResult::ConditionFailed(0)),
        (payload(WriteBatch::new().if_absent("b").put("x", "")), CommandResult::ConditionFailed(0)),
        (payload(WriteBatch::new().add("b", 5)), CommandResult::Written),
    ];
    for (command, expected) in commands {
        let dir = tempfile::tempdir().unwrap();
        let (first, background) = stores(dir.path());
        let (mut warm, snapshot) = with_flushed_rows(&first);
        assert_eq!(apply(&mut warm, 5, &command), (expected, false));
        let outcome = (warm.reply(), warm.state_hash());
        drop((warm, first, background));

        // After a restart, even the layout of the SSTable has to come from the disk.
        let (second, _background) = stores(dir.path());
        let mut cold = LsmStore::new(shard(), &second);
        cold.restore(&snapshot).unwrap();
        assert_eq!(apply(&mut cold, 5, &command), (expected, true));
        assert_eq!((cold.reply(), cold.state_hash()), outcome);
    }
}

#[test]
fn command_that_needs_many_blocks_is_left_to_a_job() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let (mut store, _) = with_flushed_rows(&stores);
    let two_rows = payload(WriteBatch::new().if_version("a", 1).if_version("b", 2).put("x", ""));
    assert_eq!(apply(&mut store, 5, &two_rows), (CommandResult::Written, true));
    assert_eq!(store.blocks_read(), 1, "the core reads nothing after the job");

    let long_version = payload(WriteBatch::new().if_version("long", 4).put("x", ""));
    assert_eq!(apply(&mut store, 6, &long_version), (CommandResult::Written, false));
    assert_eq!(store.blocks_read(), 1 + 1, "a condition on a version does not read the value");

    let long_value = payload(WriteBatch::new().if_equals("long", "v".repeat(10_000)).put("x", ""));
    assert_eq!(apply(&mut store, 7, &long_value), (CommandResult::Written, false));
    assert_eq!(store.blocks_read(), 2 + 3, "a long value counts as several blocks");
}
