//! The file layer, through which a node reaches everything in its data directory.
//!
//! The directory is opened once, and every later call is relative to that descriptor. A node therefore keeps using the
//! directory that it has locked, even if the process changes its working directory or an operator renames it. If the
//! directory is removed, nothing creates it again.
//!
//! ```text
//! DataPath, File     what the store, the drivers and the engine call
//!      |
//!      +-- Monitor   the calls in progress, and the errors that they have returned
//!      |
//! FileSystem         Native, or a substitute that simulates a disk or injects faults
//! ```
//!
//! A [`DataPath`] is a path that knows its directory, so code passes it around like a `PathBuf`:
//!
//! ```text
//! let dir = DataPath::create_root(Path::new("data"))?;
//! dir.join("peers.floe").replace(&bytes)?;
//! ```
//!
//! An open file can still be written after it has lost its name, and the data then disappears with the process. The
//! node therefore [watches](DataPath::watch) its open WAL files. Once one of them or the directory itself is gone, the
//! directory is *lost*, and all further writes fail.

mod file;
mod file_system;
mod monitor;
mod native;
#[cfg(test)]
mod tests;

pub use file::{File, PendingWrite};
pub use file_system::{Advice, Create, FileSystem, OpenFile, OpenOptions, Stat};
pub use monitor::{Action, Call, Failure, FileKind, Monitor};
pub use native::Native;

use parking_lot::{Mutex, RwLock};
use std::cmp::Ordering;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

/// An open directory, which all its paths and files share.
struct Root {
    /// The path under which it was opened. It is used only in messages.
    name: PathBuf,
    /// `None` once the directory has been closed.
    file_system: RwLock<Option<Arc<dyn FileSystem>>>,
    is_read_only: bool,
    monitor: Arc<Monitor>,
    /// The open files that must keep their names.
    watched: Mutex<Vec<(PathBuf, Weak<File>)>>,
    /// Why the directory is lost, if it is.
    loss: OnceLock<String>,
}

impl Root {
    fn check_writable(&self) -> io::Result<()> {
        match self.loss.get() {
            Some(reason) => Err(io::Error::other(reason.clone())),
            None if self.is_read_only => Err(ErrorKind::ReadOnlyFilesystem.into()),
            None => Ok(()),
        }
    }
}

/// A path in an open directory. Only paths in the same directory can be compared or used in one call.
#[derive(Clone)]
pub struct DataPath {
    root: Arc<Root>,
    /// Empty for the directory itself.
    relative: PathBuf,
}

/// Opening and closing a directory.
impl DataPath {
    /// Opens an existing directory.
    pub fn open_root(dir: &Path) -> io::Result<Self> {
        Ok(Self::root_on(Arc::new(Native::open(dir)?), dir))
    }

    /// Opens a directory, after creating it and its ancestors if necessary.
    pub fn create_root(dir: &Path) -> io::Result<Self> {
        Ok(Self::root_on(Arc::new(Native::create(dir)?), dir))
    }

    /// Returns the top directory of `file_system`, which messages call `name`.
    pub fn root_on(file_system: Arc<dyn FileSystem>, name: &Path) -> Self {
        Self::new_root(Some(file_system), name, false)
    }

    /// Returns the same path in a view of the directory that rejects every change.
    pub fn read_only(&self) -> Self {
        Self::new_root(self.root.file_system.read().clone(), &self.root.name, true).join(&self.relative)
    }

    fn new_root(file_system: Option<Arc<dyn FileSystem>>, name: &Path, is_read_only: bool) -> Self {
        let root = Root {
            name: name.to_owned(),
            file_system: RwLock::new(file_system),
            is_read_only,
            monitor: Arc::default(),
            watched: Mutex::default(),
            loss: OnceLock::new(),
        };
        Self { root: Arc::new(root), relative: PathBuf::new() }
    }

    pub fn is_read_only(&self) -> bool {
        self.root.is_read_only
    }

    /// Closes the directory, so that it can be unmounted. All later calls on its paths fail, but open files still work.
    pub fn close_root(&self) {
        *self.root.file_system.write() = None;
    }

    /// Returns what is known about the calls in the whole directory.
    pub fn monitor(&self) -> &Arc<Monitor> {
        &self.root.monitor
    }
}

/// Names. None of these methods makes a call.
impl DataPath {
    pub fn join(&self, name: impl AsRef<Path>) -> Self {
        debug_assert!(name.as_ref().is_relative(), "{} is outside of {self}", name.as_ref().display());
        Self { root: self.root.clone(), relative: self.relative.join(name) }
    }

    /// Returns the enclosing directory. The top directory is its own parent.
    pub fn parent(&self) -> Self {
        Self { root: self.root.clone(), relative: self.relative.parent().unwrap_or(Path::new("")).into() }
    }

    pub fn is_root(&self) -> bool {
        self.relative.as_os_str().is_empty()
    }

    /// Returns the last component, which is empty for the top directory.
    pub fn file_name(&self) -> &OsStr {
        self.relative.file_name().unwrap_or_default()
    }

