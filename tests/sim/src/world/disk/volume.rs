//! [`Volume`]: a node's whole data directory as a file system, on which the product's code makes its system calls.
//!
//! The boot record, the WAL and the snapshots are in the [`Disk`] itself, where the checkers and the faults know each
//! sector. All other files are in its [`StoreFiles`](crate::world::store::StoreFiles). A file system cannot borrow the
//! disk, so the disk moves into a shared [`DiskSlot`] while the product's code runs.

use super::{Content, DirChange, Disk, DiskPath, DiskProfile, Inode, parent};
use crate::world::content::{SECTOR, SECTOR_U64};
use floe_checker::random::Random;
use floe_directory::calls::DiskExecutor;
use floe_os::vfs::{Create, DataPath, FileSystem, OpenFile, OpenOptions, Stat};
use floe_raft::Nanos;
use std::ffi::OsString;
use std::fs::TryLockError;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

const ENOENT: i32 = 2;
/// The names in the top directory that the cores' disk calls create.
const NAMES_OF_CORES: [&str; 6] =
    ["node.floe", "node.floe.new", "progress.floe", "progress.floe.new", "wal", "dump"];

/// Holds a disk while it is lent.
#[derive(Clone, Default)]
struct DiskSlot(Arc<Mutex<Option<Disk>>>);

impl DiskSlot {
    fn replace(&self, disk: Option<Disk>) -> Option<Disk> {
        std::mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), disk)
    }

    fn call<T>(&self, call: impl FnOnce(&mut Disk) -> io::Result<T>) -> io::Result<T> {
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        call(slot.as_mut().expect("only disk calls and starts use the files of the cores"))
    }

    fn is_filled(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }
}

/// One process's access to a disk.
#[derive(Clone)]
pub(super) struct Mounted {
    slot: DiskSlot,
    root: DataPath,
    executor: Arc<DiskExecutor>,
}

impl Mounted {
    fn new(others: Option<Arc<dyn FileSystem>>) -> Self {
        let slot = DiskSlot::default();
        let root = DataPath::root_on(Arc::new(Volume { cores: slot.clone(), others }), Path::new("data"));
        Self { slot, executor: Arc::new(DiskExecutor::new(&root)), root }
    }
}

impl std::fmt::Debug for Mounted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.root.fmt(f)
    }
}

impl Disk {
    /// Gives a new process access to the files of its store and its start too, and returns its data directory.
    pub(crate) fn mount(&mut self, mut random: Random, has_faults: bool) -> DataPath {
        let percents: &[u64] = if self.profile.nearly_full { &[30] } else { &[0, 0, 0, 30] };
        self.no_room_percent = if has_faults { *random.pick(percents) } else { 0 };
        self.has_direct_io = random.percent(80);
        self.mounted.insert(Mounted::new(Some(self.store_files.mount(random)))).root.clone()
    }

    /// Runs the product's code on the data directory.
    pub(crate) fn with_data_directory<T>(&mut self, work: impl FnOnce(&DataPath, &DiskExecutor) -> T) -> T {
        let Mounted { slot, root, executor } = self.mounted.get_or_insert_with(|| Mounted::new(None)).clone();
        let placeholder = Self::new(Random::new(0), DiskProfile::default());
        slot.replace(Some(std::mem::replace(self, placeholder)));
        let result = work(&root, &executor);
        *self = slot.replace(None).expect("the slot was filled above");
        result
    }

    fn stat(&self, path: &str) -> io::Result<Stat> {
        match self.names.get(path) {
            Some(&inode) => Ok(Stat { inode, len: self.files[&inode].live.len, links: 1, ..Stat::default() }),
            None => self.existing_dir(path).map(|()| Stat { is_dir: true, links: 1, ..Stat::default() }),
        }
    }

    fn existing_dir(&self, dir: &str) -> io::Result<()> {
        self.dirs.contains(dir).ok_or_else(not_found)
    }

    fn existing_file(&self, path: &str) -> io::Result<Inode> {
        self.names.get(path).copied().ok_or_else(not_found)
    }

    /// Writes into the page cache.
    fn write_buffered(&mut self, inode: Inode, offset: u64, bytes: &[u8]) {
        let file = self.files.get_mut(&inode).expect("no file is removed during a call that writes it");
        let extends_with_zeros = offset >= file.live.len && bytes.iter().fold(0, |all, byte| all | byte) == 0;
        file.live.len = file.live.len.max(offset + bytes.len() as u64);
        let mut rest = if extends_with_zeros { &[] } else { bytes };
        let mut start = (offset % SECTOR_U64) as usize;
        for sector in offset / SECTOR_U64.. {
            let Some(part) = rest.split_off(..rest.len().min(SECTOR - start)).filter(|part| !part.is_empty())
            else {
                break;
            };
            let mut whole = file.live.sector(sector).map_or([0; SECTOR], |bytes| **bytes);
            whole[start..][..part.len()].copy_from_slice(part);
            file.live.set(sector, &whole);
            file.unsynced.insert(sector);
            start = 0;
        }
    }
}

struct Volume {
    cores: DiskSlot,
    /// Exists only for a process that has the real store.
    others: Option<Arc<dyn FileSystem>>,
}

impl Volume {
    /// Returns the file system that has a path, unless the path is in the disk itself.
    fn other(&self, path: &Path) -> Option<&dyn FileSystem> {
        let is_of_cores = is_top(path) || NAMES_OF_CORES.iter().any(|name| path.starts_with(name));
        if is_of_cores { None } else { self.others.as_deref() }
    }

    /// Returns the other file system if the path is the top directory, which both share.
    fn other_top(&self, path: &Path) -> Option<&dyn FileSystem> {
        if is_top(path) { self.others.as_deref() } else { None }
    }
}

