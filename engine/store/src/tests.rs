//! Tests of the durable store. They compare it with the memory store across flushes at arbitrary moments, restarts, and
//! crashes between a flush and its WAL record. The tests handle snapshots as the shard layer and the engine would.

mod deleted;

use super::*;
use crate::LsmSettings;
use bytes::Bytes;
use floe_checker::random::Random;
use floe_os::vfs::DataPath;
use floe_raft::Mark;
use floe_shard::kinds::CHECKPOINT_MAGIC;
use floe_shard::{
    COMMAND_HEAD_BYTES, CommandResult, DumpHead, JobDone, KeyRange, MemoryStore, NodeId, Query, QueryResult,
    Row, ShardId, Stage, StateMachine, StoreInternals, View, WriteBatch, encode, pre_split,
};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

mod cached_reads;
mod checkpoints;
mod disk_space;
mod failures;
mod file_calls;
mod hashed;
mod io_errors;
mod large_batches;
mod merges;
mod overlaps;
mod partitions;
mod power;
mod runs;
mod salvage;
mod scrub;
mod splits;
mod staging;
mod transfers;
mod upkeep;
mod workloads;

/// Returns a path in an existing directory as the file layer knows it.
fn data_path(path: &Path) -> DataPath {
    DataPath::open_root(path.parent().unwrap()).unwrap().join(path.file_name().unwrap())
}

fn stores(dir: &Path) -> (Arc<Stores>, BackgroundGuard) {
    Stores::open(dir, &LsmSettings::default()).unwrap()
}

fn shard() -> ShardId {
    pre_split(&[NodeId(1)], 1, 1)[0].shard
}

fn head(index: u64) -> DumpHead {
    let descriptor = pre_split(&[NodeId(1)], 1, 1).remove(0);
    let membership = descriptor.membership();
    DumpHead { shard: descriptor.shard, mark: Mark::new(1, index), descriptor, membership }
}

/// Writes a snapshot, which first makes the files that it refers to durable. Returns its bytes.
fn saved(snapshot: Box<dyn floe_shard::Dump>) -> Bytes {
    let mut bytes = Vec::new();
    snapshot.write(&mut bytes).unwrap();
    bytes.into()
}

/// Stages the rows of a full snapshot in parts of `part` bytes. Returns the snapshot body that refers to the new files.
fn staged(mut stage: impl Stage, head: &DumpHead, rows: &Bytes, part: usize) -> Result<Bytes, String> {
    for part in rows.chunks(part) {
        assert_eq!(stage.take(rows.slice_ref(part))()?, JobDone::Done);
    }
    match stage.finish(head)()? {
        JobDone::Staged(body) => Ok(body),
        other => panic!("{other:?} is not the body of a staged snapshot"),
    }
}

fn payload(batch: &WriteBatch) -> Bytes {
    encode(batch, 1).unwrap().slice(COMMAND_HEAD_BYTES..)
}

/// Applies a command, fetching the rows that it waits for. Returns whether it waited.
fn apply(store: &mut LsmStore, index: u64, payload: &[u8]) -> (CommandResult, bool) {
    let at = Mark::new(1, index);
    let range = KeyRange::all();
    match store.apply(at, payload, &range) {
        CommandResult::Pending => {
            assert_eq!(store.fetch()(), Ok(JobDone::Done));
            (store.apply(at, payload, &range), true)
        }
        result => (result, false),
    }
}

fn put(store: &mut LsmStore, index: u64, key: &str, value: &str) {
    let key = key.to_owned();
    let value = value.to_owned();
    let result = apply(store, index, &payload(WriteBatch::new().put(key, value)));
    assert_eq!(result, (CommandResult::Written, false));
}

fn scan(start: &str, end: &str, limit: u32, reverse: bool) -> Query {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    Query::Scan { start: bytes(start), end: bytes(end), limit, bytes_max: 1 << 20, reverse, view: None }
}

fn read(store: &LsmStore, query: &Query) -> QueryResult {
    match store.read_job(query, &KeyRange::all()) {
        Some(job) => match job() {
            Ok(JobDone::Read(found)) => found,
            other => panic!("{other:?}"),
        },
        None => store.read(query, &KeyRange::all()),
    }
}

fn rows(result: QueryResult) -> Vec<Row> {
    let QueryResult::Rows(rows, _) = result else { panic!() };
    rows
}

