//! What the index and the filter of a table tell without its rows: where its blocks and its bytes lie.
//!
//! Both are partitioned: a top-level index lists partitions of about 4 KiB, which pass through the cache. lsm-tree
//! divides its cache into up to 256 parts, by the number of processors, and refuses a block that doesn't fit into one.
//! So all levels are partitioned. In tables of earlier releases each is mostly one block.

use super::{Kept, META_KEY, Tables, failure, users};
use lsm_tree::Table;
use lsm_tree::table::{Block, BlockHandle, IndexBlock};
use std::fs::File;

/// lsm-tree begins a filter's second partition only when the first one has this size.
const FILTER_PARTITION_BYTES: u32 = 4096;
/// A shorter top level of an index passes through the cache. So a small table costs neither a read nor memory for it.
const TOP_INDEX_BYTES_MIN: usize = 512;

/// What is kept in memory of one table.
#[derive(Default)]
pub(super) struct Outline {
    /// Bytes of its rows that a split has given to another shard, roughly.
    pub(super) foreign_bytes: u64,
    /// The list of its filter's partitions, if there are several.
    pub(super) filter_index: Option<Box<IndexBlock>>,
    /// The top level of its index, if that is long. The library holds it as well, but doesn't show it.
    pub(super) top_index: Option<Box<IndexBlock>>,
}

/// Waits for the disk.
fn read_index(table: &Table, file: &File, place: BlockHandle) -> lsm_tree::Result<IndexBlock> {
    Block::from_file(file, place, table.metadata.index_block_compression).map(IndexBlock::new)
}

/// The last key and the place of each block that an index lists. Waits for the disk.
fn listed(table: &Table, file: &File, index: BlockHandle) -> lsm_tree::Result<Vec<(Vec<u8>, BlockHandle)>> {
    let index = read_index(table, file, index)?;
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
    /// Where the partitions of a table's filter are listed. `None` = the filter is one block. So a small table costs
    /// neither a read nor memory for a list of one.
    pub(super) fn filter_index_of(table: &Table) -> Option<BlockHandle> {
        table.regions.filter_tli.filter(|_| table.filter_size() >= FILTER_PARTITION_BYTES)
    }

    /// May wait for the disk.
    pub(super) fn of(table: &Table, kept: Option<&Kept>) -> lsm_tree::Result<Self> {
        let read = |place| read_index(table, &File::open(&*table.path)?, place).map(Box::new);
        let filter_index = Self::filter_index_of(table).map(read).transpose()?;
        let is_long = table.pinned_block_index_size() >= TOP_INDEX_BYTES_MIN;
        let top_index = is_long.then_some(table.regions.tli).map(read).transpose()?;
        let (first, last) = (&**table.metadata.key_range.min(), &**table.metadata.key_range.max());
        let Some(kept) =
            kept.filter(|kept| first != META_KEY && (first < &kept.0[..] || last >= &kept.1[..]))
        else {
            return Ok(Self { foreign_bytes: 0, filter_index, top_index });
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
            filter_index,
            top_index,
        })
    }
}

impl Tables {
    /// Shows one key of each block, with the bytes that it stands for. Waits for the disk.
    pub(crate) fn sample(&self, see: &mut dyn FnMut(&[u8], u64)) -> Result<(), String> {
        for table in self.runs.iter().flatten() {
            let blocks = blocks(table).map_err(|error| {
                self.check_table(table.id()).map_or_else(String::from, |()| failure(&table.path, &error))
            })?;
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
