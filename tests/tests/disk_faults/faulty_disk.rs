//! [`FaultyDisk`]: a real directory behind the file layer, whose calls a test can make fail or hang.

use floe_os::vfs::{Action, Create, FileKind, FileSystem, Native, OpenFile, OpenOptions, Stat};
use parking_lot::{Condvar, Mutex};
use std::ffi::OsString;
use std::fs::TryLockError;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Hang,
    Io,
    NoSpace,
    Quota,
    ReadOnly,
    NoDescriptors,
    Missing,
}

impl Fault {
    /// The error, or `None` for a hang.
    pub fn error(self) -> Option<io::Error> {
        Some(io::Error::from_raw_os_error(match self {
            Self::Hang => return None,
            Self::Io => libc::EIO,
            Self::NoSpace => libc::ENOSPC,
            Self::Quota => libc::EDQUOT,
            Self::ReadOnly => libc::EROFS,
            Self::NoDescriptors => libc::EMFILE,
            Self::Missing => libc::ENOENT,
        }))
    }

    /// Whether the kernel can return this fault for such a call.
    fn can_hit(self, action: Action) -> bool {
        use Action::{Create, Inspect, Open, Remove, Rename, Sync, Write};
        match self {
            Self::Hang | Self::Io => true,
            Self::NoSpace | Self::Quota => matches!(action, Create | Write),
            Self::ReadOnly => matches!(action, Create | Write | Sync | Rename | Remove),
            Self::NoDescriptors => matches!(action, Open | Create),
            Self::Missing => matches!(action, Open | Create | Rename | Inspect),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Wal,
    TableReads,
    Flushes,
    Snapshots,
    Metadata,
    /// Only the writes of compactions.
    Compactions,
    Everything,
}

impl Target {
    fn includes(self, path: &Path, action: Action) -> bool {
        let kind = FileKind::of(path);
        let is_read = matches!(action, Action::Open | Action::Read);
        match self {
            Self::Wal => kind == FileKind::Wal,
            Self::TableReads => kind == FileKind::Table && is_read,
            Self::Flushes => kind == FileKind::Table && !is_read && action != Action::Inspect,
            Self::Snapshots => kind == FileKind::Snapshot,
            Self::Metadata => kind == FileKind::Metadata && path != Path::new("."),
            Self::Compactions => {
                // Urgent compactions have threads of their own.
                !is_read && matches!(std::thread::current().name(), Some("floe-compact" | "floe-catch-up"))
            }
            Self::Everything => true,
        }
    }
}

/// The fault that is in effect.
#[derive(Default)]
pub struct Switch {
    fault: Mutex<Option<(Fault, Target)>>,
    changed: Condvar,
}

impl Switch {
    pub fn set(&self, fault: Option<(Fault, Target)>) {
        *self.fault.lock() = fault;
        self.changed.notify_all();
    }

    fn pass(&self, path: &Path, action: Action) -> io::Result<()> {
        let mut current = self.fault.lock();
        while let Some((fault, target)) = *current
            && fault.can_hit(action)
            && target.includes(path, action)
        {
            match fault.error() {
                Some(error) => return Err(error),
                None => self.changed.wait(&mut current),
            }
        }
        Ok(())
    }
}

pub struct FaultyDisk {
    pub inner: Native,
    pub switch: Arc<Switch>,
}

impl FileSystem for FaultyDisk {
    fn open(&self, path: &Path, options: OpenOptions) -> io::Result<Box<dyn OpenFile>> {
        if options.is_cached_only {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.switch.pass(path, if options.create == Create::No { Action::Open } else { Action::Create })?;
        let inner = self.inner.open(path, options)?;
        Ok(Box::new(FaultyFile { inner, path: path.into(), switch: self.switch.clone() }))
    }

    fn stat(&self, path: &Path, follows_link: bool) -> io::Result<Stat> {
        self.switch.pass(path, Action::Inspect).and_then(|()| self.inner.stat(path, follows_link))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        self.switch.pass(dir, Action::Inspect).and_then(|()| self.inner.list(dir))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.switch.pass(path, Action::Create).and_then(|()| self.inner.create_dir(path))
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.switch.pass(path, Action::Remove).and_then(|()| self.inner.remove_dir(path))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.switch.pass(path, Action::Remove).and_then(|()| self.inner.remove_file(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.switch.pass(from, Action::Rename).and_then(|()| self.inner.rename(from, to))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.switch.pass(to, Action::Create).and_then(|()| self.inner.hard_link(from, to))
    }

    fn disk_bytes(&self, path: &Path) -> io::Result<(u64, u64)> {
        self.inner.disk_bytes(path)
    }
}

/// It has no page cache, so that every read of an SSTable can meet the fault.
struct FaultyFile {
    inner: Box<dyn OpenFile>,
    path: Box<Path>,
    switch: Arc<Switch>,
}

impl FaultyFile {
    fn after(&self, action: Action) -> io::Result<&dyn OpenFile> {
        self.switch.pass(&self.path, action).map(|()| &*self.inner)
    }
}

impl OpenFile for FaultyFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.after(Action::Read)?.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.after(Action::Write)?.write_at(bytes, offset)
    }

    fn sync_all(&self) -> io::Result<()> {
        self.after(Action::Sync)?.sync_all()
    }

    fn sync_data(&self) -> io::Result<()> {
        self.after(Action::Sync)?.sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.after(Action::Write)?.set_len(len)
    }

    fn stat(&self) -> io::Result<Stat> {
        self.inner.stat()
    }

    fn set_modified(&self, time: u64) -> io::Result<()> {
        self.after(Action::Write)?.set_modified(time)
    }

    fn try_lock(&self, is_shared: bool) -> Result<(), TryLockError> {
        self.inner.try_lock(is_shared)
    }

    fn unlock(&self) -> io::Result<()> {
        self.inner.unlock()
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.inner.descriptor()
    }
}
