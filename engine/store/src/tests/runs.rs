//! Compares a tree of many SSTables with a model.

use super::file_calls::{Call, watch};
use super::*;
use crate::flush::FlushWriter;
use crate::memtable::WriteBuffer;
use crate::tree::{CompactionStep, FlushRecord, ReadOptions, Tables, Tree, TreeResources};
use floe_shard::StoredKey;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

/// The stored value of each key.
type Model = BTreeMap<Vec<u8>, Vec<u8>>;

const KEYS: u64 = 2000;

fn key(number: u64) -> Vec<u8> {
    format!("k{number:07}").into()
}

fn resources(table_bytes: u64) -> TreeResources {
    let shared = TreeResources::new(
        &LsmSettings { cache_bytes: 64 << 10, ..<_>::default() },
        &WriteBuffer::new(1 << 30),
    );
    shared.limiter.tune(u64::MAX, Compaction { table_bytes, ..Compaction::default() });
    shared
}

/// Returns the snapshot header of a shard whose range ends at key number `end`.
fn flushed(index: u64, end: u64) -> FlushRecord {
    let mut head = head(index);
    head.descriptor.range.end = key(end).into();
    FlushRecord::new(&head, floe_shard::encode_snapshot(&head, &Bytes::new()))
}

fn fill(tree: &Tree, mut keys: Range<u64>, mut value: impl FnMut() -> Vec<u8>) {
    tree.ingest(
        |rows| keys.try_for_each(|number| rows.put(&key(number), 1, &value())),
        Some(flushed(1, KEYS * 9)),
    )
    .unwrap();
}

fn range(keys: Range<u64>) -> (StoredKey, Option<StoredKey>) {
    (StoredKey::new(&key(keys.start)), Some(StoredKey::new(&key(keys.end))))
}

/// Flushes puts and deletes within a random key range, and occasionally a range delete.
fn flush_any(tree: &Tree, model: &mut Model, random: &mut Random, version: u64) {
    let [deleted, written] = [(); 2].map(|()| {
        let low = random.below(KEYS);
        low..KEYS.min(low + 1 + random.skewed(KEYS))
    });
    let deleted = random.percent(15).then_some(deleted);
    if let Some(keys) = &deleted {
        let deleted_keys = key(keys.start)..key(keys.end);
        model.retain(|key, _value| !deleted_keys.contains(key));
    }
    let write = |writer: &mut FlushWriter| {
        written.step_by(1 + random.index(3)).try_for_each(|number| {
            let value = random.percent(85).then(|| vec![version as u8; random.index(200)]);
            match &value {
                Some(value) => model.insert(key(number), [&version.to_le_bytes()[..], value].concat()),
                None => model.remove(&key(number)),
            };
            writer.set(&key(number), value.as_deref().map(|value| (version, value)))
        })
    };
    FlushWriter::flush(tree, deleted.map(range).as_slice(), flushed(version, KEYS), write).unwrap();
}

fn scan(tables: &Tables, keys: Range<u64>, reverse: bool) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut cursor = tables
        .rows(&key(keys.start), Some(&key(keys.end)), ReadOptions { reverse, ..ReadOptions::FORWARD })
        .unwrap();
    let mut rows = Vec::new();
    while let Some(key) = cursor.key() {
        rows.extend(cursor.value().map(|value| (key.into_owned(), value.to_vec())));
        cursor.step().unwrap();
    }
    rows
}

fn compare(tables: &Tables, model: &Model, random: &mut Random) {
    let low = random.below(KEYS);
    for keys in [0..KEYS, low..low + random.skewed(KEYS)] {
        let expected =
            || model.range(key(keys.start)..key(keys.end)).map(|(key, value)| (key.clone(), value.clone()));
        assert!(expected().eq(scan(tables, keys.clone(), false)), "{keys:?}");
        assert!(expected().rev().eq(scan(tables, keys.clone(), true)), "{keys:?} in reverse");
    }
    for key in (low..low + 20).map(key) {
        assert_eq!(
            tables.get(&key).unwrap().map(|row| row.value.to_vec()),
            model.get(&key).map(|value| value[8..].to_vec())
        );
    }
}

