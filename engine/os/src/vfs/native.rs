//! [`Native`]: the file layer's implementation on the operating system's files.

#![allow(clippy::disallowed_methods, reason = "this is the file layer")]

use super::{Advice, Create, FileSystem, OpenFile, OpenOptions, Stat};
use crate::sys;
use floe_raft::Nanos;
use rustix::fs::{self as raw, AtFlags, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::{Errno, ReadWriteFlags, preadv2, retry_on_intr};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, TryLockError};
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// Opens a directory only as the starting point of other paths.
const ANCHOR: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// A directory of the operating system.
pub struct Native(OwnedFd);

impl Native {
    /// Opens an existing directory.
    pub fn open(dir: &Path) -> io::Result<Self> {
        Ok(Self(raw::open(dir, ANCHOR, Mode::empty())?))
    }

    /// Opens a directory, after durably creating it and its ancestors if necessary.
    pub fn create(dir: &Path) -> io::Result<Self> {
        let missing =
            dir.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.exists()).count();
        fs::create_dir_all(dir)?;
        // An existing directory may have just been created, by an operator or by a process that was then killed.
        let mut parent = dir.to_owned();
        for _ in 0..missing.max(1) {
            parent.push("..");
            match File::open(&parent).and_then(|parent| parent.sync_all()) {
                // A user may be allowed to create entries in a directory without being allowed to read it.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                // The parent of a mount point may be on a file system that is read-only or has no syncs.
                Err(_) if missing == 0 => {}
                synced => synced?,
            }
        }
        Self::open(dir)
    }
}

impl FileSystem for Native {
    fn open(&self, path: &Path, options: OpenOptions) -> io::Result<Box<dyn OpenFile>> {
        let mut flags = match options.create {
            Create::No => OFlags::CLOEXEC,
            Create::IfMissing => OFlags::CLOEXEC | OFlags::CREATE,
            Create::Empty => OFlags::CLOEXEC | OFlags::CREATE | OFlags::TRUNC,
            Create::New => OFlags::CLOEXEC | OFlags::CREATE | OFlags::EXCL,
        };
        flags.set(OFlags::RDWR, options.write);
        flags.set(OFlags::DIRECT, options.is_direct);
        flags.set(OFlags::NOFOLLOW, !options.follows_link);
        if options.syncs_writes {
            // Rustix defines `DSYNC` as `O_SYNC`, which also waits for the modification time.
            flags |= OFlags::from_bits_retain(libc::O_DSYNC as u32);
        }
        let opened = retry_on_intr(|| {
            if options.is_cached_only {
                raw::openat2(&self.0, path, flags, Mode::empty(), ResolveFlags::CACHED)
            } else {
                raw::openat(&self.0, path, flags, Mode::from_raw_mode(0o666))
            }
        });
        Ok(Box::new(NativeFile(opened?.into())))
    }

    fn birth_time(&self, path: &Path) -> Option<Nanos> {
        let wanted = raw::StatxFlags::BTIME;
        let found = raw::statx(&self.0, path, AtFlags::empty(), wanted).ok()?;
        let seconds =
            Nanos::try_from(found.stx_btime.tv_sec).ok().filter(|_| found.stx_mask & wanted.bits() != 0)?;
        seconds.checked_mul(1_000_000_000)?.checked_add(found.stx_btime.tv_nsec.into())
    }

