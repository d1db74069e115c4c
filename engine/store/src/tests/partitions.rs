//! Partitioned filters and indexes: how much a get reads, and that gets, scans and samples all work across partitions.

use super::super::memtable::WriteBuffer;
use super::super::tree::{CompactionStep, Cursor, ReadTier, Tables, Tree, TreeResources};
use super::*;
use crate::tree::ReadOptions;
use std::ops::Range;

fn resources(cache_bytes: u64) -> TreeResources {
    TreeResources::new(&LsmSettings { cache_bytes, ..LsmSettings::default() }, &WriteBuffer::new(1 << 30))
}

fn key(number: u64) -> Vec<u8> {
    format!("k{number:07}").into()
}

/// Adds a table with the even keys among `numbers`.
fn ingest(tree: &Tree, numbers: Range<u64>, value_bytes: usize) {
    let mut numbers = numbers.step_by(2);
    let value = vec![7; value_bytes];
    tree.ingest(|rows| numbers.try_for_each(|number| rows.put(&key(number), 1, &value)), None).unwrap();
}

/// Returns how much a counter in `/proc/thread-self/io` increases during `work`.
fn counted(counter: &str, work: impl FnOnce()) -> u64 {
    let count = || {
        // Use a single read call, so that reading the counters always adds the same amount to them.
        let mut text = [0; 512];
        let len = std::io::Read::read(&mut std::fs::File::open("/proc/thread-self/io").unwrap(), &mut text);
        let text = str::from_utf8(&text[..len.unwrap()]).unwrap();
        text.lines().find_map(|line| line.strip_prefix(counter)?.strip_prefix(": ")?.parse::<u64>().ok())
    };
    let before = count().unwrap();
    work();
    count().unwrap() - before
}

/// Returns the cursor's keys, up to the first error.
pub(super) fn keys_of(mut cursor: Option<Cursor>) -> Vec<Vec<u8>> {
    let next = || {
        let key = cursor.as_ref()?.key()?.into_owned();
        cursor.take_if(|cursor| cursor.step().is_err());
        Some(key)
    };
    std::iter::from_fn(next).collect()
}

/// Returns the mean bytes read per get, for random keys below `end`. Only the even ones exist.
fn bytes_read_per_get(tables: &Tables, end: u64) -> u64 {
    let mut random = Random::new(end);
    let get_all = || {
        for _ in 0..200 {
            let number = random.below(end);
            assert_eq!(tables.get(&key(number)).unwrap().is_some(), number.is_multiple_of(2), "{number}");
        }
    };
    counted("rchar", get_all) / 200
}

#[test]
fn get_reads_few_blocks_when_filter_and_index_exceed_cache() {
    // The filter takes 62 KB and the index 13 KB. The cache has at least four shards, so neither fits into one whole.
    const END: u64 = 100_000;
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(32 << 10);
    let path = dir.path().join("tree");
    let tree = Tree::create(&data_path(&path), &shared).unwrap();
    ingest(&tree, 0..END, 100);
    let ingested = bytes_read_per_get(&tree.tables(), END);
    for _ in 1..4 {
        ingest(&tree, 0..END, 100);
    }
    while tree.compact().unwrap() == CompactionStep::Done {}
    assert_eq!(tree.tables().runs(), 1);
    let compacted = bytes_read_per_get(&tree.tables(), END);
    drop(tree);
    let reopened = bytes_read_per_get(&Tree::open(&data_path(&path), &shared).unwrap().tables(), END);
    let read = [ingested, compacted, reopened];
    assert!(read.iter().all(|bytes| (1000..12_000).contains(bytes)), "bytes per get: {read:?}");
}

#[test]
fn cached_filter_partition_rules_out_only_absent_keys() {
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(64 << 20);
    // A filter partition holds up to 3,277 keys.
    for rows in [2, 3200, 3276, 3277, 3278, 10_000] {
        let tree = Tree::create(&data_path(&dir.path().join(rows.to_string())), &shared).unwrap();
        ingest(&tree, 0..2 * rows, 0);
        let tables = tree.tables();
        let mut reads = 0;
        for number in 0..2 * rows {
            if tables.filters_rule_out(&key(number)) {
                assert_eq!(number % 2, 1, "key {number} of {rows} rows exists, but was ruled out");
            } else if number % 2 == 1 {
                assert_eq!(tables.get(&key(number)), Ok(None));
                reads += 1;
            }
        }
        assert!(reads <= 1 + rows / 50, "{reads} reads for {rows} absent keys");
    }
}

#[test]
fn scans_and_samples_see_every_block_of_a_partitioned_index() {
    // Each row fills a block, and an index partition covers about 70 blocks.
    const END: u64 = 500;
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(64 << 20);
    let tree = Tree::create(&data_path(&dir.path().join("tree")), &shared).unwrap();
    ingest(&tree, 0..END, 5000);
    let tables = tree.tables();
    for (low, len) in (0..END).flat_map(|low| [0, 1, 2, 3, 150].map(|len| (low, len))) {
        let mut expected =
            Vec::from_iter((low..END.min(low + len)).filter(|number| number % 2 == 0).map(key));
        for reverse in [false, true] {
            let rows = tables.rows(
                &key(low),
                Some(&key(low + len)),
                ReadOptions { reverse, ..ReadOptions::FORWARD },
            );
            assert_eq!(keys_of(rows.ok()), expected);
            expected.reverse();
        }
    }
    let mut samples = 0;
    tables.sample(&mut |_, _| samples += 1).unwrap();
    assert_eq!(samples, END / 2);
}

