//! The space, reads and writes that the workloads of databases cost. The tests count bytes rather than measuring time.

use super::file_calls::{Call, watch};
use super::*;
use std::fs;
use std::time::{Duration, Instant};

/// A store that flushes and compacts only on the test's thread, so that this thread's I/O counters include all of it.
struct Shard {
    store: LsmStore,
    index: u64,
    random: Random,
    dir: tempfile::TempDir,
}

impl Shard {
    fn new(settings: Compaction) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let stores = stores(dir.path()).0;
        let limits = LsmSettings { background_bytes_per_second: u64::MAX, ..LsmSettings::default() };
        stores.tune(&limits, settings);
        Self { store: LsmStore::new(shard(), &stores), index: 0, random: Random::new(1), dir }
    }

    fn write(&mut self, batch: &WriteBatch) {
        self.index += 1;
        assert_eq!(apply(&mut self.store, self.index, &payload(batch)).0, CommandResult::Written);
    }

    /// Writes rows with values that do not compress.
    fn put(&mut self, keys: impl IntoIterator<Item = String>, len: usize) {
        for key in keys {
            let value = Vec::from_iter((0..len).map(|_| self.random.below(256) as u8));
            self.write(WriteBatch::new().put(key, value));
        }
    }

    fn flush(&mut self) {
        saved(self.store.flush(&head(self.index)).unwrap());
        self.store.flush_ended();
    }

    fn file_bytes_now(&self) -> u64 {
        let files = fs::read_dir(self.dir.path().join("store/t1/tables")).unwrap();
        files.flat_map(|file| file.unwrap().metadata()).map(|file| file.len()).sum()
    }

    /// Returns the size of the SSTables on disk, once the background thread has removed those that were replaced.
    fn file_bytes(&self) -> u64 {
        let listed_bytes = self.store.current_view().tables.unwrap().file_bytes;
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let bytes = self.file_bytes_now();
            if bytes <= listed_bytes {
                return bytes;
            }
            assert!(
                Instant::now() < deadline,
                "{bytes} bytes stay on disk, but only {listed_bytes} are listed"
            );
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn estimated_bytes(&self) -> u64 {
        self.store.size_of(KeyRange::all())().unwrap().0
    }

    /// Scans all rows in pages of 1 MiB, and returns their number.
    fn count_rows(&self, is_keys_only: bool) -> usize {
        let mut start = Bytes::new();
        let mut count = 0;
        loop {
            let mut query = Query::Scan {
                start,
                end: "".into(),
                limit: 0,
                bytes_max: 1 << 20,
                reverse: false,
                view: None,
            };
            if is_keys_only {
                query.set_keys_only();
            }
            let page = rows(read(&self.store, &query));
            let Some(last) = page.last() else { return count };
            start = [&last.key[..], &[0]].concat().into();
            count += page.len();
        }
    }
}

fn names(rows: impl Iterator<Item = u64>) -> impl Iterator<Item = String> {
    rows.map(|row| format!("row/{row:08}"))
}

/// Returns by how much `work` increases one of this thread's I/O counters.
fn counted(counter: &str, work: impl FnOnce()) -> u64 {
    let count = || {
        let text = fs::read_to_string("/proc/thread-self/io").unwrap();
        text.lines().find_map(|line| line.strip_prefix(counter)?.trim().parse::<u64>().ok()).unwrap()
    };
    let before = count();
    work();
    count() - before
}

#[test]
fn space_of_emptied_values_is_excluded_from_estimates_and_reclaimed() {
    let mut shard = Shard::new(Compaction::default());
    shard.put(names(0..200), 20_000);
    shard.flush();
    shard.put(names(10..200), 0);
    assert!(shard.estimated_bytes() < 400_000, "{} bytes before the flush", shard.estimated_bytes());
    shard.flush();
    assert!((100_000..400_000).contains(&shard.estimated_bytes()), "{} bytes", shard.estimated_bytes());
    shard.store.settle();
    assert!(shard.file_bytes() < 220_000 && shard.store.size_bytes() < 220_000, "{}", shard.file_bytes());
}

