//! The connections of one core: a reader and a writer task each.
//!
//! Frames for a peer are sent from the core's loop itself when nothing is queued; what the socket doesn't take waits
//! in a queue with a bound, for the writer. Bytes that came in and that the core's loop hasn't taken yet are
//! bounded too: the reader stops reading. A connection that ends, for whatever reason, is reported once.

use super::super::assembler::Assembler;
use super::super::links::{self, ConnectionId, Opened};
use super::super::send_queue::SendQueue;
use super::inbox::{EndedConnection, Inbox, wake};
use crate::session::frames::FrameError;
use ::glommio::net::TcpStream;
use ::glommio::{Task, spawn_local};
use bytes::Bytes;
use floe_core::seam::{Input, OutFrame};
use floe_os::sys;
use futures_io::{AsyncRead, AsyncWrite};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// Bytes of frames that wait for the core's loop, per connection; one frame is always admitted.
const INBOUND_BYTES_MAX: usize = 1 << 20;

/// A live connection. Dropping it cancels its tasks and closes the socket.
pub(super) struct Connection {
    link: Rc<Link>,
    _tasks: [Task<()>; 2],
}

/// What the core's loop and the tasks of a connection share.
struct Link {
    id: ConnectionId,
    /// A second descriptor of the socket, for calls that glommio doesn't have.
    socket: OwnedFd,
    stream: RefCell<TcpStream>,
    inbox: Rc<Inbox>,
    ended: Cell<bool>,
    queue: RefCell<SendQueue>,
    writer: Cell<Option<Waker>>,
    inbound_bytes: Cell<usize>,
    reader: Cell<Option<Waker>>,
}

impl Connection {
    /// Takes over a socket.
    pub(super) fn start(opened: Opened, inbox: Rc<Inbox>) -> io::Result<Self> {
        let Opened { id, socket, queue, assembler } = opened;
        let stream: TcpStream = sys::adopt(socket.try_clone()?);
        stream.set_nodelay(true).map_err(io::Error::from)?;
        let link = Rc::new(Link {
            id,
            socket,
            stream: RefCell::new(stream),
            inbox,
            ended: Cell::new(false),
            queue: RefCell::new(queue),
            writer: Cell::new(None),
            inbound_bytes: Cell::new(0),
            reader: Cell::new(None),
        });
        let tasks = [spawn_local(read(Rc::clone(&link), assembler)), spawn_local(write(Rc::clone(&link)))];
        Ok(Self { link, _tasks: tasks })
    }

    /// The core's loop has taken everything that came in.
    pub(super) fn on_taken(&self) {
        if self.link.inbound_bytes.replace(0) >= INBOUND_BYTES_MAX {
            wake(&self.link.reader);
        }
    }
}

impl links::Link for Connection {
    /// Sends the frame at once if it can.
    fn queue(&mut self, frame: OutFrame, is_urgent: bool) -> bool {
        let link = &self.link;
        let is_writing = !link.queue.borrow().is_empty();
        if !link.queue.borrow_mut().push(frame, is_urgent) {
            return false;
        }
        if is_writing {
            return true;
        }
        match link.send_now() {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => wake(&link.writer),
            Err(error) => link.end(format!("sending: {error}")),
        }
        true
    }

    fn queued_bytes(&self) -> usize {
        if self.link.ended.get() { 0 } else { self.link.queue.borrow().bytes() }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.link.ended.set(true);
        sys::shutdown(self.link.socket.as_fd());
    }
}

impl Link {
    fn end(&self, reason: String) {
        if !self.ended.replace(true) {
            sys::shutdown(self.socket.as_fd());
            self.inbox.push_ended(EndedConnection { id: self.id, reason });
            wake(&self.writer);
            wake(&self.reader);
        }
    }

    /// Sends as much of the queue as the socket takes.
    fn send_now(&self) -> io::Result<()> {
        let mut queue = self.queue.borrow_mut();
        while !queue.is_empty() {
            let parts: Vec<Bytes> = queue.lend(sys::PARTS_MAX).collect();
            let result = sys::send_parts(self.socket.as_fd(), parts.iter());
            queue.on_sent(*result.as_ref().unwrap_or(&0));
            if result? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }

    /// Waits until the socket takes bytes again, and sends some of `part`.
    async fn send_first(&self, part: &Bytes) -> io::Result<usize> {
        poll_fn(|context| Pin::new(&mut *self.stream.borrow_mut()).poll_write(context, part)).await
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        poll_fn(|context| Pin::new(&mut *self.stream.borrow_mut()).poll_read(context, buffer)).await
    }

    /// Waits until `is_due` holds or the connection has ended. The task leaves its waker in `waker` meanwhile.
    async fn until(&self, waker: &Cell<Option<Waker>>, is_due: impl Fn() -> bool) {
        poll_fn(|context| {
            if is_due() || self.ended.get() {
                return Poll::Ready(());
            }
            waker.set(Some(context.waker().clone()));
            Poll::Pending
        })
        .await;
    }
}

async fn write(link: Rc<Link>) {
    while !link.ended.get() {
        link.until(&link.writer, || !link.queue.borrow().is_empty()).await;
        let result = match link.send_now() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let first = link.queue.borrow_mut().lend(1).next();
                let result = link.send_first(&first.expect("something was to be sent")).await;
                link.queue.borrow_mut().on_sent(*result.as_ref().unwrap_or(&0));
                result.map(drop)
            }
            other => other,
        };
        if let Err(error) = result {
            link.end(format!("sending: {error}"));
        }
    }
}

/// Why reading ends.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error("closed by the peer")]
    Closed,
    #[error("receiving: {0}")]
    Io(#[from] io::Error),
    #[error("bad frame: {0}")]
    Frame(#[from] FrameError),
}

async fn read(link: Rc<Link>, mut assembler: Assembler) {
    loop {
        // Waits until the core's loop has taken enough of what came in.
        link.until(&link.reader, || link.inbound_bytes.get() < INBOUND_BYTES_MAX).await;
        let result = read_some(&link, &mut assembler).await;
        if link.ended.get() {
            return;
        }
        if let Err(error) = result {
            if let ReadError::Frame(_) = error {
                tracing::warn!(peer = %link.id.peer, %error, "connection closed");
            }
            return link.end(error.to_string());
        }
    }
}

/// Takes what the socket has; hands the frames that are complete to the core's loop.
async fn read_some(link: &Link, assembler: &mut Assembler) -> Result<(), ReadError> {
    let mut landing = assembler.lend();
    let got = link.receive(&mut landing.buffer[landing.from..]).await?;
    if got == 0 {
        return Err(ReadError::Closed);
    }
    let mut is_midway = true;
    assembler.take_back(landing, got, &mut |kind, body| {
        is_midway = false;
        link.inbound_bytes.set(link.inbound_bytes.get() + body.len());
        link.inbox.push(Input::of_frame(link.id.peer, kind, body));
    })?;
    if is_midway {
        link.inbox.push(Input::Arriving { from: link.id.peer });
    }
    Ok(())
}
