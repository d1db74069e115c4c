//! Opens a tree, and removes what a crash has left.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::{fs, io};

use super::folder::Folder;
use super::list::{List, sync};
use super::verify::Flaw;
use super::{TABLES, Tables, Tree, TreeResources};

/// What one start reads of tables without a noted identity, as after an upgrade. The scrub checks the others.
pub(super) const UNKNOWN_BYTES_MAX: u64 = 1 << 30;

impl Tree {
    /// Opens a tree that was made before.
    pub(crate) fn open(dir: &Path, shared: &TreeResources) -> Result<Self, String> {
        Self::load(dir, shared, &shared.unknown_bytes_left)
    }

    pub(super) fn load(
        dir: &Path,
        shared: &TreeResources,
        unknown_bytes_left: &AtomicU64,
    ) -> Result<Self, String> {
        let folder = Folder::new(dir, &shared.files);
        let list = List::open(&folder, unknown_bytes_left)?;
        let mut tables = list.tables(&folder);
        clear_up(&folder, &list, &tables.numbers().collect()).map_err(Flaw::reading(dir, 0))?;
        if let Some(flushed) = tables.flushed.take() {
            tables = Tables::new(&folder, list.fit(&tables.runs, &flushed.keys), Some(flushed));
        }
        Ok(Self::new(list, tables, shared))
    }
}

/// Removes other lists, and tables that aren't listed. Anything else among the tables is moved aside: it may be an
/// operator's copy, and releases up to 0.3.0 fail at it.
fn clear_up(folder: &Folder, list: &List, listed: &BTreeSet<u64>) -> io::Result<()> {
    let number = |name: &str| name.parse().ok().filter(|number: &u64| number.to_string() == name);
    let names = |dir| fs::read_dir(dir).into_iter().flatten().flatten().map(|it| (it.path(), it.file_name()));
    let (dir, mut left) = (&folder.path, Vec::new());
    for (path, name) in names(dir.join(TABLES)) {
        match name.to_str().and_then(number) {
            Some(table) if listed.contains(&table) => {
                _ = folder.next_table.fetch_max(table.saturating_add(1), Relaxed)
            }
            Some(_) if !path.is_dir() => left.push(path),
            _ => {
                let to = dir.join(format!("stray-{}", name.display()));
                tracing::warn!(from = %path.display(), to = %to.display(), "a file that is no table is moved aside");
                fs::rename(&path, to)?;
            }
        }
    }
    left.extend(list.outdated_files(dir));
    if !left.is_empty() {
        // A kill may have come before the list's name was synced.
        sync(dir)?;
    }
    left.iter().try_for_each(|path| folder.files.remove(path))
}
