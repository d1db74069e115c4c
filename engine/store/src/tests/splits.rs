//! The parent and the child after a store splits, and conditions that Bloom filters can decide without a disk read.

use super::*;
use floe_shard::Split;

fn key(number: u64) -> String {
    format!("k{number:05}")
}

/// Puts incompressible rows of 1,000 bytes.
fn fill(store: &mut LsmStore, index: u64, numbers: impl Iterator<Item = u64>) {
    let mut batch = WriteBatch::new();
    let mut random = Random::new(index);
    for number in numbers {
        batch.put(key(number), Vec::from_iter((0..125).flat_map(|_| random.below(u64::MAX).to_le_bytes())));
    }
    apply(store, index, &payload(&batch));
}

/// Splits at the key with this number. Returns the child, and the snapshot headers of the parent and the child.
fn split(parent: &mut LsmStore, number: u64) -> (Box<dyn StateMachine>, [DumpHead; 2]) {
    let order = Split { shard: shard(), range_epoch: 1, child: ShardId(2), key: key(number).into() };
    let heads = order.halves(&head(9).descriptor).unwrap().map(|descriptor| DumpHead {
        shard: descriptor.shard,
        descriptor,
        ..head(9)
    });
    let child = parent.split(order.child, &heads[1].descriptor.range).unwrap();
    parent.shrink(&heads[0].descriptor.range);
    (child, heads)
}

fn count(store: &dyn StateMachine, range: &KeyRange) -> usize {
    let (start, end) = Default::default();
    let all = Query::Scan { start, end, limit: 0, bytes_max: 1 << 30, reverse: false, view: None };
    rows(store.view().unwrap().read(&all, range).unwrap()).len()
}

/// A recovery from a lost majority salvages the rows of a lost child in this way, from a spare half of the split.
#[test]
fn copy_of_unflushed_split_child_has_rows_from_parent_tree() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _) = stores(dir.path());
    let mut parent = LsmStore::new(shard(), &stores);
    fill(&mut parent, 1, 0..20);
    saved(parent.flush(&head(1)).unwrap());
    let (half, [_, head]) = split(&mut parent, 5);
    let mut copy = half.split(head.shard, &head.descriptor.range).unwrap();
    saved(copy.flush(&head).unwrap());
    assert_eq!(count(&*copy, &head.descriptor.range), 15);
}

#[test]
fn split_half_checkpoints_only_after_trimming_its_tree_and_restores_own_rows() {
    for has_tree in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (stores, _) = stores(dir.path());
        let mut parent = LsmStore::new(shard(), &stores);
        fill(&mut parent, 1, 0..20);
        if has_tree {
            saved(parent.flush(&head(1)).unwrap());
        }
        let (mut child, heads) = split(&mut parent, 5);
        assert!(child.checkpoint(&heads[1]).is_none());
        if has_tree {
            assert!(parent.checkpoint(&heads[0]).is_none());
            saved(parent.flush(&heads[0]).unwrap());
        }
        let snapshot = saved(parent.checkpoint(&heads[0]).unwrap());
        let rows = saved(parent.dump());
        drop((parent, child));
        let mut again = LsmStore::new(shard(), &stores);
        again.restore(&snapshot).unwrap();
        assert_eq!((count(&again, &heads[0].descriptor.range), saved(again.dump())), (5, rows));
    }
}

