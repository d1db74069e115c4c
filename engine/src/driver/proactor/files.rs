//! WAL writes on a proactor, and the cache of open WAL files. Writes use direct I/O and are durable when they
//! complete, and several can be in flight.
//!
//! A write that meets a transient error, such as a full disk, is retried until it succeeds, so to the worker it looks
//! like a slow write.

use super::super::background::Background;
use super::super::direct::{self, STALLED_WRITES_MAX};
use super::{IoOperation, Proactor};
use crate::open_files;
use floe_directory::calls::{RETRY_PAUSE, disk_error, is_transient};
use floe_directory::open_segments::OpenSegments;
use floe_os::clock;
use floe_os::throttled;
use floe_os::vfs::{DataPath, File, PendingWrite};
use floe_raft::Nanos;
use floe_wal::disk::{BLOCK, DiskCall, DiskDone, DiskError, DiskPath, DiskResult, OpId, Recipe};
use rkyv::util::AlignedVec;
use std::io;
use std::sync::Arc;

/// The number of buffers kept for reuse, because a fresh buffer costs a page fault per block.
const SPARE_MAX: usize = 8;
/// Larger buffers are not kept.
const SPARE_BYTES_MAX: usize = 1 << 20;

/// A WAL write in flight.
pub(in super::super) struct DiskWrite {
    op: OpId,
    path: DiskPath,
    pending: PendingWrite,
    offset: u64,
    buffer: AlignedVec<BLOCK>,
    /// The bytes written so far, in whole blocks.
    done: usize,
    stuck: usize,
}

impl DiskWrite {
    /// Returns the file to write to.
    pub(in super::super) fn file(&self) -> &File {
        self.pending.file()
    }

    /// Returns the file offset and the bytes that remain to be written.
    pub(in super::super) fn rest(&self) -> (u64, &[u8]) {
        (self.offset + self.done as u64, &self.buffer[self.done..])
    }
}

/// The open WAL files and pending WAL writes of one core.
pub(super) struct Files {
    root: DataPath,
    open: OpenSegments<Arc<File>>,
    spare: Vec<AlignedVec<BLOCK>>,
    writing: usize,
    /// Writes that met a transient error. They are retried at `retry_at`.
    waiting: Vec<DiskWrite>,
    retry_at: Nanos,
    /// Whether such an error has been logged since the last successful write.
    has_logged: bool,
    /// Whether the file system supports O_DIRECT. If not, a background thread performs the writes.
    direct: bool,
}

impl Files {
    /// Probes the data directory for direct I/O.
    pub(super) fn new(root: DataPath, core: u16) -> Result<Self, DiskError> {
        let path = direct::probe_path(&root, core);
        let direct = direct::probe(&path)?.is_direct();
        direct::finish_probe(&root, &path, direct)?;
        Ok(Self::probed(root, direct))
    }

    fn probed(root: DataPath, direct: bool) -> Self {
        Self {
            root,
            open: OpenSegments::default(),
            spare: Vec::new(),
            writing: 0,
            waiting: Vec::new(),
            retry_at: 0,
            has_logged: false,
            direct,
        }
    }

    /// Starts a disk call. Direct writes go to the proactor, and all other calls to a background thread.
    ///
    /// # Errors
    /// Fails if the file for a write cannot be opened. The error is then the call's result.
    pub(super) fn start_call(
        &mut self,
        proactor: &mut impl Proactor,
        background: &Background,
        op: OpId,
        call: DiskCall,
    ) -> Result<(), DiskError> {
        if self.direct
            && let DiskCall::Write { path, offset, data } = &call
        {
            let is_started = self.write(proactor, op, path.clone(), *offset, &**data)?;
            if is_started {
                return Ok(());
            }
            // No file descriptor is left, so a background thread waits for one.
        }
        self.open.close_affected(&call);
        background.start_call(op, call);
        Ok(())
    }

