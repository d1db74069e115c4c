//! Manages the directories of machines that implement [`Files`], and keeps them consistent across crashes.
//!
//! ```text
//! <dir>/<shard>/<history>/CURRENT     a snapshot file: log position, session table, and a flush's name as its body
//! <dir>/<shard>/<history>/<flush>/    the machine's files
//! ```
//!
//! A *history* is an initial state together with its successive flushes. A replica starts a new history when it is
//! created, and whenever it installs a snapshot from the leader. The shard's WAL record identifies the history, and
//! the history's `CURRENT` file identifies its newest flush.
//!
//! For example, suppose that a flush at index 200 updates `CURRENT`, and the node crashes while the WAL still
//! records the flush at index 100. Both belong to the same history, so the restart opens the newer flush, and the
//! replica skips the entries up to 200.
//!
//! Invariants:
//!
//! - A flush is durable before `CURRENT` refers to it.
//! - A history is never deleted while a durable WAL record may refer to it.
//! - Cores do no I/O in this module, except to open the root directory, and the files at startup.

use super::adapter::MachineConstructor;
use super::files_root::{OpenRoot, Root};
use super::{Files, Machine, Result, Task};
use bytes::Bytes;
use floe_directory::calls::FlushError;
use floe_os::clock::random;
use floe_os::throttled;
use floe_os::vfs::{DataPath, OpenOptions, if_found};
use floe_shard::{Dump, DumpHead, Job, JobDone, ShardId, Stage, encode_snapshot_with, open_snapshot_with};
use parking_lot::Mutex;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const CURRENT: &str = "CURRENT";
/// The file that collects the chunks of a leader's snapshot.
const RECEIVED: &str = "snapshot";

type ReadFromDisk<M> = fn(&M, &[u8], &[u8]) -> Option<Task<Bytes>>;

/// The root directory for a node's machines, and the methods of [`Files`] as function pointers.
pub(super) struct FileStore<M> {
    root: Arc<Root>,
    flush: fn(&mut M, &Path) -> Task<()>,
    open: fn(&mut M, &Path) -> Result<()>,
    flushed: fn(&mut M, &Path),
    import: fn(&mut M, &Path, &Path) -> Result<()>,
    pub(super) fetch: fn(&mut M, &[u8]) -> Option<Task<()>>,
    pub(super) read_from_disk: ReadFromDisk<M>,
}

impl<M: Files> FileStore<M> {
    pub(super) fn new(dir: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            root: Root::new(dir, random_name()),
            flush: M::flush,
            open: M::open,
            flushed: M::flushed,
            import: M::import,
            fetch: M::fetch,
            read_from_disk: M::read_from_disk,
        })
    }
}

fn random_name() -> String {
    format!("{:016x}", random())
}

/// Whether `name` has the format that [`History::begin`] generates.
pub(super) fn is_history_name(name: &[u8]) -> bool {
    parse_name(name).is_ok_and(|name| name.split('-').map(str::len).eq([16, 16]))
}

/// The directory of one history. Unless `is_kept` is set, it is deleted when neither its replica nor any job uses
/// it.
struct History {
    root: Arc<OpenRoot>,
    shard: ShardId,
    name: String,
    is_kept: AtomicBool,
    /// The size of the newest flush.
    bytes: AtomicU64,
    /// A durable flush that has not been reported to the machine yet.
    flushed: Mutex<Option<PathBuf>>,
}

impl History {
    fn named(root: &Arc<Root>, shard: ShardId, name: String, is_kept: bool) -> Arc<Self> {
        Arc::new(Self {
            root: root.open(),
            shard,
            name,
            is_kept: is_kept.into(),
            bytes: AtomicU64::new(0),
            flushed: Mutex::new(None),
        })
    }

    fn begin(root: &Arc<Root>, shard: ShardId, is_kept: bool) -> Arc<Self> {
        Self::named(root, shard, format!("{}-{}", root.prefix, random_name()), is_kept)
    }

    fn relative(&self) -> PathBuf {
        Path::new(&self.shard.0.to_string()).join(&self.name)
    }

    /// The path that the machine is given.
    fn path(&self) -> PathBuf {
        self.root.root.path.join(self.relative())
    }

    /// The directory, after checking that [`History::path`] still leads to it.
    fn dir(&self) -> std::result::Result<DataPath, FlushError> {
        Ok(self.root.checked()?.join(self.relative()))
    }

    fn keep(&self, is_kept: bool) {
        self.is_kept.store(is_kept, Ordering::Relaxed);
    }

