//! A table's index and its filter. Each consists of [`Partitions`] of about 4 KiB, or of one in a small table and in
//! those of releases up to 0.2.0.
//!
//! A table *holds* a partition from its first use on, if the cache spares the memory (`cache.rs`). A get then takes
//! neither a lock nor a reference for it. Other partitions pass through the cache.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use lsm_tree::table::IndexBlock;
use lsm_tree::table::block::BlockType;

use super::cache::{Decoded, Use};
use super::files::{Place, Reach};
use super::table::Table;
use super::verify::Flaw;

/// The places and last keys of blocks that follow each other in a file.
#[derive(Clone)]
pub(super) struct Listing {
    keys: Box<[u8]>,
    /// Where each block's key lies in `keys`, and the block's offset.
    blocks: Box<[(Range<u32>, u64)]>,
    /// Where the last block ends.
    end: u64,
}

impl Listing {
    pub(super) fn of(index: &IndexBlock) -> Self {
        Self::new(index.iter().map(|block| {
            (
                &index.as_slice()[block.end_key.0..block.end_key.1],
                Place { offset: *block.offset, len: block.size.into() },
            )
        }))
    }

    fn new<'a>(listed: impl Iterator<Item = (&'a [u8], Place)>) -> Self {
        let (mut keys, mut blocks, mut end) = (Vec::new(), Vec::new(), 0);
        for (last, place) in listed {
            blocks.push((keys.len() as u32..(keys.len() + last.len()) as u32, place.offset));
            keys.extend_from_slice(last);
            end = place.end();
        }
        Self { keys: keys[..].into(), blocks: blocks[..].into(), end }
    }

    pub(super) fn bytes(&self) -> usize {
        self.keys.len() + size_of_val(&*self.blocks)
    }

    fn key_at(&self, at: &Range<u32>) -> &[u8] {
        &self.keys[at.start as usize..at.end as usize]
    }

    pub(super) fn place(&self, block: usize) -> Place {
        let offset = self.blocks[block].1;
        Place {
            offset,
            len: self.blocks.get(block + 1).map_or(self.end, |next| next.1).saturating_sub(offset),
        }
    }

    /// The only block that may have the key.
    pub(super) fn find(&self, key: &[u8]) -> Option<usize> {
        Some(self.blocks.partition_point(|(last, _)| self.key_at(last) < key))
            .filter(|at| *at < self.blocks.len())
    }

    /// The blocks that may have some of these keys.
    pub(super) fn span(&self, keys: &Range<Vec<u8>>) -> Range<usize> {
        let len = self.blocks.len();
        let goes_beyond = self.blocks.last().is_some_and(|(last, _)| self.key_at(last) >= &keys.end[..]);
        let last = goes_beyond.then(|| self.find(&keys.end)).flatten();
        self.find(&keys.start).unwrap_or(len)..last.map_or(len, |last| last + 1)
    }
}

/// A table's index, or its filter.
pub(super) struct Partitions {
    kind: BlockType,
    /// That of their listing, or of the only one.
    place: Place,
    is_listed: bool,
    /// Read at the first use.
    top: OnceLock<Top>,
}

struct Top {
    listing: Listing,
    held: Box<[OnceLock<Arc<Decoded>>]>,
}

impl Partitions {
    pub(super) fn listed_at(place: Place, kind: BlockType) -> Self {
        Self { kind, place, is_listed: true, top: OnceLock::new() }
    }

    pub(super) fn only(place: Place, kind: BlockType) -> Self {
        Self { kind, place, is_listed: false, top: OnceLock::new() }
    }

    fn top(&self, table: &Table, reach: Reach) -> Result<&Top, Flaw> {
        if let Some(top) = self.top.get() {
            return Ok(top);
        }
        let listing = match self.is_listed {
            true => table.load(self.place, BlockType::Index, reach)?.listing().clone(),
            false => Listing::new([(&*table.last, self.place)].into_iter()),
        };
        let top = Top { held: listing.blocks.iter().map(|_| OnceLock::new()).collect(), listing };
        Ok(self.top.get_or_init(|| top))
    }

    /// The places and last keys of the partitions.
    pub(super) fn listing(&self, table: &Table, reach: Reach) -> Result<&Listing, Flaw> {
        self.top(table, reach).map(|top| &top.listing)
    }

    pub(super) fn get(
        &self,
        table: &Table,
        at: usize,
        reach: Reach,
        used: Use,
    ) -> Result<Cow<'_, Arc<Decoded>>, Flaw> {
        let Top { listing, held } = self.top(table, reach)?;
        if let Some(partition) = held[at].get() {
            return Ok(Cow::Borrowed(partition));
        }
        let (place, cache) = (listing.place(at), table.cache());
        if used == Use::Once {
            return table.load(place, self.kind, reach).map(Cow::Owned);
        } else if reach == Reach::Cache || !cache.spares(place.len, used) {
            return table.block(place, self.kind, reach).map(Cow::Owned);
        }
        let partition = table.load(place, self.kind, reach)?;
        if held[at].set(partition.clone()).is_ok() {
            cache.hold(partition.bytes());
        }
        Ok(Cow::Owned(partition))
    }

    /// The only partition that may have the key.
    pub(super) fn find(
        &self,
        table: &Table,
        key: &[u8],
        reach: Reach,
        used: Use,
    ) -> Result<Option<Cow<'_, Arc<Decoded>>>, Flaw> {
        self.listing(table, reach)?.find(key).map(|at| self.get(table, at, reach, used)).transpose()
    }

    pub(super) fn held_bytes(&self) -> u64 {
        self.top.get().iter().flat_map(|top| &top.held).filter_map(OnceLock::get).map(|it| it.bytes()).sum()
    }
}

impl Table {
    /// The last key of each block of rows. Waits for the disk.
    pub(super) fn block_ends(&self) -> Result<Vec<Vec<u8>>, Flaw> {
        let mut ends = Vec::new();
        for at in 0..self.index.listing(self, Reach::Disk)?.blocks.len() {
            let partition = self.index.get(self, at, Reach::Disk, Use::Once)?;
            let listing = partition.listing();
            ends.extend(listing.blocks.iter().map(|(last, _)| listing.key_at(last).to_vec()));
        }
        Ok(ends)
    }
}
