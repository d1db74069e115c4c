//! [`Table`]: one SSTable of a tree.
//!
//! A `Table` owns its file, and all readers of the file share the `Table`. The file is opened on the first read.
//! Once the table list no longer refers to it, the file is deleted when the last reference is dropped.

use std::borrow::Cow;
use std::io;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::sync::{Arc, OnceLock};

use floe_os::large_reads;
use floe_os::vfs::{DataPath, File};
use rkyv::{Archive, Deserialize, Serialize};

use super::cache::{BlockCache, DecodedBlock};
use super::corruption::stamp_of;
use super::files::QUICK_BYTES_MAX;
use super::files::ReadTier;
use super::folder::TreeFolder;
use super::index::Partitions;
use super::verify::{self, Sections};
use crate::error::StoreError;
use crate::format::FileSpan;
use crate::format::block::{self, BlockCompression, BlockKind};
use crate::format::filter::Filter;
use crate::format::index_block::IndexBlock;
use crate::format::metadata::{Metadata, TableSummary};
use crate::format::rows::RowBlock;

pub(super) struct Table {
    pub(super) folder: Arc<TreeFolder>,
    /// The file's name.
    pub(super) number: u64,
    /// Identifies the SSTable in the node's caches.
    pub(super) id: u64,
    /// The checksum of the whole file.
    pub(super) checksum: u128,
    pub(super) summary: TableSummary,
    /// The file's stamp (see `corruption.rs`) when its identity was last verified.
    pub(super) stamp: AtomicU64,
    /// The length of the file. The table list does not have it, so it is a lower bound until the file is first checked.
    pub(super) file_bytes: AtomicU64,
    /// The number of consecutive gets that found their key here, up to a cap.
    pub(super) hits: AtomicU8,
    layout: OnceLock<TableLayout>,
    /// Whether a table list may refer to the file. If not, dropping the `Table` deletes it.
    is_listed: AtomicBool,
}

/// An SSTable's entry in the table list. Its archived layout is part of the list's format.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct ListedTable {
    pub(super) number: u64,
    checksum: u128,
    stamp: u64,
    summary: TableSummary,
}

/// The positions of an SSTable's sections.
pub(super) struct TableLayout {
    pub(super) index: Partitions,
    pub(super) filter: Option<Partitions>,
    /// Whether the filter also contains key prefixes.
    pub(super) has_prefixes: bool,
    metadata: FileSpan,
    /// How the data blocks and the index blocks are compressed.
    compressed: [BlockCompression; 2],
}

impl TableLayout {
    fn read(file: &File, path: &DataPath) -> Result<(Self, TableSummary), StoreError> {
        let sections = Sections::read(file, path)?;
        let Metadata { summary, blocks, compressed, key_version_bytes } = sections.metadata(file)?;
        let partitions = |kind: BlockKind, names: [&str; 2]| match names.map(|name| sections.find(name)) {
            [Some(_), Some(index_block)] if blocks[kind as usize] != 1 => {
                Some(Partitions::listed_at(index_block, kind))
            }
            [all, index_block] => all.or(index_block).map(|span| Partitions::only(span, kind)),
        };
        let index =
            partitions(BlockKind::Index, ["index", "tli"]).ok_or_else(|| StoreError::foreign_table(path))?;
        let filter = partitions(BlockKind::Filter, ["filter", "filter_tli"]);
        let has_prefixes = key_version_bytes > 0;
        Ok((Self { index, filter, has_prefixes, metadata: sections.require("meta")?, compressed }, summary))
    }
}

impl Table {
    pub(super) fn new(
        folder: &Arc<TreeFolder>,
        ListedTable { number, checksum, stamp, summary }: ListedTable,
    ) -> Self {
        Self {
            folder: folder.clone(),
            number,
            id: folder.files.next_object_id.fetch_add(1, Relaxed),
            checksum,
            file_bytes: summary.size.disk_bytes.into(),
            summary,
            stamp: stamp.into(),
            hits: AtomicU8::new(0),
            layout: OnceLock::new(),
            is_listed: true.into(),
        }
    }

    /// Opens an SSTable that has no entry in a table list to describe it, by reading its metadata.
    pub(super) fn open(folder: &Arc<TreeFolder>, number: u64, checksum: u128) -> Result<Self, StoreError> {
        let path = folder.path_of(number);
        let file = verify::open(&path)?;
        let stat = file.stat();
        let stamp = stat.as_ref().map_or(0, stamp_of);
        let (layout, summary) = TableLayout::read(&file, &path)?;
        let mut table = Self::new(folder, ListedTable { number, checksum, stamp, summary });
        table.layout = layout.into();
        if let Ok(stat) = stat {
            table.file_bytes = stat.len.into();
        }
        Ok(table)
    }

    pub(super) fn listed(&self) -> ListedTable {
        let Self { number, checksum, .. } = *self;
        ListedTable { number, checksum, stamp: self.stamp.load(Relaxed), summary: self.summary.clone() }
    }

