//! An SSTable's partitioned index and Bloom filter.
//!
//! Each consists of [`Partitions`] of a few KiB, which a top-level index locates by key. Small
//! SSTables, and those written by releases up to 0.2.0, have a single partition.
//!
//! An SSTable pins a partition on first use if the cache can spare the memory (`cache.rs`). A get can
//! then use the partition without a lock or a reference count. All other partitions go through the block cache.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use super::cache::{CacheHint, DecodedBlock};
use super::files::ReadTier;
use super::table::Table;
use crate::error::StoreError;
use crate::format::block::BlockKind;
use crate::format::index_block::IndexBlock;
use crate::format::metadata::Size;
use crate::format::{FileSpan, Keys};

/// An SSTable's index or its filter.
pub(super) struct Partitions {
    kind: BlockKind,
    /// The position of the top-level index, or of the only partition if `is_listed` is false.
    span: FileSpan,
    is_listed: bool,
    /// The top-level index and the pinned partitions. Loaded on first use.
    top: OnceLock<TopLevel>,
}

struct TopLevel {
    index_block: IndexBlock,
    pinned: Box<[OnceLock<Arc<DecodedBlock>>]>,
}

impl Partitions {
    pub(super) fn listed_at(span: FileSpan, kind: BlockKind) -> Self {
        Self { kind, span, is_listed: true, top: OnceLock::new() }
    }

    pub(super) fn only(span: FileSpan, kind: BlockKind) -> Self {
        Self { kind, span, is_listed: false, top: OnceLock::new() }
    }

    fn top(&self, table: &Table, tier: ReadTier) -> Result<&TopLevel, StoreError> {
        if let Some(top) = self.top.get() {
            return Ok(top);
        }
        let index_block = if self.is_listed {
            table.load(self.span, BlockKind::Index, tier)?.index_block().clone()
        } else {
            IndexBlock::new([(&table.summary.keys.end[..], self.span)].into_iter())
        };
        let top = TopLevel { pinned: (0..index_block.len()).map(|_| OnceLock::new()).collect(), index_block };
        Ok(self.top.get_or_init(|| top))
    }

    /// Returns the top-level index, which has the position and last key of each partition.
    pub(super) fn top_level(&self, table: &Table, tier: ReadTier) -> Result<&IndexBlock, StoreError> {
        self.top(table, tier).map(|top| &top.index_block)
    }

    /// Returns the partition with number `at`, and pins it if the cache can spare the memory.
    pub(super) fn get(
        &self,
        table: &Table,
        at: usize,
        tier: ReadTier,
        hint: CacheHint,
    ) -> Result<Cow<'_, Arc<DecodedBlock>>, StoreError> {
        let TopLevel { index_block, pinned } = self.top(table, tier)?;
        if let Some(partition) = pinned[at].get() {
            return Ok(Cow::Borrowed(partition));
        }

        let span = index_block.block_span(at);
        let cache = table.cache();
        if hint == CacheHint::Once {
            return table.load(span, self.kind, tier).map(Cow::Owned);
        }
        if tier == ReadTier::BlockCache || !cache.can_pin(span.len, hint) {
            return table.block(span, self.kind, tier).map(Cow::Owned);
        }

        let partition = table.load(span, self.kind, tier)?;
        // Two threads may load the partition at once. Only the one that pins it accounts for its memory.
        if pinned[at].set(partition.clone()).is_ok() {
            cache.pin(partition.bytes());
        }
        Ok(Cow::Owned(partition))
    }

    /// Returns the only partition that can contain the key.
    pub(super) fn find(
        &self,
        table: &Table,
        key: &[u8],
        tier: ReadTier,
        hint: CacheHint,
    ) -> Result<Option<Cow<'_, Arc<DecodedBlock>>>, StoreError> {
        self.top_level(table, tier)?.find(key).map(|at| self.get(table, at, tier, hint)).transpose()
    }

    pub(super) fn pinned_bytes(&self) -> u64 {
        self.top
            .get()
            .iter()
            .flat_map(|top| &top.pinned)
            .filter_map(OnceLock::get)
            .map(|partition| partition.bytes())
            .sum()
    }
}

