//! [`TreeFolder`]: the owner of a tree's directory. Every SSTable holds a reference to it, so the directory outlives
//! them all.
//!
//! Invariant: no file is opened or deleted after the node has stopped. The next startup removes whatever is left.

use floe_os::throttled;
use floe_os::vfs::DataPath;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::TABLES;
use super::files::TableFiles;
use crate::error::StoreError;

/// A tree's directory, and the state that all versions of the tree share.
pub(super) struct TreeFolder {
    pub(super) path: DataPath,
    pub(super) files: Arc<TableFiles>,
    /// The file number for the next SSTable.
    pub(super) next_table: AtomicU64,
    /// The number of scans that had to read several runs since scans or idleness last triggered a compaction.
    pub(super) scans: AtomicU64,
    /// How many bytes were overwritten or deleted rows at the last sample, less what compactions have freed since.
    pub(super) garbage_bytes: AtomicU64,
    /// Held while the table list is written or verified.
    pub(super) list_files_lock: Mutex<()>,
    /// The first corruption that was found in the tree.
    pub(super) corruption: OnceLock<StoreError>,
    /// Deletes the directory when the `TreeFolder` is dropped. It is set once nothing refers to the tree.
    pub(super) removal: OnceLock<Box<dyn FnOnce() + Send + Sync>>,
    /// Files that could not be deleted yet.
    leftovers: Mutex<Vec<DataPath>>,
}

impl TreeFolder {
    pub(super) fn new(path: &DataPath, files: &Arc<TableFiles>) -> Arc<Self> {
        Arc::new(Self {
            path: path.clone(),
            files: files.clone(),
            next_table: AtomicU64::new(0),
            scans: AtomicU64::new(0),
            garbage_bytes: AtomicU64::new(0),
            list_files_lock: Mutex::default(),
            corruption: OnceLock::new(),
            removal: OnceLock::new(),
            leftovers: Mutex::default(),
        })
    }

    pub(super) fn path_of(&self, table: u64) -> DataPath {
        self.path.join(format!("{TABLES}/{table}"))
    }

    /// Deletes a file, or remembers it for a retry. The name must never be reused, because the retry would delete
    /// the new file.
    pub(super) fn remove(&self, path: DataPath) {
        if let Err(error) = self.files.remove(&path) {
            throttled!(
                WARN, "cannot remove a file; the next flush will try again", %path, %error
            );
            self.leftovers.lock().push(path);
        }
    }

    pub(super) fn remove_leftovers(&self) {
        self.leftovers.lock().retain(|path| self.files.remove(path).is_err());
    }
}

impl Drop for TreeFolder {
    fn drop(&mut self) {
        if let Some(remove) = self.removal.take() {
            remove();
        }
    }
}
