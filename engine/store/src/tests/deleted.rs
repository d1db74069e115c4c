//! Deleted rows must not slow down scans or take up disk space forever. The tests count rows rather than measuring
//! time.

use super::*;
use crate::tree::ReadOptions;
use crate::view::LsmView;
use floe_shard::StoredKey;

const ROWS: u64 = 3_000;

fn name(row: u64) -> String {
    format!("job/{row:06}")
}

/// Returns a store whose rows are all in SSTables, with no compaction due. Its background threads are stopped.
fn queue(dir: &Path) -> (Arc<Stores>, LsmStore) {
    let (stores, background) = stores(dir);
    drop(background);
    let mut store = LsmStore::new(shard(), &stores);
    for row in 0..ROWS {
        put(&mut store, row + 1, &name(row), "value");
    }
    saved(store.flush(&head(ROWS)).unwrap());
    store.flush_ended();
    (stores, store)
}

fn delete(store: &mut LsmStore, index: u64, batch: &WriteBatch) {
    assert_eq!(apply(store, index, &payload(batch)), (CommandResult::Written, false));
}

/// Deletes rows one by one. Returns the index of the last command.
fn delete_rows(store: &mut LsmStore, rows: impl Iterator<Item = u64>, mut index: u64) -> u64 {
    for row in rows {
        index += 1;
        delete(store, index, WriteBatch::new().delete(name(row)));
    }
    index
}

/// Returns the first key of a forward or reverse scan, and the number of keys that the scan examined to find it.
fn first(view: &LsmView, reverse: bool) -> (Option<Bytes>, u64) {
    let mut first = None;
    let walk = view.visit((b"job/", Some(b"job0")), reverse, u64::MAX, &mut |key, _| {
        first = Some(key);
        false
    });
    (first, walk.unwrap().keys_examined)
}

#[test]
fn scan_finds_queue_head_without_visiting_deleted_rows() {
    let dir = tempfile::tempdir().unwrap();
    let (_stores, mut store) = queue(dir.path());
    let index = delete_rows(&mut store, 0..ROWS - 10, ROWS);
    store.search_gaps_now();
    let view = store.current_view();
    let (found, keys_examined) = first(&view, false);
    assert_eq!(found.unwrap(), name(ROWS - 10));
    assert!(keys_examined < 50, "{keys_examined} keys for the first row");
    // The same holds for a reverse scan.
    delete_rows(&mut store, (ROWS - 10..ROWS).rev(), index);
    put(&mut store, index + 20, &name(0), "value");
    store.search_gaps_now();
    let (found, keys_examined) = first(&store.current_view(), true);
    assert_eq!(found.unwrap(), name(0));
    assert!(keys_examined < 50, "{keys_examined} keys for the last row");
    assert_eq!(first(&view, false).0.unwrap(), name(ROWS - 10), "an older view stays as it was");
}

#[test]
fn scan_skips_deleted_range_before_and_after_flush() {
    let dir = tempfile::tempdir().unwrap();
    let (_stores, mut store) = queue(dir.path());
    delete(&mut store, ROWS + 1, WriteBatch::new().delete_range(name(0), name(ROWS - 1)));
    for flushed in [false, true] {
        let (found, keys_examined) = first(&store.current_view(), false);
        assert_eq!(found.unwrap(), name(ROWS - 1), "flushed: {flushed}");
        assert!(keys_examined < 50, "{keys_examined} keys for the first row; flushed: {flushed}");
        saved(store.flush(&head(ROWS + 1)).unwrap());
        store.flush_ended();
    }
    // This view has no known gap, so the scan has to rely on the memtable's range tombstone.
    let dir = tempfile::tempdir().unwrap();
    let mut view = queue(dir.path()).1.current_view();
    view.active.delete_range(StoredKey::new(b"job/"), Some(StoredKey::new(name(ROWS - 1).as_bytes())));
    let (found, keys_examined) = first(&view, false);
    assert_eq!(found.unwrap(), name(ROWS - 1));
    assert!(keys_examined < 50, "{keys_examined} keys for the first row");
}

#[test]
fn second_scan_skips_tombstones_that_first_scan_passed() {
    let dir = tempfile::tempdir().unwrap();
    let (_stores, mut store) = queue(dir.path());
    let index = delete_rows(&mut store, 0..ROWS - 10, ROWS);
    let view = store.current_view();
    assert!(first(&view, false).1 > ROWS - 10, "the first scan has no gap to skip");
    assert!(first(&view, false).1 < 50);
    // A row that is put into the gap is still found.
    put(&mut store, index + 1, &name(77), "value");
    assert_eq!(first(&store.current_view(), false).0.unwrap(), name(77));
    delete_rows(&mut store, std::iter::once(77), index + 1);
    assert_eq!(first(&store.current_view(), false).0.unwrap(), name(ROWS - 10));
}

