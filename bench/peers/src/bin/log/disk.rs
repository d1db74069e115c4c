//! Carries out a log's disk calls as a core does: writes go through the ring, the rest to the background threads.

use super::super::background::Background;
use super::files::Files;
use super::uring::{Completion, Uring, Work};
use crate::work::Outcome;
use floe::access::mailbox::Mailbox;
use floe::seam::disk::{DiskCall, DiskCalls, DiskResult, OpId};
use rkyv::util::AlignedVec;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

/// The longest wait, so that the log's timers get their turn.
const TICK: Duration = Duration::from_millis(5);

/// Ends a wait in the ring.
struct Bell(Arc<File>);

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        (&*self.0).write_all(&1_u64.to_ne_bytes()).expect("the count stays far below 2^64");
    }
}

/// The disk below one directory.
pub struct Disk {
    background: Background,
    files: Files,
    ring: Uring,
    mailbox: Arc<Mailbox>,
    bell: Waker,
}

impl Disk {
    /// Starts the ring and the background threads.
    pub fn open(dir: &Path) -> Outcome<Self> {
        let files = Files::new(dir.into(), 0).map_err(|error| error.message)?;
        let mailbox = Arc::new(Mailbox::new(1));
        let background = Background::start("log", dir, &mailbox, None)?;
        let event = Arc::new(File::from(crate::sys::event_counter()?));
        let (mut ring, mut count) = (Uring::new()?, AlignedVec::new());
        count.resize(size_of::<u64>(), 0);
        ring.start(Work::Wake { event: event.clone(), count });
        Ok(Self { background, files, ring, mailbox, bell: Arc::new(Bell(event)).into() })
    }

    /// Starts all `calls`, waits a little for any call to end, and returns the results so far.
    pub fn turn(&mut self, calls: &mut DiskCalls) -> Outcome<Vec<(OpId, DiskResult)>> {
        self.background.note_writes(calls);
        calls.drain(..).try_for_each(|(op, call)| self.start(op, call))?;
        self.files.try_again(&mut self.ring);
        let may_sleep = self.mailbox.sleep(&self.bell) && !self.background.has_done();
        self.ring.enter(may_sleep.then_some(TICK))?;
        self.mailbox.awake();
        let (mut completed, mut results) = (Vec::new(), Vec::new());
        self.ring.take_completed(&mut completed);
        for Completion { work, result, .. } in completed {
            match work {
                Work::Write(write) => results.extend(self.files.on_written(&mut self.ring, write, result)),
                bell => self.ring.start(bell),
            }
        }
        while let Some(done) = self.background.take_done() {
            self.files.on_name_change(done.change);
            results.push((done.op, done.result));
        }
        Ok(results)
    }

    fn start(&mut self, op: OpId, call: DiskCall) -> Outcome<()> {
        match &call {
            DiskCall::Write { path, offset, data } if self.files.direct => {
                let started = self.files.write(&mut self.ring, op, path.clone(), *offset, &**data);
                if started.map_err(|error| error.message)? {
                    return Ok(());
                }
            }
            DiskCall::Remove { path } => self.files.close(path),
            _ => {}
        }
        self.background.start_call(op, call);
        Ok(())
    }
}
