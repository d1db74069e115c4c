//! File descriptor limits: how many descriptors a node needs, and what happens when the process runs out.
//!
//! A node treats running out of descriptors like a full disk: opening WAL files, snapshots and connections waits
//! and retries. The condition is logged, and reported by `floe status` and `/health`. Remote
//! clients can use thousands of descriptors, so a node lowers `clients_max` if necessary to leave enough for its
//! own files.

#[doc(hidden)]
pub use floe_os::open_files::{PAUSE, are_lacking, lacked_here, note, patiently};

use crate::config::{Config, Store};
use floe_os::open_files::REMEDY;
use floe_os::sys;
use std::io;

/// The descriptors a node needs in addition to those of its store, cores and clients.
const DESCRIPTORS_PER_NODE: u64 = 64;
/// The descriptors each core needs for WAL segments, its io_uring, and files used by background threads.
const DESCRIPTORS_PER_CORE: u64 = 32;
/// The descriptor limit never reduces `clients_max` below this. Few nodes reach their worst-case descriptor use,
/// and running out only causes delays.
const CLIENTS_MIN: usize = 128;

/// Raises this process's soft limit on open files to its hard limit, and returns the new limit.
///
/// `floe node` calls this. [`crate::Engine::open`] does not, because the limit affects the whole process, and an
/// application that uses `select` cannot handle descriptors above 1023. Other applications can call it before they
/// open a node.
///
/// # Errors
/// Returns the operating system's error, in which case the limit is unchanged.
pub fn raise_limit() -> io::Result<u64> {
    sys::raise_open_files()
}

/// Returns the effective `clients_max` under the process's descriptor limit. Logs a warning if the limit is too low
/// for the node's settings.
pub(crate) fn clients_served(config: &Config) -> usize {
    let limit = sys::open_files_max();
    let served = clients_within(limit, config);
    let descriptors_needed = descriptors_needed(config) + config.clients_max as u64;
    if descriptors_needed > limit {
        tracing::warn!(
            limit,
            descriptors_needed,
            clients_max = served,
            "this process's open file limit is too low for its settings{REMEDY}, or lower `clients_max` or \
             `store.open_files_max`"
        );
    }
    served
}

fn clients_within(limit: u64, config: &Config) -> usize {
    let left = limit.saturating_sub(descriptors_needed(config));
    config.clients_max.min(usize::try_from(left).unwrap_or(usize::MAX).max(CLIENTS_MIN))
}

/// The maximum number of descriptors that a node needs, excluding clients.
fn descriptors_needed(config: &Config) -> u64 {
    let tables = match &config.store {
        Store::Lsm(settings) => settings.open_files_max as u64,
        Store::Memory => 0,
    };
    node_descriptors(config) + tables
}

/// The descriptors that a node needs besides its SSTables and clients.
pub(crate) fn node_descriptors(config: &Config) -> u64 {
    let cores = u64::from(config.cores);
    let peers = config.members.len().saturating_sub(1) as u64;
    DESCRIPTORS_PER_NODE + cores * (DESCRIPTORS_PER_CORE + cores * peers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_limit_leaves_enough_descriptors_for_files() {
        let mut config = Config::embedded("d");
        assert_eq!(clients_within(1024, &config), 128, "the defaults fit the usual limit");
        config.clients_max = 4096;
        assert_eq!(clients_within(1024, &config), 1024 - 64 - 256 - 32);
        assert_eq!(clients_within(1 << 20, &config), 4096);
        config.cores = 32;
        assert_eq!(clients_within(1024, &config), 128, "the limit never falls below CLIENTS_MIN");
        config.clients_max = 0;
        assert_eq!(clients_within(10, &config), 0);
    }
}
