//! What the index and the filter of a table tell without its rows: where its bytes lie, and which keys it lacks.

use super::{Kept, META_KEY, Tables, failure, stored, users};
use lsm_tree::Table;
use lsm_tree::table::filter::block::FilterBlock;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::table::{Block, BlockHandle, BlockOffset, IndexBlock};
use std::fs::File;

/// What is kept in memory of one table.
#[derive(Default)]
pub(super) struct Outline {
    /// Bytes of its rows that a split has given to another shard, roughly.
    pub(super) foreign_bytes: u64,
    /// If its filter is in parts: the last key and the place of each.
    filters: Vec<(Vec<u8>, BlockOffset)>,
}

/// The last key and the place of each block that an index lists. Waits for the disk.
fn blocks(table: &Table, index: BlockHandle) -> lsm_tree::Result<Vec<(Vec<u8>, BlockOffset)>> {
    let index = IndexBlock::new(Block::from_file(
        &File::open(&*table.path)?,
        index,
        table.metadata.index_block_compression,
    )?);
    let bytes = index.as_slice();
    let listed = index.iter().map(|block| {
        let prefix = block.prefix.map_or(&[][..], |prefix| &bytes[prefix.0..prefix.1]);
        ([prefix, &bytes[block.end_key.0..block.end_key.1]].concat(), block.offset)
    });
    Ok(listed.collect())
}

impl Outline {
    /// May wait for the disk.
    pub(super) fn of(table: &Table, kept: Option<&Kept>) -> lsm_tree::Result<Self> {
        let filters = table.regions.filter_tli.map_or(Ok(Vec::new()), |index| blocks(table, index))?;
        let (first, last) = (&**table.metadata.key_range.min(), &**table.metadata.key_range.max());
        let Some(kept) =
            kept.filter(|kept| first != META_KEY && (first < &kept.0[..] || last >= &kept.1[..]))
        else {
            return Ok(Self { foreign_bytes: 0, filters });
        };
        let blocks = blocks(table, table.regions.tli)?;
        let ends = || blocks.iter().map(|(end, _)| &end[..]);
        let foreign = [first]
            .into_iter()
            .chain(ends())
            .zip(ends())
            .filter(|(from, to)| kept.excludes(from, to))
            .count();
        Ok(Self {
            foreign_bytes: table.metadata.file_size * foreign as u64 / blocks.len().max(1) as u64,
            filters,
        })
    }
}

impl Tables {
    /// Whether filters that are in memory rule the key out. Never waits for the disk. A get brings the filters in.
    pub(in crate::store) fn surely_lack(&self, key: &[u8]) -> bool {
        let key = stored(key);
        let hash = Builder::get_hash(&key);
        let rules_out = |filter: &FilterBlock| filter.maybe_contains_hash(hash).is_ok_and(|may| !may);
        self.around(&key).all(|table| match &table.pinned_filter_block {
            Some(filter) => rules_out(filter),
            None => self.cached_filter(table, &key).as_ref().is_some_and(rules_out),
        })
    }

    fn cached_filter(&self, table: &Table, key: &[u8]) -> Option<FilterBlock> {
        let place = if table.regions.filter_tli.is_some() {
            let parts = &self.outlines.get(&table.id())?.filters;
            parts.get(parts.partition_point(|(last, _)| &last[..] < key))?.1
        } else {
            table.regions.filter?.offset()
        };
        table.cache.get_block((self.tree_id, table.id()).into(), place).map(FilterBlock::new)
    }

    /// Shows one key of each block, with the bytes that it stands for. Waits for the disk.
    pub(in crate::store) fn sample(&self, see: &mut dyn FnMut(&[u8], u64)) -> Result<(), String> {
        for table in self.runs.iter().flatten() {
            let blocks = blocks(table, table.regions.tli).map_err(|error| failure(&table.path, &error))?;
            let bytes = table.metadata.file_size / blocks.len().max(1) as u64;
            // The very last key is mostly that of the flush's own row, so the table's first one stands in for it.
            let keys = blocks
                .iter()
                .rev()
                .skip(1)
                .map(|(key, _)| &key[..])
                .chain([&**table.metadata.key_range.min()]);
            keys.filter(|key| *key != META_KEY).for_each(|key| see(&users(key).to_bytes(), bytes));
        }
        Ok(())
    }
}