    #[inline]
    pub(super) fn layout(&self, tier: ReadTier) -> Result<&TableLayout, StoreError> {
        match self.layout.get() {
            Some(layout) => Ok(layout),
            None if tier == ReadTier::Disk => {
                self.read_layout().inspect_err(|error| self.record_error(error))
            }
            None => Err(StoreError::WOULD_BLOCK),
        }
    }

    fn read_layout(&self) -> Result<&TableLayout, StoreError> {
        let path = self.path();
        let file = self.folder.files.get(self, ReadTier::Disk).map_err(StoreError::reading(&path, 0))?;
        let (layout, TableSummary { identity, .. }) = TableLayout::read(&file, &path)?;
        if identity != self.summary.identity {
            return Err(StoreError::foreign_table(&path));
        }
        Ok(self.layout.get_or_init(|| layout))
    }

    pub(super) fn path(&self) -> DataPath {
        self.folder.path_of(self.number)
    }

    pub(super) fn cache(&self) -> &BlockCache {
        &self.folder.files.cache
    }

    pub(super) fn is_listed(&self) -> bool {
        self.is_listed.load(Acquire)
    }

    pub(super) fn set_listed(&self, is_listed: bool) {
        self.is_listed.store(is_listed, Release);
    }

    /// Returns a block from the cache, or else from the file.
    pub(super) fn block(
        &self,
        span: FileSpan,
        kind: BlockKind,
        tier: ReadTier,
    ) -> Result<Arc<DecodedBlock>, StoreError> {
        self.cache().get_or_load((self.id, span.offset), || self.load(span, kind, tier))
    }

    /// Reads a block from the file, bypassing the block cache.
    pub(super) fn load(
        &self,
        span: FileSpan,
        kind: BlockKind,
        tier: ReadTier,
    ) -> Result<Arc<DecodedBlock>, StoreError> {
        hold_block(kind, span.len as usize);
        self.decode(self.read(span, tier, |_| {})?.into(), span, kind, tier)
    }

    /// Reads raw bytes from the file. `before_read` is called with the open file first, for example to request
    /// readahead.
    pub(super) fn read(
        &self,
        span: FileSpan,
        tier: ReadTier,
        before_read: impl FnOnce(&File),
    ) -> Result<Vec<u8>, StoreError> {
        let metadata = self.layout(tier)?.metadata;
        let read = || {
            let file = self.folder.files.get(self, tier)?;
            before_read(&file);
            let bytes = self.folder.files.read(&file, span, tier)?;
            Ok(self.is_same(&file, metadata, tier)?.then_some(bytes))
        };
        self.check_read(read(), span, tier)
    }

    /// Verifies and decodes the block at the start of `bytes`.
    pub(super) fn decode(
        &self,
        bytes: Cow<'_, [u8]>,
        span: FileSpan,
        kind: BlockKind,
        tier: ReadTier,
    ) -> Result<Arc<DecodedBlock>, StoreError> {
        let compressed =
            self.layout(tier)?.compressed.get(kind as usize).copied().unwrap_or(BlockCompression::None);
        let decode = |content| match kind {
            BlockKind::Rows | BlockKind::Metadata => Some(DecodedBlock::Rows(RowBlock(content))),
            BlockKind::Index => Some(DecodedBlock::Index(IndexBlock::decode(&content))),
            BlockKind::Filter => Filter::decode(&content).map(DecodedBlock::Filter),
        };
        // A long row may compress to a short block, so its size shows only here.
        let admit = |plain_len: usize| {
            if kind == BlockKind::Rows && tier != ReadTier::Disk && plain_len as u64 > QUICK_BYTES_MAX {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            hold_block(kind, plain_len);
            Ok(())
        };
        self.check_read(block::read(bytes, kind, compressed, admit).map(decode), span, tier).map(Arc::new)
    }

    /// Converts the result of a read and records any error. `Ok(None)` means that the file is not the expected
    /// SSTable. A non-blocking read records nothing, because it will be repeated as a blocking read.
    fn check_read<T>(
        &self,
        read: io::Result<Option<T>>,
        span: FileSpan,
        tier: ReadTier,
    ) -> Result<T, StoreError> {
        let error = match read {
            Ok(Some(found)) => return Ok(found),
            _ if tier != ReadTier::Disk => return Err(StoreError::WOULD_BLOCK),
            Ok(None) => StoreError::foreign_table(&self.path()),
            Err(error) => StoreError::read(&self.path(), span.offset, &error),
        };
        self.record_error(&error);
        Err(error)
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        self.folder.files.forget(self);
        if let Some(TableLayout { index, filter, .. }) = self.layout.get() {
            self.cache().release(filter.iter().chain([index]).map(Partitions::pinned_bytes).sum());
        }
        if !self.is_listed() {
            self.folder.remove(self.path());
        }
    }
}

/// Counts a long block of rows toward the memory of the thread's read. Short ones don't add up, because a read drops
/// each before it loads the next.
pub(super) fn hold_block(kind: BlockKind, bytes: usize) {
    const SHORT_BYTES_MAX: usize = 64 << 10;
    if kind == BlockKind::Rows && bytes > SHORT_BYTES_MAX {
        large_reads::hold(bytes);
    }
}
