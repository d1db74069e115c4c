//! Runs a core's blocking file calls on background threads. This covers all disk access except direct WAL writes.
//!
//! Each kind of slow call has its own threads, to avoid head-of-line blocking. For example, a rate-limited flush
//! must delay neither a read nor the creation of the next WAL segment. Large files are synced piece by piece,
//! because tens of megabytes at once would fill the disk's queue and delay WAL writes.
//!
//! Calls may complete in any order. Dropping [`Background`] waits for all submitted calls, so nothing accesses the
//! disk on behalf of a core whose thread has ended.

use super::zeros::{self, LogWrites};
use crate::files;
use crate::machine::FlushError;
use crate::mailbox::Mailbox;
use crate::open_files;
use crossbeam_queue::SegQueue;
use floe_os::pool::Pool;
use floe_os::vfs::{Action, Call, DataPath, File, FileKind, OpenOptions, if_found};
use floe_raft::if_planted;
use floe_shard::Dump;
use floe_wal::disk::{DiskCall, DiskDone, DiskError, DiskErrorKind, DiskPath, DiskResult, OpId};
use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The number of bytes that are written between two syncs.
const PIECE: usize = 1 << 20;
/// This much of a snapshot for a follower is left in the page cache. The file is usually deleted before the kernel
/// writes it back.
const CACHED_BYTES: u64 = 64 << 20;

/// The delay before a WAL write is retried after a transient error.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Whether a WAL write that has failed with this error may succeed later, and should be repeated after [`RETRY_PAUSE`].
///
/// A copy-on-write file system needs free space even for an overwrite. io_uring cancels a write if it cannot start a
/// kernel thread for it, for example at the limit on processes.
pub(super) fn is_transient(error: &io::Error) -> bool {
    error_kind(error) == DiskErrorKind::Full
        || matches!(error.raw_os_error(), Some(libc::ECANCELED | libc::EAGAIN))
}

/// Closes the cached files whose names a call is about to change.
///
/// The cache must not follow a rename, because that may fail. A file that is removed has to be closed first, because
/// closing it afterwards would block the core until its space is freed.
pub(super) fn close_affected<F>(call: &DiskCall, open: &mut BTreeMap<DiskPath, F>) {
    match call {
        DiskCall::Remove { path } => drop(open.remove(path)),
        DiskCall::Rename { from, to } => {
            open.remove(to);
            let _renamed = open.remove(from);
            if_planted!(Bug::FailedRenameFollowed => open.extend(_renamed.map(|file| (to.clone(), file))));
        }
        _ => {}
    }
}

/// A completed call.
pub(super) struct Done {
    pub(super) op: OpId,
    pub(super) result: DiskResult,
}

/// The background threads of one core.
pub(super) struct Background {
    /// One per [`Kind`].
    pools: [Arc<Pool>; Kind::ALL.len()],
    shared: Arc<Shared>,
}

/// The state that a core shares with its background threads.
struct Shared {
    disk: Disk,
    done: SegQueue<Done>,
    mailbox: Arc<Mailbox>,
}

/// A class of calls that has its own thread pool.
#[derive(Clone, Copy)]
enum Kind {
    /// Directory operations and file reads.
    File,
    /// Creating WAL segments.
    Create,
    /// Buffered WAL writes. They are separate so that a write that waits for free space cannot block the calls that
    /// free it.
    Write,
    /// Deleting files, which can take a while for large ones.
    Remove,
    /// Flushes, and snapshots of in-memory state.
    Save,
    /// Writing whole snapshots for followers, and staging those from leaders.
    Long,
    /// A state machine's reads.
    Read,
}

impl Kind {
    const ALL: [Self; 7] =
        [Self::File, Self::Create, Self::Write, Self::Remove, Self::Save, Self::Long, Self::Read];

    fn of(call: &DiskCall) -> Self {
        match call {
            DiskCall::Save { is_long: true, .. } | DiskCall::Run { is_long: true, .. } => Self::Long,
            DiskCall::Save { .. } | DiskCall::Serialize { .. } => Self::Save,
            DiskCall::Run { .. } => Self::Read,
            DiskCall::Remove { .. } => Self::Remove,
            DiskCall::Write { .. } => Self::Write,
            DiskCall::Create { .. } => Self::Create,
            _ => Self::File,
        }
    }

