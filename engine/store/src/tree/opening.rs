//! Opens an existing tree, and removes the files that a crash has left behind.

use floe_os::throttled;
use floe_os::vfs::DataPath;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::folder::TreeFolder;
use super::list::{TableList, trim_to_range};
use super::{TABLES, Tables, Tree, TreeResources, upgrade};
use crate::error::StoreError;

/// The most that one startup reads to verify SSTables without a recorded identity, for example after an upgrade.
/// The scrub verifies the rest.
pub(super) const VERIFY_BYTES_MAX: u64 = 1 << 30;

impl Tree {
    /// Opens an existing tree.
    pub(crate) fn open(dir: &DataPath, shared: &TreeResources) -> Result<Self, StoreError> {
        Self::load(dir, shared, &shared.verify_bytes_left)
    }

    pub(super) fn load(
        dir: &DataPath,
        shared: &TreeResources,
        verify_bytes_left: &AtomicU64,
    ) -> Result<Self, StoreError> {
        let folder = TreeFolder::new(dir, &shared.files);
        let list = TableList::open(&folder, verify_bytes_left)?;
        // This comes before the cleanup, so a tree that can't be opened keeps all its files.
        for table in &list.tables(&folder).files {
            table.check_identity()?;
        }
        Ok(Self::from_list(&folder, list, shared))
    }

    /// Opens a tree for [`Tree::salvage`], even if SSTables are missing.
    pub(crate) fn open_corrupt(dir: &DataPath, shared: &TreeResources) -> Result<Self, StoreError> {
        let folder = TreeFolder::new(dir, &shared.files);
        Ok(Self::from_list(&folder, TableList::open(&folder, &0.into())?, shared))
    }

    fn from_list(folder: &Arc<TreeFolder>, list: TableList, shared: &TreeResources) -> Self {
        let mut tables = list.tables(folder);
        let listed = BTreeSet::from_iter(tables.numbers());
        folder.next_table.store(listed.last().map_or(0, |last| last.saturating_add(1)), Relaxed);
        if !folder.path.is_read_only() {
            remove_obsolete_files(folder, &listed);
        }
        if let Some(flushed) = tables.flushed.take() {
            tables = Tables::new(folder, trim_to_range(&tables.runs, &flushed.keys), Some(flushed));
        }
        Self::new(list, tables, shared)
    }
}

/// Deletes obsolete lists and unlisted SSTables. Any other file in the SSTable directory is moved aside, because it
/// may be an operator's copy.
///
/// None of this affects the tree's contents, so errors are only logged, and the next startup tries again.
fn remove_obsolete_files(folder: &TreeFolder, listed: &BTreeSet<u64>) {
    let number = |name: &str| name.parse().ok().filter(|number: &u64| number.to_string() == name);
    let dir = &folder.path;
    let mut obsolete = Vec::from_iter(upgrade::list_files(dir));
    for path in dir.join(TABLES).list().unwrap_or_default() {
        match path.file_name().to_str().and_then(number) {
            Some(table) if listed.contains(&table) => {}
            Some(_) if !path.is_dir() => obsolete.push(path),
            _ => move_aside(&path, &unused_stray_name(dir, path.file_name())),
        }
    }
    if obsolete.is_empty() {
        return;
    }

    // The process may have been killed before the list's directory entry was synced. Until it is, a power failure
    // can bring back an older list that needs these files.
    if let Err(error) = dir.sync() {
        return throttled!(
            WARN, "cannot sync the directory; its obsolete files stay", %dir, %error
        );
    }
    for path in obsolete {
        if let Err(error) = folder.files.remove(&path) {
            throttled!(WARN, "cannot remove an obsolete file", %path, %error);
        }
    }
}

fn move_aside(from: &DataPath, to: &DataPath) {
    match from.rename(to) {
        Ok(()) => {
            tracing::warn!(%from, %to, "moved aside a file that is not a table")
        }
        Err(error) => {
            throttled!(WARN, "cannot move aside a file that is not a table", path = %from, %error)
        }
    }
}

/// Returns the path `stray-NAME`, with a number appended if that name is taken.
pub(super) fn unused_stray_name(dir: &DataPath, name: &OsStr) -> DataPath {
    let mut path = dir.join(format!("stray-{}", name.display()));
    let mut attempt = 1;
    while path.stat_link().is_ok() {
        attempt += 1;
        path = dir.join(format!("stray-{}.{attempt}", name.display()));
    }
    path
}
