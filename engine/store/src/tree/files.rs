//! The files of a node's tables: they are opened, read and removed here.
//!
//! A read that must not wait ([`Reach::Memory`]) still takes what the page cache has (`page_cache.rs`). It opens a file
//! only if the kernel knows its name (`RESOLVE_CACHED`).
//!
//! The kernel is told not to read ahead, because a get needs one block. A scan asks for more by itself.

use super::Tables;
use super::page_cache::PageCache;
use arc_swap::ArcSwap;
use floe_os::clock;
use floe_os::pool::{Pool, Priority};
use lsm_tree::table::{Block, BlockHandle};
use lsm_tree::{CompressionType, DescriptorTable, GlobalTableId};
use parking_lot::{Mutex, RwLock};
use rustix::fs::{Advice, CWD, Mode, OFlags, ResolveFlags, fadvise, openat2};
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

/// A longer block takes longer to copy and check than to hand to a reader.
const QUICK_BYTES_MAX: u32 = 256 << 10;

/// How far a read may go for a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// To the block cache and the page cache. The read fails where it would have to wait.
    Memory,
    /// To the disk.
    Disk,
}

/// What the trees of a node share of their tables' files.
pub(crate) struct Files {
    pub(super) open: Arc<DescriptorTable>,
    /// Removes tables that a merge has replaced. A long file takes tens of milliseconds.
    pub(crate) remover: Arc<Pool>,
    page_cache: PageCache,
    /// What each tree has published.
    trees: Mutex<Vec<Weak<ArcSwap<Tables>>>>,
    /// How many trees were found damaged.
    pub(crate) damage_count: AtomicU64,
    /// The node has stopped, and the directory may be another's by now.
    is_closed: RwLock<bool>,
}

impl Files {
    pub(super) fn new(open_max: usize) -> Arc<Self> {
        Arc::new(Self {
            open: Arc::new(DescriptorTable::new(open_max)),
            remover: Pool::new("floe-remove", 1, Priority::Normal),
            page_cache: PageCache::default(),
            trees: Mutex::default(),
            damage_count: AtomicU64::new(0),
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
    pub(super) fn trees(&self) -> Vec<Arc<Tables>> {
        self.published().iter().filter_map(Weak::upgrade).map(|tree| tree.load_full()).collect()
    }

    /// From now on no file is opened or removed.
    pub(crate) fn close(&self) {
        *self.is_closed.write() = true;
    }

    /// Removes a table that a merge has replaced. The clean-up after a failed change may have come first.
    pub(super) fn remove(&self, path: &Path) {
        let is_closed = self.is_closed.read();
        if !*is_closed
            && let Err(error) = std::fs::remove_file(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "a replaced table stays until the next start");
        }
    }

    /// A table's file, which stays open for the next read.
    pub(super) fn get(&self, table: GlobalTableId, path: &Path, reach: Reach) -> io::Result<Arc<File>> {
        if let Some(file) = self.open.access_for_table(&table) {
            return Ok(file);
        }
        let is_closed = self.is_closed.read();
        if *is_closed {
            return Err(io::Error::other("the node has shut down"));
        }
        let file = Arc::new(match reach {
            Reach::Disk => File::open(path)?,
            Reach::Memory => {
                openat2(CWD, path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::CACHED)?
                    .into()
            }
        });
        // Both only save work. A new access time would have to wait for the file system's journal.
        let _ = fadvise(&file, 0, None, Advice::Random);
        let _ = rustix::fs::fcntl_setfl(&file, OFlags::NOATIME);
        self.open.insert_for_table(table, file.clone());
        Ok(file)
    }

    /// Reads a block, and checks its checksum.
    pub(super) fn read(
        &self,
        file: &File,
        place: BlockHandle,
        compression: CompressionType,
        reach: Reach,
    ) -> lsm_tree::Result<Block> {
        let (cache, offset, len) = (&self.page_cache, *place.offset(), place.size() as usize);
        let cached = match reach {
            _ if place.size() > QUICK_BYTES_MAX => None,
            Reach::Memory => cache.read(clock::now(), file, offset, len),
            Reach::Disk if cache.wants_tries() => cache.try_read(clock::now(), file, offset, len),
            Reach::Disk => None,
        };
        match (cached, reach) {
            (Some(bytes), _) => Block::from_reader(&mut &bytes[..], compression),
            (None, Reach::Memory) => Err(io::Error::from(io::ErrorKind::WouldBlock).into()),
            (None, Reach::Disk) => Block::from_file(file, place, compression),
        }
    }
}

/// Has the kernel begin to read these bytes of a file.
pub(super) fn read_ahead(file: &File, bytes: &Range<u64>) {
    if let Some(len) = NonZeroU64::new(bytes.end - bytes.start) {
        // Without it the scan is only slower.
        let _ = fadvise(file, bytes.start, Some(len), Advice::WillNeed);
    }
}
