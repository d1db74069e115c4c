//! What errors and kills at any moment of a flush or a compaction leave behind.

use super::file_calls::{Call, watch};
use super::*;
use crate::memtable::Charge;
use crate::tree::Step;
use std::collections::{BTreeMap, BTreeSet};
use std::{fs, io};

/// Flushes before the one that is watched: one more and a merge is due.
const FLUSHES: u64 = 4;

/// A store with several flushes in its tree, and what it held at each of them.
struct Flushed {
    store: LsmStore,
    stores: Arc<Stores>,
    rows: BTreeMap<u64, Vec<Row>>,
    /// The last snapshot that was saved.
    named: Bytes,
}

/// Nothing that was read stays in memory.
fn cold_stores(dir: &Path) -> Arc<Stores> {
    let settings = LsmSettings { cache_bytes: 1, open_files_max: 1, ..LsmSettings::default() };
    // Without its threads nobody compacts or cleans up.
    Stores::open(dir, &settings).unwrap().0
}

impl Flushed {
    fn new(dir: &Path) -> Self {
        let stores = cold_stores(dir);
        let store = LsmStore::new(shard(), &stores);
        let mut flushed = Self { store, stores, rows: BTreeMap::new(), named: Bytes::new() };
        for index in 1..=FLUSHES {
            flushed.write(index);
            flushed.flush(index).unwrap();
        }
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
        self.store.flush(&head(index)).expect("few tables wait").write(&mut bytes)?;
        self.named = bytes.into();
        Ok(())
    }

    /// Does `step` in the directory `node`. Whichever file call a kill comes before, the next start loses nothing.
    fn survive_kills(&mut self, node: &Path, step: Work, when: &str) {
        let image = node.with_extension("image");
        let (named, known) = (self.named.clone(), self.rows.clone());
        let kill = |call: &Call| {
            if call.is_change {
                copy(node, &image);
                let number = call.number;
                check_start(
                    &image,
                    &named,
                    &known,
                    &format!("{when}, killed at call {number} of the next attempt"),
                );
                fs::remove_dir_all(&image).unwrap();
            }
            None
        };
        assert_eq!(watch(|| step(self), kill), Some(Ok(())), "{when}");
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &to),
            false => drop(fs::copy(entry.path(), to).unwrap()),
        }
    }
}

/// What is done to the store while its file calls are watched.
type Work = fn(&mut Flushed) -> Result<(), String>;

/// Lets each file call of `step` fail in turn, and kills the process at each call of the next attempt.
fn fail_and_kill(prepare: fn(&mut Flushed), step: Work) {
    for fails_at in 1.. {
        let dir = tempfile::tempdir().unwrap();
        let node = dir.path().join("node");
        fs::create_dir(&node).unwrap();
        let mut flushed = Flushed::new(&node);
        prepare(&mut flushed);
        let (view, mut calls, mut has_renamed) = (flushed.store.view().unwrap(), 0, false);
        let (rows, before) = (all_rows(&*view), flushed.store.table_numbers());
        let fail = |call: &Call| {
            calls = call.number;
            has_renamed |= call.is_rename && calls < fails_at;
            (calls == fails_at).then_some(libc::EIO)
        };
        let Some(outcome) = watch(|| step(&mut flushed), fail) else { return };
        if calls < fails_at {
            assert!(has_renamed && outcome.is_ok(), "{calls} calls, then {outcome:?}");
            return;
        }
        let when = format!("after an error at call {fails_at}");
        assert_eq!(all_rows(&*view), rows, "a view {when}");
        let needed: BTreeSet<_> = before.union(&flushed.store.table_numbers()).copied().collect();
        assert!(files(&node).is_subset(&needed), "{when}: {outcome:?} leaves {:?}", files(&node));
        drop(view);
        // `current` names another list only after a rename.
        match has_renamed || fails_at % 16 == 1 {
            true => flushed.survive_kills(&node, step, &when),
            false => assert_eq!(step(&mut flushed), Ok(()), "{when}"),
        }
        assert_eq!(all_rows(&*flushed.store.view().unwrap()), rows, "{when}, and another attempt");
        assert_eq!(files(&node), flushed.store.table_numbers(), "{when}, and another attempt");
    }
}

