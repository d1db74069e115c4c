//! A get in the tables: through a table's filter and index to one block of rows.

use super::cache::Use;
use super::files::Reach;
use super::table::Table;
use super::verify::Flaw;
use super::{NEWEST, Tables, stored};
use bytes::Bytes;
use floe_shard::Versioned;
use lsm_tree::table::block::BlockType;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{InternalValue, Slice};

impl Tables {
    /// A key's value. May wait for the disk.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Versioned>, String> {
        self.get_within(key, Reach::Disk)
    }

    /// A key's value; `None` = that takes the disk, or fails.
    pub(crate) fn get_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        self.get_within(key, Reach::Memory).ok()
    }

    fn get_within(&self, key: &[u8], reach: Reach) -> Result<Option<Versioned>, String> {
        let Some(found) = self.find(&stored(key), reach)? else { return Ok(None) };
        let (version, value) = self.split_version(&found)?;
        Ok(Some(Versioned { version, value: Bytes::copy_from_slice(value) }))
    }

    /// Whether filters that are in memory rule the key out. Makes no system call. A get brings in the partitions for
    /// its key.
    pub(crate) fn surely_lack(&self, key: &[u8]) -> bool {
        let key = stored(key);
        let hash = Builder::get_hash(&key);
        self.around(&key)
            .all(|(table, used)| table.rules_out(&key, hash, Reach::Cache, used).unwrap_or(false))
    }

    /// The value of a stored key.
    pub(super) fn find(&self, key: &[u8], reach: Reach) -> Result<Option<Slice>, Flaw> {
        let hash = Builder::get_hash(key);
        for (table, used) in self.around(key) {
            if !table.rules_out(key, hash, reach, used)?
                && let Some(found) = table.find(key, reach)?
            {
                return Ok((!found.is_tombstone()).then_some(found.value));
            }
        }
        Ok(None)
    }

    /// The tables within whose keys a stored key lies, from new to old, and how much their filters are used.
    fn around<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = (&'a Table, Use)> {
        self.runs.iter().zip(1..).filter_map(move |(run, nth)| {
            let table = run.get(run.partition_point(|table| *table.last < *key))?;
            (*table.first <= *key)
                .then_some((&**table, if nth < self.runs.len() { Use::Often } else { Use::Sometimes }))
        })
    }
}

impl Table {
    fn rules_out(&self, key: &[u8], hash: u64, reach: Reach, used: Use) -> Result<bool, Flaw> {
        let Some(filter) = &self.filter else { return Ok(false) };
        Ok(filter.find(self, key, reach, used)?.is_some_and(|partition| partition.rules_out(hash)))
    }

    fn find(&self, key: &[u8], reach: Reach) -> Result<Option<InternalValue>, Flaw> {
        let Some(partition) = self.index.find(self, key, reach, Use::Sometimes)? else { return Ok(None) };
        let Some(at) = partition.listing().find(key) else { return Ok(None) };
        Ok(self.block(partition.listing().place(at), BlockType::Data, reach)?.rows().point_read(key, NEWEST))
    }
}
