//! The event loop of the drivers that use no async executor. A core submits operations to a [`Proactor`] and
//! collects their completions. There are two implementations: plain io_uring (`ring`), and epoll with threads
//! (`epoll`).
//!
//! The core's thread blocks only in the proactor. Other threads wake it through an eventfd, once per sleep instead
//! of once per item. Every submitted operation is either in flight or completed, so no watchdog is needed.
//!
//! While an operation is in flight, the proactor owns its buffer and its descriptor. `core_loop` is the loop
//! itself, `connection` converts between frames and socket operations, and `files` writes the WAL. All other file
//! calls run on the threads of `background`.

mod connection;
mod core_loop;
mod files;
mod log_disk;

use self::core_loop::CoreLoop;
pub(super) use self::files::DiskWrite;
pub use self::log_disk::LogDisk;
use super::assembler::ReceiveBuffer;
use super::background::Background;
use super::links::ConnectionId;
use super::{CloseMailbox, CoreSetup, launch};
use crate::session::client_poller::PollerHandle;
use bytes::Bytes;
use floe_core::seam::{Event, Failure};
use floe_os::sys;
use floe_os::sys::poll::EventFd;
use rkyv::util::AlignedVec;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// A completion-based I/O interface, which performs a core's operations without blocking it.
pub(super) trait Proactor {
    /// Takes ownership of an operation. It starts no later than the next [`Proactor::enter`].
    fn start(&mut self, work: IoOperation);

    /// Submits the pending operations. If `pause` is given, waits up to that long for a completion.
    ///
    /// # Errors
    /// Fails only if the proactor has become unusable.
    fn enter(&mut self, pause: Option<Duration>) -> io::Result<()>;

    /// Appends the completed operations to `into`.
    fn take_completed(&mut self, into: &mut Vec<Completion>);

    /// Returns the number of operations whose completions have not been taken yet.
    fn in_flight(&self) -> usize;
}

/// One operation, with the buffers and descriptors that it needs. Sockets are in blocking mode.
pub(super) enum IoOperation {
    /// Waits until the `EventFd` is signaled, and resets it by reading its count.
    Wake { event_fd: Arc<EventFd>, count: AlignedVec<8> },
    /// Waits until a client poller has work.
    Clients(Arc<PollerHandle>),
    /// Receives at least one byte. `wait` is a hint that the socket is probably empty.
    Receive { connection_id: ConnectionId, socket: Rc<OwnedFd>, receive_buffer: ReceiveBuffer, wait: bool },
    /// Sends as much of the concatenated parts as the socket accepts at once, and at least one byte.
    Send { connection_id: ConnectionId, socket: Rc<OwnedFd>, parts: Vec<Bytes> },
    /// Writes the remainder of a WAL write.
    Write(DiskWrite),
}

impl IoOperation {
    pub(super) fn wake(event_fd: &Arc<EventFd>) -> Self {
        let mut count = AlignedVec::new();
        count.resize(size_of::<u64>(), 0);
        Self::Wake { event_fd: Arc::clone(event_fd), count }
    }
}

/// A completed operation.
pub(super) struct Completion {
    pub(super) work: IoOperation,
    /// The number of bytes transferred, or the error.
    pub(super) result: io::Result<usize>,
    /// After a receive, whether the socket is known to hold more data.
    pub(super) more: bool,
}

/// Starts a core; see [`super::spawn`]. `make` is called on the core's thread.
pub(super) fn spawn<P: Proactor + 'static>(
    setup: CoreSetup,
    make: impl FnOnce() -> io::Result<P> + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let prepare = |setup: &CoreSetup| {
        if let Some(cpu) = setup.pin {
            sys::pin(cpu)
                .map_err(|error| io::Error::other(format!("binding a core to CPU {cpu}: {error}")))?;
        }
        make()
    };
    launch(setup, prepare, run)
}

/// Runs the core until it has stopped.
fn run(proactor: impl Proactor, setup: CoreSetup, background: Background) {
    let _closing = CloseMailbox(Arc::clone(&setup.mailbox));
    let core = setup.me.core;
    let events = setup.events.clone();
    let metrics = setup.metrics.clone();
    let failure = match CoreLoop::new(proactor, setup, background) {
        Ok(core) => core.run().err().map(|error| format!("the core's driver has failed: {error}")),
        Err(error) => Some(error.message),
    };
    if let Some(reason) = failure {
        // The worker may already have recorded a reason, which takes precedence.
        let _ = metrics.failure.set(reason.clone());
        // The receiver may be gone if the node is shutting down.
        let _ = events.send((core, Event::Failed(Failure::Disk(reason))));
    }
}