/// Returns all pages of a scan, each of which resumes after the last row of the previous one.
fn pages(view: &LsmView, bytes_max: u32, reverse: bool) -> Vec<Vec<Row>> {
    let mut start = Bytes::from("job/");
    let mut end = Bytes::from("job0");
    let mut pages = Vec::new();
    loop {
        let from = start.clone();
        let to = end.clone();
        let query = Query::Scan { start: from, end: to, limit: 0, bytes_max, reverse, view: None };
        let found = view.read(&query, &KeyRange::all()).unwrap();
        let QueryResult::Rows(rows, more) = found else { panic!("{found:?}") };
        pages.push(rows.clone());
        if !more {
            return pages;
        }
        let last = &rows.last().expect("every page but the last has a key to resume from").key;
        if reverse {
            end = last.clone();
        } else {
            start = [last, &b"\0"[..]].concat().into();
        }
    }
}

#[test]
fn page_ends_at_tombstone_limit_with_resume_marker() {
    const MANY: u64 = 20_000;
    let mut view = LsmView::default();
    let key = |row: u64| StoredKey::new(name(row).as_bytes());
    view.active.set_all((0..MANY).map(|row| (key(row), None)).collect());
    let value = || crate::memtable::value(1, b"value");
    view.active.set_all([0, MANY].map(|row| (key(row), value())).into());
    // Record a put that is newer than the view, so that scans of the view cannot remember any gaps.
    view.gaps.on_put(1, [&b"z"[..]].into_iter());
    let even = 1 << 20;
    for reverse in [false, true] {
        let all = pages(&view, even - 1, reverse);
        let are_places: Vec<Vec<_>> =
            all.iter().map(|rows| rows.iter().map(Row::is_place).collect()).collect();
        assert_eq!(are_places, [vec![false, true], vec![true], vec![false]], "reverse: {reverse}");
        // A scan with an even byte limit does not accept resume markers.
        let all = pages(&view, even, reverse);
        let is_row = |rows: &Vec<Row>| rows.len() == 1 && !rows[0].is_place();
        assert!(all.len() == 2 && all.iter().all(is_row), "reverse: {reverse}, {all:?}");
    }
}

#[test]
fn one_gap_search_covers_several_pages_of_tombstones() {
    const MANY: u64 = 30_000;
    let mut view = LsmView::default();
    let key = |row: u64| StoredKey::new(name(row).as_bytes());
    view.active.set_all((0..MANY).map(|row| (key(row), None)).collect());
    view.active.set_all(vec![(key(MANY), crate::memtable::value(1, b"value"))]);
    view.search_gap_around(&key(MANY - 1)).unwrap();
    let (found, keys_examined) = first(&view, false);
    assert_eq!(found.unwrap(), name(MANY));
    assert!(keys_examined < 50, "{keys_examined} keys for the first row");
}

#[test]
fn fully_deleted_tree_is_compacted_to_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (_stores, mut store) = queue(dir.path());
    let index = delete_rows(&mut store, 0..ROWS, ROWS);
    saved(store.flush(&head(index)).unwrap());
    store.flush_ended();
    while store.compact_now() {}
    let tables = store.current_view().tables.unwrap();
    let left = partitions::keys_of(tables.rows(b"", None, ReadOptions::FORWARD).ok()).len();
    assert_eq!(left, 0, "tombstones are dropped with the rows that they hide");
    assert!(tables.size.bytes < 4096, "an empty tree takes {} bytes", tables.size.bytes);
    assert!(tables.flushed.is_some(), "the position of the last flush is kept");
}

#[test]
fn tombstones_that_hide_no_rows_rarely_trigger_rewrite() {
    let dir = tempfile::tempdir().unwrap();
    let (_stores, mut store) = queue(dir.path());
    let mut index = ROWS;
    let mut rewrites = 0;
    for _ in 0..10 {
        // Deletes rows that are in no table, like those of a queue that is always short.
        let gone = ROWS..ROWS + ROWS / 2 + 100;
        index = delete_rows(&mut store, gone, index);
        saved(store.flush(&head(index)).unwrap());
        store.flush_ended();
        rewrites += u64::from(store.is_rewrite_due());
        store.compact_now();
    }
    assert!((1..=4).contains(&rewrites), "{rewrites} rewrites of a tree whose rows are all live");
}

