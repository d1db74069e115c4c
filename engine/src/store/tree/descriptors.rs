//! Closes a table's file when the last view of the table is gone.
//!
//! The trees of a node share one cache of file descriptors. lsm-tree takes a file out of it only if a compaction has
//! replaced the table. The files of a tree that is removed would stay open, and keep their disk space, until other
//! files push them out.

use super::files::Files;
use lsm_tree::GlobalTableId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The places in the cache of one version's tables, by their numbers. Versions that share a table share its place.
pub(super) struct Descriptors {
    files: Arc<Files>,
    places: BTreeMap<u64, Arc<Place>>,
}

struct Place {
    files: Arc<Files>,
    table: GlobalTableId,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.files.open.remove_for_table(&self.table);
    }
}

impl Descriptors {
    /// Those of a tree without tables.
    pub(super) fn new(files: &Arc<Files>) -> Self {
        Self { files: files.clone(), places: BTreeMap::new() }
    }

    pub(super) fn files(&self) -> &Arc<Files> {
        &self.files
    }

    /// Those of the tree's next version, which has these tables.
    pub(super) fn next(&self, tree: u64, tables: impl Iterator<Item = u64>) -> Self {
        let place = |table: u64| {
            let new = || Arc::new(Place { files: self.files.clone(), table: (tree, table).into() });
            (table, self.places.get(&table).cloned().unwrap_or_else(new))
        };
        Self { files: self.files.clone(), places: tables.map(place).collect() }
    }
}