fn all_rows(view: &dyn View) -> Vec<Row> {
    rows(view.read(&scan("", "", 0, false), &KeyRange::all()).unwrap())
}

/// Generates random write batches and queries.
struct RandomWorkload(Random);

impl RandomWorkload {
    fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    fn key(&mut self) -> String {
        // Some keys are too long to be stored inline in a `StoredKey`.
        let number = self.below(120);
        if number.is_multiple_of(3) {
            format!("k{number:03}-a-key-of-more-than-16-bytes")
        } else {
            format!("k{number:03}")
        }
    }

    fn batch(&mut self, index: u64) -> WriteBatch {
        let mut batch = WriteBatch::new();
        let conditions = self.below(6).saturating_sub(2);
        for _ in 0..conditions {
            match self.below(3) {
                0 => batch.if_absent(self.key()),
                1 => batch.if_version(self.key(), index.saturating_sub(self.below(40))),
                _ => batch.if_equals(self.key(), format!("v{}", self.below(4))),
            };
        }
        for _ in 0..1 + self.below(3) {
            match self.below(20) {
                0 => {
                    let one = self.key();
                    let other = self.key();
                    let end = format!("{}~", one.clone().max(other.clone()));
                    batch.delete_range(one.min(other), end)
                }
                1..5 => batch.delete(self.key()),
                5..7 => batch.add(format!("{}+", self.key()), self.below(9) as i64 - 4),
                7 => batch.add(self.key(), 1),
                _ => batch.put(self.key(), format!("v{}", self.below(4))),
            };
        }
        batch
    }

    fn query(&mut self) -> Query {
        let one = self.key();
        let other = self.key();
        let end = if self.below(4) == 0 { String::new() } else { one.clone().max(other.clone()) };
        let limit = self.below(30) as u32;
        scan(&one.min(other), &end, limit, self.below(2) == 0)
    }
}

#[test]
fn store_matches_memory_store_across_flushes_and_restarts() {
    for seed in 0..6 {
        model_run(seed);
    }
}

/// Restores a snapshot that was made at this index, and returns the index.
fn restore_at(store: &mut LsmStore, index: u64, snapshot: &Bytes) -> u64 {
    store.restore(snapshot).unwrap();
    let in_tree = store.newer().map(|head| head.mark.index);
    let expected = if snapshot.starts_with(CHECKPOINT_MAGIC) { None } else { Some(index) };
    assert_eq!(in_tree, expected);
    index
}

fn model_run(seed: u64) {
    let dir = tempfile::tempdir().unwrap();
    // A condition on a cached row does not wait for the tables, so every second seed runs without a cache.
    let has_cache = seed.is_multiple_of(2);
    let cache_bytes = if has_cache { LsmSettings::default().cache_bytes } else { 0 };
    let open = || Stores::open(dir.path(), &LsmSettings { cache_bytes, ..LsmSettings::default() }).unwrap();
    let (mut stores_now, mut background) = open();
    let mut store = LsmStore::new(shard(), &stores_now);
    let mut model = MemoryStore::new();
    let mut random = RandomWorkload(Random::new(seed));
    let mut log = Vec::new();
    let mut snapshot = None;
    let mut waited = 0;
    for index in 1..4_000 {
        let command = payload(&random.batch(index));
        let expected = model.apply(Mark::new(1, index), &command, &KeyRange::all());
        let mut result = store.apply(Mark::new(1, index), &command, &KeyRange::all());
        if result == CommandResult::Pending {
            waited += 1;
            let fetch = store.fetch();
            // Sometimes flush during the fetch. The store declines if too many runs are waiting for compaction.
            if random.below(3) == 0
                && let Some(flush) = store.flush(&head(index - 1))
            {
                snapshot = Some((index - 1, saved(flush)));
                store.flush_ended();
            }
            assert_eq!(fetch(), Ok(JobDone::Done));
            result = store.apply(Mark::new(1, index), &command, &KeyRange::all());
        }
        assert_eq!(result, expected, "seed {seed}, command {index}");
        assert!(
            result != CommandResult::Written || store.reply() == model.reply(),
            "seed {seed}, command {index}"
        );
        log.push(command);
        if random.below(10) == 0 {
            for query in [random.query(), Query::Get { key: random.key().into() }] {
                assert_eq!(
                    read(&store, &query),
                    model.read(&query, &KeyRange::all()),
                    "seed {seed}, {index}: {query:?}"
                );
            }
        }
        if random.below(60) == 0 {
            snapshot = store.flush(&head(index)).map(|flush| (index, saved(flush))).or(snapshot);
        } else if random.below(10) == 0
            && let Some(checkpoint) = store.checkpoint(&head(index))
        {
            snapshot = Some((index, saved(checkpoint)));
        } else if random.below(200) == 0 {
            // Install a snapshot, as if it came from a leader that has applied exactly the same entries.
            let rows = saved(store.dump());
            let part = 1 + random.below(5_000) as usize;
            let body = staged(store.stage_in_batches_of(10_000), &head(index), &rows, part).unwrap();
            store.restore(&body).unwrap();
            store.installed();
            snapshot = Some((index, body));
        } else if random.below(300) == 0 {
            // Restart the store, and replay the log entries that follow the latest snapshot.
            let hash = store.state_hash();
            drop((store, stores_now, background));
            (stores_now, background) = open();
            store = LsmStore::new(shard(), &stores_now);
            let from = snapshot.as_ref().map_or(0, |(at, bytes)| restore_at(&mut store, *at, bytes));
            background.remove_strays();
            for (at, command) in log.iter().enumerate().skip(from as usize) {
                apply(&mut store, at as u64 + 1, command);
            }
            assert_eq!(store.state_hash(), hash, "seed {seed}, reopened at {index}");
        }
    }
    assert!(has_cache || waited > 100, "only {waited} conditions had to wait for the tables");
    assert_eq!(all_rows(&*store.view().unwrap()), all_rows(&*model.view().unwrap()), "seed {seed}");
}

