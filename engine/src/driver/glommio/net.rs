//! Peer connections on glommio, each with a reader task and a writer task.
//!
//! If nothing is queued, the core's loop sends a frame directly. Whatever the socket does not accept waits in a
//! bounded queue for the writer task. Received frames that the core's loop has not taken yet are bounded too,
//! because the reader stops reading at a limit. The end of a connection is reported exactly once, whatever its
//! cause.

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
use floe_os::throttled;
use futures_io::{AsyncRead, AsyncWrite};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// The limit on received frames that wait for the core's loop, in bytes per connection. One frame is always
/// admitted.
const INBOUND_BYTES_MAX: usize = 1 << 20;

/// A live connection. Dropping it cancels its tasks and closes the socket.
pub(super) struct Connection {
    link: Rc<Link>,
    _tasks: [Task<()>; 2],
}

/// The state that the core's loop shares with a connection's tasks.
struct Link {
    id: ConnectionId,
    /// A duplicate of the socket's descriptor, for system calls that glommio does not offer.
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
    /// Adopts a socket and starts its tasks.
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

    /// Called when the core's loop has taken all received frames. Resumes the reader if it had paused.
    pub(super) fn on_taken(&self) {
        if self.link.inbound_bytes.replace(0) >= INBOUND_BYTES_MAX {
            wake(&self.link.reader);
        }
    }
}

impl links::Link for Connection {
    /// Queues the frame, and sends it immediately if the writer task is idle.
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

    /// Sends as much of the queue as the socket accepts.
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

    /// Waits until the socket is writable, and sends some of `part`.
    async fn send_first(&self, part: &Bytes) -> io::Result<usize> {
        poll_fn(|context| Pin::new(&mut *self.stream.borrow_mut()).poll_write(context, part)).await
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        poll_fn(|context| Pin::new(&mut *self.stream.borrow_mut()).poll_read(context, buffer)).await
    }

    /// Waits until `is_due` returns true or the connection has ended. The task's waker is stored in `waker`
    /// meanwhile.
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
                let result =
                    link.send_first(&first.expect("a send that would block leaves data in the queue")).await;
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

/// Why a connection's reader stopped.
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
        // Apply backpressure until the core's loop has taken the earlier frames.
        link.until(&link.reader, || link.inbound_bytes.get() < INBOUND_BYTES_MAX).await;
        let result = read_some(&link, &mut assembler).await;
        if link.ended.get() {
            return;
        }
        if let Err(error) = result {
            if let ReadError::Frame(_) = error {
                throttled!(WARN, "connection closed", peer = link.id.peer.node.0, %error);
            }
            return link.end(error.to_string());
        }
    }
}

/// Receives once, and passes the completed frames to the core's loop.
async fn read_some(link: &Link, assembler: &mut Assembler) -> Result<(), ReadError> {
    let mut receive_buffer = assembler.lend();
    let got = link.receive(&mut receive_buffer.buffer[receive_buffer.from..]).await?;
    if got == 0 {
        return Err(ReadError::Closed);
    }
    let mut is_midway = true;
    assembler.take_back(receive_buffer, got, &mut |kind, body| {
        is_midway = false;
        link.inbound_bytes.set(link.inbound_bytes.get() + body.len());
        link.inbox.push(Input::of_frame(link.id.peer, kind, body));
    })?;
    // No frame was completed, so tell the worker that data is still arriving from this peer.
    if is_midway {
        link.inbox.push(Input::Arriving { from: link.id.peer });
    }
    Ok(())
}
