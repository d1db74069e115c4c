//! The ring driver's disk I/O without a core, for benchmarking the WAL in isolation.

use super::super::background::Background;
use super::super::ring::Uring;
use super::files::Files;
use super::{Completion, IoOperation, Proactor};
use crate::mailbox::Mailbox;
use floe_os::sys::poll::EventFd;
use floe_os::vfs::DataPath;
use floe_wal::disk::{DiskCalls, DiskResult, OpId};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

/// The longest that a turn waits, so that the WAL's timers still fire.
const TICK: Duration = Duration::from_millis(5);

/// Performs a WAL's disk calls as a core does: writes go through io_uring, and other calls to background threads.
pub struct LogDisk {
    background: Background,
    files: Files,
    ring: Uring,
    mailbox: Arc<Mailbox>,
    waker: Waker,
}

impl LogDisk {
    /// Opens the data directory `dir`.
    ///
    /// # Errors
    /// Fails if the directory is not writable or io_uring is unavailable.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let dir = &DataPath::create_root(dir)?;
        let files = Files::new(dir.clone(), 0).map_err(|error| io::Error::other(error.message))?;
        let mailbox = Arc::new(Mailbox::new(1));
        let event_fd = Arc::new(EventFd::new()?);
        let mut ring = Uring::new()?;
        ring.start(IoOperation::wake(&event_fd));
        Ok(Self {
            background: Background::new("log", dir, &mailbox),
            files,
            ring,
            mailbox,
            waker: event_fd.into(),
        })
    }

    /// Starts all `calls`, waits briefly for any call to complete, and returns the results that are ready.
    ///
    /// # Errors
    /// Fails if the ring has become unusable.
    pub fn turn(&mut self, calls: &mut DiskCalls) -> io::Result<Vec<(OpId, DiskResult)>> {
        let mut completed = Vec::new();
        let mut results = Vec::new();
        self.background.record_writes(calls);
        for (op, call) in calls.drain(..) {
            let started = self.files.start_call(&mut self.ring, &self.background, op, call);
            if let Err(error) = started {
                results.push((op, Err(error)));
            }
        }
        self.files.retry_due_writes(&mut self.ring);
        let may_sleep = self.mailbox.sleep(&self.waker) && !self.background.has_done();
        self.ring.enter(may_sleep.then_some(TICK))?;
        self.mailbox.awake();
        self.ring.take_completed(&mut completed);
        for Completion { work, result, .. } in completed {
            match work {
                IoOperation::Write(write) => {
                    results.extend(self.files.on_written(&mut self.ring, write, result))
                }
                wake => self.ring.start(wake),
            }
        }
        while let Some(done) = self.background.take_done() {
            results.push((done.op, done.result));
        }
        Ok(results)
    }
}
