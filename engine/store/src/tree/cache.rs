//! The node's block cache, and the accounting for index and filter partitions that SSTables pin in memory.
//!
//! Pinned partitions and cached blocks share `store.cache_bytes`, so the cache shrinks as more is pinned. It
//! also makes room for the large blocks that scans and compactions are positioned in.
//!
//! Once the cache has filled up, it admits a data block only on the block's second miss. Random reads over a large
//! data set almost always miss, and would otherwise each pay for an eviction. Index and filter blocks are always
//! admitted.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use quick_cache::Weighter;
use rustc_hash::FxBuildHasher;

use crate::format::filter::Filter;
use crate::format::index_block::IndexBlock;
use crate::format::rows::RowBlock;

/// The usual size of a block.
const BLOCK_BYTES: u64 = 4096;
/// The memory overhead of a cached block, in addition to its content.
const OVERHEAD_BYTES: usize = 160;
/// The cache's capacity follows the pinned bytes in this many steps, so that it is rarely resized.
const STEPS: u64 = 64;
/// The maximum number of remembered misses.
const MISSED_MAX: u64 = 1 << 22;

/// An SSTable's id and the block's offset in the file.
type Key = (u64, u64);

/// A decoded block. `Table::decode` checks each block's kind, so readers can rely on the variant.
pub(super) enum DecodedBlock {
    Rows(RowBlock),
    Index(IndexBlock),
    Filter(Filter),
}

impl DecodedBlock {
    pub(super) fn rows(&self) -> &RowBlock {
        let Self::Rows(rows) = self else { unreachable!("the block is not a data block") };
        rows
    }

    pub(super) fn index_block(&self) -> &IndexBlock {
        let Self::Index(index_block) = self else { unreachable!("the block is not an index block") };
        index_block
    }

    /// Whether this is a filter that proves the absence of the key with this hash.
    pub(super) fn rules_out(&self, hash: u64) -> bool {
        matches!(self, Self::Filter(filter) if !filter.may_have(hash))
    }

    /// Whether this is a filter that proves the absence of all keys with this prefix.
    pub(super) fn rules_out_prefix(&self, prefix: &[u8]) -> bool {
        matches!(self, Self::Filter(filter) if !filter.may_have_prefix(prefix))
    }

    pub(super) fn bytes(&self) -> u64 {
        let content = match self {
            Self::Rows(rows) => rows.0.len(),
            Self::Index(index_block) => index_block.bytes(),
            Self::Filter(filter) => filter.bytes(),
        };
        (content + OVERHEAD_BYTES) as u64
    }
}

/// A caching hint: how often a block is expected to be read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CacheHint {
    /// The block is read once, for example by a compaction, and is not cached.
    Once,
    Sometimes,
    /// The block is a filter of any run but the oldest, so most gets have to consult it.
    Often,
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<Key, Arc<DecodedBlock>> for ByBytes {
    fn weight(&self, _: &Key, block: &Arc<DecodedBlock>) -> u64 {
        block.bytes()
    }
}

pub(crate) struct BlockCache {
    blocks: quick_cache::sync::Cache<Key, Arc<DecodedBlock>, ByBytes, FxBuildHasher>,
    bytes_max: u64,
    /// The size of all pinned partitions, and of the large blocks that cursors hold.
    pinned_bytes: AtomicU64,
    /// The bytes inserted so far. Counting stops at `bytes_max`, which is when the admission policy starts to
    /// apply.
    inserted_bytes: AtomicU64,
    /// A direct-mapped table with the hashes of recently missed blocks.
    missed: Box<[AtomicU32]>,
}

/// A share of the cache's memory for a block outside the cache. Dropping it returns the share.
pub(super) struct CacheShare<'a> {
    cache: &'a BlockCache,
    bytes: u64,
}

impl Drop for CacheShare<'_> {
    fn drop(&mut self) {
        self.cache.release(self.bytes);
    }
}

impl BlockCache {
    pub(super) fn new(bytes_max: u64) -> Self {
        let count = (bytes_max / BLOCK_BYTES).clamp(1, MISSED_MAX) as usize;
        Self {
            blocks: quick_cache::sync::Cache::with(count, bytes_max, ByBytes, FxBuildHasher, <_>::default()),
            bytes_max,
            pinned_bytes: AtomicU64::new(0),
            inserted_bytes: AtomicU64::new(0),
            missed: (0..count).map(|_| AtomicU32::new(0)).collect(),
        }
    }

    pub(super) fn get_or_load<E>(
        &self,
        key: Key,
        load: impl FnOnce() -> Result<Arc<DecodedBlock>, E>,
    ) -> Result<Arc<DecodedBlock>, E> {
        if let Some(block) = self.blocks.get(&key) {
            return Ok(block);
        }
        let block = load()?;
        if self.admits(key, &block) {
            self.blocks.insert(key, block.clone());
        }
        Ok(block)
    }

    fn admits(&self, key: Key, block: &DecodedBlock) -> bool {
        if self.inserted_bytes.load(Relaxed) < self.bytes_max {
            self.inserted_bytes.fetch_add(block.bytes(), Relaxed);
            return true;
        }

        // Record this miss, and admit the block if its slot already recorded a miss for it. A collision only admits
        // a block early or late.
        let hash = FxBuildHasher.hash_one(key);
        let tag = (hash >> 32) as u32;
        !matches!(block, DecodedBlock::Rows(_))
            || self.missed[hash as usize % self.missed.len()].swap(tag, Relaxed) == tag
    }

    /// Whether an SSTable may pin `bytes` more. Frequently used filters may fill three quarters of the memory, and
    /// other partitions half, so at least a quarter always adapts to the workload.
    pub(super) fn can_pin(&self, bytes: u64, hint: CacheHint) -> bool {
        let quarters = if hint == CacheHint::Often { 3 } else { 2 };
        self.pinned_bytes.load(Relaxed) + bytes <= self.bytes_max / 4 * quarters
    }

    pub(super) fn pin(&self, bytes: u64) {
        let before = self.pinned_bytes.fetch_add(bytes, Relaxed);
        self.resize_for_pinned(before, before + bytes);
    }

    pub(super) fn share(&self, bytes: u64) -> CacheShare<'_> {
        self.pin(bytes);
        CacheShare { cache: self, bytes }
    }

    pub(super) fn release(&self, bytes: u64) {
        let before = self.pinned_bytes.fetch_sub(bytes, Relaxed);
        debug_assert!(before >= bytes, "releases {bytes} bytes, but only {before} are pinned");
        self.resize_for_pinned(before, before - bytes);
    }

    /// Resizes the cache after the pinned bytes changed from `before` to `after`.
    fn resize_for_pinned(&self, before: u64, after: u64) {
        let [before, after] =
            [before, after].map(|pinned| pinned.next_multiple_of(1 + self.bytes_max / STEPS));
        if before != after {
            self.blocks.set_capacity(self.bytes_max.saturating_sub(after));
        }
    }

    /// Returns the memory used by cached blocks and pinned partitions.
    pub(crate) fn bytes(&self) -> u64 {
        self.blocks.weight() + self.pinned_bytes.load(Relaxed)
    }

    /// Returns the numbers of hits and misses so far. Reads of pinned partitions count as neither.
    pub(crate) fn lookups(&self) -> (u64, u64) {
        (self.blocks.hits(), self.blocks.misses())
    }
}