impl FileSystem for Volume {
    fn open(&self, path: &Path, options: OpenOptions) -> io::Result<Box<dyn OpenFile>> {
        // The disk's own half of the top directory is only available while the disk is in its slot.
        let shared_top = self.other_top(path);
        let only_half = if shared_top.is_some() && !self.cores.is_filled() { shared_top } else { None };
        if let Some(other) = self.other(path).or(only_half) {
            return other.open(path, options);
        }
        let other_top = self.other_top(path).map(|other| other.open(path, options)).transpose()?;
        let path = name_of(path);
        let target = self.cores.call(|disk| match options.create {
            _ if disk.dirs.contains(&path) => Ok(HandleTarget::Directory(path, other_top)),
            Create::No => disk.existing_file(&path).map(HandleTarget::File),
            Create::Empty => {
                disk.existing_dir(parent(&path))?;
                Ok(HandleTarget::File(disk.replace(&path, Content::default())))
            }
            Create::IfMissing | Create::New => Err(ErrorKind::Unsupported.into()),
        })?;
        Ok(Box::new(OpenHandle { disk: self.cores.clone(), target }))
    }

    fn stat(&self, path: &Path, follows_link: bool) -> io::Result<Stat> {
        match self.other(path).or(self.other_top(path)) {
            Some(other) => other.stat(path, follows_link),
            None => self.cores.call(|disk| disk.stat(&name_of(path))),
        }
    }

    fn birth_time(&self, path: &Path) -> Option<Nanos> {
        self.cores.call(|disk| Ok(disk.files[&disk.existing_file(&name_of(path))?].born_at)).ok()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        if let Some(other) = self.other(dir) {
            return other.list(dir);
        }
        let mut names = self.other_top(dir).map_or(Ok(Vec::new()), |other| other.list(dir))?;
        let dir = name_of(dir);
        self.cores.call(|disk| {
            disk.existing_dir(&dir)?;
            let paths = disk.names.keys().chain(&disk.dirs).filter(|path| parent(path) == &*dir);
            names.extend(paths.filter_map(|path| Path::new(&**path).file_name()).map(OsString::from));
            Ok(names)
        })
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        if let Some(other) = self.other(path) {
            return other.create_dir(path);
        }
        let path = name_of(path);
        self.cores.call(|disk| {
            disk.existing_dir(parent(&path))?;
            if !disk.dirs.insert(path.clone()) {
                return Err(ErrorKind::AlreadyExists.into());
            }
            disk.unsynced_dirs.insert(path);
            Ok(())
        })
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.other(path).ok_or(ErrorKind::Unsupported)?.remove_dir(path)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        if let Some(other) = self.other(path) {
            return other.remove_file(path);
        }
        let path = name_of(path);
        self.cores.call(|disk| disk.existing_file(&path).map(|_| disk.change(DirChange::Unlink { path })))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if let Some(other) = self.other(from) {
            return other.rename(from, to);
        }
        let [from, to] = [from, to].map(name_of);
        self.cores.call(|disk| {
            let inode = disk.existing_file(&from)?;
            disk.existing_dir(parent(&to)).map(|()| disk.change(DirChange::Rename { from, to, inode }))
        })
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.other(from).ok_or(ErrorKind::Unsupported)?.hard_link(from, to)
    }

    fn disk_bytes(&self, path: &Path) -> io::Result<(u64, u64)> {
        self.others.as_ref().ok_or(ErrorKind::Unsupported)?.disk_bytes(path)
    }
}

/// An open file or directory of the disk itself. It is closed before the disk is returned.
struct OpenHandle {
    disk: DiskSlot,
    target: HandleTarget,
}

enum HandleTarget {
    File(Inode),
    /// The top directory comes with the other file system's half of it.
    Directory(DiskPath, Option<Box<dyn OpenFile>>),
}

impl OpenHandle {
    fn call<T>(&self, call: impl FnOnce(&mut Disk, Inode) -> T) -> io::Result<T> {
        let HandleTarget::File(inode) = self.target else { return Err(ErrorKind::IsADirectory.into()) };
        self.disk.call(|disk| Ok(call(disk, inode)))
    }
}

impl OpenFile for OpenHandle {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.call(|disk, inode| disk.files[&inode].live.read_into(offset, buffer))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.call(|disk, inode| disk.write_buffered(inode, offset, bytes)).map(|()| bytes.len())
    }

    fn sync_all(&self) -> io::Result<()> {
        let HandleTarget::Directory(dir, other_top) = &self.target else {
            return self.call(|disk, inode| {
                if let Some(file) = disk.files.get_mut(&inode) {
                    file.sync();
                }
            });
        };
        if let Some(other) = other_top {
            other.sync_all()?;
        }
        self.disk.call(|disk| {
            disk.sync_dir(dir, disk.changes_before_call);
            Ok(())
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync_all()
    }

    fn stat(&self) -> io::Result<Stat> {
        self.call(|disk, inode| Stat { inode, len: disk.files[&inode].live.len, links: 1, ..Stat::default() })
    }

    // No disk call needs the other methods.

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn set_modified(&self, _: Nanos) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn try_lock(&self, _: bool) -> Result<(), TryLockError> {
        Err(TryLockError::Error(ErrorKind::Unsupported.into()))
    }

    fn unlock(&self) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }
}

fn is_top(path: &Path) -> bool {
    path == Path::new(".")
}

fn name_of(path: &Path) -> DiskPath {
    if is_top(path) { "".into() } else { path.to_string_lossy().into() }
}

fn not_found() -> io::Error {
    io::Error::from_raw_os_error(ENOENT)
}
