//! [`StoreFiles`]: the simulated implementation of the file layer, on which a node's store runs.
//!
//! Calls take no time, because the job that makes them has already waited for the disk's latency. They fail in three
//! ways:
//!
//! - While a job or a background task runs, each call may fail as the disk's [`DiskProfile`] says.
//! - Work that a crash interrupts gets a random number of changes, and all its later calls fail. This reaches every
//!   intermediate state of a flush or a compaction without real threads.
//! - All calls of a process that has ended fail, because its objects may be dropped after its successor has started.
//!
//! Other calls never fail, so the checkers can read a store's rows at any time.

use super::inodes::{Directory, File, Inode, InodeNumber, Inodes};
use crate::world::disk::{Crash, DiskProfile};
use floe_checker::random::Random;
use floe_os::vfs::{Create, FileSystem, OpenFile, OpenOptions, Stat};
use floe_raft::Nanos;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::TryLockError;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const EIO: i32 = 5;
const ENOSPC: i32 = 28;
const DISK_BYTES: u64 = 1 << 40;

/// What a call does, which decides how it can fail.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CallEffect {
    Reads,
    Changes,
    /// A change that needs free space.
    Grows,
}

/// The faults that calls currently meet.
#[derive(Debug, Default)]
struct Faults {
    error_ppm: u64,
    is_full: bool,
    /// All calls fail after this many more changes.
    changes_left: Option<u64>,
}

#[derive(Debug)]
pub(super) struct FileSystemState {
    pub(super) inodes: Inodes,
    /// Changes whenever a process starts or ends, which invalidates every earlier [`Mount`].
    process: u64,
    /// How often the running process has opened each inode.
    open: BTreeMap<InodeNumber, u64>,
    random: Random,
    faults: Faults,
    /// How many more changes the running process can make once it begins to die.
    changes_until_crash: u64,
    /// The share of reads that find their data in the page cache.
    cached_percent: u64,
    /// Unreferenced inodes are freed when there are this many inodes.
    collects_at: usize,
    errors: u64,
    removed_dirs: u64,
}

impl FileSystemState {
    fn new(inodes: Inodes, process: u64, mut random: Random) -> Self {
        let changes_max = *random.pick(&[4, 16, 64]);
        Self {
            inodes,
            process,
            open: BTreeMap::new(),
            faults: Faults::default(),
            changes_until_crash: random.below(changes_max),
            cached_percent: *random.pick(&[0, 50, 100]),
            collects_at: 0,
            errors: 0,
            removed_dirs: 0,
            random,
        }
    }

    /// Decides whether the next call fails.
    fn draw_fault(&mut self, effect: CallEffect) -> io::Result<()> {
        let Faults { error_ppm, is_full, changes_left } = &mut self.faults;
        let code = if *changes_left == Some(0) || *error_ppm > 0 && self.random.chance_ppm(*error_ppm) {
            EIO
        } else if *is_full && effect == CallEffect::Grows {
            ENOSPC
        } else {
            *changes_left = changes_left.map(|left| left - u64::from(effect != CallEffect::Reads));
            return Ok(());
        };
        self.errors += 1;
        Err(io::Error::from_raw_os_error(code))
    }

    fn create(&mut self, path: &Path, inode: Inode) -> io::Result<InodeNumber> {
        if self.inodes.count() >= self.collects_at {
            self.inodes.collect_garbage(self.open.keys().copied());
            self.collects_at = 2 * self.inodes.count() + 64;
        }
        self.inodes.create(path, inode)
    }

    fn stat(&mut self, inode: InodeNumber) -> Stat {
        let stat = Stat { inode, links: 1, ..Stat::default() };
        match self.inodes.get(inode) {
            Inode::File(file) => Stat { len: file.len() as u64, modified: (file.modified as i64, 0), ..stat },
            Inode::Directory(_) => Stat { is_dir: true, ..stat },
        }
    }
}

/// The part of a node's disk that holds all files except those of the cores. Clones share the files.
#[derive(Clone, Debug)]
pub struct StoreFiles(Arc<Mutex<FileSystemState>>);

impl Default for StoreFiles {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(FileSystemState::new(Inodes::default(), 0, Random::new(0)))))
    }
}

