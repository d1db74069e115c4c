//! Size estimates, manual compactions, and the write pressure that throttles writers.

use floe_shard::Compacting;

use super::*;
use crate::tree::RUNS_MAX;

/// Returns a store with 10,000 rows of 200 bytes, of which 1,000 are in the memtable. It does not compact them.
fn filled(stores: &Arc<Stores>) -> LsmStore {
    let mut store = LsmStore::new(shard(), stores);
    for index in 1..=10_000 {
        put(&mut store, index, &format!("{:04}", index * 7919 % 10_000), &"v".repeat(196));
        if index % 3000 == 0 {
            saved(store.flush(&head(index)).unwrap());
        }
    }
    store
}

#[test]
fn size_estimate_is_within_ten_percent_and_excludes_deleted_ranges() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = filled(&stores(dir.path()).0);
    let check = |store: &LsmStore, start: &'static str, end: &'static str, expected: u64| {
        let (bytes, rows) = store.size_of(KeyRange { start: start.into(), end: end.into() })().unwrap();
        let is_close = |found: u64| found.abs_diff(expected) <= expected / 10;
        assert!(is_close(rows) && is_close(bytes / 200), "{start}..{end}: {rows} rows, {bytes} bytes");
    };
    check(&store, "", "", 10_000);
    check(&store, "2", "4", 2000);
    check(&store, "a", "", 0);
    saved(store.flush(&head(10_000)).unwrap());
    assert_eq!(store.size_of(KeyRange::all())().unwrap().1, 10_000, "before the flush has ended");
    apply(&mut store, 10_001, &payload(WriteBatch::new().delete_range("3", "9")));
    for _ in 0..2 {
        check(&store, "2", "", 2000);
        saved(store.flush(&head(10_001)).unwrap());
        store.flush_ended();
    }
}

#[test]
fn manual_compaction_leaves_one_run_and_compresses_old_tables() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _) = stores(dir.path());
    let tune = |compression| {
        stores.tune(&LsmSettings::default(), Compaction { compression, ..Compaction::default() })
    };
    tune(Compression::None);
    let mut store = filled(&stores);
    for (index, is_compressed) in [(10_000, false), (10_001, true)] {
        assert_eq!(store.compact(index), Compacting::NeedsFlush);
        saved(store.flush(&head(index)).unwrap());
        assert_eq!(store.compact(index), Compacting::InProgress);
        while store.compact_now() {}
        let size = store.current_view().tables.unwrap().size;
        assert_eq!((store.compact(index), store.table_runs(), size.keys), (Compacting::Done, 1, 10_000));
        assert_eq!(size.disk_bytes < size.bytes / 2, is_compressed);
        tune(Compression::Lz4);
    }
}

#[test]
fn manual_compaction_flushes_a_store_without_sstables_unless_it_is_empty() {
    for is_deleted in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut store = LsmStore::new(shard(), &stores(dir.path()).0);
        assert_eq!(store.compact(1), Compacting::Done);
        if is_deleted {
            apply(&mut store, 2, &payload(WriteBatch::new().delete_range("a", "z")));
        } else {
            put(&mut store, 2, "key", "value");
        }
        assert_eq!(store.compact(2), Compacting::NeedsFlush);
        let flush = store.flush(&head(2)).unwrap();
        assert_eq!(store.compact(2), Compacting::NeedsFlush, "while the first flush is running");
        saved(flush);
        assert_eq!(store.compact(2), Compacting::InProgress);
        while store.compact_now() {}
        assert_eq!((store.compact(2), store.table_runs()), (Compacting::Done, usize::from(!is_deleted)));
    }
}

#[test]
fn write_pressure_grows_with_run_count_and_clears_after_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = LsmStore::new(shard(), &stores(dir.path()).0);
    let pressures = Vec::from_iter((1..=RUNS_MAX as u64).map(|index| {
        put(&mut store, index, "k", "v");
        saved(store.flush(&head(index)).unwrap());
        store.flush_ended();
        store.write_pressure()
    }));
    assert!(pressures[6] == 0 && pressures[RUNS_MAX - 1] > 240, "{pressures:?}");
    assert!(pressures.array_windows().all(|[a, b]| b - a < 32), "{pressures:?}");
    assert!(store.compact_now() && store.write_pressure() == 0);
}

#[test]
fn deallocator_thread_runs_at_same_priority_as_writers() {
    struct ReportsPriority(std::sync::mpsc::Sender<i32>);
    impl Drop for ReportsPriority {
        fn drop(&mut self) {
            self.0.send(rustix::process::getpriority_process(None).unwrap()).unwrap();
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let (sender, priorities) = std::sync::mpsc::channel();
    drop(ReportsPriority(sender.clone()));
    stores.free(ReportsPriority(sender));
    assert_eq!(priorities.recv(), priorities.recv());
}

#[test]
fn overwritten_large_values_do_not_count_as_unflushed() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = LsmStore::new(shard(), &stores(dir.path()).0);
    for index in 1..=10 {
        put(&mut store, index, "k", &"v".repeat(300_000));
        assert!(store.unflushed_bytes() < 400_000, "{} bytes after {index} puts", store.unflushed_bytes());
    }
}
