//! I/O errors are reported until they clear. Only a sector that stays unreadable counts as corruption.

use super::file_calls::{Call, watch};
use super::*;
use std::fs;

/// Returns the snapshot of a store that has one row in a table.
fn flush_one_row(dir: &Path) -> Bytes {
    let (stores, _background) = stores(dir);
    let mut store = LsmStore::new(shard(), &stores);
    put(&mut store, 1, "key", "value");
    saved(store.flush(&head(1)).unwrap())
}

/// Reopens the store with empty caches. It has no background threads, so only the test probes for I/O errors.
fn reopen(dir: &Path, snapshot: &Bytes) -> (LsmStore, Arc<Stores>) {
    let stores = stores(dir).0;
    let mut store = LsmStore::new(shard(), &stores);
    store.restore(snapshot).unwrap();
    (store, stores)
}

/// Probes for I/O errors once for each simulated minute.
fn probe(stores: &Stores, minutes: std::ops::Range<u64>) {
    for minute in minutes {
        stores.probe_io_errors(Instant::now() + Duration::from_secs(60 * minute));
    }
}

#[test]
fn failed_reads_are_reported_until_they_clear_and_are_not_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = flush_one_row(dir.path());
    for errno in [libc::EIO, libc::EACCES, libc::EMFILE, libc::ENOMEM] {
        let (store, stores) = reopen(dir.path(), &snapshot);
        let view = store.view().unwrap();
        let Some(read) = watch(|| view.get(b"key"), |call| call.is_read.then_some(errno)) else { return };
        assert_eq!((store.io_error(), store.corruption()), (Some(read.unwrap_err()), None), "error {errno}");

        // As long as the whole disk fails, no file is considered corrupt.
        watch(|| probe(&stores, 1..100), |_| Some(errno));
        assert_eq!((store.io_error().is_some(), store.corruption()), (true, None), "error {errno}");

        probe(&stores, 100..101);
        assert_eq!((store.io_error(), store.corruption()), (None, None), "error {errno}");
        assert!(view.get(b"key").unwrap().is_some());
    }
}

#[test]
fn persistently_unreadable_sector_on_working_disk_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let (store, stores) = reopen(dir.path(), &flush_one_row(dir.path()));
    let view = store.view().unwrap();
    let fail_reads = |call: &Call| call.is_read.then_some(libc::EIO);
    let Some(read) = watch(|| view.get(b"key"), fail_reads) else { return };
    assert!(read.is_err());
    watch(|| probe(&stores, 1..10), fail_reads);
    assert_eq!(store.corruption(), None);
    watch(|| probe(&stores, 10..40), fail_reads);
    assert!(store.corruption().unwrap().contains("tables/0 is corrupt"));
}

#[test]
fn failed_flush_is_reported_as_io_error_unless_disk_is_full() {
    for (errno, is_reported) in [(libc::EROFS, true), (libc::EIO, true), (libc::ENOSPC, false)] {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, stores) = reopen(dir.path(), &flush_one_row(dir.path()));
        put(&mut store, 2, "other", "value");
        let flush = store.flush(&head(2)).unwrap();
        let fail_writes = |call: &Call| call.is_change.then_some(errno);
        let Some(flushed) = watch(|| flush.write(&mut Vec::new()), fail_writes) else { return };
        assert!(flushed.is_err());
        watch(|| probe(&stores, 1..2), fail_writes);
        assert_eq!((store.io_error().is_some(), store.corruption()), (is_reported, None), "error {errno}");
        probe(&stores, 2..3);
        assert_eq!(store.io_error(), None);
    }
}

#[test]
fn io_error_while_opening_tree_is_never_reported_as_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = flush_one_row(dir.path());
    for failing_call in 1.. {
        // An obsolete table and a stray directory give the restore something to clean up.
        fs::write(dir.path().join("store/t1/tables/77"), "").unwrap();
        fs::create_dir_all(dir.path().join("store/t1/tables/copy/inner")).unwrap();
        let mut store = LsmStore::new(shard(), &stores(dir.path()).0);
        let mut calls = 0;
        let fail = |call: &Call| {
            calls = call.number;
            (calls == failing_call).then_some(libc::EIO)
        };
        let Some(restored) = watch(|| store.restore(&snapshot), fail) else { return };
        assert!(restored.is_ok() || store.io_error().is_some(), "call {failing_call}: {restored:?}");
        if calls < failing_call {
            assert!(restored.is_ok() && !dir.path().join("store/t1/tables/copy").exists());
            break;
        }
    }
}

#[test]
fn failure_to_stage_snapshot_is_reported_as_io_error_of_replica() {
    let dir = tempfile::tempdir().unwrap();
    let (leader, stores) = reopen(dir.path(), &flush_one_row(dir.path()));
    let rows = saved(leader.dump());
    let mut follower = LsmStore::new(shard(), &stores);
    let stage = follower.stage_in_batches_of(1);
    let fail_writes = |call: &Call| call.is_change.then_some(libc::EROFS);
    let Some(received) = watch(|| staged(stage, &head(1), &rows, 50), fail_writes) else { return };
    follower.unstage();
    assert_eq!((follower.io_error(), follower.corruption()), (Some(received.unwrap_err()), None));

    probe(&stores, 1..2);
    assert_eq!(follower.io_error(), None);
}

#[test]
fn failure_to_create_table_for_snapshot_is_reported_as_io_error() {
    let dir = tempfile::tempdir().unwrap();
    let (leader, stores) = reopen(dir.path(), &flush_one_row(dir.path()));
    let rows = saved(leader.dump());
    let mut follower = LsmStore::new(shard(), &stores);
    let mut stage = follower.stage_in_batches_of(1);
    // The first part ends within the only row, so it creates the tree but no table.
    let cut = rows.len() - 1;
    stage.take(rows.slice(..cut))().unwrap();
    let fail_creating = |call: &Call| call.creates.then_some(libc::EROFS);
    let Some(received) = watch(stage.take(rows.slice(cut..)), fail_creating) else { return };
    assert_eq!((follower.io_error(), follower.corruption()), (Some(received.unwrap_err()), None));
}
