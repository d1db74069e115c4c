//! The block cache of a node, and the memory that its tables may take from it for their filters and indexes.
//!
//! Once the cache has been full, a block enters it only with its second miss. Random reads of much data miss nearly
//! always, and would each pay for an eviction.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use quick_cache::Weighter;
use rustc_hash::FxBuildHasher;

use crate::format::filter::Filter;
use crate::format::listing::Listing;
use crate::format::rows::RowBlock;

/// The usual size of a block.
const BLOCK_BYTES: u64 = 4096;
/// What a block takes besides its content.
const OVERHEAD_BYTES: usize = 160;
/// The cache gives way to held partitions in so many steps.
const STEPS: u64 = 64;
/// Misses that are remembered, at most.
const MISSED_MAX: u64 = 1 << 22;

/// A table's id, and the block's offset.
type Key = (u64, u64);

/// A block as its readers need it. A table checks the kind of each block that it decodes.
pub(super) enum Decoded {
    Rows(RowBlock),
    Index(Listing),
    Filter(Filter),
}

impl Decoded {
    pub(super) fn rows(&self) -> &RowBlock {
        let Self::Rows(rows) = self else { unreachable!("an index lists blocks of rows") };
        rows
    }

    pub(super) fn listing(&self) -> &Listing {
        let Self::Index(listing) = self else { unreachable!("it is part of an index") };
        listing
    }

    /// Whether it is a filter that lacks the key with this hash.
    pub(super) fn rules_out(&self, hash: u64) -> bool {
        matches!(self, Self::Filter(filter) if !filter.may_have(hash))
    }

    pub(super) fn bytes(&self) -> u64 {
        let content = match self {
            Self::Rows(rows) => rows.0.len(),
            Self::Index(listing) => listing.bytes(),
            Self::Filter(filter) => filter.bytes(),
        };
        (content + OVERHEAD_BYTES) as u64
    }
}

/// How often a block is going to be read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Use {
    /// As by a merge. It isn't kept.
    Once,
    Sometimes,
    /// It is a filter of a newer run, which most gets have to pass.
    Often,
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<Key, Arc<Decoded>> for ByBytes {
    fn weight(&self, _: &Key, block: &Arc<Decoded>) -> u64 {
        block.bytes()
    }
}

pub(crate) struct Cache {
    blocks: quick_cache::sync::Cache<Key, Arc<Decoded>, ByBytes, FxBuildHasher>,
    bytes_max: u64,
    /// What tables hold.
    held_bytes: AtomicU64,
    /// What has entered the cache, until that was full.
    entered_bytes: AtomicU64,
    /// Hashes of blocks that were missed lately.
    missed: Box<[AtomicU32]>,
}

impl Cache {
    pub(super) fn new(bytes_max: u64) -> Self {
        let count = (bytes_max / BLOCK_BYTES).clamp(1, MISSED_MAX) as usize;
        Self {
            blocks: quick_cache::sync::Cache::with(count, bytes_max, ByBytes, FxBuildHasher, <_>::default()),
            bytes_max,
            held_bytes: AtomicU64::new(0),
            entered_bytes: AtomicU64::new(0),
            missed: (0..count).map(|_| AtomicU32::new(0)).collect(),
        }
    }

    pub(super) fn get_or_load<E>(
        &self,
        key: Key,
        load: impl FnOnce() -> Result<Arc<Decoded>, E>,
    ) -> Result<Arc<Decoded>, E> {
        if let Some(block) = self.blocks.get(&key) {
            return Ok(block);
        }
        let block = load()?;
        if self.admits(key, &block) {
            self.blocks.insert(key, block.clone());
        }
        Ok(block)
    }

    fn admits(&self, key: Key, block: &Decoded) -> bool {
        if self.entered_bytes.load(Relaxed) < self.bytes_max {
            self.entered_bytes.fetch_add(block.bytes(), Relaxed);
            return true;
        }
        let hash = FxBuildHasher.hash_one(key);
        let tag = (hash >> 32) as u32;
        !matches!(block, Decoded::Rows(_))
            || self.missed[hash as usize % self.missed.len()].swap(tag, Relaxed) == tag
    }

    /// Whether a table may hold so many bytes more. A quarter of the memory always follows the load.
    pub(super) fn spares(&self, bytes: u64, used: Use) -> bool {
        self.held_bytes.load(Relaxed) + bytes <= self.bytes_max / 4 * if used == Use::Often { 3 } else { 2 }
    }

    pub(super) fn hold(&self, bytes: u64) {
        let before = self.held_bytes.fetch_add(bytes, Relaxed);
        self.follow(before, before + bytes);
    }

    pub(super) fn release(&self, bytes: u64) {
        let before = self.held_bytes.fetch_sub(bytes, Relaxed);
        self.follow(before, before - bytes);
    }

    fn follow(&self, before: u64, after: u64) {
        let [before, after] = [before, after].map(|held| held.next_multiple_of(1 + self.bytes_max / STEPS));
        if before != after {
            self.blocks.set_capacity(self.bytes_max.saturating_sub(after));
        }
    }

    /// What blocks and held partitions take.
    pub(crate) fn bytes(&self) -> u64 {
        self.blocks.weight() + self.held_bytes.load(Relaxed)
    }

    /// Hits and misses so far. Held partitions count as neither.
    pub(crate) fn lookups(&self) -> (u64, u64) {
        (self.blocks.hits(), self.blocks.misses())
    }
}
