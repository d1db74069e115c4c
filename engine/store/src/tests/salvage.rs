//! A salvaged tree loses only the ranges that are reported, and never goes back to an older value.

use super::*;
use std::fs;

const ROWS: u64 = 600;

fn key(row: u64) -> String {
    format!("k{row:04}")
}

/// Writes three runs: "old" for all rows, "new" for all rows, and "newest" for every tenth. Returns the snapshot.
fn three_runs(dir: &Path) -> Bytes {
    let (stores, _) = stores(dir);
    let mut store = LsmStore::new(shard(), &stores);
    let mut snapshot = Bytes::new();
    for (index, value, step) in [(1, "old", 1), (2, "new", 1), (3, "newest", 10)] {
        let mut batch = WriteBatch::new();
        for row in (0..ROWS).step_by(step) {
            batch.put(key(row), format!("{value} {:0100}", row * row * 7919));
        }
        apply(&mut store, index, &payload(&batch));
        snapshot = saved(store.flush(&head(index)).unwrap());
    }
    snapshot
}

/// Salvages the tree, and checks its rows. Returns how many are lost.
fn salvage_and_check(dir: &Path, snapshot: &Bytes) -> usize {
    let listed = crate::salvage(&data_path(dir), snapshot, false).unwrap();
    let dropped = crate::salvage(&data_path(dir), snapshot, true).unwrap();
    assert_eq!((dropped.errors.len(), &dropped.lost_ranges), (1, &listed.lost_ranges));
    assert_eq!(crate::salvage(&data_path(dir), snapshot, false).unwrap().errors, [""; 0]);

    let mut store = LsmStore::new(shard(), &stores(dir).0);
    assert_eq!(restore_at(&mut store, 3, snapshot), 3);
    let found = all_rows(&*store.view().unwrap());
    let is_lost = |row: u64| dropped.lost_ranges.iter().any(|range| range.contains(key(row).as_bytes()));
    let expected = (0..ROWS).filter(|&row| row.is_multiple_of(10) || !is_lost(row));
    let expected = expected.map(|row| (Bytes::from(key(row)), if row.is_multiple_of(10) { 3 } else { 2 }));
    assert!(found.iter().map(|row| (row.key.clone(), row.value.version)).eq(expected), "{dropped:?}");
    ROWS as usize - found.len()
}

#[test]
fn salvage_loses_only_reported_ranges_wherever_table_is_corrupt() {
    let mut losses = std::collections::BTreeSet::new();
    // The rows come first in a table. Its index, filter and metadata follow.
    for from_end in [1, 300, 700, 1000, 1400, 4000, 8000, usize::MAX] {
        let dir = tempfile::tempdir().unwrap();
        let snapshot = three_runs(dir.path());
        let table = dir.path().join("store/t1/tables/1");
        let mut bytes = fs::read(&table).unwrap();
        let at = bytes.len().saturating_sub(from_end);
        bytes[at] ^= 1;
        fs::write(&table, bytes).unwrap();
        losses.insert(salvage_and_check(dir.path(), &snapshot));
    }
    assert!(losses.iter().any(|lost| (1..100).contains(lost)), "one block costs few rows: {losses:?}");
}

#[test]
fn salvage_of_missing_table_loses_its_key_range() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = three_runs(dir.path());
    fs::remove_file(dir.path().join("store/t1/tables/1")).unwrap();
    assert_eq!(salvage_and_check(dir.path(), &snapshot), 540);
}

#[test]
fn flush_of_range_delete_over_corrupt_block_succeeds_on_retry() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = three_runs(dir.path());
    let mut store = LsmStore::new(shard(), &stores(dir.path()).0);
    restore_at(&mut store, 3, &snapshot);
    let table = dir.path().join("store/t1/tables/1");
    let mut bytes = fs::read(&table).unwrap();
    bytes[0] ^= 1;
    fs::write(&table, bytes).unwrap();

    // The range is so small that the first flush tries to write a tombstone for each of its rows.
    apply(&mut store, 4, &payload(WriteBatch::new().delete_range(key(1), key(4)).put(key(599), "last")));
    assert!(store.flush(&head(4)).unwrap().write(&mut Vec::new()).is_err());
    store.flush_ended();
    assert!(store.corruption().is_some());

    saved(store.flush(&head(4)).unwrap());
    store.flush_ended();
    assert_eq!(store.unflushed_bytes(), 0);
    let view = store.view().unwrap();
    assert_eq!(view.get(key(1).as_bytes()), Ok(None));
    assert_eq!(view.get(key(599).as_bytes()).unwrap().unwrap().value, "last");
}
