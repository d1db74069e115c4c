//! The files of a node's tables: they are opened, read and removed here.
//!
//! A read that must not wait ([`Reach::Memory`]) still takes what the page cache has (`page_cache.rs`). It opens a file
//! only if the kernel knows its name (`RESOLVE_CACHED`).
//!
//! The kernel is told not to read ahead, because a get needs one block. A scan asks for more by itself.

use super::Tables;
use super::cache::Cache;
use super::io_faults::IoFaults;
use super::page_cache::PageCache;
use super::table::Table;
use crate::LsmSettings;
use crate::format::Place;
use arc_swap::ArcSwap;
use floe_os::clock;
use floe_os::pool::Pool;
use parking_lot::{Mutex, RwLock};
use quick_cache::UnitWeighter;
use rustc_hash::FxBuildHasher;
use rustix::buffer::spare_capacity;
use rustix::fs::{Advice, CWD, Mode, OFlags, ResolveFlags, fadvise, openat2};
use rustix::io::{pread, retry_on_intr};
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

/// A longer block takes longer to copy and check than to hand to a reader.
pub(super) const QUICK_BYTES_MAX: u64 = 256 << 10;

pub(crate) fn read_at(file: &File, place: Place) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(place.len as usize);
    while let done = bytes.len() as u64
        && done < place.len
    {
        if retry_on_intr(|| pread(file, spare_capacity(&mut bytes), place.offset + done))? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    bytes.truncate(place.len as usize);
    Ok(bytes)
}

/// How far a read may go for a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// To the block cache, without a system call.
    Cache,
    /// To the block cache and the page cache. The read fails where it would have to wait.
    Memory,
    /// To the disk.
    Disk,
}

/// What the trees of a node share of their tables' files.
pub(crate) struct Files {
    pub(crate) cache: Cache,
    /// By their tables' ids.
    open: quick_cache::sync::Cache<u64, Arc<File>, UnitWeighter, FxBuildHasher>,
    /// The id of the next table or extent.
    pub(super) next_id: AtomicU64,
    /// Removes tables that a merge has replaced. A long file takes tens of milliseconds.
    pub(crate) remover: Arc<Pool>,
    page_cache: PageCache,
    /// What each tree has published.
    trees: Mutex<Vec<Weak<ArcSwap<Tables>>>>,
    /// Rises when a tree is found corrupt, and when its I/O errors begin or end.
    pub(crate) damage_count: AtomicU64,
    pub(super) io_faults: IoFaults,
    /// The node has stopped, and the directory may be another's by now.
    is_closed: RwLock<bool>,
}

impl Files {
    pub(super) fn new(settings: &LsmSettings) -> Arc<Self> {
        let open_max = settings.open_files_max;
        Arc::new(Self {
            cache: Cache::new(settings.cache_bytes),
            open: quick_cache::sync::Cache::with(
                open_max.min(1 << 16),
                open_max as u64,
                UnitWeighter,
                FxBuildHasher,
                <_>::default(),
            ),
            next_id: AtomicU64::new(0),
            remover: Pool::new("floe-remove", 1),
            page_cache: PageCache::default(),
            trees: Mutex::default(),
            damage_count: AtomicU64::new(0),
            io_faults: IoFaults::default(),
            is_closed: RwLock::new(false),
        })
    }

    pub(super) fn add_tree(&self, tables: &Arc<ArcSwap<Tables>>) {
        self.trees.lock().push(Arc::downgrade(tables));
    }

    /// Where each open tree publishes its tables.
    pub(super) fn published(&self) -> Vec<Weak<ArcSwap<Tables>>> {
        let mut trees = self.trees.lock();
        trees.retain(|tree| tree.strong_count() > 0);
        trees.clone()
    }

    /// The newest tables of each open tree.
    pub(crate) fn trees(&self) -> Vec<Arc<Tables>> {
        self.published().iter().filter_map(Weak::upgrade).map(|tree| tree.load_full()).collect()
    }

    /// From now on no file is opened or removed.
    pub(crate) fn close(&self) {
        *self.is_closed.write() = true;
    }

    /// Removes a file, if it is there and the node still runs.
    pub(super) fn remove(&self, path: &Path) -> io::Result<()> {
        let is_closed = self.is_closed.read();
        match (!*is_closed).then(|| std::fs::remove_file(path)) {
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Closes a table's file.
    pub(super) fn forget(&self, table: &Table) {
        self.open.remove(&table.id);
    }

    /// A table's file, which stays open for the next read.
    pub(super) fn get(&self, table: &Table, reach: Reach) -> io::Result<Arc<File>> {
        if reach == Reach::Cache {
            return Err(io::ErrorKind::WouldBlock.into());
        } else if let Some(file) = self.open.get(&table.id) {
            return Ok(file);
        }
        let is_closed = self.is_closed.read();
        if *is_closed {
            return Err(io::Error::other("the node has shut down"));
        }
        let file = Arc::new(match reach {
            Reach::Disk => File::open(table.path())?,
            _ => openat2(
                CWD,
                table.path(),
                OFlags::RDONLY | OFlags::CLOEXEC,
                Mode::empty(),
                ResolveFlags::CACHED,
            )?
            .into(),
        });
        // Both only save work. A new access time would have to wait for the file system's journal.
        let _ = fadvise(&file, 0, None, Advice::Random);
        let _ = rustix::fs::fcntl_setfl(&file, OFlags::NOATIME);
        self.open.insert(table.id, file.clone());
        Ok(file)
    }

    pub(super) fn read(&self, file: &File, place: Place, reach: Reach) -> io::Result<Vec<u8>> {
        let (cache, offset, len) = (&self.page_cache, place.offset, place.len as usize);
        let cached = match reach {
            _ if place.len > QUICK_BYTES_MAX => None,
            Reach::Memory => cache.read(clock::now(), file, offset, len),
            Reach::Disk if cache.wants_tries() => cache.try_read(clock::now(), file, offset, len),
            _ => None,
        };
        match (cached, reach) {
            (Some(bytes), _) => Ok(bytes),
            (None, Reach::Disk) => read_at(file, place),
            (None, _) => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

/// Has the kernel begin to read these bytes of a file.
pub(super) fn read_ahead(file: &File, place: Place) {
    if let Some(len) = NonZeroU64::new(place.len) {
        // Without it the scan is only slower.
        let _ = fadvise(file, place.offset, Some(len), Advice::WillNeed);
    }
}
