//! [`DiskExecutor`]: carries out a core's [`DiskCall`]s with blocking file calls. A driver decides on which thread each
//! call runs, and performs direct WAL writes itself.
//!
//! Large files are synced piece by piece, because tens of megabytes at once would fill the disk's queue and delay WAL
//! writes.

use crate::durable_dirs::DurableDirs;
use crate::reads;
use crate::zeros::{self, WalWriteStats};
use floe_os::vfs::{Action, Call, DataPath, File, FileKind, OpenOptions, if_found};
use floe_os::{environment, open_files};
use floe_shard::Dump;
use floe_wal::disk::{DiskCall, DiskDone, DiskError, DiskErrorKind, DiskPath, DiskResult};
use std::io::{self, BufWriter, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The number of bytes that are written between two syncs.
const SYNC_INTERVAL_BYTES: usize = 1 << 20;
/// This much of a snapshot for a follower is left in the page cache. The file is usually deleted before the kernel
/// writes it back.
const CACHED_BYTES: u64 = 64 << 20;

/// The delay before a WAL write is retried after a transient error.
pub const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Whether a WAL write that has failed with this error may succeed later, and should be repeated after [`RETRY_PAUSE`].
///
/// A copy-on-write file system needs free space even for an overwrite. io_uring cancels a write if it cannot start a
/// kernel thread for it, for example at the limit on processes.
pub fn is_transient(error: &io::Error) -> bool {
    error_kind(error) == DiskErrorKind::Full
        || matches!(error.raw_os_error(), Some(libc::ECANCELED | libc::EAGAIN))
}

/// Whether the error means that the file system does not support direct writes.
pub fn is_direct_io_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP))
}

/// Why the flush of a custom state machine has failed.
#[derive(Debug, thiserror::Error)]
pub enum FlushError {
    /// The machines' path no longer names their directory, so the node has to stop.
    #[error("{0}")]
    Lost(String),
    /// Any other reason. The flush is retried.
    #[error("{0}")]
    Failed(String),
}

/// Classifies an operating system error.
fn error_kind(error: &io::Error) -> DiskErrorKind {
    match error.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT) => DiskErrorKind::Full,
        Some(libc::EROFS | libc::EACCES | libc::EPERM) => DiskErrorKind::ReadOnly,
        Some(libc::ENOENT) => DiskErrorKind::NotFound,
        _ => DiskErrorKind::Io,
    }
}

/// Builds an error whose message names the operation and the file.
pub fn disk_error(what: &str, path: &DataPath, error: &io::Error) -> DiskError {
    let remedy = open_files::note(error);
    DiskError { kind: error_kind(error), message: format!("{what} {path}: {error}{remedy}") }
}

fn sync_dir(dir: &DataPath) -> Result<(), DiskError> {
    dir.sync().map_err(|error| disk_error("syncing directory", dir, &error))
}

/// Carries out the disk calls of one core. Several threads may use it at once.
pub struct DiskExecutor {
    root: DataPath,
    durable_dirs: DurableDirs,
    /// Statistics of the core's WAL writes, which pace the preallocation of new segments.
    wal_writes: WalWriteStats,
    /// Set when the core has ended, so that calls stop waiting for a file descriptor or for free space.
    has_core_ended: AtomicBool,
}

impl DiskExecutor {
    pub fn new(root: &DataPath) -> Self {
        Self {
            root: root.clone(),
            durable_dirs: DurableDirs::default(),
            wal_writes: WalWriteStats::default(),
            has_core_ended: AtomicBool::new(false),
        }
    }

    /// Records the size of a WAL write, also of a direct one, in order to pace the preallocation of segments.
    pub fn record_write(&self, bytes: u64) {
        self.wal_writes.record(bytes);
    }

    /// Makes calls fail instead of waiting for a file descriptor or for free space, because the core has ended.
    pub fn stop_waiting(&self) {
        self.has_core_ended.store(true, Ordering::Relaxed);
    }

    fn path(&self, path: &DiskPath) -> DataPath {
        self.root.join(&**path)
    }

    /// Runs `attempt`, and retries while the process is out of file descriptors.
    fn retry_while_out_of_descriptors<T>(
        &self,
        attempt: impl FnMut() -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        open_files::patiently(|| self.has_core_ended.load(Ordering::Relaxed), attempt)
    }

    /// Retries while the disk is full. A copy-on-write file system needs free space even for an overwrite.
    fn retry_while_full(&self, mut attempt: impl FnMut() -> Result<(), DiskError>) -> Result<(), DiskError> {
        loop {
            match attempt() {
                Err(error)
                    if error.kind == DiskErrorKind::Full && !self.has_core_ended.load(Ordering::Relaxed) =>
                {
                    environment::sleep(RETRY_PAUSE);
                }
                written => return written,
            }
        }
    }

