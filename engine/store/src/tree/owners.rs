//! Each file of a tree has one owner, which all that read the file share.
//!
//! - A [`TableOwner`] closes its table when the last view of it is gone, and removes it if a merge has replaced it.
//!   lsm-tree would do that by name at any later time, when the name may be another table's.
//! - A [`Folder`] owns the tree's directory. It outlives the owners of its tables.
//!
//! Invariant: no owner touches a file once the node has stopped. The next start removes what is left.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use lsm_tree::Table;

use super::damage::stamp_of;
use super::files::Files;
use crate::changes::Changes;

/// A tree's directory.
pub(super) struct Folder {
    pub(super) path: PathBuf,
    pub(super) files: Arc<Files>,
    pub(super) changes: Arc<Changes>,
    /// The first damage that was found in it.
    pub(super) damage: OnceLock<String>,
    /// Removes the directory. It is set once nothing names the tree.
    pub(super) removal: OnceLock<Box<dyn FnOnce() + Send + Sync>>,
}

impl Drop for Folder {
    fn drop(&mut self) {
        self.removal.take().into_iter().for_each(|remove| remove());
    }
}

pub(super) struct TableOwner {
    folder: Arc<Folder>,
    tree: u64,
    table: Table,
    /// The file's stamp (`damage.rs`) when it was last known to be this table.
    pub(super) stamp: AtomicU64,
}

impl Drop for TableOwner {
    fn drop(&mut self) {
        self.folder.files.open.remove_for_table(&(self.tree, self.table.id()).into());
        if self.table.is_deleted.swap(false, Ordering::AcqRel) {
            self.folder.files.remove(&self.table.path);
        }
    }
}

/// The owners of the files of one version of a tree.
pub(super) struct Owners {
    pub(super) tables: BTreeMap<u64, Arc<TableOwner>>,
    pub(super) folder: Arc<Folder>,
}

impl Owners {
    /// Those of a tree without tables.
    pub(super) fn new(dir: &Path, files: &Arc<Files>, changes: &Arc<Changes>) -> Self {
        let (path, files, changes) = (dir.into(), files.clone(), changes.clone());
        let folder = Folder { path, files, changes, damage: OnceLock::new(), removal: OnceLock::new() };
        Self { tables: BTreeMap::new(), folder: Arc::new(folder) }
    }

    /// Those of the tree's next version, which has these tables.
    pub(super) fn next<'a>(&self, tree: u64, tables: impl Iterator<Item = &'a Table>) -> Self {
        let new = |table: &Table| {
            let stamp = rustix::fs::stat(&*table.path).map_or(0, |it| stamp_of(&it)).into();
            Arc::new(TableOwner { folder: self.folder.clone(), tree, table: table.clone(), stamp })
        };
        let owner =
            |table: &Table| (table.id(), self.tables.get(&table.id()).cloned().unwrap_or_else(|| new(table)));
        Self { tables: tables.map(owner).collect(), folder: self.folder.clone() }
    }
}
