//! One peer connection on a proactor: its send queue and its partly received frames.
//!
//! One receive and at most one send are in flight. A send completes as soon as the socket accepts no more, so that
//! urgent frames can go next.
//!
//! Received data that the worker has not seen is bounded by construction, because only one receive per connection
//! completes between two turns, and each turn consumes all input.

use super::super::assembler::{Assembler, ReceiveBuffer};
use super::super::links::{ConnectionId, Link, Opened};
use super::super::send_queue::SendQueue;
use super::{IoOperation, Proactor};
use crate::session::frames::FrameError;
use bytes::Bytes;
use floe_core::seam::OutFrame;
use floe_os::sys;
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;

/// A live connection. Dropping it shuts the socket down, which ends the operations in flight and so releases the
/// socket.
pub(super) struct Connection {
    id: ConnectionId,
    socket: Rc<OwnedFd>,
    assembler: Assembler,
    queue: SendQueue,
    /// The reusable list of parts for a send. It is `None` while a send is in flight.
    parts: Option<Vec<Bytes>>,
}

/// Why a connection has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error("closed by the other end")]
    Closed,
    #[error("receiving: {0}")]
    Receive(io::Error),
    #[error("sending: {0}")]
    Send(io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
}

impl Connection {
    /// Adopts a socket and starts receiving.
    pub(super) fn start(opened: Opened, proactor: &mut impl Proactor) -> io::Result<Self> {
        let Opened { id, socket, queue, assembler } = opened;
        let stream = TcpStream::from(socket);
        stream.set_nodelay(true)?;
        // For a non-blocking socket, io_uring returns EAGAIN instead of waiting.
        stream.set_nonblocking(false)?;
        let mut connection =
            Self { id, socket: Rc::new(stream.into()), assembler, queue, parts: Some(Vec::new()) };
        connection.receive(proactor, false);
        Ok(connection)
    }

    /// Starts sending the queued frames, unless a send is already in flight.
    pub(super) fn send(&mut self, proactor: &mut impl Proactor) {
        if self.queue.is_empty() {
            return;
        }
        if let Some(mut parts) = self.parts.take() {
            parts.extend(self.queue.lend(sys::PARTS_MAX));
            proactor.start(IoOperation::Send {
                connection_id: self.id,
                socket: Rc::clone(&self.socket),
                parts,
            });
        }
    }

    /// Handles a completed send, which may have sent only some of its bytes.
    pub(super) fn on_sent(
        &mut self,
        mut parts: Vec<Bytes>,
        result: io::Result<usize>,
    ) -> Result<(), ConnectionError> {
        let sent = match result {
            Ok(0) => return Err(ConnectionError::Closed),
            Ok(sent) => sent,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            Err(error) => return Err(ConnectionError::Send(error)),
        };
        debug_assert!(self.parts.is_none(), "a send to {:?} completed, but none was in flight", self.id);
        parts.clear();
        self.parts = Some(parts);
        self.queue.on_sent(sent);
        Ok(())
    }

    /// Starts a receive into the assembler's buffer. `wait` is a hint that the socket is probably empty.
    pub(super) fn receive(&mut self, proactor: &mut impl Proactor, wait: bool) {
        let socket = Rc::clone(&self.socket);
        let receive_buffer = self.assembler.lend();
        proactor.start(IoOperation::Receive { connection_id: self.id, socket, receive_buffer, wait });
    }

    /// Handles a completed receive, and passes each completed frame to `each`.
    pub(super) fn on_received(
        &mut self,
        receive_buffer: ReceiveBuffer,
        result: io::Result<usize>,
        each: &mut impl FnMut(floe_core::protocol::codec::FrameKind, Bytes),
    ) -> Result<(), ConnectionError> {
        let got = match result {
            Ok(0) => return Err(ConnectionError::Closed),
            Ok(got) => got,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            Err(error) => return Err(ConnectionError::Receive(error)),
        };
        Ok(self.assembler.take_back(receive_buffer, got, each)?)
    }
}

impl Link for Connection {
    fn queue(&mut self, frame: OutFrame, is_urgent: bool) -> bool {
        self.queue.push(frame, is_urgent)
    }

    fn queued_bytes(&self) -> usize {
        self.queue.bytes()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        sys::shutdown(self.socket.as_fd());
    }
}
