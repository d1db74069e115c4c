//! [`IoFaults`]: tracks the trees whose files currently fail with I/O errors.
//!
//! An I/O error does not imply that the data is corrupt, so the replica is kept. It only leaves leadership and
//! reads to other replicas (`shard/src/multi_raft/repair.rs`). Because it then rarely touches its files, a periodic
//! *probe* detects when the error has cleared. The probe opens the SSTables that failed and writes a small file next to
//! them.
//!
//! A bad sector also appears as an I/O error, but never clears. An SSTable therefore counts as corrupt once reading
//! it has failed with `EIO` in [`BAD_SECTOR_PROBES`] consecutive probes during which the disk accepted the probe's
//! write.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::atomic::Ordering::Release;
use std::time::{Duration, Instant};

use floe_os::environment;
use floe_os::vfs::DataPath;
use parking_lot::Mutex;

use super::TABLES;
use super::files::TableFiles;
use super::list;
use crate::error::{ErrorKind, StoreError};

/// A tree is probed this long after its last error or probe.
const PROBE_AFTER: Duration = Duration::from_secs(1);
const BAD_SECTOR_PROBES: u32 = 30;
/// If a crash leaves this file behind, the next startup deletes it, because its name looks like a draft of a table
/// list.
const PROBE_FILE: &str = ".tmp-probe";

/// Keyed by the tree's directory, because a first flush can fail before the tree exists.
#[derive(Default)]
pub(crate) struct IoFaults(Mutex<BTreeMap<DataPath, IoFault>>);

#[derive(Clone)]
struct IoFault {
    /// The first error.
    error: StoreError,
    probe_at: Instant,
    /// The SSTables that could not be read, each with whether a read itself failed with `EIO`.
    tables: BTreeMap<DataPath, bool>,
    /// Consecutive probes that found only unreadable sectors.
    bad_sector_probes: u32,
}

enum ProbeResult {
    Healthy,
    Failing,
    BadSector(StoreError),
}

impl TableFiles {
    /// Records an error of the tree in `dir` if it is an I/O error. `table` is the file that could not be read.
    pub(crate) fn record_io_error(&self, dir: &DataPath, table: Option<DataPath>, error: &StoreError) {
        if !matches!(error.kind(), ErrorKind::Io | ErrorKind::ReadFailed) {
            return;
        }
        let probe_at = environment::now() + PROBE_AFTER;
        let mut faults = self.io_faults.0.lock();
        let fault = faults.entry(dir.clone()).or_insert_with(|| {
            self.health_changes.fetch_add(1, Release);
            IoFault { error: error.clone(), probe_at, tables: BTreeMap::new(), bad_sector_probes: 0 }
        });
        // While errors keep coming, no probe is needed. The exception is `EIO`, whose probes must be counted.
        if error.kind() == ErrorKind::Io {
            fault.probe_at = probe_at;
        }
        if let Some(table) = table {
            *fault.tables.entry(table).or_default() |= error.kind() == ErrorKind::ReadFailed;
        }
    }

    /// The I/O error of the tree in `dir`, until a probe finds that it has cleared.
    pub(crate) fn io_error(&self, dir: impl FnOnce() -> DataPath) -> Option<StoreError> {
        let faults = self.io_faults.0.lock();
        if faults.is_empty() { None } else { Some(faults.get(&dir())?.error.clone()) }
    }

    pub(crate) fn has_io_errors(&self) -> bool {
        !self.io_faults.0.lock().is_empty()
    }

    /// Probes the trees that are due at `now`. Blocks on disk I/O.
    pub(crate) fn probe_io_errors(&self, now: Instant) {
        let mut due = self.io_faults.0.lock().clone();
        due.retain(|_, fault| fault.probe_at <= now);
        for (dir, before) in due {
            let probed = probe(&dir, &before.tables);
            let mut faults = self.io_faults.0.lock();
            // An error during the probe overrules its result.
            let Some(fault) = faults.get_mut(&dir).filter(|fault| fault.probe_at == before.probe_at) else {
                continue;
            };
            fault.probe_at = now + PROBE_AFTER;
            match probed {
                ProbeResult::Failing => fault.bad_sector_probes = 0,
                ProbeResult::BadSector(_) if fault.bad_sector_probes + 1 < BAD_SECTOR_PROBES => {
                    fault.bad_sector_probes += 1;
                }
                ProbeResult::BadSector(error) => {
                    faults.remove(&dir);
                    drop(faults);
                    for tree in self.trees().iter().filter(|tree| tree.folder.path == dir) {
                        tree.folder.record_corruption(error.clone());
                    }
                }
                ProbeResult::Healthy => {
                    faults.remove(&dir);
                    self.health_changes.fetch_add(1, Release);
                }
            }
        }
    }
}

fn probe(dir: &DataPath, tables: &BTreeMap<DataPath, bool>) -> ProbeResult {
    // A full disk is handled by backpressure, and must not keep an unrelated error from clearing.
    if probe_writes(dir).is_err_and(|error| StoreError::io(dir, &error).kind() != ErrorKind::DiskFull) {
        return ProbeResult::Failing;
    }
    for (path, &has_failed_read) in tables {
        let mut file = match path.open() {
            Ok(file) => file,
            // A compaction or a repair has removed the table. If it is lost instead, the next read finds that.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(_) => return ProbeResult::Failing,
        };
        if has_failed_read && let Err(error) = io::copy(&mut file, &mut io::sink()) {
            let offset = file.position();
            return match StoreError::read(path, offset, &error).kind() {
                ErrorKind::ReadFailed | ErrorKind::Corruption => {
                    ProbeResult::BadSector(StoreError::corrupt_at(path, offset, error))
                }
                _ => ProbeResult::Failing,
            };
        }
    }
    ProbeResult::Healthy
}

/// Checks that a flush could write the tree's files, or create the tree.
fn probe_writes(dir: &DataPath) -> io::Result<()> {
    if !dir.try_exists()? {
        return write_and_remove(&dir.parent().join(PROBE_FILE));
    }
    list::check_writable(dir)?;
    write_and_remove(&dir.join(PROBE_FILE))?;
    // Startup also deletes this name, because it is a table number that no list contains.
    write_and_remove(&dir.join(TABLES).join(u64::MAX.to_string()))
}

fn write_and_remove(path: &DataPath) -> io::Result<()> {
    let mut file = path.create()?;
    let written = file.write_all(b"probe").and_then(|()| file.sync_data());
    written.and(path.remove_file())
}
