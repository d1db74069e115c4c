//! Injects I/O errors, process kills and power cuts at every file call of a flush, a compaction, a split, or the
//! conversion of a table list. The tests check what each leaves on disk.

mod shapes;
mod upgrade;

use super::file_calls::{Call, watch};
use super::power::Durable;
use super::*;
use crate::memtable::BufferCharge;
use crate::tree::CompactionStep;
use std::collections::{BTreeMap, BTreeSet};
use std::{fs, io};

/// The number of flushes before the operation under test. One more makes a compaction due.
const FLUSHES: u64 = 4;

/// A store that has been flushed several times, and the rows that it held at each flush.
struct FlushedStore {
    store: LsmStore,
    stores: Arc<Stores>,
    rows: BTreeMap<u64, Vec<Row>>,
    /// The last snapshot that was saved.
    snapshot: Bytes,
}

/// Opens stores that cache nothing, so that every read goes to the files.
fn cold_stores(dir: &Path) -> Arc<Stores> {
    let settings = LsmSettings { cache_bytes: 1, open_files_max: 1, ..LsmSettings::default() };
    // Dropping the guard stops the background threads, so nothing is compacted or cleaned up.
    Stores::open(dir, &settings).unwrap().0
}

impl FlushedStore {
    fn new(dir: &Path, prepare: fn(&mut Self)) -> Self {
        let stores = cold_stores(dir);
        let store = LsmStore::new(shard(), &stores);
        let mut flushed = Self { store, stores, rows: BTreeMap::new(), snapshot: Bytes::new() };
        for index in 1..=FLUSHES {
            flushed.write(index);
            flushed.flush(index).unwrap();
        }
        prepare(&mut flushed);
        flushed
    }

    fn write(&mut self, index: u64) {
        let mut batch = WriteBatch::new();
        for key in 0..3 {
            batch.put(format!("k{}", (index + key) % 7), format!("v{index}"));
        }
        assert_eq!(apply(&mut self.store, index, &payload(&batch)).0, CommandResult::Written);
        self.rows.insert(index, all_rows(&*self.store.view().unwrap()));
    }

    fn flush(&mut self, index: u64) -> io::Result<()> {
        let mut bytes = Vec::new();
        self.store.flush(&head(index)).expect("the tree accepts flushes").write(&mut bytes)?;
        self.snapshot = bytes.into();
        Ok(())
    }

    /// Runs `step` on the store in the directory `node`. Before each file call, it simulates a kill or a power cut and
    /// checks that a restart loses nothing. After the step, the last snapshot must be durable.
    fn survive_crashes(&mut self, node: &Path, mut durable: Durable, step: Operation, when: &str) {
        let image = node.with_extension("image");
        let snapshot = self.snapshot.clone();
        let known = self.rows.clone();
        let crash = |call: &Call| {
            if call.is_change {
                copy(node, &image);
                check_restart(&image, &snapshot, &known, &format!("{when}, killed at call {}", call.number));
            } else if let Some(path) = &call.synced {
                durable.copy(node, &image);
                check_restart(
                    &image,
                    &snapshot,
                    &known,
                    &format!("{when}, without power at call {}", call.number),
                );
                durable.sync(path);
            }
            None
        };
        let Some(outcome) = watch(|| step(self), crash) else { return };
        assert_eq!(outcome, Ok(()), "{when}");
        durable.copy(node, &image);
        assert_eq!(Some(&check_restart(&image, &self.snapshot, &known, when)), known.keys().last(), "{when}");
    }
}