    fn threads(self) -> usize {
        match self {
            Self::File | Self::Create | Self::Write | Self::Remove | Self::Long => 1,
            // Running one flush at a time leaves disk bandwidth for the WAL.
            Self::Save => 1,
            // Each thread has one read in flight. Additional threads start only while reads are queued.
            Self::Read => 16,
        }
    }
}

impl Background {
    /// Creates the thread pools. Completed calls wake the core through its mailbox.
    pub(super) fn new(name: &str, root: &DataPath, mailbox: &Arc<Mailbox>) -> Self {
        let pools = Kind::ALL.map(|kind| Pool::new(format!("{name}-io{}", kind as u8), kind.threads()));
        let disk = Disk::new(root);
        Self { pools, shared: Arc::new(Shared { disk, done: SegQueue::new(), mailbox: Arc::clone(mailbox) }) }
    }

    /// Records the size of a turn's WAL writes, including direct ones, in order to pace segment preallocation.
    pub(super) fn record_writes(&self, calls: &[(OpId, DiskCall)]) {
        for (_, call) in calls {
            if let DiskCall::Write { data, .. } = call {
                self.shared.disk.log_writes.record(data.len() as u64);
            }
        }
    }

    /// Submits a call.
    pub(super) fn start_call(&self, op: OpId, call: DiskCall) {
        let shared = Arc::clone(&self.shared);
        self.pools[Kind::of(&call) as usize].run_anyway(move || {
            let _guard = AbortOnPanic;
            shared.done.push(Done { op, result: shared.disk.carry_out(call) });
            shared.mailbox.wake();
        });
    }

    /// Returns the next completed call.
    pub(super) fn take_done(&self) -> Option<Done> {
        self.shared.done.pop()
    }

    /// Whether any call has completed.
    pub(super) fn has_done(&self) -> bool {
        !self.shared.done.is_empty()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.shared.disk.is_over.store(true, Ordering::Relaxed);
        for pool in &self.pools {
            pool.finish();
        }
    }
}

/// Aborts the process if a call panics, for example in a `Recipe`, because its core would otherwise wait forever.
struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("floe: a file call panicked (see above); the process aborts");
            std::process::abort();
        }
    }
}

/// Classifies an operating system error.
pub(super) fn error_kind(error: &io::Error) -> DiskErrorKind {
    match error.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT) => DiskErrorKind::Full,
        Some(libc::EROFS | libc::EACCES | libc::EPERM) => DiskErrorKind::ReadOnly,
        Some(libc::ENOENT) => DiskErrorKind::NotFound,
        _ => DiskErrorKind::Io,
    }
}

/// Builds an error whose message names the operation and the file.
pub(super) fn disk_error(what: &str, path: &DataPath, error: &io::Error) -> DiskError {
    let remedy = open_files::note(error);
    DiskError { kind: error_kind(error), message: format!("{what} {path}: {error}{remedy}") }
}

/// Creates a subdirectory and its missing ancestors, and syncs the parent of each one.
fn make_dirs(dir: &DataPath) -> Result<(), DiskError> {
    if dir.is_root() || dir.is_dir() {
        return Ok(());
    }
    // The WAL must not continue in a new directory if its old one has been moved away.
    dir.check_present().map_err(|error| disk_error("creating directory", dir, &error))?;
    make_dirs(&dir.parent())?;
    // Another core may create it first. That may not have synced the parent yet, so the sync is still needed.
    dir.create_dir_all().map_err(|error| disk_error("creating directory", dir, &error))?;
    sync_dir(&dir.parent())
}

fn sync_dir(dir: &DataPath) -> Result<(), DiskError> {
    dir.sync().map_err(|error| disk_error("syncing directory", dir, &error))
}

struct Disk {
    root: DataPath,
    /// Statistics of the core's WAL writes, which pace the preallocation of new segments.
    log_writes: LogWrites,
    /// Set when the core has ended, so that calls stop waiting for a file descriptor or for free space.
    is_over: AtomicBool,
}

impl Disk {
    fn new(root: &DataPath) -> Self {
        Self { root: root.clone(), log_writes: LogWrites::default(), is_over: AtomicBool::new(false) }
    }

    fn path(&self, path: &DiskPath) -> DataPath {
        self.root.join(&**path)
    }

    /// Runs `attempt`, and retries while the process is out of file descriptors.
    fn with_descriptor<T>(&self, attempt: impl FnMut() -> Result<T, DiskError>) -> Result<T, DiskError> {
        open_files::patiently(|| self.is_over.load(Ordering::Relaxed), attempt)
    }