/// Splits a store that has rows in SSTables and in its memtable, and restarts both halves. Each half's size estimate,
/// snapshot and samples must cover only its own range, and compaction must drop the other half's rows.
#[test]
fn each_split_half_counts_sends_and_keeps_only_its_own_rows() {
    let dir = tempfile::tempdir().unwrap();
    // The background threads are stopped, so nothing is compacted.
    let (first, _) = stores(dir.path());
    let mut parent = LsmStore::new(shard(), &first);
    fill(&mut parent, 1, (0..4000).filter(|number| number % 10 > 0));
    let rows = saved(parent.dump());
    let staging = parent.stage_in_batches_of(1_500_000);
    parent.restore(&staged(staging, &head(1), &rows, 4096).unwrap()).unwrap();
    fill(&mut parent, 2, (0..4000).step_by(10));
    let (mut child, heads) = split(&mut parent, 1000);
    let mut results = floe_shard::Results::default();
    results.note(
        floe_shard::Stamp { handle: 1, number: 2, lowest_open: 2 },
        &floe_shard::ShardResponse::Written { version: 3 },
    );
    let of_child = saved(child.flush_with(&heads[1], results.encode()).unwrap());
    let of_parent = saved(parent.flush_with(&heads[0], results.encode()).unwrap());
    drop((parent, child, first));

    let (second, _) = stores(dir.path());
    for (head, snapshot, rows) in [(&heads[0], of_parent, 1000), (&heads[1], of_child, 3000)] {
        let mut half = LsmStore::new(head.shard, &second);
        let range = &head.descriptor.range;
        half.restore(&snapshot).unwrap();
        assert_eq!(half.newer_results(), Some(results.encode()));
        let mut sampled = 0;
        half.rows().unwrap()(&mut |key, bytes| sampled += if range.contains(key) { bytes } else { 0 })
            .unwrap();
        for bytes in [half.size_bytes(), saved(half.dump()).len() as u64, sampled] {
            assert!((950 * rows..1100 * rows).contains(&bytes), "{bytes} bytes for {rows} rows");
        }
        while half.compact_now() {}
        assert_eq!(count(&half, range), rows as usize);
        let (_, tree) = super::super::snapshot_format::decode_tree_reference(&snapshot).unwrap();
        let files = std::fs::read_dir(dir.path().join(format!("store/t{tree}/tables"))).unwrap();
        let on_disk: u64 = files.map(|file| file.unwrap().metadata().unwrap().len()).sum();
        assert!(on_disk < 1500 * rows, "{on_disk} bytes of files for {rows} rows");
    }
}

/// The parent's flush fails, it splits, and then the child flushes. Returns how many of its five rows the parent still
/// has.
fn parent_rows_after_child_flush() -> usize {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let mut parent = LsmStore::new(shard(), &stores);
    fill(&mut parent, 1, 0..10);
    drop(parent.flush(&head(1)));
    let (mut child, heads) = split(&mut parent, 5);
    saved(child.flush(&heads[1]).unwrap());
    parent.flush_ended();
    count(&parent, &heads[0].descriptor.range)
}

#[test]
fn flush_of_split_child_does_not_release_parent_memtable() {
    assert_eq!(parent_rows_after_child_flush(), 5);
}

#[test]
#[cfg(feature = "planted")]
fn planted_flush_flag_shared_by_split_halves_loses_rows() {
    floe_raft::Bug::plant(Some(floe_raft::Bug::HalvesShareFlush));
    assert_eq!(parent_rows_after_child_flush(), 0);
}

#[test]
fn split_while_memtables_are_marked_flushed_resurrects_no_row() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let mut parent = LsmStore::new(shard(), &stores);
    for index in 1..=3 {
        put(&mut parent, index, "k", &format!("value {index}"));
        // The flush fails, and leaves its memtable to the next one.
        drop(parent.flush(&head(index)));
    }
    let mut seen = Vec::new();
    let split_now = |_: &_| {
        let child = parent.split(ShardId(2), &KeyRange::all()).unwrap();
        seen.push(child.view().unwrap().get(b"k").unwrap().unwrap().value);
    };
    super::super::memtable::SealedMemtable::set_flushed(
        parent.current_view().sealed.iter().inspect(split_now),
    );
    assert_eq!(seen, ["value 3"; 3]);
}

#[test]
fn conditional_insert_of_absent_key_rarely_needs_disk_read() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _) = stores(dir.path());
    let mut store = LsmStore::new(shard(), &stores);
    fill(&mut store, 1, (0..12_000).step_by(2));
    saved(store.flush(&head(1)).unwrap());
    // This deletes so much that the tree is rewritten, with partitioned filters.
    apply(&mut store, 2, &payload(WriteBatch::new().delete_range(key(4000), "")));
    saved(store.flush(&head(2)).unwrap());
    for numbers in [0..2000, 2000..4000] {
        let mut waits = 0;
        for number in numbers {
            let insert = payload(WriteBatch::new().if_absent(key(number)).put(key(number), "new"));
            let (result, has_waited) = apply(&mut store, 3 + number, &insert);
            assert_eq!(result == CommandResult::Written, number % 2 == 1, "{number}");
            waits += u64::from(has_waited) * (number % 2);
        }
        assert!(waits < 50, "{waits} of 1,000 waited");
        while store.compact_now() {}
    }
}