    fn stat(&self, path: &Path, follows_link: bool) -> io::Result<Stat> {
        let flags = if follows_link { AtFlags::empty() } else { AtFlags::SYMLINK_NOFOLLOW };
        Ok(convert(&raw::statat(&self.0, path, flags)?))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        let dir = raw::openat(&self.0, dir, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let mut names = Vec::new();
        for entry in raw::Dir::new(dir)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." {
                names.push(name.to_owned());
            }
        }
        Ok(names)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        Ok(raw::mkdirat(&self.0, path, Mode::from_raw_mode(0o777))?)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        Ok(raw::unlinkat(&self.0, path, AtFlags::REMOVEDIR)?)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        Ok(raw::unlinkat(&self.0, path, AtFlags::empty())?)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        Ok(raw::renameat(&self.0, from, &self.0, to)?)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        Ok(raw::linkat(&self.0, from, &self.0, to, AtFlags::empty())?)
    }

    fn disk_bytes(&self, path: &Path) -> io::Result<(u64, u64)> {
        // Open the path only if it is on another disk, because the process may be out of descriptors.
        let is_on_same_disk = self.stat(path, true)?.device == convert(&raw::fstat(&self.0)?).device;
        let found = if is_on_same_disk {
            raw::fstatvfs(&self.0)?
        } else {
            raw::fstatvfs(raw::openat(&self.0, path, ANCHOR, Mode::empty())?)?
        };
        Ok((found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize))
    }
}

#[allow(clippy::unnecessary_cast, reason = "the types of the fields depend on the architecture")]
fn convert(stat: &raw::Stat) -> Stat {
    Stat {
        len: stat.st_size as u64,
        is_dir: FileType::from_raw_mode(stat.st_mode).is_dir(),
        device: stat.st_dev as u64,
        inode: stat.st_ino as u64,
        links: stat.st_nlink as u64,
        owner: (stat.st_uid, stat.st_gid),
        modified: (stat.st_mtime as i64, stat.st_mtime_nsec as u32),
    }
}

struct NativeFile(File);

impl OpenFile for NativeFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.0.write_at(bytes, offset)
    }

    fn sync_all(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn stat(&self) -> io::Result<Stat> {
        Ok(convert(&raw::fstat(&self.0)?))
    }

    fn set_modified(&self, time: Nanos) -> io::Result<()> {
        self.0.set_modified(UNIX_EPOCH + Duration::from_nanos(time))
    }

    fn try_lock(&self, is_shared: bool) -> Result<(), TryLockError> {
        if is_shared { self.0.try_lock_shared() } else { self.0.try_lock() }
    }

    fn unlock(&self) -> io::Result<()> {
        self.0.unlock()
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        Ok(raw::fallocate(&self.0, raw::FallocateFlags::empty(), 0, len)?)
    }

    fn write_back(&self, from: u64) -> io::Result<()> {
        sys::write_back(self.0.as_fd(), from as i64)
    }

    fn advise(&self, advice: Advice) {
        // These calls are only optimizations, so their errors are ignored.
        match advice {
            Advice::Random => {
                _ = raw::fadvise(&self.0, 0, None, raw::Advice::Random);
                // Updating the access time could block on the file system's journal.
                _ = raw::fcntl_setfl(&self.0, OFlags::NOATIME);
            }
            Advice::WillNeed { len: 0, .. } => {}
            Advice::WillNeed { offset, len } => {
                _ = raw::fadvise(&self.0, offset, NonZeroU64::new(len), raw::Advice::WillNeed);
            }
            Advice::Evict => _ = raw::fadvise(&self.0, 0, None, raw::Advice::DontNeed),
        }
    }

    fn is_cached(&self, offset: u64, len: u64) -> io::Result<bool> {
        sys::is_in_page_cache(&self.0, offset, len)
    }

    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        match preadv2(&self.0, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) {
            Err(Errno::OPNOTSUPP) => Err(io::ErrorKind::Unsupported.into()),
            read => Ok(read?),
        }
    }

    fn is_in_memory(&self) -> bool {
        raw::fstatfs(&self.0).is_ok_and(|found| found.f_type == libc::TMPFS_MAGIC)
    }

    fn is_only_opener(&self) -> bool {
        sys::is_only_opener(self.0.as_fd())
    }

    fn direct_io_alignment(&self) -> Option<u64> {
        let wanted = raw::StatxFlags::DIOALIGN;
        let found = raw::statx(&self.0, "", AtFlags::EMPTY_PATH, wanted).ok()?;
        (found.stx_mask & wanted.bits() != 0).then_some(found.stx_dio_offset_align.into())
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.0.as_fd())
    }
}
