//! Point lookups in a tree's SSTables.
//!
//! A get visits the runs from newest to oldest. In each, at most one SSTable covers the key. The get checks that
//! SSTable's Bloom filter, finds the data block through its index, and stops at the first value or tombstone.

use super::cache::CacheHint;
use super::extent::Run;
use super::files::{QUICK_BYTES_MAX, ReadTier};
use super::index::IndexEntry;
use super::table::{Table, TableLayout};
use super::{Tables, escape_key};
use crate::error::StoreError;
use crate::format::Keys;
use crate::format::block::BlockKind;
use crate::format::filter::hash_of;
use crate::format::prefixes::prefix_of;
use bytes::Bytes;
use floe_os::large_reads;
use floe_shard::Versioned;
use std::sync::atomic::Ordering::Relaxed;

/// After this many consecutive hits, an SSTable is expected to contain the next key too, and its filter is skipped.
const HITS_MIN: u8 = 16;

impl Tables {
    /// Returns a key's value. May block on disk I/O.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Versioned>, StoreError> {
        let key = escape_key(key);
        let copy = |found: &[u8]| {
            large_reads::hold(found.len());
            self.copy_row(found)
        };
        find(tables_covering(&self.runs, &key), &key, ReadTier::Disk, copy)?.flatten().transpose()
    }

    /// Returns a key's value without blocking. Returns `None` if the lookup needs the disk or fails, or if the value is
    /// too long to copy quickly.
    pub(crate) fn get_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        let key = escape_key(key);
        let copy =
            |found: &[u8]| (found.len() as u64 <= QUICK_BYTES_MAX).then(|| self.copy_row(found).ok())?;
        match find(tables_covering(&self.runs, &key), &key, ReadTier::PageCache, copy).ok()?.flatten() {
            Some(copied) => copied.map(Some),
            None => Some(None),
        }
    }

    fn copy_row(&self, stored: &[u8]) -> Result<Versioned, StoreError> {
        let (version, value) = self.split_version(stored)?;
        Ok(Versioned { version, value: Bytes::copy_from_slice(value) })
    }

    /// Returns a key's version without reading a long value.
    pub(crate) fn version(&self, key: &[u8], tier: ReadTier) -> Result<Option<u64>, StoreError> {
        let key = escape_key(key);
        let of_long_row = |entry: &IndexEntry| entry.long_row_version().map(Ok);
        let of_row = |found: &[u8]| self.split_version(found).map(|(version, _)| version);
        find_with(tables_covering(&self.runs, &key), &key, tier, of_long_row, of_row)?.flatten().transpose()
    }

    /// Whether filters that are already in memory prove that the key is absent. Makes no system call. A regular get
    /// loads the filter partitions for its key.
    pub(crate) fn filters_rule_out(&self, key: &[u8]) -> bool {
        let key = escape_key(key);
        let hash = hash_of(&key);
        tables_covering(&self.runs, &key)
            .all(|(table, hint)| table.rules_out(&key, hash, ReadTier::BlockCache, hint).unwrap_or(false))
    }
}

/// Iterates from newest to oldest over the SSTables whose extents cover a stored key, each with the caching hint
/// for its filter.
pub(super) fn tables_covering<'a>(
    runs: &'a [Run],
    key: &[u8],
) -> impl Iterator<Item = (&'a Table, CacheHint)> {
    runs.iter().zip(1..).filter_map(move |(run, nth)| {
        let extent = run.get(run.partition_point(|extent| *extent.keys.end <= *key))?;
        let hint = if nth < runs.len() { CacheHint::Often } else { CacheHint::Sometimes };
        (*extent.keys.start <= *key).then_some((&*extent.table, hint))
    })
}

/// Finds the first SSTable that contains a stored key, and passes the value to `visitor`. Returns `Some(None)` for a
/// tombstone, and `None` if no SSTable contains the key.
pub(super) fn find<'a, T>(
    tables: impl Iterator<Item = (&'a Table, CacheHint)>,
    key: &[u8],
    tier: ReadTier,
    visitor: impl FnOnce(&[u8]) -> T,
) -> Result<Option<Option<T>>, StoreError> {
    find_with(tables, key, tier, |_| None, visitor)
}