impl StoreFiles {
    pub(super) fn lock(&self) -> MutexGuard<'_, FileSystemState> {
        // A run that has panicked still closes its files while it unwinds.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the file system for a new process.
    pub(crate) fn mount(&self, random: Random) -> Arc<dyn FileSystem> {
        let mut state = self.lock();
        *state = FileSystemState::new(std::mem::take(&mut state.inodes), state.process + 1, random);
        Arc::new(Mount { files: self.clone(), process: state.process })
    }

    /// Ends the running process, if there is one.
    pub(crate) fn end(&self, crash: Crash) {
        let state = &mut *self.lock();
        state.process += 1;
        state.open.clear();
        if crash == Crash::Power {
            state.inodes.lose_power(&mut state.random);
        }
    }

    /// Makes calls fail as `profile` says, until [`StoreFiles::end_faults`].
    pub(crate) fn begin_faults(&self, profile: &DiskProfile) {
        self.lock().faults =
            Faults { error_ppm: profile.write_error_ppm, is_full: profile.full, changes_left: None };
    }

    /// Makes all calls fail after a random number of changes, until [`StoreFiles::end_faults`].
    pub(crate) fn fail_soon(&self) {
        let mut state = self.lock();
        state.faults.changes_left = Some(state.random.skewed(12));
    }

    /// Whether a call has failed since the faults began.
    pub(crate) fn has_failed(&self) -> bool {
        self.lock().errors > 0
    }

    /// Returns the number of calls that have failed since the faults began.
    pub(crate) fn end_faults(&self) -> u64 {
        let mut state = self.lock();
        state.faults = Faults::default();
        std::mem::take(&mut state.errors)
    }

    /// Runs work of a dying process. All such work shares one budget of changes.
    pub(crate) fn until_crash(&self, work: impl FnOnce()) {
        let changes_left = Some(self.lock().changes_until_crash);
        self.lock().faults = Faults { changes_left, ..Faults::default() };
        work();
        let mut state = self.lock();
        state.changes_until_crash = std::mem::take(&mut state.faults).changes_left.unwrap_or(0);
    }

    /// Returns the numbers of the existing trees.
    pub(crate) fn trees(&self) -> Vec<u64> {
        let names = self.lock().inodes.names_in(Path::new("store"));
        names.iter().flatten().filter_map(|name| name.to_str()?.strip_prefix('t')?.parse().ok()).collect()
    }

    /// Returns how many directories the last process has removed.
    pub(crate) fn removed_dirs(&self) -> u64 {
        self.lock().removed_dirs
    }

    /// Returns an independent copy.
    pub(crate) fn copy(&self) -> Self {
        let state = self.lock();
        Self(Arc::new(Mutex::new(FileSystemState::new(
            state.inodes.clone(),
            state.process,
            state.random.clone(),
        ))))
    }
}

/// One process's access to the files.
#[derive(Clone)]
struct Mount {
    files: StoreFiles,
    process: u64,
}

impl Mount {
    fn lock(&self) -> io::Result<MutexGuard<'_, FileSystemState>> {
        let state = self.files.lock();
        if state.process == self.process { Ok(state) } else { Err(io::Error::other("the process has ended")) }
    }

    fn call(&self, effect: CallEffect) -> io::Result<MutexGuard<'_, FileSystemState>> {
        let mut state = self.lock()?;
        state.draw_fault(effect).map(|()| state)
    }

    /// Fails unless the data is in the page cache, which is a matter of chance.
    fn call_cached(&self) -> io::Result<MutexGuard<'_, FileSystemState>> {
        let mut state = self.lock()?;
        let percent = state.cached_percent;
        if state.random.percent(percent) { Ok(state) } else { Err(ErrorKind::WouldBlock.into()) }
    }
}

impl FileSystem for Mount {
    fn open(&self, path: &Path, options: OpenOptions) -> io::Result<Box<dyn OpenFile>> {
        let mut state =
            if options.is_cached_only { self.call_cached()? } else { self.call(CallEffect::Reads)? };
        let inode = match (state.inodes.resolve(path), options.create) {
            (Ok(_), Create::New) => return Err(ErrorKind::AlreadyExists.into()),
            (Ok(inode), Create::Empty) => {
                state.draw_fault(CallEffect::Changes)?;
                state.inodes.file(inode)?.set_len(0);
                inode
            }
            (found @ Ok(_), _) | (found, Create::No) => found?,
            (Err(_), _) => {
                state.draw_fault(CallEffect::Grows)?;
                state.create(path, Inode::File(File::default()))?
            }
        };
        *state.open.entry(inode).or_default() += 1;
        Ok(Box::new(OpenHandle { mount: self.clone(), inode, is_writable: options.write }))
    }