fn synced(node: &Path) -> Durable {
    let mut durable = Durable::default();
    durable.sync_all(node);
    durable
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// The operation to run on the store while its file calls are intercepted.
type Operation = fn(&mut FlushedStore) -> Result<(), String>;

/// Fails each file call of `step` in turn. After each failure, it retries the step and simulates a crash at each call.
fn fail_and_kill(prepare: fn(&mut FlushedStore), step: Operation) {
    let mut call = 1;
    while fail_at(call, prepare, step).is_some() {
        call += 1;
    }
}

/// Tests a failure of the file call with number `fails_at`. Returns `None` if the step makes fewer calls.
fn fail_at(fails_at: u64, prepare: fn(&mut FlushedStore), step: Operation) -> Option<()> {
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let node = dir.path().join("node");
    let mut flushed = FlushedStore::new(&node, prepare);
    let view = flushed.store.view().unwrap();
    let mut calls = 0;
    let mut has_tables = false;
    let rows = all_rows(&*view);
    let before = files(&node);
    let mut durable = synced(&node);
    let fail = |call: &Call| {
        calls = call.number;
        if let Some(path) = &call.synced
            && calls != fails_at
        {
            has_tables |= path.ends_with("tables");
            durable.sync(path);
        }
        (calls == fails_at).then_some(libc::EIO)
    };
    let outcome = watch(|| step(&mut flushed), fail)?;
    let when = format!("after an error at call {fails_at}");
    if calls < fails_at {
        assert!(has_tables && outcome.is_ok(), "{calls} calls, then {outcome:?}");
        return None;
    }
    assert_eq!(all_rows(&*view), rows, "a view {when}");
    // Complete SSTables stay until the next table list is written, because the list that failed may refer to them.
    assert!(has_tables || files(&node) == before, "{when}: {outcome:?} leaves {:?}", files(&node));
    drop(view);
    if flushed.store.corruption().is_none() {
        flushed.survive_crashes(&node, durable, step, &when);
        // The next flush retries any removal that has failed.
        flushed.flush(*flushed.rows.keys().last().unwrap()).unwrap();
        assert_eq!(files(&node), listed(&node), "{when}, and another attempt");
    }
    assert_eq!(all_rows(&*flushed.store.view().unwrap()), rows, "{when}, and another attempt");
    Some(())
}

fn listed(node: &Path) -> BTreeSet<u64> {
    tables_of_tree(&node.join("store/t1")).unwrap().into_iter().collect()
}

/// Deletes more rows than remain in the tree, which makes a rewrite due.
fn delete_most(flushed: &mut FlushedStore) {
    let mut batches = [WriteBatch::new(), WriteBatch::new()];
    for key in 0..200 {
        batches[0].put(format!("row{key}"), "");
        batches[1].delete(format!("row{key}"));
    }
    for (index, batch) in (FLUSHES + 1..).zip(&batches) {
        assert_eq!(apply(&mut flushed.store, index, &payload(batch)).0, CommandResult::Written);
        flushed.rows.insert(index, all_rows(&*flushed.store.view().unwrap()));
        flushed.flush(index).unwrap();
    }
    // Run the pending search for gaps, which holds a view until it has run.
    flushed.store.search_gaps_now();
    assert!(flushed.store.is_rewrite_due());
}

/// Restarts from a directory, checks the rows, and removes the directory. Returns the index of its last flush.
fn check_restart(dir: &Path, snapshot: &Bytes, rows: &BTreeMap<u64, Vec<Row>>, when: &str) -> u64 {
    let stores = cold_stores(dir);
    let mut store = LsmStore::new(shard(), &stores);
    store.restore(snapshot).unwrap_or_else(|error| panic!("{when}: {error:?}"));
    let index = store.newer().expect("a restored tree reports its last flush").mark.index;
    assert_eq!(all_rows(&*store.view().unwrap()), rows[&index], "{when}, at {index}");
    fs::remove_dir_all(dir).unwrap();
    index
}

/// Returns the numbers of the SSTable files on disk.
fn files(node: &Path) -> BTreeSet<u64> {
    let names = fs::read_dir(node.join("store/t1/tables")).unwrap().map(|entry| entry.unwrap().file_name());
    names.map(|name| name.to_str().unwrap().parse().unwrap()).collect()
}

#[test]
fn flush_leaks_no_files_and_loses_no_rows_after_any_error_and_crash() {
    let prepare = |flushed: &mut FlushedStore| flushed.write(FLUSHES + 1);
    fail_and_kill(prepare, |flushed| flushed.flush(FLUSHES + 1).map_err(|error| error.to_string()));
}

#[test]
fn compaction_leaks_no_files_and_loses_no_rows_after_any_error_and_crash() {
    fail_and_kill(|_| (), |flushed| flushed.store.try_compact().map(drop));
}

#[test]
fn sliced_compaction_survives_crash_at_any_file_call() {
    let prepare = |flushed: &mut FlushedStore| {
        flushed.stores.tune(&LsmSettings::default(), Compaction { table_bytes: 1, ..Compaction::default() });
        assert!(
            flushed.store.compact_now() && flushed.store.table_numbers().len() > 5,
            "the compaction must need several slices"
        );
        for index in FLUSHES + 1..FLUSHES + 4 {
            flushed.write(index);
            flushed.flush(index).unwrap();
        }
    };
    let dir = tempfile::tempdir().unwrap();
    let node = dir.path().join("node");
    let mut flushed = FlushedStore::new(&node, prepare);
    flushed.survive_crashes(
        &node,
        synced(&node),
        |flushed| flushed.store.try_compact().map(drop),
        "in slices",
    );
    assert!(!flushed.store.compact_now() && flushed.store.table_runs() == 1);
}

/// Splits a store, flushes both halves and compacts the parent. At each file call, the parent must be recoverable after
/// a crash, and so must the child once its snapshot has been saved.
#[test]
fn both_halves_of_split_survive_crash_at_any_file_call() {
    let dir = tempfile::tempdir().unwrap();
    let [node, image] = ["node", "image"].map(|name| dir.path().join(name));
    let FlushedStore { mut store, snapshot, mut rows, stores } =
        FlushedStore::new(&node, |flushed| flushed.write(FLUSHES + 1));
    stores.tune(&LsmSettings::default(), Compaction { after_tables: 2, ..Compaction::default() });
    let [mut left, mut right] = [(); 2].map(|()| head(FLUSHES + 1));
    left.descriptor.range.end = "k3".into();
    right.descriptor.range.start = "k3".into();
    let of_child = BTreeMap::from([(FLUSHES + 1, rows.get_mut(&(FLUSHES + 1)).unwrap().split_off(3))]);
    let child_snapshot = std::sync::OnceLock::new();
    let mut durable = synced(&node);
    let split = || {
        let mut child = store.split(shard(), &right.descriptor.range).unwrap();
        store.shrink(&left.descriptor.range);
        child_snapshot.get_or_init(|| saved(child.flush(&right).unwrap()));
        saved(store.flush(&left).unwrap());
        assert!(store.compact_now());
    };
    let crash = |call: &Call| {
        for (snapshot, rows) in
            child_snapshot.get().zip(Some(&of_child)).into_iter().chain([(&snapshot, &rows)])
        {
            if call.is_change {
                copy(&node, &image)
            } else {
                durable.copy(&node, &image)
            }
            check_restart(&image, snapshot, rows, &format!("at call {}", call.number));
        }
        if let Some(path) = &call.synced {
            durable.sync(path);
        }
        None
    };
    watch(split, crash);
}

#[test]
fn flush_of_range_delete_survives_error_and_crash_at_any_file_call() {
    let prepare = |flushed: &mut FlushedStore| {
        apply(
            &mut flushed.store,
            FLUSHES + 1,
            &payload(WriteBatch::new().delete_range("k3", "").put("k0", "new")),
        );
        flushed.rows.insert(FLUSHES + 1, all_rows(&*flushed.store.view().unwrap()));
    };
    fail_and_kill(prepare, |flushed| flushed.flush(FLUSHES + 1).map_err(|error| error.to_string()));
}

#[test]
fn rewrite_leaks_no_files_and_loses_no_rows_after_any_error_and_crash() {
    fail_and_kill(delete_most, |flushed| {
        // After a failed step, the tree first tries a smaller compaction if one is due, so several steps may be needed.
        while flushed.store.try_compact()? != CompactionStep::Idle {}
        Ok(())
    });
}

#[test]
fn compaction_does_not_start_without_disk_space() {
    let dir = tempfile::tempdir().unwrap();
    let mut flushed = FlushedStore::new(dir.path(), |_| ());
    flushed.write(FLUSHES + 1);
    flushed.flush(FLUSHES + 1).unwrap();
    // Pretend that the unflushed memtables need all the free disk space.
    let mut charge = BufferCharge::new(flushed.stores.write_buffer());
    charge.set(1 << 60);
    let before = files(dir.path());
    let error = flushed.store.try_compact().unwrap_err();
    assert!(error.contains("too little of the disk is free"), "{error}");
    assert_eq!(files(dir.path()), before);
    drop(charge);
    assert_eq!(flushed.store.try_compact(), Ok(CompactionStep::Done));
}

#[test]
fn rewrite_is_blocked_without_disk_space() {
    let dir = tempfile::tempdir().unwrap();
    let mut flushed = FlushedStore::new(dir.path(), |_| ());
    while flushed.store.compact_now() {}
    delete_most(&mut flushed);
    let mut charge = BufferCharge::new(flushed.stores.write_buffer());
    charge.set(1 << 60);
    assert_eq!(flushed.store.try_compact(), Ok(CompactionStep::Blocked), "nothing smaller is due");
    drop(charge);
    assert_eq!(flushed.store.try_compact(), Ok(CompactionStep::Done));
}

#[test]
fn failed_rewrite_yields_one_step_to_smaller_compactions() {
    let dir = tempfile::tempdir().unwrap();
    let mut flushed = FlushedStore::new(dir.path(), |_| ());
    while flushed.store.compact_now() {}
    delete_most(&mut flushed);
    let fail = |call: &Call| call.creates.then_some(libc::EIO);
    let Some(outcome) = watch(|| flushed.store.try_compact(), fail) else { return };
    assert!(outcome.is_err(), "{outcome:?}");
    assert_eq!(flushed.store.try_compact(), Ok(CompactionStep::Blocked), "nothing smaller is due");
    assert_eq!(flushed.store.try_compact(), Ok(CompactionStep::Done));
    assert!(!flushed.store.is_rewrite_due());
}
