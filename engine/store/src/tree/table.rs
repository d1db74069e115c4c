//! [`Table`]: one table of a tree. It owns its file, and all that read the file share it. The file is opened when it
//! is first read.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::sync::{Arc, OnceLock};

use rkyv::{Archive, Deserialize, Serialize};

use super::cache::{Cache, Decoded};
use super::damage::stamp_of;
use super::files::Reach;
use super::folder::Folder;
use super::index::Partitions;
use super::verify::{self, Sections};
use crate::error::StoreError;
use crate::format::Place;
use crate::format::block::{self, Compressed, Kind};
use crate::format::filter::Filter;
use crate::format::listing::Listing;
use crate::format::metadata::{Metadata, Summary};
use crate::format::rows::RowBlock;

pub(super) struct Table {
    pub(super) folder: Arc<Folder>,
    /// Its file's name.
    pub(super) number: u64,
    /// Its name in the node's caches.
    pub(super) id: u64,
    /// Of the whole file.
    pub(super) checksum: u128,
    pub(super) summary: Summary,
    /// The file's stamp (`damage.rs`) when it was last known to be this table.
    pub(super) stamp: AtomicU64,
    /// Gets in a row that have found their keys in it, up to a bound.
    pub(super) hits: AtomicU8,
    layout: OnceLock<Layout>,
    /// If not, the file goes with the table's last holder.
    is_listed: AtomicBool,
}

/// What a tree's list says of a table. Its archived layout is part of that list.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct ListedTable {
    pub(super) number: u64,
    checksum: u128,
    stamp: u64,
    summary: Summary,
}

/// Where the parts of a table lie.
pub(super) struct Layout {
    pub(super) index: Partitions,
    pub(super) filter: Option<Partitions>,
    metadata: Place,
    /// Of its rows, and of its index.
    compressed: [Compressed; 2],
}

impl Layout {
    fn read(file: &File, path: &Path) -> Result<(Self, Summary), StoreError> {
        let sections = Sections::read(file, path)?;
        let Metadata { summary, blocks, compressed } = sections.metadata(file)?;
        let partitions = |kind: Kind, names: [&str; 2]| match names.map(|name| sections.find(name)) {
            [Some(_), Some(listing)] if blocks[kind as usize] != 1 => {
                Some(Partitions::listed_at(listing, kind))
            }
            [all, listing] => all.or(listing).map(|place| Partitions::only(place, kind)),
        };
        let index =
            partitions(Kind::Index, ["index", "tli"]).ok_or_else(|| StoreError::foreign_table(path))?;
        let filter = partitions(Kind::Filter, ["filter", "filter_tli"]);
        Ok((Self { index, filter, metadata: sections.need("meta")?, compressed }, summary))
    }
}

impl Table {
    pub(super) fn new(
        folder: &Arc<Folder>,
        ListedTable { number, checksum, stamp, summary }: ListedTable,
    ) -> Self {
        let (id, (hits, layout)) = (folder.files.next_id.fetch_add(1, Relaxed), Default::default());
        let (folder, stamp, is_listed) = (folder.clone(), stamp.into(), true.into());
        Self { folder, number, id, checksum, summary, stamp, hits, layout, is_listed }
    }

    /// For a table of which nothing more is known. Reads its metadata.
    pub(super) fn open(folder: &Arc<Folder>, number: u64, checksum: u128) -> Result<Self, StoreError> {
        let path = folder.path_of(number);
        let file = verify::open(&path)?;
        let stamp = rustix::fs::fstat(&file).map_or(0, |it| stamp_of(&it));
        let (layout, summary) = Layout::read(&file, &path)?;
        let mut table = Self::new(folder, ListedTable { number, checksum, stamp, summary });
        table.layout = layout.into();
        Ok(table)
    }

    pub(super) fn listed(&self) -> ListedTable {
        let Self { number, checksum, .. } = *self;
        ListedTable { number, checksum, stamp: self.stamp.load(Relaxed), summary: self.summary.clone() }
    }

    #[inline]
    pub(super) fn layout(&self, reach: Reach) -> Result<&Layout, StoreError> {
        match self.layout.get() {
            Some(layout) => Ok(layout),
            None if reach == Reach::Disk => self.read_layout().inspect_err(|error| self.note(error)),
            None => Err(StoreError::WOULD_BLOCK),
        }
    }

    fn read_layout(&self) -> Result<&Layout, StoreError> {
        let path = self.path();
        let file = self.folder.files.get(self, Reach::Disk).map_err(StoreError::reading(&path, 0))?;
        let (layout, Summary { identity, .. }) = Layout::read(&file, &path)?;
        (identity == self.summary.identity)
            .then(|| self.layout.get_or_init(|| layout))
            .ok_or_else(|| StoreError::foreign_table(&path))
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
    pub(super) fn block(&self, place: Place, kind: Kind, reach: Reach) -> Result<Arc<Decoded>, StoreError> {
        self.cache().get_or_load((self.id, place.offset), || self.load(place, kind, reach))
    }

    /// A block from the file.
    pub(super) fn load(&self, place: Place, kind: Kind, reach: Reach) -> Result<Arc<Decoded>, StoreError> {
        self.decode(&self.read(place, reach, |_| {})?, place, kind, reach)
    }

    /// Bytes of the file, which `before_read` is shown first.
    pub(super) fn read(
        &self,
        place: Place,
        reach: Reach,
        before_read: impl FnOnce(&File),
    ) -> Result<Vec<u8>, StoreError> {
        let metadata = self.layout(reach)?.metadata;
        let read = || {
            let file = self.folder.files.get(self, reach)?;
            before_read(&file);
            let bytes = self.folder.files.read(&file, place, reach)?;
            Ok(self.is_same(&file, metadata, reach)?.then_some(bytes))
        };
        self.judge(read(), place, reach)
    }

    /// Checks and decodes the block that `bytes` begin with.
    pub(super) fn decode(
        &self,
        bytes: &[u8],
        place: Place,
        kind: Kind,
        reach: Reach,
    ) -> Result<Arc<Decoded>, StoreError> {
        let compressed =
            self.layout(reach)?.compressed.get(kind as usize).copied().unwrap_or(Compressed::None);
        let decode = |content| match kind {
            Kind::Rows | Kind::Metadata => Some(Decoded::Rows(RowBlock(content))),
            Kind::Index => Some(Decoded::Index(Listing::of(&content))),
            Kind::Filter => Filter::decode(&content).map(Decoded::Filter),
        };
        self.judge(block::read(bytes, kind, compressed).map(decode), place, reach).map(Arc::new)
    }

    /// Notes the damage that a read has met; `None` = the file is another table. A read that may not wait leaves that
    /// to the one that follows it.
    fn judge<T>(&self, read: io::Result<Option<T>>, place: Place, reach: Reach) -> Result<T, StoreError> {
        let error = match read {
            Ok(Some(found)) => return Ok(found),
            _ if reach != Reach::Disk => return Err(StoreError::WOULD_BLOCK),
            Ok(None) => StoreError::foreign_table(&self.path()),
            Err(error) => StoreError::read(&self.path(), place.offset, &error),
        };
        self.note(&error);
        Err(error)
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        self.folder.files.forget(self);
        if let Some(Layout { index, filter, .. }) = self.layout.get() {
            self.cache().release(filter.iter().chain([index]).map(Partitions::held_bytes).sum());
        }
        if !self.is_listed() {
            self.folder.remove(self.path());
        }
    }
}
