//! The files of a node's tables: they are opened, read and removed here.
//!
//! A read that must not wait ([`Reach::Memory`]) still takes what the page cache has. It opens a file only if the
//! kernel knows its name (`RESOLVE_CACHED`), and reads with `RWF_NOWAIT`. That costs as much as a plain read.
//!
//! On newer kernels such a read starts the disk when it fails. That takes five times as long as asking, and it waits if
//! the disk's queue is full. So a thread first asks whether the pages are there (`cachestat`). Asking makes a hit half
//! as expensive again, so a thread leaves it out during a streak of hits in quick succession.
//!
//! Some file systems refuse `RWF_NOWAIT`. tmpfs has no disk, and is read plainly. On the others, whatever the block
//! cache lacks counts as a miss. So it does where the kernel can't be asked.
//!
//! The kernel is told not to read ahead, because a get needs one block. A scan asks for more by itself.

use crate::clock;
use crate::pool::{Pool, Priority};
use crate::sys;
use floe_raft::Nanos;
use lsm_tree::table::{Block, BlockHandle};
use lsm_tree::{CompressionType, DescriptorTable, GlobalTableId};
use rustix::fs::{Advice, CWD, Mode, OFlags, ResolveFlags, fadvise, fstatfs, openat2};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use std::cell::Cell;
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A longer block takes longer to copy and check than to hand to a reader.
const QUICK_BYTES_MAX: u32 = 256 << 10;
/// After this many hits in a row, a thread expects the next read to hit as well.
const STREAK_MIN: u32 = 1024;
/// A read that comes later than this after the last one asks first, even during a streak.
const QUICK_SUCCESSION_NS: Nanos = 500_000;

thread_local! {
    /// This thread's hits of the page cache in a row, and the time of the last one.
    static STREAK: Cell<(u32, Nanos)> = const { Cell::new((0, 0)) };
}

/// How far a read may go for a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Reach {
    /// To the block cache and the page cache. The read fails where it would have to wait.
    Memory,
    /// To the disk.
    Disk,
}

/// What the trees of a node share of their tables' files.
pub(in crate::store) struct Files {
    pub(super) open: Arc<DescriptorTable>,
    /// Lets go of tables that a merge has replaced. Removing a long file takes tens of milliseconds.
    pub(in crate::store) remover: Arc<Pool>,
    is_on_tmpfs: AtomicBool,
}

fn would_wait() -> io::Error {
    io::ErrorKind::WouldBlock.into()
}

impl Files {
    pub(super) fn new(open_max: usize) -> Arc<Self> {
        Arc::new(Self {
            open: Arc::new(DescriptorTable::new(open_max)),
            remover: Pool::new("floe-remove", 1, Priority::Normal),
            is_on_tmpfs: AtomicBool::new(false),
        })
    }

    /// A table's file, which stays open for the next read.
    pub(super) fn get(&self, table: GlobalTableId, path: &Path, reach: Reach) -> io::Result<Arc<File>> {
        if let Some(file) = self.open.access_for_table(&table) {
            return Ok(file);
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
        if reach == Reach::Memory && place.size() > QUICK_BYTES_MAX {
            return Err(would_wait().into());
        }
        if reach == Reach::Disk || self.is_on_tmpfs.load(Ordering::Relaxed) {
            return Block::from_file(file, place, compression);
        }
        match read_cached(file, *place.offset(), place.size() as usize) {
            Ok(bytes) => Block::from_reader(&mut &bytes[..], compression),
            Err(Errno::OPNOTSUPP) if fstatfs(file).is_ok_and(|it| it.f_type == libc::TMPFS_MAGIC) => {
                self.is_on_tmpfs.store(true, Ordering::Relaxed);
                Block::from_file(file, place, compression)
            }
            Err(_) => Err(would_wait().into()),
        }
    }
}

/// Bytes of a file, if the page cache has all of them.
fn read_cached(file: &File, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
    let (now, (hits, last_hit)) = (clock::now(), STREAK.take());
    let is_expected = hits >= STREAK_MIN && now.saturating_sub(last_hit) < QUICK_SUCCESSION_NS;
    if !is_expected && !sys::is_in_page_cache(file, offset, len as u64).is_ok_and(|is_in| is_in) {
        return Err(Errno::AGAIN);
    }
    let mut bytes = vec![0; len];
    if preadv2(file, &mut [IoSliceMut::new(&mut bytes)], offset, ReadWriteFlags::NOWAIT)? < len {
        return Err(Errno::AGAIN);
    }
    STREAK.set((hits.saturating_add(1), now));
    Ok(bytes)
}

/// Has the kernel begin to read these bytes of a file.
pub(super) fn read_ahead(file: &File, bytes: &Range<u64>) {
    if let Some(len) = NonZeroU64::new(bytes.end - bytes.start) {
        // Without it the scan is only slower.
        let _ = fadvise(file, bytes.start, Some(len), Advice::WillNeed);
    }
}