/// While a command waits for rows from the SSTables, the rows that it found in the memtable are flushed as well. It
/// must not have to wait a second time.
#[test]
fn pending_command_needs_one_fetch_despite_concurrent_flush() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &stores);
    put(&mut store, 1, "in tables", "1");
    saved(store.flush(&head(1)).unwrap());
    put(&mut store, 2, "in memory", "2");
    let at = Mark::new(1, 3);
    let range = KeyRange::all();
    let mut batch = WriteBatch::new();
    // These are more rows than the core reads itself in a test.
    batch.if_equals("in tables", "1").if_version("in tables", 1);
    batch.if_version("in memory", 2).if_absent("nowhere").put("in tables", "3");
    let command = payload(&batch);
    assert_eq!(store.apply(at, &command, &range), CommandResult::Pending);
    let fetch = store.fetch();
    saved(store.flush(&head(2)).unwrap());
    store.flush_ended();
    assert_eq!(fetch(), Ok(JobDone::Done));
    assert_eq!(store.apply(at, &command, &range), CommandResult::Written);
    // The result that a job computed for one command must not be reused for the next.
    saved(store.flush(&head(3)).unwrap());
    assert_eq!(apply(&mut store, 4, &command).0, CommandResult::ConditionFailed(0));
}

#[test]
fn keys_starting_with_0xff_round_trip_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &stores);
    let mut model = MemoryStore::new();
    let longest = [0xFF; floe_shard::KEY_BYTES_MAX];
    let mut keys =
        [&b"\0"[..], &[0xFE, 0xFF], &[0xFF], &[0xFF, 0], &[0xFF, 0, 0], &[0xFF, 1], &[0xFF, 0xFF], &longest];
    keys.reverse();
    let mut batch = WriteBatch::new();
    for key in keys {
        batch.put(key.to_vec(), "v");
    }
    let command = payload(&batch);
    apply(&mut store, 1, &command);
    model.apply(Mark::new(1, 1), &command, &KeyRange::all());
    saved(store.flush(&head(1)).unwrap());
    store.flush_ended();
    let get = |key: &[u8]| Query::Get { key: Bytes::copy_from_slice(key) };
    for low in keys {
        assert_eq!(read(&store, &get(low)), model.read(&get(low), &KeyRange::all()), "{low:?}");
        for high in keys {
            let start = Bytes::copy_from_slice(low);
            let end = Bytes::copy_from_slice(high);
            let query = Query::Scan { start, end, limit: 0, bytes_max: 1 << 20, reverse: false, view: None };
            assert_eq!(read(&store, &query), model.read(&query, &KeyRange::all()), "{low:?} to {high:?}");
        }
    }
    assert_eq!(all_rows(&*store.view().unwrap()), all_rows(&*model.view().unwrap()));
}

