//! [`Folder`]: the owner of a tree's directory. Each table holds it, so it outlives them all.
//!
//! Invariant: no owner touches a file once the node has stopped. The next start removes what is left.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::TABLES;
use super::files::Files;

/// A tree's directory, and what all versions of the tree share.
pub(super) struct Folder {
    pub(super) path: PathBuf,
    pub(super) files: Arc<Files>,
    /// The number of the next table.
    pub(super) next_table: AtomicU64,
    /// Scans that had to look into several runs, since the last merge for their sake.
    pub(super) scans: AtomicU64,
    /// Held while the list is written or examined.
    pub(super) naming: Mutex<()>,
    /// The first damage that was found in it.
    pub(super) damage: OnceLock<String>,
    /// Removes the directory. It is set once nothing names the tree.
    pub(super) removal: OnceLock<Box<dyn FnOnce() + Send + Sync>>,
    /// Files whose removal has failed.
    leftovers: Mutex<Vec<PathBuf>>,
}

impl Folder {
    pub(super) fn new(path: &Path, files: &Arc<Files>) -> Arc<Self> {
        let (next_table, scans, naming, damage, removal, leftovers) = Default::default();
        Arc::new(Self {
            path: path.into(),
            files: files.clone(),
            next_table,
            scans,
            naming,
            damage,
            removal,
            leftovers,
        })
    }

    pub(super) fn path_of(&self, table: u64) -> PathBuf {
        self.path.join(format!("{TABLES}/{table}"))
    }

    /// Removes a file whose name is never used again.
    pub(super) fn remove(&self, path: PathBuf) {
        if let Err(error) = self.files.remove(&path) {
            tracing::warn!(path = %path.display(), %error, "a file can't be removed yet; the next flush tries again");
            self.leftovers.lock().push(path);
        }
    }

    pub(super) fn remove_leftovers(&self) {
        self.leftovers.lock().retain(|path| self.files.remove(path).is_err());
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        self.removal.take().into_iter().for_each(|remove| remove());
    }
}
