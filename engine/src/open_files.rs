//! File descriptors: how many this process may have, how many a node needs, and what happens when none is left.
//!
//! When none is left, files of the log, snapshots and connections wait and try again, as on a full disk. The log says
//! so, and so do `floe status` and `/health` ([`are_lacking`]). Thousands of clients would take the most descriptors,
//! so a node serves only as many as leave enough for its files (`clients_served`).

pub use floe_os::open_files::{PAUSE, are_lacking, lacked_here, note, patiently};

use crate::config::{Config, Store};
use floe_os::open_files::REMEDY;
use floe_os::sys;
use std::io;

/// Descriptors of a node besides those of its store, its cores and its clients.
const OF_NODE: u64 = 64;
/// Descriptors of a core: open segments, a ring, and files that background threads work on.
const OF_CORE: u64 = 32;
/// Clients that are served whatever the limit is. Few nodes need all the descriptors that they may have, and running
/// out costs time only.
const CLIENTS_MIN: usize = 128;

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
