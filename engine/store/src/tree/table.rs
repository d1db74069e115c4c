//! [`Table`]: one open table. It owns its file, and all that read the file share it.
//!
//! ```text
//! blocks of rows | partitions of the index | their listing | partitions of the filter | their listing | metadata
//! ```
//!
//! Opening reads only the metadata. A table has at most one row for a key.

use std::fs::File;
use std::iter::Sum;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Buf;
use lsm_tree::CompressionType;
use lsm_tree::coding::Decode;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::filter::block::FilterBlock;
use lsm_tree::table::{Block, DataBlock, IndexBlock};

use super::NEWEST;
use super::cache::{Cache, Decoded};
use super::damage::stamp_of;
use super::files::{Place, Reach};
use super::folder::Folder;
use super::index::{Listing, Partitions};
use super::verify::{self, Flaw, Sections};

/// How much some tables hold.
#[derive(Clone, Copy, Default)]
pub(crate) struct Size {
    /// Of the blocks of rows, before and after compression.
    pub(crate) bytes: u64,
    pub(crate) disk_bytes: u64,
    /// Keys, of which `deleted` say "deleted". A key counts once per table that has it.
    pub(crate) keys: u64,
    pub(crate) deleted: u64,
}

impl<'a> Sum<&'a Arc<Table>> for Size {
    fn sum<I: Iterator<Item = &'a Arc<Table>>>(tables: I) -> Self {
        tables.map(|table| table.size).fold(Self::default(), |sum, size| Self {
            bytes: sum.bytes + size.bytes,
            disk_bytes: sum.disk_bytes + size.disk_bytes,
            keys: sum.keys + size.keys,
            deleted: sum.deleted + size.deleted,
        })
    }
}

pub(super) struct Table {
    pub(super) folder: Arc<Folder>,
    /// Its file's name.
    pub(super) number: u64,
    /// Its name in the node's caches.
    pub(super) id: u64,
    /// Of the whole file.
    pub(super) checksum: u128,
    /// The nanosecond at which it was written.
    pub(super) identity: u64,
    /// The file's stamp (`damage.rs`) when it was last known to be this table.
    pub(super) stamp: AtomicU64,
    pub(super) first: Box<[u8]>,
    pub(super) last: Box<[u8]>,
    pub(super) size: Size,
    pub(super) sequence_max: u64,
    pub(super) index: Partitions,
    pub(super) filter: Option<Partitions>,
    pub(super) metadata: Place,
    /// Of its rows, and of its index.
    compression: [CompressionType; 2],
    /// If not, the file goes with the table's last holder.
    is_listed: AtomicBool,
}

impl Table {
    pub(super) fn open(folder: &Arc<Folder>, number: u64, checksum: u128) -> Result<Self, Flaw> {
        let path = folder.path_of(number);
        let file = verify::open(&path)?;
        let stamp = rustix::fs::fstat(&file).map_or(0, |it| stamp_of(&it)).into();
        let sections = Sections::read(&file, &path)?;
        let metadata = sections.metadata(&file)?;
        let bytes = |name: &str| Some(metadata.point_read(name.as_bytes(), NEWEST)?.value);
        let count = |name| (&bytes(name)?[..]).try_get_u64_le().ok();
        let compression = |name| CompressionType::decode_from(&mut &bytes(name)?[..]).ok();
        let partitions = |kind, all: Option<Place>, listing: Option<Place>, blocks| match all.zip(listing) {
            Some((_, listing)) if count(blocks) != Some(1) => Some(Partitions::listed_at(listing, kind)),
            _ => all.or(listing).map(|place| Partitions::only(place, kind)),
        };
        let [index, index_listing, filter, filter_listing] =
            ["index", "tli", "filter", "filter_tli"].map(|name| sections.find(name));
        let table = || {
            Some(Self {
                folder: folder.clone(),
                number,
                id: folder.files.next_id.fetch_add(1, Relaxed),
                checksum,
                identity: verify::identity_in(&metadata)?,
                stamp,
                first: bytes("key#min")?[..].into(),
                last: bytes("key#max")?[..].into(),
                size: Size {
                    bytes: count("user_data_size")?
                        + count("block_count#data")? * Header::serialized_len() as u64,
                    disk_bytes: count("file_size")?,
                    keys: count("item_count")?,
                    deleted: count("tombstone_count")?,
                },
                sequence_max: count("seqno#max")?,
                index: partitions(BlockType::Index, index, index_listing, "block_count#index")?,
                filter: partitions(BlockType::Filter, filter, filter_listing, "block_count#filter"),
                metadata: sections.find("meta")?,
                compression: [compression("compression#data")?, compression("compression#index")?],
                is_listed: AtomicBool::new(true),
            })
        };
        table().ok_or_else(|| Flaw::foreign(&path))
    }

