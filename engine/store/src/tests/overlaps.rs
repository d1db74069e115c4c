//! Tests a flush that runs while a compaction has written its output, but has not committed it yet.

use super::*;
use floe_os::environment::{Simulation, simulate};
use floe_os::pool::Pool;
use floe_raft::Nanos;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Runs one flush at the first point where the store can be preempted.
struct Interruption {
    flush: Mutex<Option<Box<dyn floe_shard::Dump>>>,
    now: AtomicU64,
}

impl Simulation for Interruption {
    fn now(&self) -> Nanos {
        self.now.fetch_add(1, Ordering::Relaxed)
    }

    fn sleep(&self, duration: Duration) {
        self.now.fetch_add(duration.as_nanos() as Nanos, Ordering::Relaxed);
    }

    fn adopt(&self, _: &Arc<Pool>) {}

    fn preempt(&self) {
        let flush = self.flush.lock().unwrap().take();
        flush.map(saved);
    }

    fn limit(&self, usual: u64) -> u64 {
        usual
    }
}

#[test]
fn compaction_does_not_bring_back_rows_that_a_flush_has_cut_from_a_newer_input() {
    let dir = tempfile::tempdir().unwrap();
    let root = DataPath::open_root(dir.path()).unwrap();
    let (stores, _background) = Stores::open_with(&root, &LsmSettings::default(), 0).unwrap();
    let mut store = LsmStore::new(shard(), &stores);
    // Only the newest of four runs has the row, so dropping its SSTable deletes it without a tombstone.
    for (index, keys) in (1..).zip([["a", "z"], ["a", "z"], ["a", "z"], ["m", "m"]]) {
        let batch = payload(WriteBatch::new().put(keys[0], "").put(keys[1], ""));
        assert_eq!(apply(&mut store, index, &batch).0, CommandResult::Written);
        saved(store.flush(&head(index)).unwrap());
    }
    apply(&mut store, 5, &payload(WriteBatch::new().delete_range("l", "n")));

    let flush = Mutex::new(store.flush(&head(5)));
    let interruption = Arc::new(Interruption { flush, now: AtomicU64::new(0) });
    simulate(Some(interruption.clone()));
    store.compact_now();
    simulate(None);
    assert!(interruption.flush.lock().unwrap().is_none(), "no compaction was due");

    put(&mut store, 6, "a", "");
    saved(store.flush(&head(6)).unwrap());
    let keys = Vec::from_iter(all_rows(&*store.view().unwrap()).into_iter().map(|row| row.key));
    assert_eq!(keys, ["a", "z"]);
}

#[test]
#[cfg(feature = "planted")]
#[should_panic = "b\"m\""]
fn planted_bug_commits_a_compaction_whose_input_was_cut() {
    floe_raft::Bug::plant(Some(floe_raft::Bug::CutInputCommitted));
    compaction_does_not_bring_back_rows_that_a_flush_has_cut_from_a_newer_input();
}