/// Like [`find`], but does not read the key's block if `from_index` gets the result from its entry in the index.
fn find_with<'a, T>(
    tables: impl Iterator<Item = (&'a Table, CacheHint)>,
    key: &[u8],
    tier: ReadTier,
    from_index: impl Fn(&IndexEntry) -> Option<T>,
    visitor: impl FnOnce(&[u8]) -> T,
) -> Result<Option<Option<T>>, StoreError> {
    let hash = hash_of(key);
    for (table, hint) in tables {
        // While gets keep finding their keys in the oldest run, its filters would only waste memory and reads.
        let expects_key = hint != CacheHint::Often && table.hits.load(Relaxed) >= HITS_MIN;
        if !expects_key && table.rules_out(key, hash, tier, hint)? {
            table.record_lookup(false, hint);
            continue;
        }
        let Some(entry) = table.block_for(key, tier)? else { continue };
        if entry.long_row_key().is_some_and(|only| only != key) {
            table.record_lookup(false, hint);
            continue;
        }
        if let Some(found) = from_index(&entry) {
            return Ok(Some(Some(found)));
        }
        let block = table.block(entry.span(), BlockKind::Rows, tier)?;
        let found = block.rows().get(key);
        table.record_lookup(found.is_some(), hint);
        if let Some(value) = found {
            return Ok(Some(value.map(visitor)));
        }
    }
    Ok(None)
}

/// Looks for a stored key in these runs without reading a long value or caching a data block. Returns whether its
/// newest row is a tombstone, or `None` if there is no row.
pub(super) fn is_deleted_in(runs: &[Run], key: &[u8]) -> Result<Option<bool>, StoreError> {
    let hash = hash_of(key);
    for (table, _) in tables_covering(runs, key) {
        if table.rules_out(key, hash, ReadTier::Disk, CacheHint::Sometimes)? {
            continue;
        }
        let Some(entry) = table.block_for(key, ReadTier::Disk)? else { continue };
        let is_deleted = match entry.long_row_key() {
            Some(only) => (only == key).then_some(false),
            None => table
                .load(entry.span(), BlockKind::Rows, ReadTier::Disk)?
                .rows()
                .get(key)
                .map(|row| row.is_none()),
        };
        if is_deleted.is_some() {
            return Ok(is_deleted);
        }
    }
    Ok(None)
}

impl Table {
    /// Whether the prefix filter proves that the SSTable has no row within `keys`.
    pub(super) fn rules_out_range(&self, keys: &Keys, tier: ReadTier) -> Result<bool, StoreError> {
        let TableLayout { filter: Some(filter), has_prefixes: true, .. } = self.layout(tier)? else {
            return Ok(false);
        };
        let prefix = prefix_of(keys);
        let partitions = filter.top_level(self, tier)?.blocks_for(keys);
        // A range that reaches into three partitions contains all keys of the middle one.
        if prefix.is_empty() || partitions.len() > 2 {
            return Ok(false);
        }
        for at in partitions {
            if !filter.get(self, at, tier, CacheHint::Often)?.rules_out_prefix(prefix) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Updates the count of consecutive hits. It is stored only if it changes, because all readers share the cache
    /// line.
    fn record_lookup(&self, is_hit: bool, hint: CacheHint) {
        let before = self.hits.load(Relaxed);
        let after = if is_hit { HITS_MIN.min(before + 1) } else { 0 };
        if hint != CacheHint::Often && after != before {
            self.hits.store(after, Relaxed);
        }
    }

    fn rules_out(&self, key: &[u8], hash: u64, tier: ReadTier, hint: CacheHint) -> Result<bool, StoreError> {
        let Some(filter) = &self.layout(tier)?.filter else { return Ok(false) };
        Ok(filter.find(self, key, tier, hint)?.is_some_and(|partition| partition.rules_out(hash)))
    }
}
