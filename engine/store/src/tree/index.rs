//! A table's index and its filter. Each consists of [`Partitions`] of a few KiB, or of one in a small table and in
//! those of releases up to 0.2.0.
//!
//! A table *holds* a partition from its first use on, if the cache spares the memory (`cache.rs`). A get then takes
//! neither a lock nor a reference for it. Other partitions pass through the cache.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use super::cache::{Decoded, Use};
use super::files::Reach;
use super::table::Table;
use crate::error::StoreError;
use crate::format::block::Kind;
use crate::format::listing::Listing;
use crate::format::metadata::Size;
use crate::format::{Keys, Place};

/// A table's index, or its filter.
pub(super) struct Partitions {
    kind: Kind,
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
    pub(super) fn listed_at(place: Place, kind: Kind) -> Self {
        Self { kind, place, is_listed: true, top: OnceLock::new() }
    }

    pub(super) fn only(place: Place, kind: Kind) -> Self {
        Self { kind, place, is_listed: false, top: OnceLock::new() }
    }

    fn top(&self, table: &Table, reach: Reach) -> Result<&Top, StoreError> {
        if let Some(top) = self.top.get() {
            return Ok(top);
        }
        let listing = match self.is_listed {
            true => table.load(self.place, Kind::Index, reach)?.listing().clone(),
            false => Listing::new([(&table.summary.keys.end[..], self.place)].into_iter()),
        };
        let top = Top { held: (0..listing.len()).map(|_| OnceLock::new()).collect(), listing };
        Ok(self.top.get_or_init(|| top))
    }

    /// The places and last keys of the partitions.
    pub(super) fn listing(&self, table: &Table, reach: Reach) -> Result<&Listing, StoreError> {
        self.top(table, reach).map(|top| &top.listing)
    }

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
    ) -> Result<Option<Cow<'_, Arc<Decoded>>>, StoreError> {
        self.listing(table, reach)?.find(key).map(|at| self.get(table, at, reach, used)).transpose()
    }

    pub(super) fn held_bytes(&self) -> u64 {
        self.top.get().iter().flat_map(|top| &top.held).filter_map(OnceLock::get).map(|it| it.bytes()).sum()
    }
}

/// What the index tells of the rows. A block's bytes count for its last key: a long row always ends its block.
/// These may wait for the disk.
impl Table {
    /// Shows the last key and the bytes on disk of each block within some keys.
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
            within.for_each(|block| see(listing.last_key(block), listing.place(block).len));
        }
        Ok(())
    }

    /// The only block that may have the key.
    pub(super) fn place_of(&self, key: &[u8], reach: Reach) -> Result<Option<Place>, StoreError> {
        let partition = self.layout(reach)?.index.find(self, key, reach, Use::Sometimes)?;
        Ok(partition.and_then(|it| it.listing().find(key).map(|block| it.listing().place(block))))
    }

    /// The bytes on disk of the blocks below a key.
    pub(super) fn offset_of(&self, key: &[u8]) -> Result<u64, StoreError> {
        let (keys, end) = (&self.summary.keys, self.summary.size.disk_bytes);
        Ok(match key {
            _ if *key <= *keys.start => 0,
            _ if *key >= *keys.end => end,
            _ => self.place_of(key, Reach::Disk)?.map_or(end, |place| place.offset),
        })
    }

    pub(super) fn size_of(&self, keys: &Keys) -> Result<Size, StoreError> {
        Ok(self.summary.size.part(self.offset_of(&keys.end)?.saturating_sub(self.offset_of(&keys.start)?)))
    }

    /// The last key of the block in which a byte lies.
    pub(super) fn key_at(&self, offset: u64) -> Result<Vec<u8>, StoreError> {
        let index = &self.layout(Reach::Disk)?.index;
        let partition = |at| index.get(self, at, Reach::Disk, Use::Sometimes);
        let (mut low, mut high) = (0, index.listing(self, Reach::Disk)?.len());
        while let middle = (low + high) / 2
            && middle > low
        {
            *if partition(middle)?.listing().place(0).offset <= offset { &mut low } else { &mut high } =
                middle;
        }
        let partition = partition(low)?;
        let listing = partition.listing();
        Ok(listing
            .last_key((1..listing.len()).take_while(|&at| listing.place(at).offset <= offset).count())
            .into())
    }
}