    /// Blocks until the call is complete.
    pub fn execute(&self, call: DiskCall) -> DiskResult {
        let done = |result: Result<(), DiskError>| result.map(|()| DiskDone::Done);
        match call {
            DiskCall::List { dir } => {
                let dir = self.path(&dir);
                let fail = |error| disk_error("listing", &dir, &error);
                self.retry_while_out_of_descriptors(|| reads::list(&dir).map_err(fail)).map(DiskDone::Listed)
            }
            DiskCall::Create { path, len } => {
                done(self.retry_while_out_of_descriptors(|| self.create_zeroed(&self.path(&path), len)))
            }
            DiskCall::Rename { from, to } => {
                let old = self.path(&from);
                let new = self.path(&to);
                let what = || format!("renaming {old} to");
                done(old.rename(&new).map_err(|error| disk_error(&what(), &new, &error)))
            }
            DiskCall::Remove { path } => done(remove(&self.path(&path))),
            DiskCall::SyncDir { dir } => {
                done(self.retry_while_out_of_descriptors(|| sync_dir(&self.path(&dir))))
            }
            DiskCall::Identify { path } => {
                let path = self.path(&path);
                let identify =
                    || Ok(DiskDone::Identified { inode: path.stat()?.inode, born_at_ns: path.birth_time()? });
                identify().map_err(|error| disk_error("inspecting", &path, &error))
            }
            DiskCall::Read { path, offset, len } => {
                let path = self.path(&path);
                let fail = |error| disk_error(&format!("reading at {offset} of"), &path, &error);
                self.retry_while_out_of_descriptors(|| reads::read(&path, offset, len).map_err(fail))
                    .map(DiskDone::Read)
            }
            DiskCall::Write { path, offset, data } => {
                let mut bytes = vec![0; data.len()];
                data.encode_into(&mut bytes);
                let path = self.path(&path);
                done(self.retry_while_out_of_descriptors(|| {
                    self.retry_while_full(|| write(&path, offset, &bytes))
                }))
            }
            DiskCall::Save { path, data, is_long, .. } => {
                let path = self.path(&path);
                let file = self.retry_while_out_of_descriptors(|| self.create_empty(&path))?;
                save(&path, file, data, is_long).map(DiskDone::Saved)
            }
            DiskCall::Serialize { path, data, .. } => {
                let mut bytes = Vec::new();
                data.write(&mut bytes).map_err(|error| save_error(&self.path(&path), &error))?;
                Ok(DiskDone::Read(bytes.into()))
            }
            DiskCall::Run { job, .. } => {
                job().map(DiskDone::Ran).map_err(|message| DiskError { kind: DiskErrorKind::Io, message })
            }
        }
    }

    fn create_zeroed(&self, path: &DataPath, len: u64) -> Result<(), DiskError> {
        let file = self.create_empty(path)?;
        let created = zeros::fill(path, len, &self.wal_writes).and_then(|()| file.sync_data());
        created.map_err(|error: io::Error| disk_error("creating", path, &error))
    }

    fn create_empty(&self, path: &DataPath) -> Result<File, DiskError> {
        let dir = path.parent();
        self.durable_dirs.ensure(&dir).map_err(|error| disk_error("creating directory", &dir, &error))?;
        path.create().map_err(|error| disk_error("creating", path, &error))
    }
}

pub fn remove(path: &DataPath) -> Result<(), DiskError> {
    if_found(path.remove_file()).map(drop).map_err(|error| disk_error("removing", path, &error))
}

/// Writes through the page cache and syncs. Used if the file system lacks O_DIRECT or the core could not get a file
/// descriptor.
fn write(path: &DataPath, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
    let file = path.open_with(OpenOptions::WRITE);
    let written = file.and_then(|file| {
        file.write_all_at(bytes, offset)?;
        file.sync_data()
    });
    written.map_err(|error| disk_error(&format!("writing at {offset} of"), path, &error))
}

fn save(path: &DataPath, file: File, data: Box<dyn Dump>, is_temporary: bool) -> Result<u64, DiskError> {
    let write = || {
        let mut out = BufWriter::with_capacity(
            SYNC_INTERVAL_BYTES,
            SyncingWriter { file, is_temporary, unsynced: 0, len: 0 },
        );
        data.write(&mut out)?;
        let SyncingWriter { file, len, .. } = out.into_inner()?;
        if is_temporary { Ok(len) } else { file.sync_all().map(|()| len) }
    };
    write().map_err(|error: io::Error| save_error(path, &error))
}

/// Builds the error of a snapshot. A custom state machine writes its files itself, so the file layer learns only here
/// that this has failed, or that the machine's directory is gone.
fn save_error(path: &DataPath, error: &io::Error) -> DiskError {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(FlushError::Lost(reason)) => path.declare_lost(reason.clone()),
        Some(FlushError::Failed(_)) => {
            path.monitor().record_error(Call { kind: FileKind::Snapshot, action: Action::Write }, error);
        }
        None => {}
    }
    disk_error("saving", path, error)
}

/// A file writer that syncs after each piece except the last.
struct SyncingWriter {
    file: File,
    /// Whether the file is temporary and does not have to be durable. Its pieces are then written back only so that
    /// they do not all reach the disk at once.
    is_temporary: bool,
    unsynced: usize,
    len: u64,
}

impl Write for SyncingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced >= SYNC_INTERVAL_BYTES {
            if self.is_temporary {
                self.file.write_back(CACHED_BYTES)?;
            } else {
                self.file.sync_data()?;
            }
            self.unsynced = 0;
        }
        let written = self.file.write(&bytes[..bytes.len().min(SYNC_INTERVAL_BYTES)])?;
        self.unsynced += written;
        self.len += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_to_full_disk_is_retried_until_the_core_ends() {
        let disk = DiskExecutor::new(&DataPath::open_root("/dev".as_ref()).unwrap());
        let mut tries = 0;
        let written = disk.retry_while_full(|| {
            tries += 1;
            // At the last attempt, the core has already ended.
            disk.has_core_ended.store(tries == 3, Ordering::Relaxed);
            write(&disk.path(&"full".into()), 0, b"block")
        });
        assert_eq!((tries, written.unwrap_err().kind), (3, DiskErrorKind::Full));
    }
}