#[test]
fn view_is_unaffected_by_flushes_and_compactions() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &stores);
    let mut views = Vec::new();
    for index in 1..=60 {
        put(&mut store, index, &format!("k{}", index % 7), &format!("v{index}"));
        if index % 3 == 0 {
            let view = store.view().unwrap();
            views.push((all_rows(&*view), view));
        }
        saved(store.flush(&head(index)).unwrap());
        while store.compact_now() {}
    }
    for (rows, view) in &views {
        assert_eq!(all_rows(&**view), *rows);
    }
}

#[test]
fn restore_reports_tree_ahead_of_snapshot_and_rejects_missing_table_list() {
    let dir = tempfile::tempdir().unwrap();
    let (first, background) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &first);
    put(&mut store, 1, "a", "1");
    let snapshot = saved(store.flush(&head(1)).unwrap());
    put(&mut store, 2, "a", "2");
    // The rows reach the tree, but the process exits before the snapshot is saved.
    drop(saved(store.flush(&head(2)).unwrap()));
    let hash = store.state_hash();
    drop((store, first, background));
    let (second, background) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &second);
    store.restore(&snapshot).unwrap();
    assert_eq!((store.newer().unwrap().mark, store.state_hash()), (Mark::new(1, 2), hash));
    assert_eq!(rows(read(&store, &scan("", "", 0, false)))[0].value.value, "2");
    drop((store, second, background));
    for file in 0..2 {
        std::fs::remove_file(dir.path().join(format!("store/t1/list.{file}"))).unwrap();
    }
    let (third, _background) = stores(dir.path());
    let rejected = format!("{:?}", LsmStore::new(shard(), &third).restore(&snapshot).unwrap_err());
    assert!(rejected.contains("store/t1/list.0 is missing"), "{rejected}");
}

/// Corrupts the table list at many offsets. The tree must not open if both copies are corrupt. If one is intact, it
/// must open and repair the other.
#[test]
fn corrupt_table_list_is_repaired_from_its_copy_or_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = LsmStore::new(shard(), &stores(dir.path()).0);
    put(&mut store, 1, "a", "1");
    let snapshot = saved(store.flush(&head(1)).unwrap());
    let paths = [0, 1].map(|file| dir.path().join(format!("store/t1/list.{file}")));
    let intact = std::fs::read(&paths[0]).unwrap();
    let opens = || LsmStore::new(shard(), &stores(dir.path()).0).restore(&snapshot).is_ok();
    for at in (0..intact.iter().rposition(|byte| *byte > 0).unwrap()).step_by(3) {
        let mut corrupted = intact.clone();
        corrupted[at] ^= 4;
        for path in paths.iter() {
            std::fs::write(path, &corrupted).unwrap();
        }
        assert!(!opens(), "byte {at}");
        std::fs::write(&paths[at % 2], &intact).unwrap();
        assert!(opens() && std::fs::read(&paths[1 - at % 2]).unwrap() == intact, "byte {at}");
    }
}

#[test]
fn apply_latency_is_sampled_once_in_61_commands() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, background) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &stores);
    for index in 1..=610 {
        put(&mut store, index, "a", "1");
    }
    let mut timed = floe_os::latency::new_histogram();
    background.apply_latency().add_to(&mut timed);
    assert_eq!(timed.len(), 10);
}

#[test]
fn startup_removes_only_trees_that_no_snapshot_refers_to() {
    let dir = tempfile::tempdir().unwrap();
    let (first, background) = stores(dir.path());
    let mut snapshots = Vec::new();
    for _ in 0..2 {
        let mut store = LsmStore::new(shard(), &first);
        put(&mut store, 1, "a", "1");
        snapshots.push(saved(store.flush(&head(1)).unwrap()));
    }
    drop((first, background));
    let (second, background) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &second);
    store.restore(&snapshots[1]).unwrap();
    background.remove_strays();
    let exists = |number: u64| dir.path().join(format!("store/t{number}")).exists();
    let started_at = Instant::now();
    while exists(1) {
        assert!(started_at.elapsed() < Duration::from_secs(20), "the stray tree was not removed");
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(exists(2));
}