/// Deletes more than the tree keeps.
fn delete_most(flushed: &mut Flushed) {
    let mut batches = [WriteBatch::new(), WriteBatch::new()];
    for key in 0..200 {
        batches[0].put(format!("row{key}"), "");
    }
    batches[1].delete_range("row", "s");
    for (index, batch) in (FLUSHES + 1..).zip(&batches) {
        assert_eq!(apply(&mut flushed.store, index, &payload(batch)).0, CommandResult::Written);
        flushed.rows.insert(index, all_rows(&*flushed.store.view().unwrap()));
        flushed.flush(index).unwrap();
    }
    assert!(flushed.store.is_rewrite_due());
}

/// What a start finds in a directory as it is now.
fn check_start(dir: &Path, named: &Bytes, rows: &BTreeMap<u64, Vec<Row>>, when: &str) {
    let stores = cold_stores(dir);
    let mut store = LsmStore::new(shard(), &stores);
    store.restore(named).unwrap_or_else(|error| panic!("{when}: {error:?}"));
    let index = store.newer().expect("a tree says where it stands").mark.index;
    assert_eq!(all_rows(&*store.view().unwrap()), rows[&index], "{when}, at {index}");
}

/// Numbers of the tables that lie there.
fn files(node: &Path) -> BTreeSet<u64> {
    let names = fs::read_dir(node.join("store/t1/tables")).unwrap().map(|entry| entry.unwrap().file_name());
    names.map(|name| name.to_str().unwrap().parse().unwrap()).collect()
}

#[test]
fn a_flush_that_failed_anywhere_leaves_nothing_behind_and_a_kill_in_the_next_one_loses_nothing() {
    let prepare = |flushed: &mut Flushed| flushed.write(FLUSHES + 1);
    fail_and_kill(prepare, |flushed| flushed.flush(FLUSHES + 1).map_err(|error| error.to_string()));
}

#[test]
fn a_compaction_that_failed_anywhere_leaves_nothing_behind_and_a_kill_in_the_next_one_loses_nothing() {
    fail_and_kill(|_| (), |flushed| flushed.store.try_compact().map(drop));
}

#[test]
fn a_merge_in_slices_loses_nothing_by_a_kill_at_any_step() {
    let dir = tempfile::tempdir().unwrap();
    let node = dir.path().join("node");
    let mut flushed = Flushed::new(&node);
    flushed.stores.tune(&LsmSettings::default(), Compaction { table_bytes: 1, ..Compaction::default() });
    assert!(flushed.store.compact_now() && flushed.store.table_numbers().len() > 5);
    for index in FLUSHES + 1..FLUSHES + 4 {
        flushed.write(index);
        flushed.flush(index).unwrap();
    }
    let before = current(&node);
    flushed.survive_kills(&node, |flushed| flushed.store.try_compact().map(drop), "in slices");
    assert_eq!((current(&node), flushed.store.table_runs()), (before + 2, 1));
}

#[test]
fn a_flush_that_drops_tables_may_fail_or_be_killed_anywhere() {
    let prepare = |flushed: &mut Flushed| {
        apply(&mut flushed.store, FLUSHES + 1, &payload(WriteBatch::new().delete_range("k3", "")));
        flushed.rows.insert(FLUSHES + 1, all_rows(&*flushed.store.view().unwrap()));
    };
    fail_and_kill(prepare, |flushed| flushed.flush(FLUSHES + 1).map_err(|error| error.to_string()));
}

#[test]
fn a_rewrite_that_failed_anywhere_leaves_nothing_behind_and_a_kill_in_the_next_one_loses_nothing() {
    fail_and_kill(delete_most, |flushed| {
        // After a failed step something smaller is next, if any is due.
        while flushed.store.try_compact()? != Step::Idle {}
        Ok(())
    });
}