    /// Retries while the disk is full. A copy-on-write file system needs free space even for an overwrite.
    fn with_room(&self, mut attempt: impl FnMut() -> Result<(), DiskError>) -> Result<(), DiskError> {
        loop {
            match attempt() {
                Err(error) if error.kind == DiskErrorKind::Full && !self.is_over.load(Ordering::Relaxed) => {
                    std::thread::sleep(RETRY_PAUSE);
                }
                written => return written,
            }
        }
    }

    fn carry_out(&self, call: DiskCall) -> DiskResult {
        let done = |result: Result<(), DiskError>| result.map(|()| DiskDone::Done);
        match call {
            DiskCall::List { dir } => {
                let dir = self.path(&dir);
                let fail = |error| disk_error("listing", &dir, &error);
                self.with_descriptor(|| files::list(&dir).map_err(fail)).map(DiskDone::Listed)
            }
            DiskCall::Create { path, len } => {
                done(self.with_descriptor(|| create(&self.path(&path), len, &self.log_writes)))
            }
            DiskCall::Rename { from, to } => {
                let old = self.path(&from);
                let new = self.path(&to);
                let what = || format!("renaming {old} to");
                done(old.rename(&new).map_err(|error| disk_error(&what(), &new, &error)))
            }
            DiskCall::Remove { path } => done(remove(&self.path(&path))),
            DiskCall::SyncDir { dir } => done(self.with_descriptor(|| sync_dir(&self.path(&dir)))),
            DiskCall::Read { path, offset, len } => {
                let path = self.path(&path);
                let fail = |error| disk_error(&format!("reading at {offset} of"), &path, &error);
                self.with_descriptor(|| files::read(&path, offset, len).map_err(fail)).map(DiskDone::Read)
            }
            DiskCall::Write { path, offset, data } => {
                let mut bytes = vec![0; data.len()];
                data.encode_into(&mut bytes);
                let path = self.path(&path);
                done(self.with_descriptor(|| self.with_room(|| write(&path, offset, &bytes))))
            }
            DiskCall::Save { path, data, is_long } => {
                let path = self.path(&path);
                let file = self.with_descriptor(|| create_empty(&path))?;
                save(&path, file, data, is_long).map(DiskDone::Saved)
            }
            DiskCall::Serialize { path, data } => {
                let mut bytes = Vec::new();
                data.write(&mut bytes).map_err(|error| save_error(&self.path(&path), &error))?;
                Ok(DiskDone::Read(bytes.into()))
            }
            DiskCall::Run { job, .. } => {
                job().map(DiskDone::Ran).map_err(|message| DiskError { kind: DiskErrorKind::Io, message })
            }
        }
    }
}

fn create(path: &DataPath, len: u64, log_writes: &LogWrites) -> Result<(), DiskError> {
    let file = create_empty(path)?;
    let created = zeros::fill(path, len, log_writes).and_then(|()| file.sync_data());
    created.map_err(|error: io::Error| disk_error("creating", path, &error))
}

pub(super) fn remove(path: &DataPath) -> Result<(), DiskError> {
    if_found(path.remove_file()).map(drop).map_err(|error| disk_error("removing", path, &error))
}

/// Writes through the page cache and syncs. Used if the file system lacks O_DIRECT or the core could not get a file
/// descriptor.
fn write(path: &DataPath, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
    let file = path.open_with(OpenOptions::WRITE);
    let written = file.and_then(|file| {
        file.write_all_at(bytes, offset)?;
        file.sync_data()
    });
    written.map_err(|error| disk_error(&format!("writing at {offset} of"), path, &error))
}

fn create_empty(path: &DataPath) -> Result<File, DiskError> {
    // Trying the file first would save a call, but its error would count against the node's health.
    make_dirs(&path.parent())?;
    path.create().map_err(|error| disk_error("creating", path, &error))
}

fn save(path: &DataPath, file: File, data: Box<dyn Dump>, is_passing: bool) -> Result<u64, DiskError> {
    let write = || {
        let mut out = BufWriter::with_capacity(PIECE, Synced { file, is_passing, unsynced: 0, len: 0 });
        data.write(&mut out)?;
        let Synced { file, len, .. } = out.into_inner()?;
        if is_passing { Ok(len) } else { file.sync_all().map(|()| len) }
    };
    write().map_err(|error: io::Error| save_error(path, &error))
}