#[test]
fn write_buffer_is_released_only_by_successful_flush() {
    let dir = tempfile::tempdir().unwrap();
    let settings = LsmSettings { write_buffer_bytes: 1 << 20, ..LsmSettings::default() };
    let (stores, _background) = Stores::open(dir.path(), &settings).unwrap();
    let mut store = LsmStore::new(shard(), &stores);
    let mut index = 0;
    while store.pressure() != floe_shard::Pressure::Full {
        index += 1;
        put(&mut store, index, &format!("k{index:05}"), &"v".repeat(100));
    }
    assert!(index < 8_000, "{index} rows of over 140 bytes fit 1 MiB");
    let unflushed = store.size_bytes();
    // A failed flush frees no memory, and leaves all its rows to the next flush.
    drop(store.flush(&head(index)));
    store.flush_ended();
    assert_eq!((store.unflushed_bytes(), store.pressure()), (unflushed, floe_shard::Pressure::Full));
    saved(store.flush(&head(index)).unwrap());
    // The memory must be freed without another command, because none is accepted while memory is full.
    store.flush_ended();
    let started_at = Instant::now();
    while store.pressure() != floe_shard::Pressure::None {
        assert!(started_at.elapsed() < Duration::from_secs(20), "{} bytes", stores.write_buffer().used());
        std::thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(rows(read(&store, &scan("", "", 0, false))).len() as u64, index);
}

#[test]
fn compaction_bounds_run_count_and_keeps_all_rows() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, background) = stores(dir.path());
    // While a background thread compacts the tree, `compact_now` would return without waiting for it.
    drop(background);
    let mut store = LsmStore::new(shard(), &stores);
    for index in 1..=40 {
        put(&mut store, index, &format!("k{index:02}"), "v");
        saved(store.flush(&head(index)).unwrap());
        while store.compact_now() {}
    }
    assert!(store.table_runs() <= 5, "{} runs after 40 flushes", store.table_runs());
    assert_eq!(rows(read(&store, &scan("", "", 0, false))).len(), 40);
    assert_eq!(rows(read(&store, &scan("k10", "k13", 0, true))).len(), 3);
}

#[test]
fn stalled_flush_seals_no_memtable_and_loses_no_rows() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, background) = stores(dir.path());
    // Stop the background threads, so that nothing is compacted.
    drop(background);
    let mut store = LsmStore::new(shard(), &stores);
    let most = super::tree::RUNS_MAX as u64;
    for index in 1..=most {
        put(&mut store, index, "k", &format!("v{index}"));
        saved(store.flush(&head(index)).unwrap());
    }
    put(&mut store, most + 1, "k", "last");
    let waiting = store.unflushed_bytes();
    for _ in 0..2 {
        assert!(store.flush(&head(most + 1)).is_none());
        assert_eq!(store.unflushed_bytes(), waiting);
    }
    while store.compact_now() {}
    let snapshot = saved(store.flush(&head(most + 1)).unwrap());
    assert_eq!(store.unflushed_bytes(), 0);
    let mut again = LsmStore::new(shard(), &stores);
    drop(store);
    again.restore(&snapshot).unwrap();
    let found = rows(read(&again, &scan("", "", 0, false)));
    assert_eq!((found.len(), &found[0].value.value[..]), (1, &b"last"[..]));
}

fn resident_bytes() -> usize {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
    pages.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * 4096
}

/// Measures the resident memory of an open tree with one small SSTable. It is so small that the number of open trees
/// needs no limit.
#[test]
#[ignore = "makes a thousand trees, and must be alone in its process"]
fn open_tree_uses_less_than_16_kib_of_memory() {
    const TREES: u64 = 1000;
    let dir = tempfile::tempdir().unwrap();
    let (first, background) = stores(dir.path());
    let flushed = |_| {
        let mut store = LsmStore::new(shard(), &first);
        put(&mut store, 1, "key", &"v".repeat(100));
        saved(store.flush(&head(1)).unwrap())
    };
    let snapshots: Vec<Bytes> = (0..TREES).map(flushed).collect();
    drop((first, background));
    let (second, _background) = stores(dir.path());
    let mut open = Vec::with_capacity(TREES as usize);
    let mut before = 0;
    for snapshot in &snapshots {
        let mut store = LsmStore::new(shard(), &second);
        store.restore(snapshot).unwrap();
        open.push(store);
        // Exclude the first trees, which also allocate the structures that all trees share.
        if open.len() == 100 {
            before = resident_bytes();
        }
    }
    let per_tree = (resident_bytes() - before) / (TREES as usize - 100);
    println!("{per_tree} bytes per open tree");
    assert!(per_tree < 16 << 10, "{per_tree} bytes");
}
