//! The clock of a node, for drivers and callers' threads. Nothing on a core's side of the seam reads it.
//!
//! Leases count on the clocks of two nodes running at nearly the same rate. So this is the raw counter of the
//! hardware, which is off by some ten millionths: time services slew every other clock, `std::time::Instant`
//! included, by up to a tenth of its rate. It stands still while a machine is suspended, as `Instant` does.
//!
//! A thread that sleeps until a time of this clock sleeps by another clock, and may wake a little early or late. So it
//! looks here again when it wakes.

use std::hash::{BuildHasher, Hasher};

use crate::sys;
use floe_raft::Nanos;

/// Nanoseconds since some time before this process began; at least 1 s, so that 0 can mean "never".
pub fn now() -> Nanos {
    1_000_000_000 + sys::raw_clock_ns()
}

/// Nanoseconds since 1970 by the wall clock, which may jump.
pub fn wall() -> Nanos {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_nanos() as Nanos)
}

/// Seeds for what needs to differ between processes; nothing below the driver draws its own.
pub fn random() -> u64 {
    let mut hasher = std::collections::hash_map::RandomState::new().build_hasher();
    hasher.write_u64(now());
    hasher.finish()
}

/// Seconds since 1970.
pub fn wall_s() -> i64 {
    (wall() / 1_000_000_000) as i64
}

/// The processor time of this process so far.
pub fn cpu_ns() -> Nanos {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}
