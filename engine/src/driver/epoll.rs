//! The proactor for systems that forbid io_uring. It uses epoll for sockets, and threads for WAL writes.
//!
//! A send is attempted immediately, and waits for readiness only if the socket accepts nothing. All other
//! operations wait until their descriptor is ready. The epoll set is level-triggered and is updated lazily. Because
//! a connection starts its next receive before the core waits again, the set changes only when a connection opens,
//! closes or fills its send buffer.

use super::CoreSetup;
use super::proactor::{self, Completion, DiskWrite, IoOperation, Proactor};
use crossbeam_queue::SegQueue;
use floe_core::tuning::FRAMES_IN_FLIGHT_MAX;
use floe_os::pool::Pool;
use floe_os::sys;
use floe_os::sys::poll;
use floe_os::sys::poll::{Epoll, EventFd, Interest};
use rustix::net::{RecvFlags, recv};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// The token of the eventfd that the writer threads signal. All other tokens are descriptor numbers.
const WRITTEN: u64 = u64::MAX;
/// The resolution of epoll's timeout.
const MILLISECOND: Duration = Duration::from_millis(1);

/// Starts a core; see [`super::spawn`].
pub(super) fn spawn(setup: CoreSetup) -> io::Result<JoinHandle<()>> {
    let name = format!("{}-log", setup.thread_name());
    let writers = Pool::new(name, FRAMES_IN_FLIGHT_MAX as usize);
    proactor::spawn(setup, || {
        EpollProactor::new(writers).map_err(|error| io::Error::other(format!("setting up epoll: {error}")))
    })
}

/// The epoll proactor: the descriptors that operations are waiting for, and the threads that write the WAL.
struct EpollProactor {
    set: Epoll,
    watched: BTreeMap<u64, Watched>,
    /// The tokens whose operations have changed since the epoll set was last updated.
    changed: Vec<u64>,
    completed: Vec<Completion>,
    in_flight: usize,
    writers: Arc<Pool>,
    written: Arc<CompletedWrites>,
}

/// A descriptor and the operations that are waiting for it.
struct Watched {
    /// Keeps the descriptor open until it has been removed from the epoll set.
    descriptor: Box<dyn AsFd>,
    reads: Option<IoOperation>,
    sends: Option<IoOperation>,
    /// The interest that is registered with epoll, or `None` if the descriptor is not in the set.
    in_set: Option<Interest>,
}

/// Completed WAL writes, and the eventfd that announces them.
struct CompletedWrites {
    writes: SegQueue<(DiskWrite, io::Result<usize>)>,
    event_fd: EventFd,
}

impl EpollProactor {
    fn new(writers: Arc<Pool>) -> io::Result<Self> {
        let set = Epoll::new()?;
        let written = CompletedWrites { writes: SegQueue::new(), event_fd: EventFd::new()? };
        set.add(written.event_fd.as_fd(), WRITTEN)?;
        let watched = BTreeMap::new();
        let changed = Vec::new();
        let completed = Vec::new();
        Ok(Self { set, watched, changed, completed, in_flight: 0, writers, written: Arc::new(written) })
    }

    fn watch(&mut self, descriptor: Box<dyn AsFd>) -> &mut Watched {
        let token = descriptor.as_fd().as_raw_fd() as u64;
        self.changed.push(token);
        self.watched.entry(token).or_insert(Watched { descriptor, reads: None, sends: None, in_set: None })
    }

    fn write(&self, write: DiskWrite) {
        let written = Arc::clone(&self.written);
        self.writers.run_or_block(move || {
            let (offset, rest) = write.rest();
            let result = write.file().write_at(rest, offset);
            written.writes.push((write, result));
            written.event_fd.ring();
        });
    }

    /// Updates the epoll set to match the pending operations.
    fn update_set(&mut self) -> io::Result<()> {
        for token in self.changed.drain(..) {
            let Some(watched) = self.watched.get_mut(&token) else { continue };
            let wanted = Interest { read: watched.reads.is_some(), write: watched.sends.is_some() };
            let descriptor = watched.descriptor.as_fd();
            let is_needed = wanted.read || wanted.write;
            match watched.in_set.replace(wanted) {
                None if is_needed => self.set.add_for(descriptor, token, wanted)?,
                Some(was) if is_needed && was != wanted => self.set.change(descriptor, token, wanted)?,
                Some(_) if !is_needed => self.set.remove(descriptor)?,
                _ => {}
            }
            if !is_needed {
                self.watched.remove(&token);
            }
        }
        Ok(())
    }

