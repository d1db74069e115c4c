//! [`DurableDirs`]: creates subdirectories of the data directory, and makes sure that they survive a power failure.
//!
//! A directory that exists is not necessarily durable. The sync of its parent may have failed, another core may be
//! about to perform it, or the process that created the directory may have been killed first. A power failure would
//! then remove the directory with every file in it, however well those were synced. A directory therefore counts as
//! durable only after this process has synced its parent.

use floe_os::vfs::DataPath;
use floe_raft::if_planted;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;

/// The directories whose names are known to be durable. There are only a few, such as `wal/0` and `dump`.
#[derive(Default)]
pub(crate) struct DurableDirs(Mutex<BTreeSet<DataPath>>);

impl DurableDirs {
    /// Creates a directory and its ancestors if necessary, and makes their names durable.
    pub(crate) fn ensure(&self, dir: &DataPath) -> io::Result<()> {
        if dir.is_root() {
            return Ok(());
        }
        let exists = dir.is_dir();
        if exists && self.0.lock().contains(dir) {
            return Ok(());
        }
        if_planted!(Bug::ExistingDirectoryNotSynced if exists => return Ok(()));
        if !exists {
            self.0.lock().remove(dir);
            // The WAL must not continue in a new directory if its old one has been moved away.
            dir.check_present()?;
        }
        self.ensure(&dir.parent())?;
        if !exists {
            dir.create_dir_all()?;
        }
        dir.parent().sync()?;
        self.0.lock().insert(dir.clone());
        Ok(())
    }
}
