//! A get in the tables: through a table's filter and index to one block of rows.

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

/// After so many hits in a row a table is expected to have the next key, too.
const HITS_MIN: u8 = 16;

impl Tables {
    /// A key's value. May wait for the disk.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Versioned>, StoreError> {
        self.get_within(key, Reach::Disk)
    }

    /// A key's value; `None` = that takes the disk, or fails.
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

    /// Whether filters that are in memory rule the key out. Makes no system call. A get brings in the partitions for
    /// its key.
    pub(crate) fn surely_lack(&self, key: &[u8]) -> bool {
        let key = stored(key);
        let hash = hash_of(&key);
        around(&self.runs, &key)
            .all(|(table, used)| table.rules_out(&key, hash, Reach::Cache, used).unwrap_or(false))
    }
}

/// The tables in whose extents a stored key lies, from new to old, and how much their filters are used.
pub(super) fn around<'a>(runs: &'a [Run], key: &[u8]) -> impl Iterator<Item = (&'a Table, Use)> {
    runs.iter().zip(1..).filter_map(move |(run, nth)| {
        let extent = run.get(run.partition_point(|extent| *extent.keys.end <= *key))?;
        let used = if nth < runs.len() { Use::Often } else { Use::Sometimes };
        (*extent.keys.start <= *key).then_some((&*extent.table, used))
    })
}

/// Shows the value of a stored key in the first table that has the key. `Some(None)` = it is deleted there.
pub(super) fn find<'a, T>(
    tables: impl Iterator<Item = (&'a Table, Use)>,
    key: &[u8],
    reach: Reach,
    see: impl FnOnce(&[u8]) -> T,
) -> Result<Option<Option<T>>, StoreError> {
    let hash = hash_of(key);
    for (table, used) in tables {
        // While gets find their keys in the oldest run, its filters would only take memory and reads.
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
    /// Writes only what changes, since all readers share the line.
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
