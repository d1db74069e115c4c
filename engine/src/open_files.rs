//! File descriptors: how many this process may have, how many a node needs, and what happens when none is left.
//!
//! When none is left, files of the log, snapshots and connections wait and try again, as on a full disk. The log says
//! so, and so do `floe status` and `/health` ([`are_lacking`]). Thousands of clients would take the most descriptors,
//! so a node serves only as many as leave enough for its files (`clients_served`).

use crate::clock;
use crate::config::{Config, Store};
use crate::sys;
use floe_raft::Nanos;
use std::cell::Cell;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Pause before a call that found no descriptor is tried again.
pub const PAUSE: Duration = Duration::from_millis(50);
/// Descriptors count as lacking for this long after a call has found none. Calls that wait try again more often than
/// that.
const LACKING_NS: Nanos = 1_000_000_000;
/// Descriptors of a node besides those of its store, its cores and its clients.
const OF_NODE: u64 = 64;
/// Descriptors of a core: open segments, a ring, and files that background threads work on.
const OF_CORE: u64 = 32;
/// Clients that are served whatever the limit is. Few nodes need all the descriptors that they may have, and running
/// out costs time only.
const CLIENTS_MIN: usize = 128;
/// Advice that ends the messages about missing descriptors.
const REMEDY: &str = "; raise the limit of open files (`ulimit -n`, LimitNOFILE= in a systemd unit, --ulimit \
                                 nofile= for a container)";

/// How often a call found no descriptor, in this process.
static LACKED: AtomicU64 = AtomicU64::new(0);
/// When a call last found none.
static LACKED_AT: AtomicU64 = AtomicU64::new(0);
thread_local! {
    /// How often a call of this thread found no descriptor.
    static LACKED_HERE: Cell<u64> = const { Cell::new(0) };
}

/// Raises this process's soft limit of open files to its hard limit, and returns it.
///
/// `floe node` does so. [`crate::Engine::open`] doesn't, because the limit is the whole process's: a program that calls
/// `select` must not have descriptors above 1023. Other programs can call this before they open a node.
///
/// # Errors
/// The operating system's error. The limit is unchanged.
pub fn raise_limit() -> io::Result<u64> {
    sys::raise_open_files()
}

/// How many clients the node serves with the descriptors that this process may have. Logs a warning if these are too
/// few for the node's settings.
pub(crate) fn clients_served(config: &Config) -> usize {
    let limit = sys::open_files_max();
    let (served, needed) = (clients_within(limit, config), needed(config) + config.clients_max as u64);
    if needed > limit {
        tracing::warn!(
            limit,
            needed,
            clients_max = served,
            "this process may open too few files for its settings{REMEDY}, or lower `clients_max` or \
             `store.open_files_max`"
        );
    }
    served
}

fn clients_within(limit: u64, config: &Config) -> usize {
    let left = limit.saturating_sub(needed(config));
    config.clients_max.min(usize::try_from(left).unwrap_or(usize::MAX).max(CLIENTS_MIN))
}

/// Descriptors that a node needs at the most, without clients.
fn needed(config: &Config) -> u64 {
    let tables = match &config.store {
        Store::Lsm(settings) => settings.open_files_max as u64,
        Store::Memory => 0,
    };
    let (cores, peers) = (u64::from(config.cores), config.members.len().saturating_sub(1) as u64);
    OF_NODE + tables + cores * (OF_CORE + cores * peers)
}

/// The advice to append to an error that means "too many open files"; empty for any other error. It also counts such
/// errors, for [`lacked_here`] and [`are_lacking`].
pub fn note(error: &io::Error) -> &'static str {
    if !matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) {
        return "";
    }
    LACKED_HERE.set(LACKED_HERE.get() + 1);
    LACKED.fetch_add(1, Ordering::Relaxed);
    let now = clock::now();
    if now.saturating_sub(LACKED_AT.swap(now, Ordering::Relaxed)) > LACKING_NS {
        tracing::error!(%error, "no file descriptor is left: files and connections wait for one{REMEDY}");
    }
    REMEDY
}

/// How often a call of this thread found no descriptor.
pub fn lacked_here() -> u64 {
    LACKED_HERE.get()
}

/// How often a call found no descriptor, in this process.
pub(crate) fn lacked() -> u64 {
    LACKED.load(Ordering::Relaxed)
}

/// Whether a call in this process has run out of file descriptors within the last second.
pub fn are_lacking() -> bool {
    lacked() > 0 && clock::now().saturating_sub(LACKED_AT.load(Ordering::Relaxed)) < LACKING_NS
}

/// Repeats `attempt` while it fails for lack of file descriptors, until `is_over` returns true. `attempt` must pass its
/// errors to [`note`].
pub fn patiently<T, E>(
    is_over: impl Fn() -> bool,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    loop {
        let before = lacked_here();
        match attempt() {
            Err(_) if lacked_here() > before && !is_over() => std::thread::sleep(PAUSE),
            done => return done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_enough_for_files() {
        let mut config = Config::embedded("d");
        assert_eq!(clients_within(1024, &config), 128, "the defaults fit the usual limit");
        config.clients_max = 4096;
        assert_eq!(clients_within(1024, &config), 1024 - 64 - 256 - 32);
        assert_eq!(clients_within(1 << 20, &config), 4096);
        config.cores = 32;
        assert_eq!(clients_within(1024, &config), 128, "as many as ever");
        config.clients_max = 0;
        assert_eq!(clients_within(10, &config), 0);
    }
}
