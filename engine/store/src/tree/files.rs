//! Opens, reads and deletes the SSTable files of a node, and caches their descriptors.
//!
//! A read that must not block ([`ReadTier::PageCache`]) can still use the OS page cache (`page_cache.rs`). It opens a
//! file only if the kernel can resolve the path from its caches (`RESOLVE_CACHED`).
//!
//! Kernel readahead is disabled, because a get needs only one block. Scans request readahead explicitly.

use super::Tables;
use super::cache::BlockCache;
use super::io_faults::IoFaults;
use super::page_cache::PageCache;
use super::table::Table;
use crate::LsmSettings;
use crate::format::FileSpan;
use arc_swap::ArcSwap;
use floe_os::clock;
use floe_os::pool::Pool;
use floe_os::vfs::{Advice, DataPath, File, OpenOptions};
use parking_lot::{Mutex, RwLock};
use quick_cache::UnitWeighter;
use rustc_hash::FxBuildHasher;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

/// The size limit for non-blocking reads. Copying and verifying a larger block takes longer than handing the read
/// to a reader thread.
pub(super) const QUICK_BYTES_MAX: u64 = 256 << 10;

pub(crate) fn read_at(file: &File, span: FileSpan) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; span.len as usize];
    file.read_exact_at(&mut bytes, span.offset)?;
    Ok(bytes)
}

/// How far a read may go to find a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadTier {
    /// Only the block cache. The read makes no system call.
    BlockCache,
    /// The block cache and the page cache. The read fails if it would have to block.
    PageCache,
    /// Both caches and the disk.
    Disk,
}

/// The caches and file handling that all trees of a node share.
pub(crate) struct TableFiles {
    pub(crate) cache: BlockCache,
    /// Open files, keyed by SSTable id.
    open: quick_cache::sync::Cache<u64, Arc<File>, UnitWeighter, FxBuildHasher>,
    /// The id for the next SSTable or extent.
    pub(super) next_object_id: AtomicU64,
    /// The thread that deletes obsolete SSTables. Deleting a large file takes tens of milliseconds.
    pub(crate) remover: Arc<Pool>,
    page_cache: PageCache,
    /// The published version of each tree.
    trees: Mutex<Vec<Weak<ArcSwap<Tables>>>>,
    /// Incremented when a tree is found to be corrupt, and when its I/O errors begin or end.
    pub(crate) health_changes: AtomicU64,
    pub(super) io_faults: IoFaults,
    /// Set when the node has stopped, because another node may own the directory from then on. The read lock is
    /// held while a file is opened or deleted.
    is_closed: RwLock<bool>,
}

impl TableFiles {
    pub(super) fn new(settings: &LsmSettings) -> Arc<Self> {
        let open_max = settings.open_files_max;
        Arc::new(Self {
            cache: BlockCache::new(settings.cache_bytes),
            open: quick_cache::sync::Cache::with(
                open_max.min(1 << 16),
                open_max as u64,
                UnitWeighter,
                FxBuildHasher,
                <_>::default(),
            ),
            next_object_id: AtomicU64::new(0),
            remover: Pool::new("floe-remove", 1),
            page_cache: PageCache::default(),
            trees: Mutex::default(),
            health_changes: AtomicU64::new(0),
            io_faults: IoFaults::default(),
            is_closed: RwLock::new(false),
        })
    }

    pub(super) fn add_tree(&self, tables: &Arc<ArcSwap<Tables>>) {
        self.trees.lock().push(Arc::downgrade(tables));
    }

    /// Returns the cells in which the open trees publish their versions.
    pub(super) fn published(&self) -> Vec<Weak<ArcSwap<Tables>>> {
        let mut trees = self.trees.lock();
        trees.retain(|tree| tree.strong_count() > 0);
        trees.clone()
    }

    /// Returns the current version of each open tree.
    pub(crate) fn trees(&self) -> Vec<Arc<Tables>> {
        self.published().iter().filter_map(Weak::upgrade).map(|tree| tree.load_full()).collect()
    }

    /// Prevents any further file from being opened or deleted.
    pub(crate) fn close(&self) {
        *self.is_closed.write() = true;
    }

    /// Deletes a file, unless the node has stopped. A missing file is not an error.
    pub(super) fn remove(&self, path: &DataPath) -> io::Result<()> {
        let is_closed = self.is_closed.read();
        if *is_closed {
            return Ok(());
        }
        match path.remove_file() {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Drops an SSTable's descriptor from the file cache.
    pub(super) fn forget(&self, table: &Table) {
        self.open.remove(&table.id);
    }

    /// Returns an SSTable's open file, and caches it for the next read.
    pub(super) fn get(&self, table: &Table, tier: ReadTier) -> io::Result<Arc<File>> {
        if tier == ReadTier::BlockCache {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if let Some(file) = self.open.get(&table.id) {
            return Ok(file);
        }

        let is_closed = self.is_closed.read();
        if *is_closed {
            return Err(io::Error::other("the node has shut down"));
        }
        let options = OpenOptions { is_cached_only: tier == ReadTier::PageCache, ..OpenOptions::READ };
        let file = Arc::new(table.path().open_with(options)?);
        file.advise(Advice::Random);
        self.open.insert(table.id, file.clone());
        Ok(file)
    }

    pub(super) fn read(&self, file: &File, span: FileSpan, tier: ReadTier) -> io::Result<Vec<u8>> {
        let cache = &self.page_cache;
        let offset = span.offset;
        let len = span.len as usize;
        let cached = match tier {
            _ if span.len > QUICK_BYTES_MAX => None,
            ReadTier::PageCache => cache.read(clock::now(), file, offset, len),
            ReadTier::Disk if cache.should_try_first() => cache.try_read(clock::now(), file, offset, len),
            _ => None,
        };
        match (cached, tier) {
            (Some(bytes), _) => Ok(bytes),
            (None, ReadTier::Disk) => read_at(file, span),
            (None, _) => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

/// Asks the kernel to start reading this range of the file.
pub(super) fn read_ahead(file: &File, span: FileSpan) {
    file.advise(Advice::WillNeed { offset: span.offset, len: span.len });
}
