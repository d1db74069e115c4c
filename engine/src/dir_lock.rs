//! The file lock that prevents two processes from using the same data directory.

use crate::error::OpenError;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::thread;
use std::time::Duration;

pub(crate) const LOCK: &str = "LOCK";
/// Locking is retried, because a killed process keeps its locks until the kernel has completed its writes and freed
/// its memory.
const TRIES: u32 = 100;
const PAUSE: Duration = Duration::from_millis(30);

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

/// Creates the directory if necessary and locks it. The kernel releases the lock if the process dies.
pub(crate) fn lock_dir(dir: &Path) -> Result<DirLock, OpenError> {
    let fail = |source| OpenError::Dir { dir: dir.to_owned(), source };
    fs::create_dir_all(dir).map_err(fail)?;
    let path = dir.join(LOCK);
    let mut file =
        OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path).map_err(fail)?;
    if let Some(holder) = lock_or_holder(&path, || file.try_lock()).map_err(fail)? {
        return Err(OpenError::Locked { dir: dir.to_owned(), holder });
    }

    file.set_len(0).map_err(fail)?;
    match writeln!(file, "process {}", std::process::id()) {
        // The process id is only used in other processes' error messages, so a full disk is harmless here.
        Err(error) if error.kind() != ErrorKind::StorageFull => Err(fail(error)),
        _ => Ok(DirLock(file)),
    }
}

/// Tries for three seconds to lock the file at `path`. Returns `None` on success, or else a description of the
/// holder.
pub(crate) fn lock_or_holder(
    path: &Path,
    mut try_lock: impl FnMut() -> Result<(), TryLockError>,
) -> io::Result<Option<String>> {
    for _ in 0..TRIES {
        match try_lock() {
            Ok(()) => return Ok(None),
            Err(TryLockError::WouldBlock) => thread::sleep(PAUSE),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    let holder = fs::read_to_string(path).unwrap_or_default();
    Ok(Some(if holder.trim().is_empty() { "another process" } else { holder.trim() }.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_that_is_ending_is_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        let mut ending = lock_dir(dir.path()).ok();
        let path = dir.path().join(LOCK);
        let file = File::open(&path).unwrap();
        let holder = lock_or_holder(&path, || file.try_lock().inspect_err(|_| ending = None));
        assert_eq!((holder.unwrap(), ending.is_none()), (None, true));
    }

    #[test]
    fn a_directory_is_free_again_although_a_child_process_has_a_copy_of_its_lock() {
        let dir = tempfile::tempdir().unwrap();
        let lock = lock_dir(dir.path()).unwrap();
        let _of_child = lock.0.try_clone().unwrap();
        assert!(lock_dir(dir.path()).is_err());
        drop(lock);
        assert!(lock_dir(dir.path()).is_ok());
    }
}
