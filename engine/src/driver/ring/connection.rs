//! One connection: what waits to be sent, what was received in part. One receive and at most one send are in
//! flight; a send is over when the socket takes no more, so that what is urgent can go next.
//!
//! What has come in and was not handed to the worker yet is bounded by construction: one receive per connection
//! completes between two turns, and a turn takes all there is.

use super::super::assembler::{Assembler, Landing};
use super::super::send_queue::SendQueue;
use super::uring::{Parts, Uring, Work};
use crate::codec::CodecError;
use crate::seam::OutFrame;
use crate::sys;
use bytes::Bytes;
use floe_shard::CoreAddr;
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;

/// Parts of one send; the kernel's bound is 1024.
const PARTS_MAX: usize = 256;

/// Names a connection in completions that may come when it has been replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ConnectionId {
    pub(super) peer: CoreAddr,
    /// Unique per core.
    pub(super) number: u64,
}

/// A live connection. Dropping it ends what is in flight, and with that the socket.
pub(super) struct Connection {
    id: ConnectionId,
    socket: Rc<OwnedFd>,
    assembler: Assembler,
    queue: SendQueue,
    /// Room for the parts of a send; `None` while one is in flight.
    parts: Option<Box<Parts>>,
    dropped: u64,
}

/// Why a connection can't go on.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error("closed by the other end")]
    Closed,
    #[error("receiving: {0}")]
    Receive(io::Error),
    #[error("sending: {0}")]
    Send(io::Error),
    #[error(transparent)]
    Frame(#[from] CodecError),
}

impl Connection {
    /// Takes over a socket after the hellos.
    pub(super) fn new(
        socket: OwnedFd,
        id: ConnectionId,
        queue: SendQueue,
        assembler: Assembler,
    ) -> io::Result<Self> {
        sys::watch_connection(socket.as_fd())?;
        let stream = TcpStream::from(socket);
        stream.set_nodelay(true)?;
        // The ring answers for a socket that doesn't block with EAGAIN instead of waiting.
        stream.set_nonblocking(false)?;
        Ok(Self {
            id,
            socket: Rc::new(stream.into()),
            assembler,
            queue,
            parts: Some(Box::default()),
            dropped: 0,
        })
    }

    pub(super) fn id(&self) -> ConnectionId {
        self.id
    }

    /// Queues a frame. Returns false if the queue is full and the frame was dropped.
    pub(super) fn queue(&mut self, frame: OutFrame, is_urgent: bool) -> bool {
        let fits = self.queue.push(frame, is_urgent);
        if !fits {
            self.dropped += 1;
            if self.dropped.is_power_of_two() {
                let (peer, dropped) = (self.id.peer, self.dropped);
                tracing::warn!(%peer, dropped, "queue to a peer is full: frames dropped");
            }
        }
        fits
    }

    /// Sends what waits, unless something is being sent.
    pub(super) fn send(&mut self, ring: &mut Uring) {
        if self.queue.is_empty() {
            return;
        }
        if let Some(mut parts) = self.parts.take() {
            parts.bytes.extend(self.queue.lend(PARTS_MAX));
            ring.start(Work::Send { of: self.id, socket: Rc::clone(&self.socket), parts });
        }
    }

    /// A send is over. It may have sent only some of its bytes.
    pub(super) fn on_sent(
        &mut self,
        mut parts: Box<Parts>,
        result: io::Result<usize>,
    ) -> Result<(), ConnectionError> {
        let sent = match result {
            Ok(0) => return Err(ConnectionError::Closed),
            Ok(sent) => sent,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            Err(error) => return Err(ConnectionError::Send(error)),
        };
        parts.bytes.clear();
        self.parts = Some(parts);
        self.queue.on_sent(sent);
        Ok(())
    }

    /// Receives bytes right into their place. `wait` says that the socket is empty, as far as is known.
    pub(super) fn receive(&mut self, ring: &mut Uring, wait: bool) {
        let Landing { buffer, from, whole } = self.assembler.lend();
        let socket = Rc::clone(&self.socket);
        ring.start(Work::Receive { of: self.id, socket, buffer, from, whole, wait });
    }

    /// Bytes have come in: hands each frame that is complete to `each`.
    pub(super) fn on_received(
        &mut self,
        landing: Landing,
        result: io::Result<usize>,
        each: &mut impl FnMut(crate::codec::FrameKind, Bytes),
    ) -> Result<(), ConnectionError> {
        let got = match result {
            Ok(0) => return Err(ConnectionError::Closed),
            Ok(got) => got,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            Err(error) => return Err(ConnectionError::Receive(error)),
        };
        Ok(self.assembler.take_back(landing, got, each)?)
    }

    /// Whether something waits to be sent or is being sent.
    pub(super) fn has_queue(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Frames dropped because the queue was full.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        sys::shutdown(self.socket.as_fd());
    }
}
