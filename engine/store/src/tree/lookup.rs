//! A get in the tables: through a table's filter and index to one block of rows.
//!
//! lsm-tree's own get can't be told not to wait for the disk. So Floe finds the blocks itself, and leaves their
//! decoding and their cache to the library.

use super::files::Reach;
use super::outline::Outline;
use super::verify::Flaw;
use super::{NEWEST, Tables, failure, stored};
use floe_shard::Versioned;
use lsm_tree::table::block::BlockType;
use lsm_tree::table::filter::block::FilterBlock;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::table::{Block, BlockHandle, DataBlock, IndexBlock};
use lsm_tree::{CompressionType, GlobalTableId, InternalValue, Slice, Table};
use std::borrow::Cow;
use std::fs::File;
use std::io;

/// The place of the first block in an index that may have the key. That block has the key's newest row, if any does.
fn place_in(index: &IndexBlock, key: &[u8]) -> Option<BlockHandle> {
    let mut blocks = index.iter();
    let first = blocks.seek(key, NEWEST).then(|| blocks.next())??;
    Some(BlockHandle::new(first.offset, first.size))
}

impl Tables {
    /// A key's value. May wait for the disk.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Versioned>, String> {
        self.find(&stored(key))?.map(|value| self.versioned(&value)).transpose()
    }

    /// A key's value; `None` = that takes the disk, or fails.
    pub(crate) fn get_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        let found = self.find_within(&stored(key), Reach::Memory).ok()?;
        found.map(|value| self.versioned(&value)).transpose().ok()
    }

    /// Whether filters that are in the block cache rule the key out. Makes no system call. A get brings in the
    /// partitions for its key.
    pub(crate) fn surely_lack(&self, key: &[u8]) -> bool {
        let key = stored(key);
        let hash = Builder::get_hash(&key);
        let rules_out = |filter: &FilterBlock| filter.maybe_contains_hash(hash).is_ok_and(|may| !may);
        self.around(&key).all(|table| match &table.pinned_filter_block {
            Some(filter) => rules_out(filter),
            None => (self.filter_place(table, &key))
                .and_then(|place| table.cache.get_block(self.id_of(table), place.offset()))
                .is_some_and(|block| rules_out(&FilterBlock::new(block))),
        })
    }

    /// The value of a stored key. May wait for the disk.
    pub(super) fn find(&self, key: &[u8]) -> Result<Option<Slice>, String> {
        self.find_within(key, Reach::Disk).map_err(|(table, error)| failure(&table.path, &error))
    }

    fn find_within(&self, key: &[u8], reach: Reach) -> Result<Option<Slice>, (&Table, lsm_tree::Error)> {
        let hash = Builder::get_hash(key);
        for table in self.around(key) {
            if let Some(found) = self.find_in(table, key, hash, reach).map_err(|error| (table, error))? {
                return Ok((!found.is_tombstone()).then_some(found.value));
            }
        }
        Ok(None)
    }

    /// The tables within whose keys a stored key lies, from new to old.
    fn around<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a Table> {
        self.runs.iter().filter_map(move |run| {
            let at = run.partition_point(|table| &**table.metadata.key_range.max() < key);
            run.get(at).filter(|table| &**table.metadata.key_range.min() <= key)
        })
    }

    fn find_in(
        &self,
        table: &Table,
        key: &[u8],
        hash: u64,
        reach: Reach,
    ) -> lsm_tree::Result<Option<InternalValue>> {
        let block = |place, kind| self.block(table, place, kind, reach, |_| {});
        let may_have = if let Some(filter) = &table.pinned_filter_block {
            filter.maybe_contains_hash(hash)?
        } else if let Some(place) = self.filter_place(table, key) {
            FilterBlock::new(block(place, BlockType::Filter)?).maybe_contains_hash(hash)?
        } else {
            true
        };
        if !may_have {
            return Ok(None);
        }
        let mut place = place_in(&*self.top_index(table, reach)?, key);
        if let (Some(partition), Some(_)) = (place, table.regions.index) {
            place = place_in(&IndexBlock::new(block(partition, BlockType::Index)?), key);
        }
        let Some(place) = place else { return Ok(None) };
        Ok(DataBlock::new(block(place, BlockType::Data)?).point_read(key, NEWEST))
    }

    /// Where the filter for a key lies; `None` = not known.
    fn filter_place(&self, table: &Table, key: &[u8]) -> Option<BlockHandle> {
        if Outline::filter_index_of(table).is_none() {
            return table.regions.filter;
        }
        place_in(self.outlines.get(&table.id())?.filter_index.as_deref()?, key)
    }

    /// The top level of a table's index. It lists partitions, or in tables of earlier releases the blocks of rows.
    pub(super) fn top_index(&self, table: &Table, reach: Reach) -> lsm_tree::Result<Cow<'_, IndexBlock>> {
        if let Some(index) = self.outlines.get(&table.id()).and_then(|outline| outline.top_index.as_deref()) {
            return Ok(Cow::Borrowed(index));
        }
        Ok(Cow::Owned(IndexBlock::new(self.block(
            table,
            table.regions.tli,
            BlockType::Index,
            reach,
            |_| {},
        )?)))
    }

    /// A block from the block cache, or else from the table's file. `before_read` is called only in the second case.
    pub(super) fn block(
        &self,
        table: &Table,
        place: BlockHandle,
        kind: BlockType,
        reach: Reach,
        before_read: impl FnOnce(&File),
    ) -> lsm_tree::Result<Block> {
        let id = self.id_of(table);
        if let Some(block) = table.cache.get_block(id, place.offset()) {
            return Ok(block);
        }
        let compression = match kind {
            BlockType::Data => table.metadata.data_block_compression,
            BlockType::Index => table.metadata.index_block_compression,
            _ => CompressionType::None,
        };
        let read = || {
            let file = self.files().get(id, &table.path, reach)?;
            before_read(&file);
            let block = self.files().read(&file, place, compression, reach)?;
            Ok((block.header.block_type == kind && self.is_same(table, &file, reach)?).then_some(block))
        };
        let block = match read() {
            Ok(Some(block)) => block,
            _ if reach == Reach::Memory => return Err(io::Error::from(io::ErrorKind::WouldBlock).into()),
            failed => {
                let at_block = |error| Flaw::of(&table.path, *place.offset(), &error);
                let flaw = failed.map_or_else(at_block, |_| Flaw::foreign(&table.path));
                self.note_in(table, &flaw);
                return Err(io::Error::other(flaw).into());
            }
        };
        table.cache.insert_block(id, place.offset(), block.clone());
        Ok(block)
    }

    fn id_of(&self, table: &Table) -> GlobalTableId {
        (self.tree_id, table.id()).into()
    }
}
