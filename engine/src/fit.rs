//! Sizes a node to the resources available to its process.
//!
//! A container, a systemd unit or `taskset` can restrict a process to some of the CPUs, a CPU quota and a memory
//! limit. When a node opens, it reads these limits to resolve the settings that are "auto", and warns if its memory
//! budgets exceed them. Later changes to the limits are not noticed. The budget formulas are in
//! `config/budgets.rs`.

#![allow(clippy::disallowed_methods, reason = "this inspects the machine, and opens no data")]

use crate::config::budgets::MachineResources;
use crate::config::{CORES_MAX, Config, Settings};
use floe_os::sys;
use rustix::thread::{CpuSet, sched_getaffinity};
use std::path::{Path, PathBuf};
use std::{fs, io, thread};

/// The file system type that `statfs` reports for tmpfs.
const TMPFS_MAGIC: i128 = 0x0102_1994;
const MEMORY_IF_UNKNOWN: u64 = 2 << 30;

/// Resolves `cores = "auto"` to a number.
pub(crate) fn resolve_cores(settings: &mut Settings) {
    if settings.has_auto_cores() {
        // The standard library respects the CPU affinity mask and the cgroup's quota, which it rounds down.
        let cpus = thread::available_parallelism().map_or(1, usize::from);
        settings.set_cores(cores_for(&settings.config, cpus));
    }
}

/// Resolves the budgets that are "auto". Call it after `resolve_cores`, because they depend on the core count.
pub(crate) fn resolve_budgets(settings: &mut Settings) {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = meminfo
        .strip_prefix("MemTotal:")
        .and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    // The directory may not exist yet, so use its nearest existing ancestor.
    let disk =
        settings.config.dir.ancestors().chain([Path::new(".")]).find_map(|dir| sys::disk_bytes(dir).ok());
    settings.fit_budgets(MachineResources {
        memory_bytes: total
            .map_or(MEMORY_IF_UNKNOWN, |kib| kib << 10)
            .min(own_memory_limit().unwrap_or(u64::MAX)),
        disk_bytes: disk.map_or(0, |(_, total)| total),
        cpus: thread::available_parallelism().map_or(1, usize::from),
        open_files: sys::open_files_max(),
        node_files: crate::open_files::node_descriptors(&settings.config),
    });
}

fn own_memory_limit() -> Option<u64> {
    memory_limit(&fs::read_to_string("/proc/self/cgroup").ok()?, Path::new("/sys/fs/cgroup"))
}

/// Chooses one core per CPU, but no more than `log_memory_bytes` has room for.
fn cores_for(config: &Config, cpus: usize) -> u16 {
    let cores_within_budget = config.log_memory_bytes / 2 / config.flush_bytes_min();
    cpus.min(cores_within_budget).clamp(1, CORES_MAX as usize) as u16
}

/// Returns the CPU to pin each core to, or `None` for each if `pin_cores` is off. Cores are assigned round-robin to
/// the CPUs in the calling thread's affinity mask, so they share CPUs if there are too few.
pub(crate) fn pins(config: &Config) -> io::Result<Vec<Option<usize>>> {
    let cores = usize::from(config.cores);
    if !config.pin_cores {
        return Ok(vec![None; cores]);
    }
    let allowed = sched_getaffinity(None).map_err(|error| {
        io::Error::other(format!("can't determine which CPUs are available: {error}; turn pin_cores off"))
    })?;
    Ok((0..CpuSet::MAX_CPU).filter(|&cpu| allowed.is_set(cpu)).cycle().take(cores).map(Some).collect())
}

