//! [`Spare`] manages `spare.floe`, which reserves a few blocks for the next start.
//!
//! A start has to write a boot record before anything can free space, so it removes the file first, and writes it again
//! afterwards. On a full disk, something else may be holding the blocks just then, such as a core that is trying to
//! create a WAL segment. The file is therefore completed later if necessary, and at the latest when the node stops.

use crate::vfs::{DataPath, OpenOptions};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;

const NAME: &str = "spare.floe";
const BLOCK: usize = 4096;
/// The reserve is smaller than any WAL segment, because a segment would otherwise take the space that it frees.
const BYTES: u64 = 8 * BLOCK as u64;

/// The reserve of a data directory. Dropping this renews it, so a start that fails does not lose it either.
pub struct Spare(Arc<Shared>);

struct Shared {
    path: DataPath,
    /// Whether the last attempt to renew the reserve has failed, and should be repeated.
    needs_retry: Mutex<bool>,
}

impl Spare {
    /// Frees the blocks that the previous start has reserved. The directory must stay locked until the result is
    /// dropped.
    pub fn release(dir: &DataPath) -> Self {
        let path = dir.join(NAME);
        if let Err(error) = path.remove_file().and_then(|()| dir.sync())
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%dir, %error, "can't remove spare.floe, which reserves space for a start on a full disk");
        }
        Self(Arc::new(Shared { path, needs_retry: Mutex::new(false) }))
    }

    /// Reserves the blocks again, or as many of them as are free.
    pub fn renew(&self) {
        let mut needs_retry = self.0.needs_retry.lock();
        if let Err(error) = fill(&self.0.path) {
            *needs_retry = true;
            tracing::warn!(path = %self.0.path, %error, "can't reserve space for the next start yet; will retry");
        }
    }

    /// Returns a function that repeats a failed [`Spare::renew`]. It does nothing once `self` has been dropped.
    pub(super) fn retrier(&self) -> impl Fn() + use<> {
        let shared = Arc::clone(&self.0);
        move || {
            let mut needs_retry = shared.needs_retry.lock();
            if *needs_retry && fill(&shared.path).is_ok() {
                *needs_retry = false;
            }
        }
    }
}

impl Drop for Spare {
    fn drop(&mut self) {
        let mut needs_retry = self.0.needs_retry.lock();
        *needs_retry = false;
        if let Err(error) = fill(&self.0.path) {
            tracing::warn!(path = %self.0.path, %error, "can't reserve space for the next start");
        }
    }
}

/// Extends the file to its full size. The blocks that it already has are kept, even if that fails.
fn fill(path: &DataPath) -> io::Result<()> {
    let file = path.open_with(OpenOptions::WRITE_OR_CREATE)?;
    let len = file.stat()?.len;
    if len >= BYTES {
        return Ok(());
    }
    let written = (len..BYTES).step_by(BLOCK).try_for_each(|offset| file.write_all_at(&[0; BLOCK], offset));
    file.sync_all().and(written)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserve_that_could_not_be_renewed_is_completed_later() {
        let root = tempfile::tempdir().unwrap();
        let dir = DataPath::open_root(root.path()).unwrap().join("node");
        let len = || dir.join(NAME).stat().map_or(0, |file| file.len);
        // The renewal fails because the directory does not exist yet.
        let spare = Spare::release(&dir);
        let retry = spare.retrier();
        spare.renew();
        dir.create_dir().unwrap();
        retry();
        assert_eq!(len(), BYTES);

        drop(spare);
        let next_start = Spare::release(&dir);
        retry();
        assert_eq!(len(), 0, "a start needs the blocks until it has written its boot record");
        drop(next_start);
        assert_eq!(len(), BYTES, "a start that fails renews the reserve too");
    }
}
