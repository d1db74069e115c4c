//! What the index and the filter of a table tell without its rows: where its bytes lie, and which keys it lacks.
//!
//! Both are partitioned: a top-level index lists partitions of about 4 KiB, which pass through the cache. lsm-tree
//! divides its cache into up to 256 parts, by the number of processors, and refuses a block that doesn't fit into one.
//! So all levels are partitioned. In tables of earlier releases each is mostly one block.

use super::{Kept, META_KEY, Tables, failure, stored, users};
use lsm_tree::Table;
use lsm_tree::table::filter::block::FilterBlock;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::table::{Block, BlockHandle, IndexBlock};
use std::fs::File;

/// lsm-tree begins a filter's second partition only when the first one has this size.
const FILTER_PARTITION_BYTES: u32 = 4096;

/// What is kept in memory of one table.
#[derive(Default)]
pub(super) struct Outline {
    /// Bytes of its rows that a split has given to another shard, roughly.
    pub(super) foreign_bytes: u64,
    /// If it has a [`filter_index`]: the last key and the place of each partition.
    filters: Vec<(Vec<u8>, BlockHandle)>,
}

/// Where the partitions of a table's filter are listed. `None` = the filter is one block. So a small table costs
/// neither a read nor memory for a list of one.
fn filter_index(table: &Table) -> Option<BlockHandle> {
    table.regions.filter_tli.filter(|_| table.filter_size() >= FILTER_PARTITION_BYTES)
}

/// The last key and the place of each block that an index lists. Waits for the disk.
fn listed(table: &Table, file: &File, index: BlockHandle) -> lsm_tree::Result<Vec<(Vec<u8>, BlockHandle)>> {
    let index = IndexBlock::new(Block::from_file(file, index, table.metadata.index_block_compression)?);
    let bytes = index.as_slice();
    let listed = index.iter().map(|block| {
        let prefix = block.prefix.map_or(&[][..], |prefix| &bytes[prefix.0..prefix.1]);
        let last = [prefix, &bytes[block.end_key.0..block.end_key.1]].concat();
        (last, BlockHandle::new(block.offset, block.size))
    });
    Ok(listed.collect())
}

/// The last key and the place of each block of rows. Waits for the disk.
fn blocks(table: &Table) -> lsm_tree::Result<Vec<(Vec<u8>, BlockHandle)>> {
    let file = File::open(&*table.path)?;
    let top = listed(table, &file, table.regions.tli)?;
    if table.regions.index.is_none() {
        return Ok(top);
    }
    let mut blocks = Vec::new();
    for (_, partition) in top {
        blocks.extend(listed(table, &file, partition)?);
    }
    Ok(blocks)
}

impl Outline {
    /// May wait for the disk.
    pub(super) fn of(table: &Table, kept: Option<&Kept>) -> lsm_tree::Result<Self> {
        let filters = match filter_index(table) {
            Some(index) => listed(table, &File::open(&*table.path)?, index)?,
            None => Vec::new(),
        };
        let (first, last) = (&**table.metadata.key_range.min(), &**table.metadata.key_range.max());
        let Some(kept) =
            kept.filter(|kept| first != META_KEY && (first < &kept.0[..] || last >= &kept.1[..]))
        else {
            return Ok(Self { foreign_bytes: 0, filters });
        };
        let blocks = blocks(table)?;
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
    /// Whether filters that are in memory rule the key out. Never waits for the disk. A get brings in
    /// the partitions for its key.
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
        let place = if filter_index(table).is_some() {
            let parts = &self.outlines.get(&table.id())?.filters;
            parts.get(parts.partition_point(|(last, _)| &last[..] < key))?.1
        } else {
            table.regions.filter?
        };
        table.cache.get_block((self.tree_id, table.id()).into(), place.offset()).map(FilterBlock::new)
    }

    /// Shows one key of each block, with the bytes that it stands for. Waits for the disk.
    pub(in crate::store) fn sample(&self, see: &mut dyn FnMut(&[u8], u64)) -> Result<(), String> {
        for table in self.runs.iter().flatten() {
            let blocks = blocks(table).map_err(|error| failure(&table.path, &error))?;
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
