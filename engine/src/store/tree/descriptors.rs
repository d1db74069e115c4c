//! Closes a table's file when the last view of the table is gone.
//!
//! The trees of a node share one cache of file descriptors. lsm-tree takes a file out of it only if a compaction has
//! replaced the table. The files of a tree that is removed would stay open, and keep their disk space, until other
//! files push them out.

use lsm_tree::{DescriptorTable, GlobalTableId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The places in the cache of one version's tables, by their numbers. Versions that share a table share its place.
pub(super) struct Descriptors {
    cache: Arc<DescriptorTable>,
    places: BTreeMap<u64, Arc<Place>>,
}

struct Place {
    cache: Arc<DescriptorTable>,
    table: GlobalTableId,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.cache.remove_for_table(&self.table);
    }
}

impl Descriptors {
    /// Those of a tree without tables.
    pub(super) fn new(cache: &Arc<DescriptorTable>) -> Self {
        Self { cache: cache.clone(), places: BTreeMap::new() }
    }

    /// Those of the tree's next version, which has these tables.
    pub(super) fn next(&self, tree: u64, tables: impl Iterator<Item = u64>) -> Self {
        let place = |table: u64| {
            let new = || Arc::new(Place { cache: self.cache.clone(), table: (tree, table).into() });
            (table, self.places.get(&table).cloned().unwrap_or_else(new))
        };
        Self { cache: self.cache.clone(), places: tables.map(place).collect() }
    }
}