/// Two threads compact a tree while a third flushes into it and keeps comparing it with the model. Every eight passes
/// the tree is reopened.
#[test]
fn tree_matches_model_during_concurrent_compactions_and_flushes() {
    for seed in 0..std::env::var("TREE_SEEDS").map_or(4, |seeds| seeds.parse().unwrap()) {
        let dir = tempfile::tempdir().unwrap();
        let shared = resources([4, 12, 24, 100][seed as usize % 4] << 10);
        let path = dir.path().join("tree");
        let mut model = Model::new();
        let mut random = Random::new(seed);
        let mut tree = Tree::create(&data_path(&path), &shared).unwrap();
        for pass in 0..24 {
            std::thread::scope(|scope| {
                let compactors = [(); 2]
                    .map(|()| scope.spawn(|| while tree.compact().unwrap() == CompactionStep::Done {}));
                for version in 4 * pass..4 * pass + 4 {
                    flush_any(&tree, &mut model, &mut random, version);
                    compare(&tree.tables(), &model, &mut Random::new(version));
                }
                while !compactors.iter().all(|thread| thread.is_finished()) {
                    compare(&tree.tables(), &model, &mut Random::new(pass));
                }
            });
            if pass % 8 == 7 {
                drop(tree);
                shared.files.remover.finish();
                let files = std::fs::read_dir(path.join("tables")).unwrap().count();
                assert_eq!(tables_of_tree(&path).unwrap().len(), files, "seed {seed}");
                tree = Tree::open(&data_path(&path), &shared).unwrap();
                assert_eq!(tree.tables().flushed.as_ref().unwrap().index, 4 * pass + 3, "seed {seed}");
            }
        }
    }
}

#[test]
fn ascending_keys_are_written_once_and_range_delete_drops_whole_tables() {
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(64 << 10);
    let tree = Tree::create(&data_path(&dir.path().join("tree")), &shared).unwrap();
    for flush in 0..20 {
        fill(&tree, flush * 400..(flush + 1) * 400, || vec![7; 100]);
        while tree.compact().unwrap() == CompactionStep::Done {}
    }
    let [ingested, compacted] = shared.limiter.written();
    assert!(compacted < ingested / 20 && tree.tables().runs() < 5, "{compacted} of {ingested} bytes");
    FlushWriter::flush(&tree, &[range(390..7610)], flushed(2, 8000), |_| Ok(())).unwrap();
    let tables = tree.tables();
    assert_eq!((tables.size.deleted, scan(&tables, 0..8000, false).len()), (0, 780));
    assert!(tables.size.disk_bytes < ingested / 8, "{} of {ingested} bytes", tables.size.disk_bytes);
}

#[test]
fn table_is_compressed_only_if_enabled_and_compressible() {
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(1 << 20);
    let mut random = Random::new(1);
    let mut is_compressed = |name: &str, repeats: usize| {
        let tree = Tree::create(&data_path(&dir.path().join(name)), &shared).unwrap();
        fill(&tree, 0..1000, || {
            Vec::from_iter((0..100 / repeats).map(|_| random.below(256) as u8)).repeat(repeats)
        });
        tree.tables().size.disk_bytes != tree.tables().size.bytes
    };
    assert!(is_compressed("half", 2) && !is_compressed("noise", 1));
    shared.limiter.tune(u64::MAX, Compaction { compression: Compression::None, ..Compaction::default() });
    assert!(!is_compressed("turned off", 2));
}

#[test]
fn many_scans_trigger_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(1 << 20);
    let tree = Tree::create(&data_path(&dir.path().join("tree")), &shared).unwrap();
    for _ in 0..3 {
        fill(&tree, 0..2, Vec::new);
    }
    for step in [CompactionStep::Idle, CompactionStep::Done] {
        for _ in 0..5000 {
            drop(scan(&tree.tables(), 0..2, false));
        }
        assert_eq!((tree.is_due_for_reads(), tree.compact()), (step == CompactionStep::Done, Ok(step)));
    }
}

#[test]
fn scans_trigger_compaction_of_bulk_load_only_after_it_ends() {
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(64 << 20);
    let tree = Tree::create(&data_path(&dir.path().join("tree")), &shared).unwrap();
    for value_bytes in [8000, 1000, 100] {
        fill(&tree, 0..KEYS, || vec![7; value_bytes]);
    }
    for _ in 0..20_000 {
        drop(scan(&tree.tables(), 0..2, false));
    }
    assert!(!tree.is_due_for_reads());
    tree.end_load();
    assert!(tree.is_due_for_reads());
}

#[test]
fn overwritten_rows_are_sampled_after_delay_even_in_previously_idle_tree() {
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(64 << 20);
    let tree = Tree::create(&data_path(&dir.path().join("tree")), &shared).unwrap();
    fill(&tree, 0..KEYS, || vec![7; 1000]);
    assert!(!tree.is_due_for_space());

    fill(&tree, 0..KEYS, Vec::new);
    assert_eq!(tree.compact(), Ok(CompactionStep::Idle));
    assert!(!tree.is_due_for_space());
    tree.skip_pauses();
    assert!(tree.is_due_for_space());
}