/// Returns a store with 200 rows of 16 KiB in SSTables, and does not compact them.
fn with_large_rows(stores: &Arc<Stores>) -> LsmStore {
    let mut store = LsmStore::new(shard(), stores);
    for row in 1..=200 {
        put(&mut store, row, &name(row), &random_text(row));
    }
    saved(store.flush(&head(200)).unwrap());
    store.flush_ended();
    store
}

#[test]
fn two_threads_compacting_one_tree_do_not_deadlock() {
    let dir = tempfile::tempdir().unwrap();
    // Limit the rate, so that rewriting the remaining rows takes a while.
    let settings = LsmSettings { background_bytes_per_second: 8 << 20, ..LsmSettings::default() };
    let (stores, background) = Stores::open(dir.path(), &settings).unwrap();
    drop(background);
    let mut store = with_large_rows(&stores);
    let index = delete_rows(&mut store, 1..=120, 200);
    saved(store.flush(&head(index)).unwrap());
    assert!(store.is_rewrite_due());
    let store = Arc::new(store);
    let (ended, ends) = std::sync::mpsc::channel();
    for _ in 0..2 {
        let store = store.clone();
        let ended = ended.clone();
        std::thread::spawn(move || {
            while store.is_rewrite_due() {
                store.compact_now();
            }
            ended.send(())
        });
    }
    for _ in 0..2 {
        ends.recv_timeout(Duration::from_secs(60)).expect("the compactions are deadlocked");
    }
    assert_eq!(
        partitions::keys_of(store.current_view().tables.unwrap().rows(b"", None, ReadOptions::FORWARD).ok())
            .len(),
        80
    );
}

#[test]
fn store_reports_mostly_deleted_when_flush_would_free_most_space() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, background) = stores(dir.path());
    drop(background);
    let mut store = with_large_rows(&stores);
    assert!(!store.is_mostly_deleted());
    delete_rows(&mut store, 1..50, 200);
    assert!(!store.is_mostly_deleted(), "most rows are still live");
    let index = delete_rows(&mut store, 50..150, 300);
    assert!(store.is_mostly_deleted());
    saved(store.flush(&head(index)).unwrap());
    store.flush_ended();
    assert!(!store.is_mostly_deleted(), "the tombstones have been flushed");
    let mut store = with_large_rows(&stores);
    delete(&mut store, 201, WriteBatch::new().delete_range("job/", ""));
    assert!(store.is_mostly_deleted(), "a range counts for the tables that begin in it");
}

/// Asks the store again once the sample that it may have requested has been drawn.
fn is_mostly_deleted_by_sample(store: &LsmStore, stores: &Stores) -> bool {
    store.is_mostly_deleted();
    let (done, wait) = std::sync::mpsc::channel();
    assert!(stores.new_tree_handle().run_later(move || done.send(()).unwrap()));
    wait.recv().unwrap();
    store.is_mostly_deleted()
}

#[test]
fn few_deletes_do_not_flush_a_shard_because_it_has_one_large_row() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &stores);
    for row in 0..ROWS {
        put(&mut store, row + 1, &name(row), &"v".repeat(1000));
    }
    put(&mut store, ROWS + 1, "picture", &"v".repeat(200_000));
    saved(store.flush(&head(ROWS + 1)).unwrap());
    store.flush_ended();
    // Loads the index, without which a deleted range counts as its whole SSTable.
    store.current_view().get(name(0).as_bytes()).unwrap();

    let index = delete_rows(&mut store, 0..10, ROWS + 1);
    assert!(!is_mostly_deleted_by_sample(&store, &stores));
    delete(&mut store, index + 1, WriteBatch::new().delete_range(name(20), name(30)));
    assert!(!is_mostly_deleted_by_sample(&store, &stores));
}

#[test]
fn deleting_few_large_rows_reclaims_their_space() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, background) = stores(dir.path());
    let mut store = with_large_rows(&stores);
    for row in 201..ROWS {
        put(&mut store, row, &name(row), "small");
    }
    saved(store.flush(&head(ROWS)).unwrap());
    let index = delete_rows(&mut store, 1..=200, ROWS);
    assert!(is_mostly_deleted_by_sample(&store, &stores));
    drop(background);
    saved(store.flush(&head(index)).unwrap());
    while store.compact_now() {}
    assert!(store.current_view().tables.unwrap().size_of_files.bytes < 100_000);
}

/// Returns 16 KiB of incompressible text.
fn random_text(seed: u64) -> String {
    let mut random = Random::new(seed);
    (0..16 << 10).map(|_| char::from(b' ' + random.below(95) as u8)).collect()
}