    /// Runs `write` to fill the directory `flush`, makes that the current flush, and deletes everything else in the
    /// history.
    fn commit(&self, flush: &str, head: &DumpHead, results: &[u8], write: Task<()>) -> Result<()> {
        let history = self.dir()?;
        let dir = history.join(flush);
        let next = history.join("CURRENT.new");
        let prepare = || -> Result<u64> {
            dir.create_dir_all()?;
            let written = write();
            // If the directory has been moved in the meantime, the machine may have written somewhere else.
            self.dir()?;
            written?;
            let bytes = visit(&dir, &DataPath::sync)?;
            let name = Bytes::copy_from_slice(flush.as_bytes());
            next.write_synced(&encode_snapshot_with(head, results, &name))?;
            // The directories of the history and of the shard may be new too.
            for dir in [history.clone(), history.parent(), history.parent().parent()] {
                dir.sync()?;
            }
            Ok(bytes)
        };
        let bytes = prepare().inspect_err(|_| delete(&dir))?;

        // The rename is the commit point. The previous flush may be deleted only after it is durable.
        next.rename(&history.join(CURRENT))?;
        history.sync()?;

        self.bytes.store(bytes, Ordering::Relaxed);
        delete_within(&history, |name| name != CURRENT && name != flush);
        Ok(())
    }

    /// Deletes the shard's other histories that earlier processes left behind. Those of this process may still be
    /// in use, and are deleted when dropped.
    fn delete_leftovers(&self) {
        if let Ok(dir) = self.dir() {
            delete_within(&dir.parent(), |name| {
                name != self.name && !name.starts_with(&self.root.root.prefix)
            });
        }
    }

    fn with_path(&self, error: impl std::fmt::Display) -> String {
        format!("{}: {error}", self.path().display())
    }
}

impl Drop for History {
    fn drop(&mut self) {
        if !*self.is_kept.get_mut() {
            let root = self.root.clone();
            let relative = self.relative();
            self.root.root.deleter.run_or_block(move || {
                if let Ok(dir) = root.checked() {
                    delete(&dir.join(relative));
                }
            });
        }
    }
}

/// Calls `each` for a path and, recursively, everything under it. Returns the total size of the files.
fn visit(path: &DataPath, each: &dyn Fn(&DataPath) -> io::Result<()>) -> io::Result<u64> {
    each(path)?;
    let stat = path.stat_link()?;
    if !stat.is_dir {
        return Ok(stat.len);
    }
    path.list()?.iter().map(|entry| visit(entry, each)).sum()
}

fn delete(path: &DataPath) {
    if let Err(error) = if_found(path.remove_all()) {
        throttled!(WARN, "can't delete an unused file", %path, %error);
    }
}

fn delete_within(dir: &DataPath, is_unused: impl Fn(&str) -> bool) {
    for path in dir.list().unwrap_or_default() {
        if path.file_name().to_str().is_some_and(&is_unused) {
            delete(&path);
        }
    }
}

/// The histories of one replica.
pub(super) struct ShardFiles<M> {
    store: Arc<FileStore<M>>,
    make: MachineConstructor<M>,
    shard: ShardId,
    history: Arc<History>,
    /// Histories superseded by a leader's snapshot. They are kept until that snapshot is installed, because the WAL
    /// still refers to one of them.
    replaced: Vec<Arc<History>>,
    incoming: Option<Arc<IncomingSnapshot<M>>>,
    /// The log position and the encoded session table of the flush that was opened at startup.
    pub(super) opened: Option<(DumpHead, Bytes)>,
}