/// What the index says about one data block.
pub(super) struct IndexEntry<'a> {
    partition: Cow<'a, Arc<DecodedBlock>>,
    at: usize,
}

impl IndexEntry<'_> {
    pub(super) fn span(&self) -> FileSpan {
        self.partition.index_block().block_span(self.at)
    }

    /// Returns the version of the block's only row, if that is a long row.
    pub(super) fn long_row_version(&self) -> Option<u64> {
        self.partition.index_block().long_row(self.at)
    }

    /// Returns the key of the block's only row, if that is a long row.
    pub(super) fn long_row_key(&self) -> Option<&[u8]> {
        let index_block = self.partition.index_block();
        index_block.long_row(self.at).map(|_| index_block.last_key(self.at))
    }
}

/// Size and position queries that use only the index. They may block on disk I/O. A block's bytes are attributed to
/// its last key, because a large row always ends its block.
impl Table {
    /// Calls `visitor` with the last key and the on-disk size of each block within `keys`.
    pub(super) fn visit_blocks(
        &self,
        keys: &Keys,
        mut visitor: impl FnMut(&[u8], u64),
    ) -> Result<(), StoreError> {
        let index = &self.layout(ReadTier::Disk)?.index;
        for at in index.top_level(self, ReadTier::Disk)?.blocks_for(keys) {
            let partition = index.get(self, at, ReadTier::Disk, CacheHint::Once)?;
            let index_block = partition.index_block();
            let within =
                index_block.blocks_for(keys).filter(|&block| *index_block.last_key(block) < *keys.end);
            for block in within {
                visitor(index_block.last_key(block), index_block.block_span(block).len);
            }
        }
        Ok(())
    }

    /// Finds the only block that can contain the key.
    pub(super) fn block_for(&self, key: &[u8], tier: ReadTier) -> Result<Option<IndexEntry<'_>>, StoreError> {
        let partition = self.layout(tier)?.index.find(self, key, tier, CacheHint::Sometimes)?;
        Ok(partition
            .and_then(|partition| Some(IndexEntry { at: partition.index_block().find(key)?, partition })))
    }

    /// Returns the on-disk size of all blocks before the one that can contain the key.
    pub(super) fn offset_of(&self, key: &[u8]) -> Result<u64, StoreError> {
        let keys = &self.summary.keys;
        let end = self.summary.size.disk_bytes;
        if *key <= *keys.start {
            return Ok(0);
        }
        if *key >= *keys.end {
            return Ok(end);
        }
        Ok(self.block_for(key, ReadTier::Disk)?.map_or(end, |block| block.span().offset))
    }

    pub(super) fn size_of(&self, keys: &Keys) -> Result<Size, StoreError> {
        let end = self.offset_of(&keys.end)?;
        let start = self.offset_of(&keys.start)?;
        Ok(self.summary.size.part(end.saturating_sub(start)))
    }

    /// Finds the block that contains the byte at `offset`.
    pub(super) fn block_at(&self, offset: u64) -> Result<IndexEntry<'_>, StoreError> {
        let index = &self.layout(ReadTier::Disk)?.index;
        let partition = |at| index.get(self, at, ReadTier::Disk, CacheHint::Sometimes);
        // Binary search for the last partition whose first block starts at or before `offset`.
        let mut low = 0;
        let mut high = index.top_level(self, ReadTier::Disk)?.len();
        while high - low > 1 {
            let middle = (low + high) / 2;
            if partition(middle)?.index_block().block_span(0).offset <= offset {
                low = middle;
            } else {
                high = middle;
            }
        }

        let partition = partition(low)?;
        let index_block = partition.index_block();
        let at = (1..index_block.len()).take_while(|&at| index_block.block_span(at).offset <= offset).count();
        Ok(IndexEntry { partition, at })
    }
}
