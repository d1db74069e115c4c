//! When the scrub saves its cursor. The time is simulated, because that happens only every ten minutes.

use super::*;
use floe_os::environment::{self, Simulation};
use floe_os::pool::Pool;
use floe_raft::Nanos;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Default)]
struct ManualEnvironment {
    now: AtomicU64,
    pools: Mutex<Vec<Arc<Pool>>>,
}

impl ManualEnvironment {
    fn run_queued_tasks(&self) {
        let pools = self.pools.lock().clone();
        while pools.iter().any(|pool| pool.run_next()) {}
    }
}

impl Simulation for ManualEnvironment {
    fn preempt(&self) {}

    fn now(&self) -> Nanos {
        self.now.fetch_add(1, Ordering::Relaxed)
    }

    fn sleep(&self, duration: Duration) {
        self.now.fetch_add(duration.as_nanos() as u64, Ordering::Relaxed);
    }

    fn adopt(&self, pool: &Arc<Pool>) {
        self.pools.lock().push(pool.clone());
    }

    fn limit(&self, usual: u64) -> u64 {
        usual
    }
}

/// A node without a boot record refuses to start if its store has any file.
#[test]
fn cursor_is_saved_only_once_there_are_sstables() {
    let manual = Arc::new(ManualEnvironment::default());
    environment::simulate(Some(manual.clone()));
    let dir = tempfile::tempdir().unwrap();
    let root = data_path(dir.path());
    let store_dir = root.join("store");
    // A compaction thread's task never returns, so the store gets none.
    let (stores, background) = Stores::open_with(&root, &LsmSettings::default(), 0).unwrap();
    stores.scrub_every(Duration::from_hours(24));
    let periodic_check = background.needs();
    let pass_an_hour = || {
        manual.sleep(Duration::from_hours(1));
        periodic_check();
        manual.run_queued_tasks();
    };

    pass_an_hour();
    assert_eq!(store_dir.list().unwrap(), []);

    let mut store = LsmStore::new(shard(), &stores);
    put(&mut store, 1, "key", "value");
    saved(store.flush(&head(1)).unwrap());
    pass_an_hour();
    assert!(store_dir.join("scrub").exists());
}