    /// Returns the path that this one had when the directory was opened. It may name something else by now.
    pub fn to_path_buf(&self) -> PathBuf {
        if self.is_root() { self.root.name.clone() } else { self.root.name.join(&self.relative) }
    }
}

/// Single calls.
impl DataPath {
    pub fn open_with(&self, options: OpenOptions) -> io::Result<File> {
        let action = if options.create == Create::No { Action::Open } else { Action::Create };
        if options.write {
            self.root.check_writable()?;
        }
        let inner = if options.is_cached_only {
            // This cannot block, and its errors only mean that another thread has to open the file.
            self.file_system()?.open(self.name(), options)?
        } else {
            self.call(action, |disk, path| disk.open(path, options))?
        };
        Ok(File::new(inner, self.root.clone(), FileKind::of(&self.relative)))
    }

    /// Opens an existing file or directory for reading.
    pub fn open(&self) -> io::Result<File> {
        self.open_with(OpenOptions::READ)
    }

    /// Creates an empty file, or truncates an existing one.
    pub fn create(&self) -> io::Result<File> {
        self.open_with(OpenOptions::CREATE)
    }

    pub fn stat(&self) -> io::Result<Stat> {
        self.call(Action::Inspect, |disk, path| disk.stat(path, true))
    }

    /// Like [`DataPath::stat`], but describes a symbolic link instead of its target.
    pub fn stat_link(&self) -> io::Result<Stat> {
        self.call(Action::Inspect, |disk, path| disk.stat(path, false))
    }

    /// Returns when the file was created, in nanoseconds since 1970, if that is known.
    pub fn birth_time(&self) -> io::Result<Option<floe_raft::Nanos>> {
        self.call(Action::Inspect, |disk, path| Ok(disk.birth_time(path)))
    }

    /// Returns the entries of a directory, sorted by name.
    pub fn list(&self) -> io::Result<Vec<Self>> {
        let mut names: Vec<OsString> = self.call(Action::Inspect, |disk, path| disk.list(path))?;
        names.sort();
        Ok(names.into_iter().map(|name| self.join(name)).collect())
    }

    /// Returns the available and the total bytes of the file system that this path is on.
    pub fn disk_bytes(&self) -> io::Result<(u64, u64)> {
        self.call(Action::Inspect, |disk, path| disk.disk_bytes(path))
    }

    pub fn create_dir(&self) -> io::Result<()> {
        self.root.check_writable()?;
        self.call(Action::Create, |disk, path| disk.create_dir(path))
    }

    pub fn remove_file(&self) -> io::Result<()> {
        self.root.check_writable()?;
        self.unwatch();
        self.call(Action::Remove, |disk, path| disk.remove_file(path))
    }

    /// Renames a file or a directory, and replaces any file at `to`.
    pub fn rename(&self, to: &Self) -> io::Result<()> {
        self.root.check_writable()?;
        self.unwatch();
        to.unwatch();
        self.call(Action::Rename, |disk, path| disk.rename(path, to.name()))
    }

    /// Gives this file the second name `to`. An error is not recorded, because some file systems have no hard links.
    pub fn hard_link(&self, to: &Self) -> io::Result<()> {
        self.root.check_writable()?;
        let call = Call { kind: FileKind::of(&to.relative), action: Action::Create };
        let _pending = self.root.monitor.begin(call);
        self.file_system()?.hard_link(self.name(), to.name())
    }

    fn name(&self) -> &Path {
        if self.is_root() { Path::new(".") } else { &self.relative }
    }

    fn file_system(&self) -> io::Result<Arc<dyn FileSystem>> {
        self.root.file_system.read().clone().ok_or_else(|| io::Error::other("the node has shut down"))
    }

    fn call<T>(
        &self,
        action: Action,
        call: impl FnOnce(&dyn FileSystem, &Path) -> io::Result<T>,
    ) -> io::Result<T> {
        let file_system = self.file_system()?;
        let kind = FileKind::of(&self.relative);
        self.root.monitor.observe(Call { kind, action }, || call(&*file_system, self.name()))
    }
}

/// Sequences of calls.
impl DataPath {
    /// Whether the path exists. An error counts as no, so use [`DataPath::try_exists`] before deleting anything.
    pub fn exists(&self) -> bool {
        self.stat().is_ok()
    }

    pub fn try_exists(&self) -> io::Result<bool> {
        Ok(if_found(self.stat())?.is_some())
    }

    pub fn is_dir(&self) -> bool {
        self.stat().is_ok_and(|stat| stat.is_dir)
    }

    /// Whether the path exists, and is not a directory.
    pub fn is_file(&self) -> bool {
        self.stat().is_ok_and(|stat| !stat.is_dir)
    }