    /// Starts writing aligned blocks to an existing file. Returns false, without starting anything, if the process
    /// is out of file descriptors.
    fn write(
        &mut self,
        proactor: &mut impl Proactor,
        op: OpId,
        path: DiskPath,
        offset: u64,
        data: &dyn Recipe,
    ) -> Result<bool, DiskError> {
        let lacked = open_files::lacked_here();
        let file = match self.file(&path) {
            Err(_) if open_files::lacked_here() > lacked => return Ok(false),
            opened => opened?,
        };
        let pending =
            file.begin_write().map_err(|error| disk_error("writing", &self.root.join(&*path), &error))?;
        let mut buffer = self.spare.pop().unwrap_or_default();
        buffer.resize(data.len(), 0);
        data.encode_into(&mut buffer);
        self.writing += 1;
        proactor.start(IoOperation::Write(DiskWrite {
            op,
            path,
            pending,
            offset,
            buffer,
            done: 0,
            stuck: 0,
        }));
        Ok(true)
    }

    /// Handles a completed write, and returns its result if it is final. After a short write, it continues from the
    /// last complete block.
    pub(super) fn on_written(
        &mut self,
        proactor: &mut impl Proactor,
        mut write: DiskWrite,
        result: io::Result<usize>,
    ) -> Option<(OpId, DiskResult)> {
        let wrote = match result.inspect_err(|error| write.pending.record_error(error)) {
            Ok(wrote) => wrote,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            Err(error) if is_transient(&error) => {
                if !self.has_logged {
                    self.has_logged = true;
                    throttled!(
                        ERROR, "a WAL write has failed and will be retried; if the disk is full, free some space",
                        path = %write.path, %error
                    );
                }
                if self.waiting.is_empty() {
                    self.retry_at = clock::now() + RETRY_PAUSE.as_nanos() as Nanos;
                }
                self.waiting.push(write);
                return None;
            }
            Err(error) => return Some(self.fail(&write, &error)),
        };

        let blocks = wrote / BLOCK * BLOCK;
        write.done += blocks;
        if write.done == write.buffer.len() {
            self.writing -= 1;
            self.has_logged = false;
            if self.spare.len() < SPARE_MAX && write.buffer.capacity() <= SPARE_BYTES_MAX {
                self.spare.push(write.buffer);
            }
            return Some((write.op, Ok(DiskDone::Done)));
        }

        write.stuck = if blocks == 0 { write.stuck + 1 } else { 0 };
        if write.stuck > STALLED_WRITES_MAX {
            let error = io::Error::new(io::ErrorKind::WriteZero, "the device accepts no more bytes");
            return Some(self.fail(&write, &error));
        }
        proactor.start(IoOperation::Write(write));
        None
    }

    /// Retries the writes that met a transient error, once their delay has passed.
    pub(super) fn retry_due_writes(&mut self, proactor: &mut impl Proactor) {
        if !self.waiting.is_empty() && clock::now() >= self.retry_at {
            for write in self.waiting.drain(..) {
                proactor.start(IoOperation::Write(write));
            }
        }
    }

    /// Returns when [`Self::retry_due_writes`] has work, or `Nanos::MAX` if no write is waiting.
    pub(super) fn deadline(&self) -> Nanos {
        if self.waiting.is_empty() { Nanos::MAX } else { self.retry_at }
    }

    fn fail(&mut self, write: &DiskWrite, error: &io::Error) -> (OpId, DiskResult) {
        self.writing -= 1;
        let what = format!("writing at {} of", write.offset);
        (write.op, Err(disk_error(&what, &self.root.join(&*write.path), error)))
    }

    /// Returns the cached file or opens it. This process created the WAL's files, so opening one needs no disk
    /// read.
    fn file(&mut self, path: &DiskPath) -> Result<Arc<File>, DiskError> {
        if let Some(file) = self.open.get(path) {
            return Ok(file);
        }
        let file = direct::open_segment(&self.root.join(&**path))?;
        self.open.insert(path.clone(), Arc::clone(&file));
        Ok(file)
    }