    fn on_ready(&mut self, ready: &poll::Ready) {
        if ready.token == WRITTEN {
            // Reset the eventfd before draining the queue, so that a write that completes in between signals it
            // again.
            self.written.event_fd.reset();
            while let Some((write, result)) = self.written.writes.pop() {
                self.completed.push(Completion { work: IoOperation::Write(write), result, more: false });
            }
        } else if let Some(watched) = self.watched.get_mut(&ready.token) {
            self.changed.push(ready.token);
            for (waiting, is_ready) in
                [(&mut watched.reads, ready.is_readable), (&mut watched.sends, ready.is_writable)]
            {
                if (is_ready || ready.is_hung_up)
                    && let Some(work) = waiting.take()
                {
                    *waiting = attempt(work, &mut self.completed);
                }
            }
        }
    }
}

impl Proactor for EpollProactor {
    fn start(&mut self, work: IoOperation) {
        self.in_flight += 1;
        let (descriptor, is_send): (Box<dyn AsFd>, _) = match work {
            IoOperation::Write(write) => return self.write(write),
            IoOperation::Wake { ref event_fd, .. } => (Box::new(Arc::clone(event_fd)), false),
            IoOperation::Clients(ref poller_handle) => (Box::new(Arc::clone(poller_handle)), false),
            IoOperation::Receive { ref socket, .. } => (Box::new(Rc::clone(socket)), false),
            IoOperation::Send { ref socket, .. } => (Box::new(Rc::clone(socket)), true),
        };
        if !is_send {
            let watched = self.watch(descriptor);
            debug_assert!(watched.reads.is_none(), "a descriptor has at most one read in flight");
            watched.reads = Some(work);
        } else if let Some(work) = attempt(work, &mut self.completed) {
            let watched = self.watch(descriptor);
            debug_assert!(watched.sends.is_none(), "a socket has at most one send in flight");
            watched.sends = Some(work);
        }
    }

    fn enter(&mut self, pause: Option<Duration>) -> io::Result<()> {
        self.update_set()?;
        // Do not sleep while completions are waiting to be taken.
        let mut pause = if self.completed.is_empty() { pause.unwrap_or_default() } else { Duration::ZERO };
        // epoll's timeout is in whole milliseconds, so a shorter wait polls the epoll descriptor itself. A longer
        // wait ends up to a millisecond early, and the core then waits again for the remainder.
        if !pause.is_zero() && pause < MILLISECOND {
            poll::wait([(self.set.as_fd(), Interest::READ)], std::mem::take(&mut pause))?;
        }
        for ready in self.set.ready(pause) {
            self.on_ready(&ready);
        }
        Ok(())
    }

    fn take_completed(&mut self, into: &mut Vec<Completion>) {
        self.in_flight -= self.completed.len();
        into.append(&mut self.completed);
    }

    fn in_flight(&self) -> usize {
        self.in_flight
    }
}

impl Drop for EpollProactor {
    fn drop(&mut self) {
        self.writers.finish();
    }
}

/// Tries an operation without blocking. Returns the operation if it has to wait for its descriptor.
fn attempt(mut work: IoOperation, completed: &mut Vec<Completion>) -> Option<IoOperation> {
    let result = match &mut work {
        IoOperation::Wake { event_fd, count } => {
            rustix::io::read(event_fd, &mut count[..]).map_err(io::Error::from)
        }
        IoOperation::Clients(_) => Ok(0),
        IoOperation::Receive { socket, receive_buffer, .. } => {
            let received =
                recv(&**socket, &mut receive_buffer.buffer[receive_buffer.from..], RecvFlags::DONTWAIT);
            received.map(|(bytes, _)| bytes).map_err(io::Error::from)
        }
        IoOperation::Send { socket, parts, .. } => sys::send_parts(socket.as_fd(), parts.iter()),
        IoOperation::Write(_) => unreachable!("WAL writes go to the writer threads"),
    };
    if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
        return Some(work);
    }
    completed.push(Completion { work, result, more: false });
    None
}
