//! Lets a simulator stand in for the time and the threads of the code that runs on its thread.
//!
//! The store runs unchanged in the simulator. Its files are behind [`crate::vfs`], and this module replaces the rest of
//! its environment:
//!
//! | in production | while a [`Simulation`] is installed |
//! |---|---|
//! | [`now`], [`since`] and [`crate::clock`] read the system's clocks | they return the simulated time |
//! | [`sleep`] and [`wait`] block | they advance the simulated time |
//! | a [`Pool`] starts threads | it only queues tasks, which the simulator runs one by one |
//! | [`preempt`] does nothing, because other threads run anyway | it may run other background work |
//! | [`limit`] returns its argument | it may return less, so that small inputs reach the limit |
//!
//! In production, each of these calls costs one load of a thread-local flag.

use crate::pool::Pool;
use floe_raft::Nanos;
use parking_lot::{Condvar, MutexGuard};
use std::cell::{Cell, RefCell};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

/// What a simulator provides.
pub trait Simulation {
    /// Returns the simulated time. Each call must return more than the last, because files are identified by it.
    fn now(&self) -> Nanos;
    fn sleep(&self, duration: Duration);
    /// Takes over a new pool, whose tasks run only through [`Pool::run_next`].
    fn adopt(&self, pool: &Arc<Pool>);
    /// May run other background work of the same process.
    fn preempt(&self);
    /// Returns a limit from 1 to `usual`. Equal arguments must give equal results.
    fn limit(&self, usual: u64) -> u64;
}

thread_local! {
    /// Unlike `SIMULATION`, this has no destructor, so reading it needs no check that it is initialized.
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
    static SIMULATION: RefCell<Option<Arc<dyn Simulation>>> = const { RefCell::new(None) };
}

/// Installs a simulation for all code that runs on this thread from now on. `None` removes it.
pub fn simulate(simulation: Option<Arc<dyn Simulation>>) {
    IS_SIMULATED.set(simulation.is_some());
    SIMULATION.set(simulation);
}

/// Calls `call` with this thread's simulation, if it has one.
#[inline]
pub(crate) fn if_simulated<T>(call: impl FnOnce(&dyn Simulation) -> T) -> Option<T> {
    if IS_SIMULATED.get() {
        SIMULATION.with_borrow(|simulation| simulation.as_deref().map(call))
    } else {
        None
    }
}

/// Returns the time for delays and rates. Leases need [`crate::clock::now`] instead.
pub fn now() -> Instant {
    // An `Instant` can only be derived from another one.
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    if_simulated(|simulation| *ORIGIN + Duration::from_nanos(simulation.now())).unwrap_or_else(Instant::now)
}

/// Returns the time that has passed since `earlier`, which [`now`] has returned.
pub fn since(earlier: Instant) -> Duration {
    now().saturating_duration_since(earlier)
}

pub fn sleep(duration: Duration) {
    if if_simulated(|simulation| simulation.sleep(duration)).is_none() {
        std::thread::sleep(duration);
    }
}

/// Like [`sleep`], but releases a lock meanwhile, and ends early if `condition` is notified.
pub fn wait<T>(condition: &Condvar, guard: &mut MutexGuard<'_, T>, duration: Duration) {
    if if_simulated(|simulation| simulation.sleep(duration)).is_none() {
        condition.wait_for(guard, duration);
    }
}

/// Marks a point at which background work holds no lock, and what other threads do meanwhile matters.
pub fn preempt() {
    if_simulated(|simulation| simulation.preempt());
}

/// Returns the value of a size limit that is not part of any format, so that every value from 1 to `usual` is correct.
#[inline]
pub fn limit(usual: u64) -> u64 {
    if_simulated(|simulation| simulation.limit(usual)).unwrap_or(usual)
}

/// Like [`limit`], for a length or a count.
#[inline]
pub fn len_limit(usual: usize) -> usize {
    limit(usual as u64) as usize
}
