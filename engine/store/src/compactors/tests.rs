//! When LSM trees are compacted, and in which order.

use super::*;
use crate::tree::RUNS_MAX;
use crate::{Compaction, LsmSettings, Stores};

#[test]
fn compaction_starts_at_configured_number_of_runs() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = Stores::open(dir.path(), &LsmSettings::default()).unwrap();
    let tree_handle = stores.new_tree_handle();
    let tree = tree_handle.tree_or_new(&stores).unwrap();
    for _ in 0..5 {
        tree.ingest(|rows| rows.put(b"a", 1, b"").and(rows.put(b"x", 1, b"")), None).unwrap();
    }
    for (after_tables, step) in [(6, CompactionStep::Idle), (5, CompactionStep::Done)] {
        stores.tune(&LsmSettings::default(), Compaction { after_tables, ..Compaction::default() });
        assert_eq!(tree.compact(), Ok(step));
    }
}

#[test]
fn tiny_run_does_not_trigger_compaction_of_large_runs() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = Stores::open(dir.path(), &LsmSettings::default()).unwrap();
    let tree_handle = stores.new_tree_handle();
    let tree = tree_handle.tree_or_new(&stores).unwrap();
    let is_compacted_after = |bytes: usize| {
        tree.ingest(|rows| rows.put(b"a", 1, &vec![7; bytes]).and(rows.put(b"x", 1, b"")), None).unwrap();
        tree.compact() == Ok(CompactionStep::Done)
    };
    assert_eq!([4 << 20, 200_000, 200_000, 200_000, 10].map(is_compacted_after), [false; 5]);
    assert!(is_compacted_after(200_000));
    assert_eq!(tree_handle.runs(), 2);
}

#[test]
fn urgent_pool_compacts_tree_when_no_regular_thread_is_available() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = Stores::open(dir.path(), &LsmSettings::default()).unwrap();
    *stores.compactors.threads_left.lock() = 0;
    let tree_handle = stores.new_tree_handle();
    for runs in 0..8 {
        assert_eq!(tree_handle.runs(), runs);
        tree_handle.tree_or_new(&stores).unwrap().ingest(|rows| rows.put(b"a", 1, b""), None).unwrap();
        stores.compact(&tree_handle);
    }
    stores.compactors.urgent_threads.finish();
    assert_eq!(tree_handle.runs(), 1);
}

/// Tests the queue of trees that are due for compaction: its order, duplicates, dropped trees and delayed retries.
#[test]
fn compaction_queue_prefers_most_runs_and_skips_dropped_trees() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, background) = Stores::open(dir.path(), &LsmSettings::default()).unwrap();
    // Stop the background threads, so that nothing is compacted.
    drop(background);
    let tree_with_runs = |runs: usize| {
        let tree_handle = stores.new_tree_handle();
        let tree = tree_handle.tree_or_new(&stores).unwrap();
        // The tables must overlap, or they would form a single run.
        let put = |key: &[u8]| tree.ingest(|rows| rows.put(key, 1, b"").and(rows.put(b"x", 1, b"")), None);
        for _ in 0..runs {
            put(b"a").unwrap();
        }
        tree_handle
    };
    let tree_handles = [2, 3, RUNS_MAX, 3].map(tree_with_runs);
    let queue = CompactionQueue::default();
    for tree_handle in tree_handles.iter() {
        queue.add(tree_handle);
    }
    for tree_handle in tree_handles.iter() {
        queue.add(tree_handle);
    }
    let [least, first, most, second] = tree_handles;
    let number = |tree_handle: Option<Arc<TreeHandle>>| tree_handle.unwrap().number();
    assert_eq!(number(queue.next()), most.number());
    assert_eq!(number(queue.next()), first.number(), "a tie goes to the tree that was queued first");
    drop(second);
    assert_eq!(number(queue.next()), least.number());
    // A tree that was dequeued can be added again, but is queued only once.
    queue.add(&least);
    queue.add(&least);
    assert_eq!((number(queue.next()), queue.state.lock().tree_handles.len()), (least.number(), 0));
    // A tree that is flushed while it is queued moves ahead.
    queue.add(&first);
    queue.add(&least);
    for _ in 0..2 {
        let tree = least.tree_or_new(&stores).unwrap();
        tree.ingest(|rows| rows.put(b"a", 1, b"").and(rows.put(b"x", 1, b"")), None).unwrap();
        queue.add(&least);
    }
    assert_eq!([number(queue.next()), number(queue.next())], [least.number(), first.number()]);
    // A delayed tree is dequeued only once its delay has passed.
    queue.defer(&least, Duration::from_secs(1000));
    queue.defer(&first, Duration::ZERO);
    assert_eq!(number(queue.next()), first.number());
    let mut state = queue.state.lock();
    state.enqueue_deferred(Instant::now());
    assert!(state.tree_handles.is_empty());
    state.enqueue_deferred(Instant::now() + Duration::from_secs(1000));
    assert_eq!(number(state.take()), least.number());
    drop(state);
    queue.stop();
    assert!(queue.next().is_none());
}

#[test]
fn failed_compactions_are_counted_and_defer_their_tree_once() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, background) = Stores::open(dir.path(), &LsmSettings::default()).unwrap();
    let tree_handle = stores.new_tree_handle();
    let tree = tree_handle.tree_or_new(&stores).unwrap();
    for _ in 0..5 {
        tree.ingest(|rows| rows.put(b"a", 1, b"").and(rows.put(b"x", 1, b"")), None).unwrap();
    }
    // Pretend that the unflushed memtables need all the free disk space.
    let mut charge = crate::memtable::BufferCharge::new(stores.write_buffer());
    charge.set(1 << 60);
    assert_eq!([(); 2].map(|()| stores.compactors.step(&tree_handle)), [false; 2]);
    assert_eq!(
        (background.metrics().compactions_failed, stores.compactors.queue.state.lock().deferred.len()),
        (2, 1)
    );
}
