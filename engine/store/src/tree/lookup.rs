//! Point lookups in a tree's SSTables.
//!
//! A get visits the runs from newest to oldest. In each, at most one SSTable covers the key. The get checks that
//! SSTable's Bloom filter, finds the data block through its index, and stops at the first value or tombstone.

use super::cache::Use;
use super::extent::Run;
use super::files::Reach;
use super::table::Table;
use super::{Tables, stored};
use crate::error::StoreError;
use crate::format::block::Kind;
use crate::format::filter::hash_of;
use bytes::Bytes;
use floe_shard::Versioned;
use std::sync::atomic::Ordering::Relaxed;

/// After this many consecutive hits, an SSTable is expected to contain the next key too, and its filter is skipped.
const HITS_MIN: u8 = 16;

impl Tables {
    /// Returns a key's value. May block on disk I/O.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Versioned>, StoreError> {
        self.get_within(key, Reach::Disk)
    }

    /// Returns a key's value without blocking. Returns `None` if the lookup needs the disk or fails.
    pub(crate) fn get_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        self.get_within(key, Reach::Memory).ok()
    }

    fn get_within(&self, key: &[u8], reach: Reach) -> Result<Option<Versioned>, StoreError> {
        let key = stored(key);
        let copy = |found: &[u8]| {
            self.split_version(found)
                .map(|(version, value)| Versioned { version, value: Bytes::copy_from_slice(value) })
        };
        find(around(&self.runs, &key), &key, reach, copy)?.flatten().transpose()
    }

    /// Whether filters that are already in memory prove that the key is absent. Makes no system call. A regular get
    /// loads the filter partitions for its key.
    pub(crate) fn surely_lack(&self, key: &[u8]) -> bool {
        let key = stored(key);
        let hash = hash_of(&key);
        around(&self.runs, &key)
            .all(|(table, used)| table.rules_out(&key, hash, Reach::Cache, used).unwrap_or(false))
    }
}

/// Iterates from newest to oldest over the SSTables whose extents cover a stored key, each with the caching hint
/// for its filter.
pub(super) fn around<'a>(runs: &'a [Run], key: &[u8]) -> impl Iterator<Item = (&'a Table, Use)> {
    runs.iter().zip(1..).filter_map(move |(run, nth)| {
        let extent = run.get(run.partition_point(|extent| *extent.keys.end <= *key))?;
        let used = if nth < runs.len() { Use::Often } else { Use::Sometimes };
        (*extent.keys.start <= *key).then_some((&*extent.table, used))
    })
}

/// Finds the first SSTable that contains a stored key, and passes the value to `see`. Returns `Some(None)` for a
/// tombstone, and `None` if no SSTable contains the key.
pub(super) fn find<'a, T>(
    tables: impl Iterator<Item = (&'a Table, Use)>,
    key: &[u8],
    reach: Reach,
    see: impl FnOnce(&[u8]) -> T,
) -> Result<Option<Option<T>>, StoreError> {
    let hash = hash_of(key);
    for (table, used) in tables {
        // While gets keep finding their keys in the oldest run, its filters would only waste memory and reads.
        let expects_key = used != Use::Often && table.hits.load(Relaxed) >= HITS_MIN;
        if !expects_key && table.rules_out(key, hash, reach, used)? {
            table.count(false, used);
            continue;
        }
        let Some(place) = table.place_of(key, reach)? else { continue };
        let block = table.block(place, Kind::Rows, reach)?;
        let found = block.rows().get(key);
        table.count(found.is_some(), used);
        if let Some(value) = found {
            return Ok(Some(value.map(see)));
        }
    }
    Ok(None)
}

impl Table {
    /// Updates the count of consecutive hits. It is stored only if it changes, because all readers share the cache
    /// line.
    fn count(&self, is_hit: bool, used: Use) {
        let before = self.hits.load(Relaxed);
        let after = if is_hit { HITS_MIN.min(before + 1) } else { 0 };
        if used != Use::Often && after != before {
            self.hits.store(after, Relaxed);
        }
    }

    fn rules_out(&self, key: &[u8], hash: u64, reach: Reach, used: Use) -> Result<bool, StoreError> {
        let Some(filter) = &self.layout(reach)?.filter else { return Ok(false) };
        Ok(filter.find(self, key, reach, used)?.is_some_and(|partition| partition.rules_out(hash)))
    }
}