/// Flushes with an error right after `current` got its new name, and at each later call that `fails` picks. Then
/// flushes again.
fn fail_once_named(fails: fn(&Call) -> bool) {
    let dir = tempfile::tempdir().unwrap();
    let node = dir.path().join("node");
    fs::create_dir(&node).unwrap();
    let mut flushed = Flushed::new(&node);
    flushed.write(FLUSHES + 1);
    let (list, mut since_named) = (current(&node), None);
    let fail = |call: &Call| {
        since_named = since_named.map(|calls: u64| calls + 1).or(call.is_rename.then_some(0));
        (since_named == Some(1) || since_named > Some(1) && fails(call)).then_some(libc::ENOSPC)
    };
    let step: Work = |flushed| flushed.flush(FLUSHES + 1).map_err(|error| error.to_string());
    let Some(outcome) = watch(|| step(&mut flushed), fail) else { return };
    assert!(outcome.is_err(), "{since_named:?}");
    assert_ne!(current(&node), list);
    assert!(node.join(format!("store/t1/v{list}")).exists(), "a power cut may undo the rename");
    flushed.survive_kills(&node, step, "after an error once the new list was named");
    assert_eq!(files(&node), flushed.store.table_numbers());
}

/// Number of the list that the newest tables are in, after a kill.
fn current(node: &Path) -> u64 {
    let current = fs::read(node.join("store/t1/current")).unwrap();
    u64::from_le_bytes(*current.first_chunk().unwrap())
}

#[test]
fn a_list_that_is_named_is_not_written_over_though_all_failed_since() {
    fail_once_named(|_| true);
}

#[test]
fn a_list_in_doubt_loses_nothing_without_room_for_a_new_file() {
    fail_once_named(|call| call.creates);
}

#[test]
fn a_merge_begins_only_where_there_is_room() {
    let dir = tempfile::tempdir().unwrap();
    let mut flushed = Flushed::new(dir.path());
    flushed.write(FLUSHES + 1);
    flushed.flush(FLUSHES + 1).unwrap();
    // What isn't flushed yet needs all of the disk.
    let mut charge = Charge::new(flushed.stores.budget());
    charge.set(1 << 60);
    let (before, error) = (files(dir.path()), flushed.store.try_compact().unwrap_err());
    assert!(error.contains("too little of the disk is free"), "{error}");
    assert_eq!(files(dir.path()), before);
    drop(charge);
    assert_eq!(flushed.store.try_compact(), Ok(Step::Done));
}

#[test]
fn a_rewrite_without_room_for_all_of_it_is_not_begun() {
    let dir = tempfile::tempdir().unwrap();
    let mut flushed = Flushed::new(dir.path());
    while flushed.store.compact_now() {}
    delete_most(&mut flushed);
    let mut charge = Charge::new(flushed.stores.budget());
    charge.set(1 << 60);
    assert_eq!(flushed.store.try_compact(), Ok(Step::Blocked), "nothing smaller is due");
    drop(charge);
    assert_eq!(flushed.store.try_compact(), Ok(Step::Done));
}

#[test]
fn after_a_rewrite_that_failed_something_smaller_is_next() {
    let dir = tempfile::tempdir().unwrap();
    let mut flushed = Flushed::new(dir.path());
    while flushed.store.compact_now() {}
    delete_most(&mut flushed);
    let fail = |call: &Call| (call.number > 10).then_some(libc::EIO);
    let Some(outcome) = watch(|| flushed.store.try_compact(), fail) else { return };
    assert!(outcome.is_err(), "{outcome:?}");
    assert_eq!(flushed.store.try_compact(), Ok(Step::Blocked), "nothing smaller is due");
    assert_eq!(flushed.store.try_compact(), Ok(Step::Done));
    assert!(!flushed.store.is_rewrite_due());
}
