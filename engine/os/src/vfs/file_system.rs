//! What an implementation of the file layer provides. Each method corresponds to one system call, so that a substitute
//! can fail or stop between any two of them. Anything that takes several calls is built on top, in `vfs.rs`.

use floe_raft::Nanos;
use std::ffi::OsString;
use std::fs::TryLockError;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;

/// One directory and everything below it. Paths are relative, and `.` is the directory itself.
pub trait FileSystem: Send + Sync {
    fn open(&self, path: &Path, options: OpenOptions) -> io::Result<Box<dyn OpenFile>>;
    fn stat(&self, path: &Path, follows_link: bool) -> io::Result<Stat>;
    /// Returns the names in a directory, in any order.
    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>>;
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Returns the bytes that are available to this user, and the total bytes. The total is 0 if it is unknown.
    fn disk_bytes(&self, path: &Path) -> io::Result<(u64, u64)>;

    /// Returns when a file was created, in nanoseconds since 1970, if that is known.
    fn birth_time(&self, _path: &Path) -> Option<Nanos> {
        None
    }
}

/// An open file or directory. The methods with a default only save time, so a substitute may leave them out.
pub trait OpenFile: Send + Sync {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;
    fn sync_all(&self) -> io::Result<()>;
    fn sync_data(&self) -> io::Result<()>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    fn stat(&self) -> io::Result<Stat>;
    /// Sets the modification time, in nanoseconds since 1970.
    fn set_modified(&self, time: Nanos) -> io::Result<()>;
    fn try_lock(&self, is_shared: bool) -> Result<(), TryLockError>;
    fn unlock(&self) -> io::Result<()>;

    /// Makes the file `len` bytes long, and allocates disk space for them. New bytes read as zeros.
    fn reserve(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Waits for earlier writeback, and then starts to write back the dirty pages from offset `from` onward. This makes
    /// nothing durable.
    fn write_back(&self, _from: u64) -> io::Result<()> {
        Ok(())
    }

    fn advise(&self, _advice: Advice) {}

    /// Whether all these bytes are in the page cache. This starts no read.
    fn is_cached(&self, _offset: u64, _len: u64) -> io::Result<bool> {
        Ok(false)
    }

    /// Reads what is in the page cache, without waiting for the disk. Fails with `Unsupported` if the file system
    /// cannot do that.
    fn read_cached(&self, _buffer: &mut [u8], _offset: u64) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }

    /// Whether the file is on tmpfs, where no read waits for a disk.
    fn is_in_memory(&self) -> bool {
        false
    }

    /// Whether the file is certainly not open anywhere else, in any process.
    fn is_only_opener(&self) -> bool {
        false
    }

    /// The multiple that the offsets and lengths of direct I/O must be, if it is known.
    fn direct_io_alignment(&self) -> Option<u64> {
        None
    }

    /// The kernel's descriptor, through which io_uring writes the WAL. Without one, the WAL uses buffered writes.
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

/// Whether opening a file creates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Create {
    No,
    IfMissing,
    /// An existing file is truncated.
    Empty,
    /// An existing file is an error.
    New,
}

/// How to open a file. Every open file can be read.
#[derive(Clone, Copy, Debug)]
pub struct OpenOptions {
    pub write: bool,
    pub create: Create,
    /// Bypass the page cache (`O_DIRECT`).
    pub is_direct: bool,
    /// Make each write durable before it returns (`O_DSYNC`).
    pub syncs_writes: bool,
    pub follows_link: bool,
    /// Fail unless the path can be resolved without waiting for the disk (`RESOLVE_CACHED`).
    pub is_cached_only: bool,
}

impl OpenOptions {
    pub const READ: Self = Self {
        write: false,
        create: Create::No,
        is_direct: false,
        syncs_writes: false,
        follows_link: true,
        is_cached_only: false,
    };
    pub const WRITE: Self = Self { write: true, ..Self::READ };
    pub const WRITE_OR_CREATE: Self = Self { create: Create::IfMissing, ..Self::WRITE };
    pub const CREATE: Self = Self { create: Create::Empty, ..Self::WRITE };
    pub const CREATE_NEW: Self = Self { create: Create::New, ..Self::WRITE };
}

/// The attributes of a file or a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stat {
    pub len: u64,
    pub is_dir: bool,
    pub device: u64,
    pub inode: u64,
    /// The number of names that it has.
    pub links: u64,
    /// The ids of the user and the group that own it.
    pub owner: (u32, u32),
    /// The modification time, as seconds since 1970 and the remaining nanoseconds.
    pub modified: (i64, u32),
}

impl Stat {
    pub fn is_same_file(&self, other: &Self) -> bool {
        (self.device, self.inode) == (other.device, other.inode)
    }
}

/// A hint about how a file will be read.
#[derive(Clone, Copy, Debug)]
pub enum Advice {
    /// Many small reads will follow, which need neither readahead nor an access time.
    Random,
    /// These bytes will be read soon.
    WillNeed { offset: u64, len: u64 },
    /// The next read should see the disk, and not the page cache.
    Evict,
}
