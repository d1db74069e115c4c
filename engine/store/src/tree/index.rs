//! An SSTable's partitioned index and Bloom filter.
//!
//! Each consists of [`Partitions`] of a few KiB, which a top-level index locates by key. Small
//! SSTables, and those written by releases up to 0.2.0, have a single partition.
//!
//! An SSTable pins a partition on first use if the cache can spare the memory (`cache.rs`). A get can
//! then use the partition without a lock or a reference count. All other partitions go through the block cache.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use super::cache::{Decoded, Use};
use super::files::Reach;
use super::table::Table;
use crate::error::StoreError;
use crate::format::block::Kind;
use crate::format::listing::Listing;
use crate::format::metadata::Size;
use crate::format::{FileSpan, Keys};

/// An SSTable's index or its filter.
pub(super) struct Partitions {
    kind: Kind,
    /// The position of the top-level index, or of the only partition if `is_listed` is false.
    place: FileSpan,
    is_listed: bool,
    /// The top-level index and the pinned partitions. Loaded on first use.
    top: OnceLock<Top>,
}

struct Top {
    listing: Listing,
    held: Box<[OnceLock<Arc<Decoded>>]>,
}

impl Partitions {
    pub(super) fn listed_at(place: FileSpan, kind: Kind) -> Self {
        Self { kind, place, is_listed: true, top: OnceLock::new() }
    }

    pub(super) fn only(place: FileSpan, kind: Kind) -> Self {
        Self { kind, place, is_listed: false, top: OnceLock::new() }
    }

    fn top(&self, table: &Table, reach: Reach) -> Result<&Top, StoreError> {
        if let Some(top) = self.top.get() {
            return Ok(top);
        }
        let listing = if self.is_listed {
            table.load(self.place, Kind::Index, reach)?.listing().clone()
        } else {
            Listing::new([(&table.summary.keys.end[..], self.place)].into_iter())
        };
        let top = Top { held: (0..listing.len()).map(|_| OnceLock::new()).collect(), listing };
        Ok(self.top.get_or_init(|| top))
    }

    /// Returns the top-level index, which has the position and last key of each partition.
    pub(super) fn listing(&self, table: &Table, reach: Reach) -> Result<&Listing, StoreError> {
        self.top(table, reach).map(|top| &top.listing)
    }

    /// Returns the partition with number `at`, and pins it if the cache can spare the memory.
    pub(super) fn get(
        &self,
        table: &Table,
        at: usize,
        reach: Reach,
        used: Use,
    ) -> Result<Cow<'_, Arc<Decoded>>, StoreError> {
        let Top { listing, held } = self.top(table, reach)?;
        if let Some(partition) = held[at].get() {
            return Ok(Cow::Borrowed(partition));
        }

        let place = listing.place(at);
        let cache = table.cache();
        if used == Use::Once {
            return table.load(place, self.kind, reach).map(Cow::Owned);
        }
        if reach == Reach::Cache || !cache.spares(place.len, used) {
            return table.block(place, self.kind, reach).map(Cow::Owned);
        }

        let partition = table.load(place, self.kind, reach)?;
        // Two threads may load the partition at once. Only the one that pins it accounts for its memory.
        if held[at].set(partition.clone()).is_ok() {
            cache.hold(partition.bytes());
        }
        Ok(Cow::Owned(partition))
    }

    /// Returns the only partition that can contain the key.
    pub(super) fn find(
        &self,
        table: &Table,
        key: &[u8],
        reach: Reach,
        used: Use,
    ) -> Result<Option<Cow<'_, Arc<Decoded>>>, StoreError> {
        self.listing(table, reach)?.find(key).map(|at| self.get(table, at, reach, used)).transpose()
    }

    pub(super) fn held_bytes(&self) -> u64 {
        self.top
            .get()
            .iter()
            .flat_map(|top| &top.held)
            .filter_map(OnceLock::get)
            .map(|partition| partition.bytes())
            .sum()
    }
}

/// What the index says about one data block.
pub(super) struct IndexEntry<'a> {
    partition: Cow<'a, Arc<Decoded>>,
    at: usize,
}

impl IndexEntry<'_> {
    pub(super) fn place(&self) -> FileSpan {
        self.partition.listing().place(self.at)
    }

    /// Returns the version of the block's only row, if that is a long row.
    pub(super) fn long_row_version(&self) -> Option<u64> {
        self.partition.listing().long_row(self.at)
    }

    /// Returns the key of the block's only row, if that is a long row.
    pub(super) fn long_row_key(&self) -> Option<&[u8]> {
        let listing = self.partition.listing();
        listing.long_row(self.at).map(|_| listing.last_key(self.at))
    }
}

/// Size and position queries that use only the index. They may block on disk I/O. A block's bytes are attributed to
/// its last key, because a large row always ends its block.
impl Table {
    /// Calls `see` with the last key and the on-disk size of each block within `keys`.
    pub(super) fn visit_blocks(
        &self,
        keys: &Keys,
        mut see: impl FnMut(&[u8], u64),
    ) -> Result<(), StoreError> {
        let index = &self.layout(Reach::Disk)?.index;
        for at in index.listing(self, Reach::Disk)?.span(keys) {
            let partition = index.get(self, at, Reach::Disk, Use::Once)?;
            let listing = partition.listing();
            let within = listing.span(keys).filter(|&block| *listing.last_key(block) < *keys.end);
            for block in within {
                see(listing.last_key(block), listing.place(block).len);
            }
        }
        Ok(())
    }

    /// Finds the only block that can contain the key.
    pub(super) fn block_for(&self, key: &[u8], reach: Reach) -> Result<Option<IndexEntry<'_>>, StoreError> {
        let partition = self.layout(reach)?.index.find(self, key, reach, Use::Sometimes)?;
        Ok(partition.and_then(|partition| Some(IndexEntry { at: partition.listing().find(key)?, partition })))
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
        Ok(self.block_for(key, Reach::Disk)?.map_or(end, |block| block.place().offset))
    }

    pub(super) fn size_of(&self, keys: &Keys) -> Result<Size, StoreError> {
        let end = self.offset_of(&keys.end)?;
        let start = self.offset_of(&keys.start)?;
        Ok(self.summary.size.part(end.saturating_sub(start)))
    }

    /// Finds the block that contains the byte at `offset`.
    pub(super) fn block_at(&self, offset: u64) -> Result<IndexEntry<'_>, StoreError> {
        let index = &self.layout(Reach::Disk)?.index;
        let partition = |at| index.get(self, at, Reach::Disk, Use::Sometimes);
        // Binary search for the last partition whose first block starts at or before `offset`.
        let mut low = 0;
        let mut high = index.listing(self, Reach::Disk)?.len();
        while high - low > 1 {
            let middle = (low + high) / 2;
            if partition(middle)?.listing().place(0).offset <= offset {
                low = middle;
            } else {
                high = middle;
            }
        }

        let partition = partition(low)?;
        let listing = partition.listing();
        let at = (1..listing.len()).take_while(|&at| listing.place(at).offset <= offset).count();
        Ok(IndexEntry { partition, at })
    }
}