/// Builds the error of a snapshot. A custom state machine writes its files itself, so the file layer learns only here
/// that this has failed, or that the machine's directory is gone.
fn save_error(path: &DataPath, error: &io::Error) -> DiskError {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(FlushError::Lost(reason)) => path.declare_lost(reason.clone()),
        Some(FlushError::Failed(_)) => {
            path.monitor().record_error(Call { kind: FileKind::Snapshot, action: Action::Write }, error);
        }
        None => {}
    }
    disk_error("saving", path, error)
}

/// A file writer that syncs after each piece except the last.
struct Synced {
    file: File,
    /// Whether the file is temporary and does not have to be durable. Its pieces are then written back only so that
    /// they do not all reach the disk at once.
    is_passing: bool,
    unsynced: usize,
    len: u64,
}

impl Write for Synced {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced >= PIECE {
            match self.is_passing {
                true => self.file.write_back(CACHED_BYTES)?,
                false => self.file.sync_data()?,
            }
            self.unsynced = 0;
        }
        let written = self.file.write(&bytes[..bytes.len().min(PIECE)])?;
        self.unsynced += written;
        self.len += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::state_machine::JobDone;
    use floe_wal::disk::OpOwner;
    use std::fs;
    use std::sync::mpsc::{Receiver, channel};

    /// A snapshot whose save blocks until the test releases it.
    struct Waits(Receiver<()>);

    impl Dump for Waits {
        fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
            self.0.recv().map_err(io::Error::other)?;
            (0..2 * PIECE + 1).try_for_each(|_| out.write_all(&[7]))
        }
    }

    fn next_done(background: &Background) -> Option<(u64, DiskResult)> {
        let until = std::time::Instant::now() + Duration::from_secs(10);
        loop {
            match background.take_done() {
                Some(done) => return Some((done.op.number, done.result)),
                None if std::time::Instant::now() > until => return None,
                None => std::thread::sleep(Duration::from_millis(1)),
            }
        }
    }

    #[test]
    fn nothing_waits_behind_flushes_and_no_flush_is_cut_short() {
        let dir = tempfile::tempdir().unwrap();
        let mailbox = Arc::new(Mailbox::new(1));
        let background = Background::new("test", &DataPath::open_root(dir.path()).unwrap(), &mailbox);
        let op = |number| OpId { owner: OpOwner::Store, number };
        let (goes_on, waits) = [channel(), channel(), channel()].into_iter().unzip::<_, _, Vec<_>, Vec<_>>();
        for (number, waits) in (0..).zip(waits) {
            let path = format!("save{number}").into();
            let data = Box::new(Waits(waits));
            background.start_call(op(number), DiskCall::Save { path, data, is_long: number == 0 });
        }
        background.start_call(op(10), DiskCall::Create { path: "segment".into(), len: 3 * PIECE as u64 });
        assert_eq!(next_done(&background), Some((10, Ok(DiskDone::Done))));
        let job = Box::new(|| Ok(JobDone::Done));
        background.start_call(op(11), DiskCall::Run { job, is_long: false });
        assert_eq!(next_done(&background), Some((11, Ok(DiskDone::Ran(JobDone::Done)))));
        // The other calls do not wait for the first, slow one.
        let mut in_turns: Vec<_> = (0..).zip(goes_on).collect();
        in_turns.rotate_left(1);
        for (number, goes_on) in in_turns {
            goes_on.send(()).unwrap();
            let len = 2 * PIECE as u64 + 1;
            assert_eq!(next_done(&background), Some((number, Ok(DiskDone::Saved(len)))));
            let saved = fs::read(dir.path().join(format!("save{number}"))).unwrap();
            assert_eq!(saved, vec![7; len as usize]);
        }
        assert_eq!(fs::read(dir.path().join("segment")).unwrap(), vec![0; 3 * PIECE]);
    }

    #[test]
    fn a_write_without_room_is_tried_again_until_there_is_some_or_the_core_has_ended() {
        let disk = Disk::new(&DataPath::open_root("/dev".as_ref()).unwrap());
        let mut tries = 0;
        let written = disk.with_room(|| {
            tries += 1;
            // In the last round, the core has already ended.
            disk.is_over.store(tries == 3, Ordering::Relaxed);
            write(&disk.path(&"full".into()), 0, b"block")
        });
        assert_eq!((tries, written.unwrap_err().kind), (3, DiskErrorKind::Full));
    }
}
