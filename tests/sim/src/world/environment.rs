//! What the product takes from its environment in a simulation: its internal limits, and the store's clock and threads.

use floe_checker::random::Random;
use floe_os::environment::Simulation;
use floe_os::pool::Pool;
use floe_raft::Nanos;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A limit is shrunk to at most this many bytes or rows, because a run writes little more.
const SHRUNK_MAX: u64 = 16 << 10;

pub(crate) struct Environment {
    seed: u64,
    /// The true time, unless sleeps have moved it ahead.
    now: AtomicU64,
    /// The pools of the store that is being opened.
    pools: Mutex<Vec<Arc<Pool>>>,
}

impl Environment {
    /// Creates the environment of a run. The code on this thread uses it only if `is_used`, and otherwise keeps its
    /// usual limits.
    pub(crate) fn install(seed: u64, is_used: bool) -> Arc<Self> {
        let environment = Arc::new(Self { seed, now: AtomicU64::new(0), pools: Mutex::default() });
        floe_os::environment::simulate(is_used.then(|| environment.clone() as _));
        environment
    }

    pub(crate) fn advance_to(&self, now: Nanos) {
        self.now.fetch_max(now, Relaxed);
    }

    pub(crate) fn take_pools(&self) -> Vec<Arc<Pool>> {
        std::mem::take(&mut self.pools.lock().expect("the lock is not poisoned"))
    }
}

impl Simulation for Environment {
    fn now(&self) -> Nanos {
        self.now.fetch_add(1, Relaxed) + 1
    }

    fn sleep(&self, duration: Duration) {
        self.now.fetch_add(duration.as_nanos() as Nanos, Relaxed);
    }

    fn adopt(&self, pool: &Arc<Pool>) {
        self.pools.lock().expect("the lock is not poisoned").push(pool.clone());
    }

    fn preempt(&self) {
        crate::world::store::Overlap::preempt();
    }

    /// One seed in four keeps a limit. The others shrink it to any order of magnitude.
    fn limit(&self, usual: u64) -> u64 {
        let mut random = Random::new(self.seed ^ usual.rotate_left(32));
        let most = usual.min(SHRUNK_MAX);
        let shrunk = most >> random.below(most.ilog2() as u64 + 1);
        if random.one_in(4) { usual } else { shrunk }
    }
}