#[test]
fn memtable_that_empties_large_values_requests_flush() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &stores);
    for (index, key) in (1..).zip(names(0..200)) {
        put(&mut store, index, &key, &"v".repeat(20_000));
    }
    saved(store.flush(&head(200)).unwrap());
    store.flush_ended();
    assert!(!store.is_mostly_deleted());

    for (index, key) in (201..).zip(names(0..190)) {
        put(&mut store, index, &key, "");
    }
    let deadline = Instant::now() + Duration::from_secs(60);
    while !store.is_mostly_deleted() {
        assert!(Instant::now() < deadline, "no sample has found the replaced values");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn new_small_rows_beside_large_ones_cause_no_compaction() {
    let mut shard = Shard::new(Compaction::default());
    shard.put(names((0..400).step_by(2)), 20_000);
    shard.flush();
    shard.put(names((1..400).step_by(2)), 0);
    shard.flush();
    shard.store.settle();
    assert_eq!(shard.store.table_runs(), 2);
}

#[test]
fn garbage_sampling_detects_periodic_deletes_at_every_offset() {
    for kept in 0..4 {
        let mut shard = Shard::new(Compaction::default());
        // Four of these rows fill a block.
        shard.put(names(0..2000), 1100);
        shard.flush();
        for key in names((0..2000).filter(|row| row % 4 != kept)) {
            shard.write(WriteBatch::new().delete(key));
        }
        shard.flush();
        // The pending search for gaps holds a view until it has run.
        shard.store.search_gaps_now();
        shard.store.settle();
        assert!(shard.file_bytes() < 600_000, "{} bytes with row {kept} of four", shard.file_bytes());
    }
}

#[test]
fn compaction_of_keys_beyond_oldest_run_needs_space_for_few_tables() {
    const TABLE_BYTES: u64 = 32 << 10;
    let mut shard = Shard::new(Compaction { table_bytes: TABLE_BYTES, ..Compaction::default() });
    shard.put(["a".into()], 100);
    shard.flush();
    for run in 0..3 {
        shard.put(["a".into()], 100);
        shard.put(names((run..3000).step_by(3)), 1000);
        shard.flush();
    }

    let before = shard.file_bytes();
    let mut most = before;
    let measure = |_: &Call| {
        most = most.max(shard.file_bytes_now());
        None
    };
    let Some(has_compacted) = watch(|| shard.store.compact_now(), measure) else { return };
    assert!(has_compacted && shard.store.table_runs() == 1);
    assert!(most - before < 10 * TABLE_BYTES, "{most} bytes at most, and {before} before");
}

#[test]
fn time_series_with_rolling_range_delete_is_written_once() {
    const FLUSH_ROWS: u64 = 200;
    const WINDOW_ROWS: u64 = 20 * FLUSH_ROWS + 77;
    // With keys on both sides of the series, every SSTable overlaps all others.
    for other_keys in [&[][..], &["catalog", "statistics"]] {
        let mut shard = Shard::new(Compaction { table_bytes: 1 << 20, ..Compaction::default() });
        let written = counted("wchar:", || {
            let mut end = 0;
            // Some flushes are tiny, as they are when the write buffer is short.
            for rows in [2 * FLUSH_ROWS - 5, 5].repeat(60) {
                end += rows;
                shard.put(names(end - rows..end), 1000);
                shard.put(other_keys.iter().map(|key| key.to_string()), 10);
                if let Some(oldest) = end.checked_sub(WINDOW_ROWS) {
                    shard.write(WriteBatch::new().delete_range("row/", format!("row/{oldest:08}")));
                }
                shard.flush();
                shard.store.settle();
            }
        });
        assert!(written < 120 * FLUSH_ROWS * 1012 * 13 / 10, "{written} bytes with {other_keys:?}");
        let stored = shard.file_bytes();
        assert!(stored < WINDOW_ROWS * 1012 * 13 / 10, "{stored} bytes with {other_keys:?}");
        assert_eq!(shard.count_rows(false), WINDOW_ROWS as usize + other_keys.len());
    }
}

/// Each pass shrinks or deletes a few more rows, so the garbage passes through its largest tolerated size.
#[test]
fn space_amplification_stays_below_two() {
    const ROWS: u64 = 2000;
    for deletes_one_in in [u64::MAX, 2] {
        let mut shard = Shard::new(Compaction::default());
        shard.put(names(0..ROWS), 4000);
        for pass in 1..30 {
            for row in (pass..ROWS).step_by(40) {
                if pass % deletes_one_in == 0 {
                    shard.write(WriteBatch::new().delete(format!("row/{row:08}")));
                } else {
                    shard.put(names(row..row + 1), 0);
                }
            }
            shard.flush();
            shard.store.search_gaps_now();
            shard.store.settle();
            let live = ROWS / 40 * (40 - pass) * 4012;
            assert!(shard.file_bytes() < 2 * live, "{} bytes for {live} of rows", shard.file_bytes());
        }
    }
}

#[test]
fn long_value_is_read_only_when_needed_and_only_once() {
    let mut shard = Shard::new(Compaction::default());
    for run in 0..3 {
        shard.put(names((run..12).step_by(3)).map(|name| name + "/attributes"), 5);
        shard.put(names((run..12).step_by(3)).map(|name| name + "/body"), 700_000);
        shard.flush();
    }
    let get = Query::Get { key: "row/00000004/attributes".into() };
    let of_get = counted("rchar:", || drop(read(&shard.store, &get)));
    let of_keys = counted("rchar:", || assert_eq!(shard.count_rows(true), 24));
    let of_rows = counted("rchar:", || assert_eq!(shard.count_rows(false), 24));
    assert!(of_get < 8192 && of_keys < 20_000, "a get reads {of_get} bytes, and all keys take {of_keys}");
    assert!(of_rows < 12 * 700_000 * 12 / 10, "all rows take {of_rows} bytes");
}

#[test]
fn long_keys_are_not_repeated_in_index_and_file_bytes_match_disk() {
    let mut shard = Shard::new(Compaction::default());
    let mut random = Random::new(2);
    let mut key = |_| String::from_iter((0..4096).map(|_| char::from(b' ' + random.below(95) as u8)));
    shard.put((0..500).map(&mut key), 10);
    shard.flush();
    assert!(shard.file_bytes() < 500 * 4106 * 11 / 10, "{} bytes", shard.file_bytes());
    assert_eq!(shard.store.current_view().tables.unwrap().file_bytes, shard.file_bytes());
}

#[test]
fn with_prefix_filters_a_scan_of_an_absent_prefix_rarely_reads_a_block() {
    let reads = [0, 4].map(|key_version_bytes| {
        let mut shard = Shard::new(Compaction { key_version_bytes, ..Compaction::default() });
        for version in 0..3 {
            shard.put(names((0..8000).step_by(2)).map(|name| format!("{name}/v{version:03}")), 200);
            shard.flush();
        }
        let count = |name: &str| {
            rows(read(&shard.store, &scan(&format!("{name}/"), &format!("{name}0"), 0, false))).len()
        };
        assert_eq!(count("row/00000040"), 3);
        counted("syscr:", || {
            for name in names((1..8000).step_by(40)) {
                assert_eq!(count(&name), 0);
            }
        })
    });
    assert!(reads[0] > 500 && reads[1] < 60, "{reads:?} reads for 200 scans, without and with filters");
}

#[test]
fn first_short_scan_does_not_sort_memtable() {
    let mut shard = Shard::new(Compaction::default());
    shard.put(names((0..5000).map(|row| row * 7919 % 5000)), 10);
    let found = rows(read(&shard.store, &scan("row/00002500", "", 2, false)));
    assert!(found.iter().map(|row| &row.key).eq(&Vec::from_iter(names(2500..2502))));
    assert!(!shard.store.current_view().is_quick_to_scan());
}

#[test]
fn scan_of_unsorted_rows_accepts_bounds_of_any_length() {
    for len in [1 << 16, (1 << 16) + 1, 1 << 17] {
        let mut shard = Shard::new(Compaction::default());
        shard.put(names((0..100).map(|row| row * 79 % 100)), 10);
        let bound = format!("row/00000050{}", "x".repeat(len - 12));
        let first = |query| rows(read(&shard.store, &query)).pop().map(|row| row.key);
        assert_eq!(first(scan(&bound, "", 1, false)), Some("row/00000051".into()), "{len}");
        assert_eq!(first(scan("", &bound, 1, true)), Some("row/00000050".into()), "{len}");
    }
}

/// Without the sort, the scan would pass over all rows again behind each range.
#[test]
fn scan_past_many_deleted_ranges_sorts_memtable_once() {
    let mut shard = Shard::new(Compaction::default());
    shard.put(names((0..5000).map(|row| row * 7919 % 5000)), 10);
    let mut batch = WriteBatch::new();
    for start in (0..200).step_by(20) {
        batch.delete_range(format!("row/{start:08}"), format!("row/{:08}", start + 19));
    }
    shard.write(&batch);
    let found = rows(read(&shard.store, &scan("", "", 10, false)));
    assert!(found.iter().map(|row| &row.key).eq(&Vec::from_iter(names((19..200).step_by(20)))));
    assert!(shard.store.current_view().is_quick_to_scan());
}

#[test]
fn prefix_filters_work_for_names_of_many_lengths() {
    // The first kind of name has a terminator, and the second ends with a number of fixed size.
    let kinds: [fn(u64, u64) -> String; 2] = [
        |customer, order| format!("{customer:04}{}/order/{order}/", "x".repeat(customer as usize % 20)),
        |customer, order| format!("{customer:04}{}/{order:03}", "x".repeat(customer as usize % 20)),
    ];
    for name in kinds {
        let mut shard = Shard::new(Compaction { key_version_bytes: 4, ..Compaction::default() });
        let keys = Vec::from_iter((0..4000).map(|row| name(row / 4, row % 4 * 2) + &format!("{row:04}")));
        shard.put(keys.clone(), 200);
        shard.flush();
        let count =
            |prefix: &str| rows(read(&shard.store, &scan(prefix, &format!("{prefix}\x7F"), 0, false))).len();
        let reads = counted("syscr:", || {
            for at in 0..200 {
                assert_eq!(count(&name(at * 7 % 1000, 3)), 0);
            }
        });
        assert!(reads < 30, "{reads} reads for 200 scans");

        // No prefix may be ruled out, whether or not it is a name.
        for key in keys.iter().step_by(97) {
            for len in 4..=key.len() {
                let expected = keys.iter().filter(|other| other.starts_with(&key[..len])).count();
                assert_eq!(count(&key[..len]), expected, "{}", &key[..len]);
            }
        }
    }
}

#[test]
fn version_lookup_does_not_read_long_value() {
    let mut shard = Shard::new(Compaction::default());
    shard.put(names(0..1), 10);
    shard.put(names(1..3), 200_000);
    shard.flush();
    shard.write(WriteBatch::new().delete("row/00000002"));
    let view = shard.store.current_view();
    let read = counted("rchar:", || {
        let versions = names(0..4).map(|key| view.version(key.as_bytes()).unwrap());
        assert!(versions.eq([Some(1), Some(2), None, None]));
    });
    assert!(read < 20_000, "{read} bytes");
}

#[test]
fn new_rows_trigger_only_one_shrinkage_sample_in_tree_with_large_row() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &stores);
    for (index, key) in (1..).zip(names(0..5000)) {
        put(&mut store, index, &key, &"v".repeat(200));
    }
    put(&mut store, 5001, "picture", &"v".repeat(200_000));
    saved(store.flush(&head(5001)).unwrap());
    store.flush_ended();

    for (index, key) in (5002..).zip(names(5000..5030)) {
        put(&mut store, index, &key, "new");
        assert!(!store.is_mostly_deleted());
        // Wait for the sample, so that the next call could request another.
        let (done, wait) = std::sync::mpsc::channel();
        assert!(stores.new_tree_handle().run_later(move || done.send(()).unwrap()));
        wait.recv().unwrap();
    }
    assert_eq!(crate::shrinkage::SAMPLES_REQUESTED.get(), 1);
}