    /// Returns the number of writes in flight.
    pub(super) fn writing(&self) -> usize {
        self.writing
    }
}

#[cfg(test)]
mod tests {
    use super::super::Completion;
    use super::*;
    use crate::mailbox::Mailbox;
    use bytes::Bytes;
    use floe_wal::disk::OpOwner;
    use std::fs;
    use std::time::Duration;

    const OP: OpId = OpId { owner: OpOwner::Wal, number: 1 };

    /// A proactor that only collects the writes, so that the test can complete them.
    #[derive(Default)]
    struct Writes(Vec<DiskWrite>);

    impl Proactor for Writes {
        fn start(&mut self, work: IoOperation) {
            let IoOperation::Write(write) = work else { panic!("only writes are started") };
            self.0.push(write);
        }
        fn enter(&mut self, _: Option<Duration>) -> io::Result<()> {
            Ok(())
        }
        fn take_completed(&mut self, _: &mut Vec<Completion>) {}
        fn in_flight(&self) -> usize {
            self.0.len()
        }
    }

    struct Driver {
        files: Files,
        writes: Writes,
        background: Background,
        dir: tempfile::TempDir,
    }

    impl Driver {
        /// The files are opened here, so that the tests do not depend on the file system supporting direct I/O.
        fn with_files(names: &[&str]) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let root = DataPath::open_root(dir.path()).unwrap();
            let mut files = Files::probed(root.clone(), true);
            for &name in names {
                files.open.insert(name.into(), Arc::new(root.join(name).create().unwrap()));
            }
            let background = Background::new("test", &root, &Arc::new(Mailbox::new(1)));
            Self { files, writes: Writes::default(), background, dir }
        }

        fn start(&mut self, call: DiskCall) -> Result<(), DiskError> {
            self.files.start_call(&mut self.writes, &self.background, OP, call)
        }

        fn start_write(&mut self, name: &str) -> Result<DiskWrite, DiskError> {
            let data = Box::new(Bytes::from(vec![7; BLOCK]));
            self.start(DiskCall::Write { path: name.into(), offset: 0, data })?;
            Ok(self.writes.0.pop().unwrap())
        }
    }

    #[test]
    fn failed_rename_does_not_misdirect_later_writes() {
        let mut driver = Driver::with_files(&["old", "new"]);
        // The rename fails because its source is no longer where the driver expects it.
        fs::rename(driver.dir.path().join("old"), driver.dir.path().join("elsewhere")).unwrap();
        driver.start(DiskCall::Rename { from: "old".into(), to: "new".into() }).unwrap();
        let done = std::iter::repeat_with(|| driver.background.take_done()).flatten().next().unwrap();
        assert!(done.result.is_err());

        // Opening the file again fails on a file system without direct I/O, which misdirects nothing either.
        if let Ok(write) = driver.start_write("new") {
            write.file().write_all_at(write.rest().1, 0).unwrap();
        }
        assert!(
            fs::read(driver.dir.path().join("elsewhere")).unwrap().is_empty(),
            "the write was misdirected"
        );
    }

    #[test]
    fn wal_write_is_retried_after_transient_errors() {
        let mut driver = Driver::with_files(&["segment"]);
        let mut write = driver.start_write("segment").unwrap();
        let Driver { files, writes, .. } = &mut driver;
        for code in [libc::ECANCELED, libc::EAGAIN, libc::ENOSPC] {
            assert_eq!(files.on_written(writes, write, Err(io::Error::from_raw_os_error(code))), None);
            std::thread::sleep(RETRY_PAUSE);
            files.retry_due_writes(writes);
            write = writes.0.pop().unwrap();
        }
        assert_eq!(files.on_written(writes, write, Ok(BLOCK)), Some((OP, Ok(DiskDone::Done))));
    }
}
