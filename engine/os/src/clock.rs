//! A node's clock, for drivers and callers' threads. The deterministic code of a core never reads it, and gets the
//! time as an argument instead.
//!
//! Leases require the clocks of two nodes to run at nearly the same rate. This clock is therefore the raw hardware
//! counter (`CLOCK_MONOTONIC_RAW`), whose rate is off by some tens of parts per million. Time services slew every
//! other clock, including `std::time::Instant`, by up to a tenth of its rate. Like `Instant`, this clock stops
//! while the machine is suspended.
//!
//! Sleeping uses a different clock, so a thread that sleeps until a time on this one may wake slightly early or
//! late. It must read this clock again when it wakes.

use std::hash::{BuildHasher, Hasher};

use crate::environment::if_simulated;
use crate::sys;
use floe_raft::Nanos;

/// Returns the nanoseconds since some time before this process started. The result is at least 1 s, so that 0 can
/// mean "never".
pub fn now() -> Nanos {
    1_000_000_000 + if_simulated(|simulation| simulation.now()).unwrap_or_else(sys::raw_clock_ns)
}

/// Nanoseconds since 1970 by the wall clock, which may jump.
pub fn wall() -> Nanos {
    let system = || std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_nanos() as Nanos);
    if_simulated(|simulation| simulation.now()).unwrap_or_else(system)
}

/// Returns a random seed, for values that must differ between processes. Code below the driver never draws its own.
pub fn random() -> u64 {
    let mut hasher = std::collections::hash_map::RandomState::new().build_hasher();
    hasher.write_u64(now());
    hasher.finish()
}

/// Seconds since 1970.
pub fn wall_s() -> i64 {
    (wall() / 1_000_000_000) as i64
}

/// Returns the CPU time that this process has used so far.
pub fn cpu_ns() -> Nanos {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}
