//! A client poller is the set of remote clients served by one thread.
//!
//! That thread is usually a core, which waits for the poller together with its other I/O. Before each turn, the
//! core reads what the clients have sent, and immediately answers the gets that hit memory. After the turn, it
//! sends each client all of its remaining responses in one write.
//!
//! The sockets are in an epoll set rather than in the core's io_uring. An idle client therefore holds no receive
//! buffer, and another thread can take over the whole set.
//!
//! When a core drops its [`PollerLoan`], the poller moves to a dedicated thread, so clients still get responses and
//! can query the node's status after a core has exited. glommio cannot wait on a foreign file descriptor, so with
//! that driver the poller has a dedicated thread from the start.
//!
//! Other threads interact with a poller through its [`PollerHandle`]. The poller does not interpret frames; it
//! passes them to the gateway.

use crate::session::frames::{BUFFER_BYTES, Frame, FrameError, FrameReader};
use crate::session::{Session, SessionError};
use floe_os::clock;
use floe_os::sys::poll::{Epoll, EventFd};
use floe_os::throttled;
use floe_raft::Nanos;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

/// The epoll token of the `EventFd` that wakes the poller. Sessions use their numbers as tokens.
const WAKE_TOKEN: u64 = u64::MAX;
/// The maximum number of bytes read per turn, divided equally among the clients that are ready.
const TURN_BYTES_MAX: usize = 1 << 20;

/// The callback for a client's frames. Its second argument is the time at which the poller started reading in this
/// turn. It must not block, and returning an error closes the session. It is dropped when the session ends.
pub(crate) type OnFrame = Box<dyn FnMut(Frame, Nanos) -> Result<(), SessionError> + Send>;

/// A client connection: the shared session, plus the state that only the poller's thread uses.
struct ClientConnection {
    session: Arc<Session>,
    reader: FrameReader,
    on_frame: OnFrame,
}

/// A thread-safe handle to a client poller. Its descriptor is readable while the poller has work.
pub struct PollerHandle {
    pub(super) sockets: Epoll,
    event_fd: EventFd,
    inbox: Mutex<PollerInbox>,
}

#[derive(Default)]
struct PollerInbox {
    arrived: Vec<ClientConnection>,
    /// The numbers of the sessions that have something to send.
    due: Vec<u64>,
    /// Whether the poller will check `due` without another wake-up.
    will_check_due: bool,
    is_closed: bool,
}

impl PollerHandle {
    /// Creates a client poller.
    pub(crate) fn open() -> io::Result<(Arc<Self>, PollerLoan)> {
        let poller_handle =
            Arc::new(Self { sockets: Epoll::new()?, event_fd: EventFd::new()?, inbox: Mutex::default() });
        poller_handle.sockets.add(poller_handle.event_fd.as_fd(), WAKE_TOKEN)?;
        let client_poller = ClientPoller {
            poller_handle: Arc::clone(&poller_handle),
            clients: BTreeMap::new(),
            buffer: vec![0; BUFFER_BYTES],
        };
        Ok((poller_handle, PollerLoan(Some(client_poller))))
    }

    /// Adds a session to the poller. The session must have been created with this handle.
    pub(crate) fn enter(&self, session: Arc<Session>, on_frame: OnFrame) -> io::Result<()> {
        let mut inbox = self.inbox.lock();
        if inbox.is_closed {
            return Err(io::Error::other("the node serves no more clients"));
        }
        self.sockets.add(session.socket.as_fd(), session.number)?;
        inbox.arrived.push(ClientConnection {
            reader: FrameReader::new(session.cipher.clone()),
            session,
            on_frame,
        });
        Ok(())
    }

    /// Notifies the poller that a session has something to send.
    pub(super) fn notify(&self, number: u64) {
        let mut inbox = self.inbox.lock();
        inbox.due.push(number);
        let was_woken = std::mem::replace(&mut inbox.will_check_due, true);
        drop(inbox);
        if !was_woken {
            self.ring();
        }
    }

    /// Wakes the thread that waits for the client poller.
    pub fn ring(&self) {
        self.event_fd.ring();
    }

    /// Stops the poller's dedicated thread, which ends all of its sessions.
    pub(crate) fn close(&self) {
        self.inbox.lock().is_closed = true;
        self.ring();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.inbox.lock().is_closed
    }
}

impl AsFd for PollerHandle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.sockets.as_fd()
    }
}

/// The client sessions that one thread reads from and responds to.
pub struct ClientPoller {
    /// The handle whose descriptor the owning thread waits on.
    pub poller_handle: Arc<PollerHandle>,
    clients: BTreeMap<u64, ClientConnection>,
    buffer: Vec<u8>,
}

