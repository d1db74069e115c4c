//! The file lock that prevents two processes from using the same data directory.

use floe_os::environment;
use floe_os::vfs::{DataPath, File, OpenOptions};
use std::fs::TryLockError;
use std::io::{self, ErrorKind};
use std::time::Duration;

pub const LOCK: &str = "LOCK";
/// Locking is retried, because a killed process keeps its locks until the kernel has completed its writes and freed
/// its memory.
const ATTEMPTS_MAX: u32 = 100;
const RETRY_PAUSE: Duration = Duration::from_millis(30);

/// Why a directory cannot be locked.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process has the lock. This describes that process.
    #[error("the directory is in use by {0}")]
    Held(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Holds a directory's lock, and explicitly unlocks it when dropped. Closing the file is not enough: a child
/// process that another thread is spawning briefly has a copy of every descriptor, and the lock lasts as long as
/// any copy.
pub(crate) struct DirLock(File);

impl Drop for DirLock {
    fn drop(&mut self) {
        // If this fails, the lock is still released when the last copy of the descriptor is closed.
        let _ = self.0.unlock();
    }
}

/// Locks the directory. The kernel releases the lock if the process dies.
pub(crate) fn lock_dir(dir: &DataPath) -> Result<DirLock, LockError> {
    let path = dir.join(LOCK);
    let file = path.open_with(OpenOptions::WRITE_OR_CREATE)?;
    if let Some(holder) = lock_or_holder(&path, || file.try_lock(false))? {
        return Err(LockError::Held(holder));
    }

    file.set_len(0)?;
    match file.write_all_at(format!("process {}\n", std::process::id()).as_bytes(), 0) {
        // The process id is only used in other processes' error messages, so a full disk is harmless here.
        Err(error) if !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            Err(error.into())
        }
        _ => Ok(DirLock(file)),
    }
}

/// Tries for three seconds to lock the file at `path`. Returns `None` on success, or else a description of the
/// holder.
pub fn lock_or_holder(
    path: &DataPath,
    mut try_lock: impl FnMut() -> Result<(), TryLockError>,
) -> io::Result<Option<String>> {
    for _ in 0..ATTEMPTS_MAX {
        match try_lock() {
            Ok(()) => return Ok(None),
            Err(TryLockError::WouldBlock) => environment::sleep(RETRY_PAUSE),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    let holder = String::from_utf8(path.read().unwrap_or_default()).unwrap_or_default();
    Ok(Some(if holder.trim().is_empty() { "another process" } else { holder.trim() }.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locking_waits_for_an_exiting_holder() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DataPath::open_root(temporary.path()).unwrap();
        let mut exiting_holder = lock_dir(&dir).ok();
        let path = dir.join(LOCK);
        let file = path.open().unwrap();
        let holder = lock_or_holder(&path, || file.try_lock(false).inspect_err(|_| exiting_holder = None));
        assert_eq!((holder.unwrap(), exiting_holder.is_none()), (None, true));
    }

    #[test]
    fn dropping_the_lock_unlocks_despite_a_duplicated_descriptor() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DataPath::open_root(temporary.path()).unwrap();
        let lock = lock_dir(&dir).unwrap();
        let _of_child = lock.0.descriptor().unwrap().try_clone_to_owned().unwrap();
        assert!(lock_dir(&dir).is_err());
        drop(lock);
        assert!(lock_dir(&dir).is_ok());
    }
}