    fn stat(&self, path: &Path, _: bool) -> io::Result<Stat> {
        let mut state = self.call(CallEffect::Reads)?;
        state.inodes.resolve(path).map(|inode| state.stat(inode))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        self.call(CallEffect::Reads)?.inodes.names_in(dir)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.call(CallEffect::Grows)?.create(path, Inode::Directory(Directory::default())).map(drop)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.call(CallEffect::Changes)?;
        if !state.inodes.names_in(path)?.is_empty() {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        state.removed_dirs += 1;
        state.inodes.unlink(path)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let inodes = &mut self.call(CallEffect::Changes)?.inodes;
        let inode = inodes.resolve(path)?;
        inodes.file(inode)?;
        inodes.unlink(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.call(CallEffect::Changes)?.inodes.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let inodes = &mut self.call(CallEffect::Grows)?.inodes;
        inodes.resolve(from).and_then(|inode| inodes.link(to, inode))
    }

    fn disk_bytes(&self, _: &Path) -> io::Result<(u64, u64)> {
        Ok((if self.call(CallEffect::Reads)?.faults.is_full { 0 } else { DISK_BYTES }, DISK_BYTES))
    }
}

/// An open file or directory.
struct OpenHandle {
    mount: Mount,
    inode: InodeNumber,
    is_writable: bool,
}

impl OpenHandle {
    /// Changes the file, which will be at least `len` bytes long afterwards.
    fn change(&self, len: usize, change: impl FnOnce(&mut File)) -> io::Result<()> {
        assert!(self.is_writable, "a file that was opened for reading is written");
        let mut state = self.mount.lock()?;
        let grows = len > state.inodes.file(self.inode)?.len();
        state.draw_fault(if grows { CallEffect::Grows } else { CallEffect::Changes })?;
        let file = state.inodes.file(self.inode)?;
        file.modified = floe_os::clock::wall();
        change(file);
        Ok(())
    }
}

impl OpenFile for OpenHandle {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        Ok(self.mount.call(CallEffect::Reads)?.inodes.file(self.inode)?.read(buffer, offset as usize))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        // Sometimes write only a part, as a disk does that is almost full.
        let is_short = self.mount.lock()?.random.one_in(16);
        let bytes = if is_short { &bytes[..bytes.len().div_ceil(2)] } else { bytes };
        let offset = offset as usize;
        self.change(offset + bytes.len(), |file| file.write(bytes, offset)).map(|()| bytes.len())
    }

    fn sync_all(&self) -> io::Result<()> {
        let state = &mut *self.mount.lock()?;
        // A process that dies before a sync leaves the pages dirty.
        let has_stopped = state.faults.changes_left == Some(0);
        let synced = state.draw_fault(CallEffect::Changes);
        match (state.inodes.get(self.inode), &synced) {
            (Inode::File(file), Ok(())) => file.sync(),
            (Inode::File(file), Err(_)) if !has_stopped => file.fail_to_sync(&mut state.random),
            (Inode::Directory(dir), Ok(())) => dir.sync(),
            (_, Err(_)) => {}
        }
        synced
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync_all()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(0, |file| file.set_len(len as usize))
    }

    fn stat(&self) -> io::Result<Stat> {
        Ok(self.mount.lock()?.stat(self.inode))
    }

    fn set_modified(&self, time: Nanos) -> io::Result<()> {
        // The times of directories are not modeled.
        if self.stat()?.is_dir { Ok(()) } else { self.change(0, |file| file.modified = time) }
    }

    fn try_lock(&self, _: bool) -> Result<(), TryLockError> {
        Ok(())
    }

    fn unlock(&self) -> io::Result<()> {
        Ok(())
    }

    fn is_cached(&self, _: u64, _: u64) -> io::Result<bool> {
        Ok(self.mount.call_cached().is_ok())
    }

    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        Ok(self.mount.call_cached()?.inodes.file(self.inode)?.read(buffer, offset as usize))
    }
}

impl Drop for OpenHandle {
    fn drop(&mut self) {
        let Ok(mut state) = self.mount.lock() else { return };
        if let Some(count) = state.open.remove(&self.inode).filter(|&count| count > 1) {
            state.open.insert(self.inode, count - 1);
        }
    }
}