impl ClientPoller {
    /// Suppresses the wake-ups that new responses would cause. The caller must call [`ClientPoller::send`] before
    /// it sleeps.
    pub fn suppress_wakeups(&self) {
        self.poller_handle.inbox.lock().will_check_due = true;
    }

    /// Reads and dispatches what clients have sent. If `waits` is true, it first blocks until there is something to
    /// do.
    pub fn receive(&mut self, waits: bool) {
        let all = self.poller_handle.sockets.ready(if waits { Duration::MAX } else { Duration::ZERO });
        let part = TURN_BYTES_MAX / all.len().max(1);
        let began = clock::now();
        self.adopt_new_sessions();
        for ready in all {
            if ready.token == WAKE_TOKEN {
                self.poller_handle.event_fd.reset();
            } else if ready.is_hung_up {
                self.clients.remove(&ready.token);
            } else if let Some(client) = self.clients.get_mut(&ready.token) {
                if ready.is_readable {
                    client.receive(&mut self.buffer[..part.min(BUFFER_BYTES)], part, began);
                }
                client.session.send();
            }
        }
    }

    /// Sends the responses that have been queued.
    pub fn send(&mut self) {
        let mut inbox = self.poller_handle.inbox.lock();
        inbox.will_check_due = false;
        let due = std::mem::take(&mut inbox.due);
        drop(inbox);
        self.adopt_new_sessions();
        for client in due.iter().filter_map(|number| self.clients.get(number)) {
            client.session.send();
        }
    }

    /// Takes ownership of newly added sessions.
    fn adopt_new_sessions(&mut self) {
        let arrived = std::mem::take(&mut self.poller_handle.inbox.lock().arrived);
        self.clients.extend(arrived.into_iter().map(|client| (client.session.number, client)));
    }

    fn serve_until_closed(mut self) {
        while !self.poller_handle.is_closed() {
            self.send();
            self.receive(true);
        }
    }
}

impl Drop for ClientPoller {
    fn drop(&mut self) {
        self.poller_handle.close();
        self.adopt_new_sessions();
    }
}

impl ClientConnection {
    /// Reads at most about `bytes_max` bytes. Closes the session if the client has disconnected or sent invalid
    /// data.
    fn receive(&mut self, buffer: &mut [u8], bytes_max: usize, began: Nanos) {
        let mut frames = Vec::new();
        self.session.record_heard(began);
        for _ in 0..bytes_max / buffer.len() {
            let was_in_long_frame = self.reader.long_frame().is_some();
            let read = self.reader.read(&self.session.socket, buffer, &mut frames);
            if was_in_long_frame && !frames.is_empty() {
                self.session.end_long_frame();
            }
            if let Some(progress) = self.reader.long_frame()
                && self.session.on_long_frame(progress, began)
            {
                self.reader.allocate_body();
            }
            // Frames that precede a read error are still handled.
            let handled = frames.drain(..).try_for_each(|frame| (self.on_frame)(frame, began));
            let reason = match (handled, read) {
                (Ok(()), Ok(got)) if got == buffer.len() && self.session.accepts_more_input() => continue,
                (Ok(()), Ok(_)) => return,
                (Ok(()), Err(FrameError::Closed | FrameError::Io(_))) => return self.session.close(),
                (Ok(()), Err(error @ (FrameError::Codec(_) | FrameError::Tls(_)))) => error.to_string(),
                (Err(error), _) => error.to_string(),
            };
            let from = self.session.socket.peer_addr().ok().map(tracing::field::display);
            throttled!(WARN, "connection closed", from, reason);
            return self.session.close();
        }
    }
}

impl Drop for ClientConnection {
    fn drop(&mut self) {
        self.session.end();
    }
}

/// A client poller on loan to a core. Dropping the loan moves the poller to a dedicated thread.
pub struct PollerLoan(Option<ClientPoller>);

impl PollerLoan {
    /// The client poller.
    pub fn client_poller(&mut self) -> &mut ClientPoller {
        self.0.as_mut().expect("the poller is taken only when the loan is dropped")
    }
}

impl Drop for PollerLoan {
    fn drop(&mut self) {
        let Some(client_poller) = self.0.take() else { return };
        let thread = std::thread::Builder::new().name("floe-desk".into());
        if let Err(error) = thread.spawn(move || client_poller.serve_until_closed()) {
            throttled!(ERROR, "clients are disconnected: no thread can be started for them", %error);
        }
    }
}