impl<M: Machine> ShardFiles<M> {
    pub(super) fn new(store: &Arc<FileStore<M>>, make: &MachineConstructor<M>, shard: ShardId) -> Self {
        let make = make.clone();
        let history = History::begin(&store.root, shard, true);
        let store = store.clone();
        Self { store, make, shard, history, replaced: Vec::new(), incoming: None, opened: None }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.history.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn flush(&mut self, machine: &mut M, head: &DumpHead, results: Bytes) -> Box<dyn Dump> {
        self.opened = None;
        let history = self.history.clone();
        let name = random_name();
        let write = (self.store.flush)(machine, &history.path().join(&name));
        Box::new(Flush { history, name, head: head.clone(), results, write })
    }

    pub(super) fn flush_ended(&self, machine: &mut M) {
        let flushed = self.history.flushed.lock().take();
        if let Some(dir) = flushed {
            (self.store.flushed)(machine, &dir);
        }
    }

    /// Switches to the named history and returns its machine. The history is either the snapshot that was just
    /// staged or, at startup, one on disk.
    pub(super) fn restore(&mut self, name: &[u8]) -> Result<M> {
        self.opened = None;
        if let Some(incoming) =
            self.incoming.take().filter(|incoming| incoming.history.name.as_bytes() == name)
        {
            let machine = incoming.machine.lock().take().ok_or("the snapshot isn't staged yet")?;
            incoming.history.keep(true);
            self.replaced.push(std::mem::replace(&mut self.history, incoming.history.clone()));
            return Ok(machine);
        }

        if !is_history_name(name) {
            return Err("it was written without `Machines::with_files`, and that choice is final".into());
        }
        self.history = History::named(&self.store.root, self.shard, parse_name(name)?.into(), true);
        self.open().map_err(|error| self.history.with_path(error).into())
    }

    fn open(&mut self) -> Result<M> {
        let current = self.history.dir()?.join(CURRENT).read()?.into();
        let (head, results, flush) =
            open_snapshot_with(&current).map_err(|error| format!("{CURRENT}: {error}"))?;
        let dir = self.history.dir()?.join(parse_name(&flush)?);
        let mut machine = (self.make)(self.shard);
        self.history.bytes.store(visit(&dir, &|_| Ok(()))?, Ordering::Relaxed);
        (self.store.open)(&mut machine, &dir.to_path_buf())?;
        self.opened = Some((head, results.encode()));
        Ok(machine)
    }

    pub(super) fn stage(&mut self) -> Box<dyn Stage> {
        let store = self.store.clone();
        let make = self.make.clone();
        let shard = self.shard;
        let history = History::begin(&store.root, shard, false);
        let incoming = Arc::new(IncomingSnapshot { store, make, shard, history, machine: Mutex::new(None) });
        Box::new(SnapshotStaging(self.incoming.insert(incoming).clone()))
    }

    pub(super) fn unstage(&mut self) {
        self.incoming = None;
    }

    pub(super) fn installed(&mut self) {
        for history in self.replaced.drain(..) {
            history.keep(false);
        }
    }

    pub(super) fn destroy(&mut self) {
        self.installed();
        self.history.keep(false);
    }
}

fn parse_name(name: &[u8]) -> Result<&str> {
    let is_name = !name.is_empty() && name.iter().all(|byte| byte.is_ascii_hexdigit() || *byte == b'-');
    if is_name {
        Ok(std::str::from_utf8(name)?)
    } else {
        Err("it names no directory of a machine with files".into())
    }
}

/// Presents a flush as a snapshot whose body is only the name of the history.
struct Flush {
    history: Arc<History>,
    name: String,
    head: DumpHead,
    results: Bytes,
    write: Task<()>,
}

impl Dump for Flush {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let Self { history, name, head, results, write } = *self;
        history.commit(&name, &head, &results, write).map_err(|error| {
            let failed = |error| FlushError::Failed(history.with_path(error));
            io::Error::other(error.downcast().map_or_else(failed, |error| *error))
        })?;
        *history.flushed.lock() = Some(history.path().join(name));
        history.delete_leftovers();
        out.write_all(history.name.as_bytes())
    }
}

/// A snapshot from the leader that is being received into a new history.
struct IncomingSnapshot<M> {
    store: Arc<FileStore<M>>,
    make: MachineConstructor<M>,
    shard: ShardId,
    history: Arc<History>,
    /// The machine holding the snapshot's state. It is set once all chunks have been received and imported.
    machine: Mutex<Option<M>>,
}

impl<M: Machine> IncomingSnapshot<M> {
    fn append(&self, chunk: &[u8]) -> Result<()> {
        let dir = self.history.dir()?;
        dir.create_dir_all()?;
        let file = dir.join(RECEIVED).open_with(OpenOptions::WRITE_OR_CREATE)?;
        Ok(file.write_all_at(chunk, file.stat()?.len)?)
    }

    fn import(&self, head: &DumpHead) -> Result<JobDone> {
        // An empty snapshot has no chunks, so make sure that the file exists.
        self.append(&[])?;
        let flush = random_name();
        let import = self.store.import;
        let received = self.history.path().join(RECEIVED);
        let dir = self.history.path().join(&flush);
        let mut importer = (self.make)(self.shard);
        let target = dir.clone();
        // No session table is stored here, because the WAL's record of this snapshot contains it.
        self.history.commit(
            &flush,
            head,
            &[],
            Box::new(move || import(&mut importer, &received, &target)),
        )?;

        let mut machine = (self.make)(self.shard);
        (self.store.open)(&mut machine, &dir)?;
        *self.machine.lock() = Some(machine);
        Ok(JobDone::Staged(self.history.name.clone().into()))
    }
}

struct SnapshotStaging<M>(Arc<IncomingSnapshot<M>>);

impl<M: Machine> Stage for SnapshotStaging<M> {
    fn take(&mut self, part: Bytes) -> Job {
        let incoming = self.0.clone();
        Box::new(move || {
            incoming.append(&part).map(|()| JobDone::Done).map_err(|error| incoming.history.with_path(error))
        })
    }

    fn finish(&mut self, head: &DumpHead) -> Job {
        let incoming = self.0.clone();
        let head = head.clone();
        Box::new(move || incoming.import(&head).map_err(|error| incoming.history.with_path(error)))
    }
}
