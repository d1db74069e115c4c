//! The loop of the drivers that have no executor. A core starts operations at a [`Proactor`], and takes their
//! completions. There are two of those: a bare io_uring (`ring`), and epoll with threads (`epoll`).
//!
//! The core's thread waits for nothing else. Other threads wake it through an eventfd, once per sleep and not per item.
//! What is started is either completed or in flight, so a core needs no watchdog.
//!
//! Memory and descriptor of an operation belong to the proactor meanwhile. `connection` makes frames of a socket's
//! bytes, and `files` writes the log. Other file calls block on the threads of `background`.

mod connection;
mod core_loop;
mod files;
mod log_disk;

use self::core_loop::CoreLoop;
pub(super) use self::files::DiskWrite;
pub use self::log_disk::LogDisk;
use super::assembler::Landing;
use super::background::Background;
use super::links::ConnectionId;
use super::{CloseMailbox, CoreSetup, launch};
use crate::session::client_poller::PollerHandle;
use bytes::Bytes;
use floe_core::seam::{Event, Failure};
use floe_os::sys;
use floe_os::sys::poll::Bell;
use rkyv::util::AlignedVec;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// Carries out a core's operations without making it wait.
pub(super) trait Proactor {
    /// Takes an operation over. It begins with the next [`Proactor::enter`] at the latest.
    fn start(&mut self, work: Work);

    /// Begins what was started. With a pause, waits until something completes, but no longer than that.
    ///
    /// # Errors
    /// Only if the proactor can't be used any more.
    fn enter(&mut self, pause: Option<Duration>) -> io::Result<()>;

    /// Moves what has completed to the end of `into`.
    fn take_completed(&mut self, into: &mut Vec<Completion>);

    /// Operations that have not come back.
    fn in_flight(&self) -> usize;
}

/// One operation with all that it needs. Sockets are in blocking mode.
pub(super) enum Work {
    /// Waits until the bell rings, and silences it by reading its count.
    Wake { bell: Arc<Bell>, count: AlignedVec<8> },
    /// Waits until a client poller has something to do.
    Clients(Arc<PollerHandle>),
    /// Receives at least one byte. `wait` says that the socket is empty, as far as is known.
    Receive { of: ConnectionId, socket: Rc<OwnedFd>, landing: Landing, wait: bool },
    /// Sends of the parts, back to back, what the socket takes at once, and at least one byte.
    Send { of: ConnectionId, socket: Rc<OwnedFd>, parts: Vec<Bytes> },
    /// Writes what is left of a write of the log.
    Write(DiskWrite),
}

impl Work {
    pub(super) fn wake(bell: &Arc<Bell>) -> Self {
        let mut count = AlignedVec::new();
        count.resize(size_of::<u64>(), 0);
        Self::Wake { bell: Arc::clone(bell), count }
    }
}

/// An operation that is over.
pub(super) struct Completion {
    pub(super) work: Work,
    /// Bytes moved.
    pub(super) result: io::Result<usize>,
    /// After a receive: whether more is known to be in the socket.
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
    let (core, events, metrics) = (setup.me.core, setup.events.clone(), setup.metrics.clone());
    let failure = match CoreLoop::new(proactor, setup, background) {
        Ok(core) => core.run().err().map(|error| format!("the core's driver has failed: {error}")),
        Err(error) => Some(error.message),
    };
    if let Some(reason) = failure {
        // The worker may have said why before.
        let _ = metrics.failure.set(reason.clone());
        // Nobody listens any more if the node is being torn down.
        let _ = events.send((core, Event::Failed(Failure::Disk(reason))));
    }
}