#[test]
fn opening_a_table_reads_neither_its_index_nor_its_filter() {
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(64 << 20);
    let path = dir.path().join("tree");
    ingest(&Tree::create(&data_path(&path), &shared).unwrap(), 0..4000, 5000);
    let bytes = counted("rchar", || drop(Tree::open(&data_path(&path), &shared).unwrap()));
    // The two copies of the table list take a page each.
    assert!(bytes < 2 * 4096 + 2500, "{bytes} bytes");
}

#[test]
fn pinned_partitions_are_not_evicted_and_are_released_with_their_table() {
    const END: u64 = 100_000;
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(256 << 10);
    for name in ["first", "second"] {
        let tree = Tree::create(&data_path(&dir.path().join(name)), &shared).unwrap();
        ingest(&tree, 0..END, 100);
        let get_all = || {
            for number in (0..END).step_by(100) {
                assert!(tree.tables().get(&key(number)).unwrap().is_some());
            }
        };
        get_all();
        let lookups = || <[u64; 2]>::from(shared.files.cache.lookups()).iter().sum::<u64>();
        let before = lookups();
        assert!(counted("syscr", get_all) <= 1 + END / 100);
        assert_eq!(lookups() - before, END / 100, "only rows pass through the cache");
        assert!(shared.files.cache.bytes() <= 256 << 10);
    }
}

/// Non-blocking reads must succeed while the SSTable is in the OS page cache, and miss after it has been evicted.
#[test]
fn non_blocking_reads_succeed_only_from_page_cache() {
    const END: u64 = 20_000;
    let program = std::fs::File::open(std::env::current_exe().unwrap()).unwrap();
    if let Err(error) = floe_os::sys::is_in_page_cache(&program, 0, 1) {
        return eprintln!("skipped: the kernel can't be asked what its page cache has: {error}");
    }
    // Use the executable's directory, because the temporary directory may not be backed by a disk.
    let dir = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
    let tree = Tree::create(&data_path(&dir.path().join("tree")), &resources(32 << 10)).unwrap();
    ingest(&tree, 0..END, 100);
    let tables = tree.tables();
    let scan = |reverse| {
        keys_of(
            tables
                .rows(b"", None, ReadOptions { reverse, tier: ReadTier::PageCache, is_keys_only: false })
                .ok(),
        )
        .len()
    };
    // The kernel may move or drop a page at any time, and a read then misses.
    let is_missed = |number: &u64| {
        let at_once = tables.get_now(&key(*number));
        let found = tables.get(&key(*number)).unwrap();
        at_once.inspect(|at_once| assert_eq!(*at_once, found, "{number}")).is_none()
    };
    let missed = (0..END).filter(is_missed).count();
    assert!(missed < 20, "{missed} gets have missed; there are 300 blocks");
    let are_whole = |_| {
        keys_of(tables.rows(b"", None, ReadOptions::FORWARD).ok()).len() == scan(false)
            && scan(true) == END as usize / 2
    };
    assert!((0..5).any(are_whole));

    for table in std::fs::read_dir(dir.path().join("tree/tables")).unwrap() {
        let table = std::fs::File::open(table.unwrap().path()).unwrap();
        rustix::fs::fadvise(table, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    }
    assert_eq!(tables.get_now(&key(END / 2)), None);
    // The thread's counter occasionally includes pages of the executable, so use the median of three gets.
    let get = |part| counted("read_bytes", || assert!(tables.get(&key(END / part)).unwrap().is_some()));
    let mut read = [20, 8, 4].map(get);
    read.sort_unstable();
    assert!((1..=32 << 10).contains(&read[1]), "{read:?} bytes for up to three blocks each");
    assert!(tables.get_now(&key(END / 4)).is_some());
    assert!(scan(true) < END as usize / 4);
}

#[test]
fn replaced_table_is_deleted_by_remover_thread_instead_of_last_reader() {
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(64 << 20);
    let tree = Tree::create(&data_path(&dir.path().join("tree")), &shared).unwrap();
    for _ in 0..4 {
        ingest(&tree, 0..100, 100);
    }
    let held = tree.tables();
    while tree.compact().unwrap() == CompactionStep::Done {}
    let (unblock_remover, gate) = std::sync::mpsc::channel::<()>();
    shared.files.remover.run(move || _ = gate.recv()).unwrap();
    let files = || std::fs::read_dir(dir.path().join("tree/tables")).unwrap().count();
    drop(held);
    assert_eq!(files(), 5, "no file is deleted while the remover is blocked");
    drop(unblock_remover);
    shared.files.remover.finish();
    assert_eq!(files(), 1);
}