#[test]
fn small_flushes_are_rate_limited_until_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, background) = stores(dir.path());
    stores.tune(
        &LsmSettings { background_bytes_per_second: 1, ..LsmSettings::default() },
        Compaction::default(),
    );
    let mut store = LsmStore::new(shard(), &stores);
    put(&mut store, 1, "first", "value");
    saved(store.flush(&head(1)).unwrap());
    store.flush_ended();

    // The first flush has used up the rate for minutes.
    put(&mut store, 2, "second", "value");
    let flush = store.flush(&head(2)).unwrap();
    let flush = std::thread::spawn(move || saved(flush));
    std::thread::sleep(Duration::from_millis(300));
    assert!(!flush.is_finished(), "the flush has ignored the rate");
    background.begin_stop();
    flush.join().unwrap();
    store.flush_ended();

    // A flush that nobody waits for any more ends at its next step.
    background.abort_flushes();
    let mut random = Random::new(1);
    put(
        &mut store,
        3,
        "third",
        &String::from_iter((0..4 << 20).map(|_| char::from(random.below(128) as u8))),
    );
    let aborted = store.flush(&head(3)).unwrap().write(&mut Vec::new()).unwrap_err();
    assert!(aborted.to_string().contains("the node is stopping"), "{aborted}");
}