    pub(super) fn path(&self) -> PathBuf {
        self.folder.path_of(self.number)
    }

    pub(super) fn cache(&self) -> &Cache {
        &self.folder.files.cache
    }

    pub(super) fn is_listed(&self) -> bool {
        self.is_listed.load(Acquire)
    }

    pub(super) fn set_listed(&self, is_listed: bool) {
        self.is_listed.store(is_listed, Release);
    }

    /// A block from the cache, or else from the file.
    pub(super) fn block(&self, place: Place, kind: BlockType, reach: Reach) -> Result<Arc<Decoded>, Flaw> {
        self.cache().get_or_load((self.id, place.offset), || self.load(place, kind, reach))
    }

    /// A block from the file.
    pub(super) fn load(&self, place: Place, kind: BlockType, reach: Reach) -> Result<Arc<Decoded>, Flaw> {
        self.decode(&self.read(place, reach, |_| {})?, place, kind, reach)
    }

    /// Bytes of the file, which `before_read` is shown first.
    pub(super) fn read(
        &self,
        place: Place,
        reach: Reach,
        before_read: impl FnOnce(&File),
    ) -> Result<Vec<u8>, Flaw> {
        let read = || {
            let file = self.folder.files.get(self, reach)?;
            before_read(&file);
            let bytes = self.folder.files.read(&file, place, reach)?;
            Ok(self.is_same(&file, reach)?.then_some(bytes))
        };
        self.judge(read(), place, reach)
    }

    /// Checks and decodes the block that `bytes` begin with.
    pub(super) fn decode(
        &self,
        mut bytes: &[u8],
        place: Place,
        kind: BlockType,
        reach: Reach,
    ) -> Result<Arc<Decoded>, Flaw> {
        let (compression, decode): (_, fn(Block) -> Decoded) = match kind {
            BlockType::Data => (self.compression[0], |block| Decoded::Rows(DataBlock::new(block))),
            BlockType::Index => {
                (self.compression[1], |block| Decoded::Index(Listing::of(&IndexBlock::new(block))))
            }
            _ => (CompressionType::None, |block| Decoded::Filter(FilterBlock::new(block))),
        };
        let block = Block::from_reader(&mut bytes, compression);
        let block = block.map(|block| (block.header.block_type == kind).then(|| Arc::new(decode(block))));
        self.judge(block, place, reach)
    }

    /// Notes the damage that a read has met; `None` = the file is another table. A read that may not wait leaves that
    /// to the one that follows it.
    fn judge<T>(&self, read: lsm_tree::Result<Option<T>>, place: Place, reach: Reach) -> Result<T, Flaw> {
        let flaw = match read {
            Ok(Some(found)) => return Ok(found),
            _ if reach != Reach::Disk => return Err(Flaw::OUT_OF_REACH),
            Ok(None) => Flaw::foreign(&self.path()),
            Err(error) => Flaw::of(&self.path(), place.offset, &error),
        };
        self.note(&flaw);
        Err(flaw)
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        self.folder.files.forget(self);
        self.cache().release(self.filter.iter().chain([&self.index]).map(Partitions::held_bytes).sum());
        if !self.is_listed() {
            self.folder.remove(self.path());
        }
    }
}