    /// Reads a whole file.
    pub fn read(&self) -> io::Result<Vec<u8>> {
        let mut file = self.open()?;
        let mut bytes = Vec::new();
        bytes.try_reserve_exact(file.stat()?.len as usize)?;
        file.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Writes a whole file, without syncing it.
    pub fn write(&self, bytes: &[u8]) -> io::Result<()> {
        self.create()?.write_all(bytes)
    }

    /// Writes and syncs a whole file. Its name is not durable until the caller syncs the directory.
    pub fn write_synced(&self, bytes: &[u8]) -> io::Result<()> {
        let mut file = self.create()?;
        file.write_all(bytes)?;
        file.sync_all()
    }

    /// Replaces a small file atomically and durably. After a crash it has either the old or the new contents.
    pub fn replace(&self, bytes: &[u8]) -> io::Result<()> {
        let mut draft = self.clone();
        draft.relative.as_mut_os_string().push(".new");
        draft.write_synced(bytes)?;
        draft.rename(self)?;
        self.parent().sync()
    }

    /// Syncs a file or a directory.
    pub fn sync(&self) -> io::Result<()> {
        self.open()?.sync_all()
    }

    /// Creates a directory and its missing ancestors below the top directory, without syncing them.
    pub fn create_dir_all(&self) -> io::Result<()> {
        self.root.check_writable()?;
        // A missing parent is expected here, so the monitor must not count it as a failure of the disk.
        let created = match self.call(Action::Create, |disk, path| if_found(disk.create_dir(path))) {
            Ok(None) if self.parent().is_root() => self.create_dir(),
            Ok(None) => self.parent().create_dir_all().and_then(|()| self.create_dir()),
            created => created.map(drop),
        };
        created.or_else(|error| if self.is_dir() { Ok(()) } else { Err(error) })
    }

    /// Removes a file, or a directory with all its contents. Symbolic links are not followed.
    pub fn remove_all(&self) -> io::Result<()> {
        if !self.stat_link()?.is_dir {
            return self.remove_file();
        }
        self.root.check_writable()?;
        for entry in self.list()? {
            if_found(entry.remove_all())?;
        }
        self.call(Action::Remove, |disk, path| disk.remove_dir(path))
    }
}

/// Detecting that the directory is lost.
impl DataPath {
    /// Requires this path to keep naming `file` for as long as that is open, unless it is renamed or removed through
    /// this layer.
    pub fn watch(&self, file: &Arc<File>) {
        let mut watched = self.root.watched.lock();
        watched.retain(|(_, file)| file.strong_count() > 0);
        watched.push((self.relative.clone(), Arc::downgrade(file)));
    }

    fn unwatch(&self) {
        self.root.watched.lock().retain(|(path, _)| *path != self.relative);
    }

    /// Checks that the top directory and the watched files still exist, and declares the directory lost otherwise.
    ///
    /// # Errors
    /// Fails if the directory is lost. A call that fails proves nothing, so it is ignored.
    pub fn check_present(&self) -> io::Result<()> {
        let top = Self { root: self.root.clone(), relative: PathBuf::new() };
        // Some file systems report no link counts, but they cannot list a removed directory either.
        let is_gone = |stat: Stat| stat.links == 0 && top.list().is_ok_and(|entries| entries.is_empty());
        if if_found(top.stat()).is_ok_and(|stat| stat.is_none_or(is_gone)) {
            self.declare_lost(format!("the data directory {top} has been removed"));
        }

        let watched = self.root.watched.lock().clone();
        for (relative, weak) in watched {
            let Some(Ok(open)) = weak.upgrade().map(|file| file.stat()) else { continue };
            let path = top.join(relative);
            let is_elsewhere =
                if_found(path.stat()).is_ok_and(|named| named.is_none_or(|stat| !stat.is_same_file(&open)));
            // A rename or a removal through this layer ends the watch before it changes the name.
            if is_elsewhere && self.root.watched.lock().iter().any(|(_, other)| other.ptr_eq(&weak)) {
                self.declare_lost(format!("{path} has been removed, moved or replaced while it was in use"));
            }
        }
        self.loss().map_or(Ok(()), |reason| Err(io::Error::other(reason.to_owned())))
    }

    /// Makes all further writes in the directory fail with this reason.
    pub fn declare_lost(&self, reason: String) {
        if self.root.loss.set(reason.clone()).is_ok() {
            tracing::error!(reason, "the node has lost its files, and accepts no more writes");
        }
    }

    /// Why the directory is lost, if it is.
    pub fn loss(&self) -> Option<&str> {
        self.root.loss.get().map(String::as_str)
    }
}

/// Maps a `NotFound` error to `None`.
pub fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl fmt::Display for DataPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_path_buf().display().fmt(f)
    }
}

impl fmt::Debug for DataPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_path_buf().fmt(f)
    }
}

impl PartialEq for DataPath {
    fn eq(&self, other: &Self) -> bool {
        self.relative == other.relative
    }
}

impl Eq for DataPath {}

impl PartialOrd for DataPath {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for DataPath {
    fn cmp(&self, other: &Self) -> Ordering {
        self.relative.cmp(&other.relative)
    }
}