/// Another thread may look for work at every file call of a rewrite, even after its output is published.
#[test]
fn requested_rewrite_runs_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(64 << 20);
    let tree = Tree::create(&data_path(&dir.path().join("tree")), &shared).unwrap();
    fill(&tree, 0..KEYS, Vec::new);
    assert_eq!(tree.rewrite_up_to(1), Ok(false));

    let mut found_work = false;
    let look_for_work = |_: &Call| {
        found_work |= tree.would_compact();
        None
    };
    let Some(step) = watch(|| tree.compact(), look_for_work) else { return };
    assert_eq!((step, tree.rewrite_up_to(1)), (Ok(CompactionStep::Done), Ok(true)));
    assert!(!found_work);
}

/// Just as a compaction creates its first SSTable, a flush either deletes part of the range or widens it. The
/// compaction's result must respect that change, and must not bring back the rows that were cut off before.
#[test]
fn running_compaction_respects_concurrent_range_delete_or_widened_range() {
    let keep_to = |tree: &Tree, end| FlushWriter::flush(tree, &[], flushed(2, end), |_| Ok(())).unwrap();
    for (is_widened, rows) in [(false, 100), (true, 200)] {
        let dir = tempfile::tempdir().unwrap();
        let shared = resources(1 << 20);
        let tree = Tree::create(&data_path(&dir.path().join("tree")), &shared).unwrap();
        for keys in [100..300, 100..300, 100..300, 0..100] {
            fill(&tree, keys, Vec::new);
        }
        keep_to(&tree, 200);
        let mut has_flushed = false;
        let at_its_first_table = |call: &Call| {
            if call.creates && !has_flushed {
                has_flushed = true;
                if is_widened {
                    keep_to(&tree, 300);
                } else {
                    FlushWriter::flush(&tree, &[range(100..200)], flushed(3, 200), |_| Ok(())).unwrap();
                }
            }
            None
        };
        let Some(step) = watch(|| tree.compact(), at_its_first_table) else { return };
        assert_eq!((step, scan(&tree.tables(), 0..KEYS, false).len()), (Ok(CompactionStep::Done), rows));
    }
}

#[test]
fn range_delete_within_table_writes_no_tombstones_and_reclaims_space() {
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(64 << 20);
    let tree = Tree::create(&data_path(&dir.path().join("tree")), &shared).unwrap();
    fill(&tree, 0..KEYS, || vec![7; 2000]);
    let written = shared.limiter.written();
    FlushWriter::flush(&tree, &[range(100..1900)], flushed(2, KEYS), |_| Ok(())).unwrap();
    assert_eq!(shared.limiter.written(), written);
    drop(tree);
    let tree = Tree::open(&data_path(&dir.path().join("tree")), &shared).unwrap();
    assert!(tree.may_need_compaction());
    while tree.compact().unwrap() == CompactionStep::Done {}
    assert_eq!((scan(&tree.tables(), 0..KEYS, false).len(), tree.tables().size_of_files.keys), (200, 200));
}

#[test]
fn compaction_that_was_due_at_shutdown_is_requested_when_tree_is_opened() {
    let dir = tempfile::tempdir().unwrap();
    let path = data_path(&dir.path().join("tree"));
    let shared = resources(64 << 20);
    let width = shared.limiter.compact_after_tables();
    let mut tree = Tree::create(&path, &shared).unwrap();
    while tree.tables().backlog_bytes(width) == 0 {
        assert!(!tree.may_need_compaction());
        fill(&tree, 0..9, || vec![7; 1 << 16]);
        drop(tree);
        tree = Tree::open(&path, &shared).unwrap();
    }
    assert!(tree.may_need_compaction());
    while tree.compact().unwrap() == CompactionStep::Done {}
    assert!(!tree.may_need_compaction());
}

#[test]
fn idle_compaction_skips_tree_unchanged_since_opening() {
    let dir = tempfile::tempdir().unwrap();
    let shared = resources(64 << 20);
    let tree = Tree::create(&data_path(&dir.path().join("tree")), &shared).unwrap();
    for _ in 0..2 {
        fill(&tree, 0..9, || vec![7; 1 << 20]);
    }
    assert!(!tree.is_due_for_reads());
    shared.limiter.is_idle.store(true, Relaxed);
    assert!(!Tree::open(&data_path(&dir.path().join("tree")), &shared).unwrap().is_due_for_reads());
    assert_eq!(
        (tree.is_due_for_reads(), tree.compact(), tree.tables().runs()),
        (true, Ok(CompactionStep::Done), 1)
    );
}