/// Logs the node's memory bound. Warns if it exceeds `memory_bytes` or the cgroup's limit, or if the data directory is
/// on tmpfs.
pub(crate) fn report(settings: &Settings) {
    let config = &settings.config;
    let bounds_mib = settings.memory_bound() >> 20;
    tracing::info!(
        node = config.node.0,
        cores = config.cores,
        "the memory budgets add up to {bounds_mib} MiB"
    );

    if let Some(wanted_mib) = settings.explicit_memory_bytes().map(|bytes| bytes >> 20)
        && wanted_mib < bounds_mib
    {
        tracing::warn!(
            "memory_bytes is {wanted_mib} MiB, but the other settings need {bounds_mib} MiB. Raise it, or lower \
             log_memory_bytes, store.write_buffer_bytes, store.cache_bytes or cores"
        );
    }

    let limit_mib = own_memory_limit().map(|bytes| bytes >> 20);
    if let Some(limit_mib) = limit_mib.filter(|&limit_mib| limit_mib < bounds_mib) {
        tracing::warn!(
            "the cgroup allows {limit_mib} MiB of memory, but the node may take {bounds_mib} MiB, and be throttled or \
             killed under load. Raise the limit, or lower memory_bytes and the budgets that are set explicitly"
        );
    }

    if rustix::fs::statfs(&config.dir).is_ok_and(|found| i128::from(found.f_type) == TMPFS_MAGIC) {
        tracing::warn!(
            "{} is on tmpfs: its files use memory, and are lost when the machine restarts. For durable data, choose a \
             `dir` on a disk",
            config.dir.display()
        );
    }
}

/// Returns the lowest memory limit, in bytes, of the process's cgroup (v1 or v2) and its ancestors. `groups` is the
/// contents of `/proc/self/cgroup`. A container may have its own cgroup at the root of `mounted`; walking up the
/// ancestors finds that one too.
///
/// `memory.high` counts as a limit, because the kernel throttles a process that exceeds it until it barely runs.
fn memory_limit(groups: &str, mounted: &Path) -> Option<u64> {
    let limit_of = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (top, files): (_, &[&str]) = match controllers {
            "" => (mounted.to_owned(), &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                (mounted.join("memory"), &["memory.limit_in_bytes"])
            }
            _ => return None,
        };
        let read = |file: PathBuf| fs::read_to_string(top.join(file)).ok()?.trim().parse().ok();
        let ancestors = Path::new(group.trim_start_matches('/')).ancestors();
        ancestors.flat_map(|group| files.iter().map(|file| group.join(file))).filter_map(read).min()
    };
    groups.lines().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_cores_are_limited_by_the_log_memory_budget() {
        let mut config = Config::embedded("data");
        assert_eq!([1, 6, 192].map(|cpus| cores_for(&config, cpus)), [1, 6, 64]);
        config.cores = 64;
        config.validate().unwrap();
        config.flush_log_bytes = 1;
        assert_eq!(cores_for(&config, 5000), 1024);
        config.flush_log_bytes = 0;
        config.log_memory_bytes = 0;
        assert_eq!(cores_for(&config, 8), 1, "one core is chosen, and validation reports the budget");
    }

    #[test]
    fn memory_limit_is_the_lowest_among_cgroup_ancestors_in_v1_and_v2() {
        let mounted = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("pods/memory.max", "700\n"),
            ("pods/a:b/memory.max", "900\n"),
            ("pods/a:b/floe/memory.max", "max\n"),
            ("pods/throttled/memory.max", "650\n"),
            ("pods/throttled/memory.high", "600\n"),
            ("free/memory.max", "max\n"),
            ("free/memory.high", "max\n"),
            ("memory/memory.limit_in_bytes", "500\n"),
            ("memory/small/memory.limit_in_bytes", "300\n"),
        ] {
            let file = mounted.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        for (groups, limit) in [
            ("0::/pods/a:b/floe\n", Some(700)),
            ("0::/pods/throttled/floe\n", Some(600)),
            ("0::/free\n", None),
            ("5:cpu:/pods\n4:memory:/small\n0::/\n", Some(300)),
            ("4:hugetlb,memory:/docker/unseen\n", Some(500)),
            ("", None),
        ] {
            assert_eq!(memory_limit(groups, mounted.path()), limit, "{groups}");
        }
    }
}
