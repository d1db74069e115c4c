//! The directory that is passed to `Machines::with_files`.
//!
//! A custom machine is given paths, so unlike the node it cannot follow a directory that is renamed. The directory is
//! therefore kept open while any replica uses it, and each flush checks that the path still leads to it. If not, the
//! node stops instead of spreading its state over two directories.

use floe_directory::calls::FlushError;
use floe_os::pool::Pool;
use floe_os::vfs::DataPath;
use parking_lot::Mutex;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};

/// The machines' directory, which may be used by one node after another.
pub(super) struct Root {
    /// Absolute, so that a change of the working directory does not affect it.
    pub(super) path: PathBuf,
    /// A random prefix for the names of the histories that this process creates.
    pub(super) prefix: String,
    pub(super) deleter: Arc<Pool>,
    open: Mutex<Weak<OpenRoot>>,
}

/// The machines' directory while replicas use it.
pub(super) struct OpenRoot {
    pub(super) root: Arc<Root>,
    /// Empty until the directory could be opened.
    dir: OnceLock<DataPath>,
}

impl Root {
    pub(super) fn new(path: PathBuf, prefix: String) -> Arc<Self> {
        Arc::new(Self {
            path: std::path::absolute(&path).unwrap_or(path),
            prefix,
            deleter: Pool::new("floe-files", 1),
            open: Mutex::default(),
        })
    }

    /// Opens the directory unless it is open already. If that fails, the next flush tries again and reports the error.
    pub(super) fn open(self: &Arc<Self>) -> Arc<OpenRoot> {
        let mut open = self.open.lock();
        open.upgrade().unwrap_or_else(|| {
            let opened = Arc::new(OpenRoot { root: self.clone(), dir: OnceLock::new() });
            _ = opened.checked();
            *open = Arc::downgrade(&opened);
            opened
        })
    }
}

impl OpenRoot {
    /// Returns the directory, after checking that its path still leads to it.
    pub(super) fn checked(&self) -> Result<&DataPath, FlushError> {
        let path = &self.root.path;
        let lost = || {
            FlushError::Lost(format!(
                "{} is no longer the directory of the state machines' files, because it has been moved or removed. \
                 Put it back, or pass its new path to `Machines::with_files`",
                path.display()
            ))
        };
        let fail = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => lost(),
            _ => FlushError::Failed(format!("{}: {error}", path.display())),
        };
        let Some(dir) = self.dir.get() else {
            return DataPath::create_root(path).map(|dir| self.dir.get_or_init(|| dir)).map_err(fail);
        };
        let named = DataPath::open_root(path).and_then(|named| named.stat()).map_err(fail)?;
        if dir.stat().map_err(fail)?.is_same_file(&named) { Ok(dir) } else { Err(lost()) }
    }
}
