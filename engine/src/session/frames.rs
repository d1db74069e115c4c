//! Non-blocking frame I/O for a connection between a client and a node, with optional TLS.
//!
//! `FrameReader` reassembles frames from whatever bytes have arrived. `FrameWriter` sends as much as the socket
//! accepts and keeps the rest for the next call.

use crate::tls::{Cipher, TlsError};
use bytes::{Buf, Bytes};
use floe_core::op::{Envelope, OpClass};
use floe_core::protocol::codec;
use floe_core::protocol::codec::{
    ClientBatch, CodecError, FrameHead, FrameKind, HEADER_LEN, Info, PlainFrames,
};
use floe_core::protocol::control::ControlMessage;
use floe_os::sys;
use floe_os::throttled;
use rkyv::util::AlignedVec;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read};
use std::net::TcpStream;
use std::os::fd::AsFd;

/// The recommended buffer size for [`FrameReader::read`].
pub(crate) const BUFFER_BYTES: usize = 64 << 10;

/// A received frame.
pub(crate) enum Frame {
    /// Requests or responses.
    Batch(ClientBatch),
    /// A request for information about a node, or the response to one.
    Info(Info),
    /// A control message and its encoded size in bytes.
    Control(Box<ControlMessage>, usize),
}

/// The reason no more frames can be read.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The other end has closed the connection.
    #[error("closed by the other end")]
    Closed,
    /// The socket has failed.
    #[error("{0}")]
    Io(io::Error),
    /// The bytes are not a valid frame.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// A TLS record is corrupt, or the other end is no longer trusted.
    #[error("TLS: {0}")]
    Tls(#[from] TlsError),
}

/// Holds the partially received next frame.
#[derive(Default)]
pub(crate) struct FrameReader {
    cipher: Option<Cipher>,
    header: [u8; HEADER_LEN],
    header_len: usize,
    /// Present once the header is complete. The buffer grows as bytes arrive, so a header cannot force a large
    /// allocation just by announcing a long body.
    body: Option<(FrameHead, FrameKind, AlignedVec)>,
}

/// How much of a frame's body has arrived.
#[derive(Clone, Copy)]
pub(super) struct FrameProgress {
    pub(super) len: usize,
    pub(super) received: usize,
}

impl FrameReader {
    pub(crate) fn new(cipher: Option<Cipher>) -> Self {
        Self { cipher, ..Self::default() }
    }

    /// The progress of the incomplete frame, if it is longer than [`BUFFER_BYTES`].
    pub(super) fn long_frame(&self) -> Option<FrameProgress> {
        let (head, _, body) = self.body.as_ref().filter(|(head, ..)| head.body_len() > BUFFER_BYTES)?;
        Some(FrameProgress { len: head.body_len(), received: body.len() })
    }

    /// Allocates the whole body of the incomplete frame. Growing it in steps could take twice as much.
    pub(super) fn allocate_body(&mut self) {
        if let Some((head, _, body)) = &mut self.body {
            body.reserve_exact(head.body_len() - body.len());
        }
    }

    /// Reads from the socket once, using `buffer`, and appends all complete frames to `frames`. Frames that precede
    /// an error are still appended. Returns the number of bytes read, which is 0 if the read would block.
    pub(crate) fn read(
        &mut self,
        mut socket: impl Read,
        buffer: &mut [u8],
        frames: &mut Vec<Frame>,
    ) -> Result<usize, FrameError> {
        loop {
            return match socket.read(buffer) {
                Ok(0) => Err(FrameError::Closed),
                Ok(got) => self.open(&buffer[..got], frames).map(|()| got),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
                Err(error) => Err(FrameError::Io(error)),
            };
        }
    }

    fn open(&mut self, received: &[u8], frames: &mut Vec<Frame>) -> Result<(), FrameError> {
        match self.cipher.clone() {
            Some(cipher) => cipher.open(received, |opened| Ok(self.feed(opened, frames)?)),
            None => Ok(self.feed(received, frames)?),
        }
    }

    fn feed(&mut self, mut bytes: &[u8], frames: &mut Vec<Frame>) -> Result<(), CodecError> {
        while !bytes.is_empty() {
            let Some((head, _, body)) = &mut self.body else {
                bytes = self.feed_header(bytes)?;
                continue;
            };
            let (taken, rest) = bytes.split_at((head.body_len() - body.len()).min(bytes.len()));
            body.extend_from_slice(taken);
            bytes = rest;
            if let Some((head, kind, body)) =
                self.body.take_if(|(head, _, body)| body.len() == head.body_len())
            {
                codec::check_body(&head, &body)?;
                frames.push(match kind {
                    FrameKind::Batch => Frame::Batch(codec::decode_client_batch(Bytes::from_owner(body))?),
                    FrameKind::Info => Frame::Info(codec::decode_info(&body)?),
                    FrameKind::Control => {
                        Frame::Control(Box::new(ControlMessage::decode(&body)?), body.len())
                    }
                    FrameKind::Support => return Err(CodecError::Kind(kind as u8)),
                });
            }
        }
        Ok(())
    }

    /// Consumes header bytes, and returns the rest of `bytes`.
    fn feed_header<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], CodecError> {
        let (taken, rest) = bytes.split_at((HEADER_LEN - self.header_len).min(bytes.len()));
        self.header[self.header_len..][..taken.len()].copy_from_slice(taken);
        self.header_len = (self.header_len + taken.len()) % HEADER_LEN;
        if self.header_len == 0 {
            let (head, kind) = codec::parse_client_header(&self.header)?;
            self.body = Some((head, kind, AlignedVec::with_capacity(head.body_len().min(BUFFER_BYTES))));
        }
        Ok(rest)
    }
}

/// The messages that a connection will send next. They are sent in the order of these fields.
#[derive(Default)]
pub(crate) struct Outgoing {
    pub(crate) plain: PlainFrames,
    pub(crate) envelopes: Vec<Envelope>,
    /// Whether one of those is of `OpClass::Shard`, so that a plain request must not overtake it.
    pub(crate) is_ordered: bool,
    /// Frames that are already encoded. `None` stands for a frame that was too long to encode.
    pub(crate) encoded: Vec<Option<Vec<u8>>>,
}

impl Outgoing {
    pub(crate) fn push(&mut self, envelope: Envelope) {
        self.is_ordered |= envelope.class() == OpClass::Shard;
        self.envelopes.push(envelope);
    }

    /// The number of requests or responses, excluding those in `encoded`.
    pub(crate) fn message_count(&self) -> usize {
        self.plain.len() + self.envelopes.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.message_count() == 0 && self.encoded.is_empty()
    }
}

/// Buffers encoded frames until the socket accepts them.
pub(crate) struct FrameWriter {
    parts: VecDeque<Bytes>,
    cipher: Option<Cipher>,
    /// Encrypted TLS records that have not been sent yet. They precede everything in `parts`.
    sealed: Bytes,
}

impl FrameWriter {
    pub(crate) fn new(cipher: Option<Cipher>) -> Self {
        Self { parts: VecDeque::new(), cipher, sealed: Bytes::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.sealed.is_empty()
    }

    pub(crate) fn push(&mut self, Outgoing { plain, envelopes, encoded, .. }: Outgoing) {
        self.parts.extend(plain.finish());
        if !envelopes.is_empty() {
            self.parts.extend(Envelope::encode(envelopes));
        }
        for frame in encoded {
            match frame {
                Some(bytes) => self.parts.push_back(bytes.into()),
                None => throttled!(ERROR, "the response to a client's request doesn't fit into a frame"),
            }
        }
    }

    /// Sends as much as the socket accepts without blocking, and returns whether anything was sent. On error, it
    /// drops the frames and shuts the connection down, so the reader sees the data that has already arrived and
    /// then end-of-file.
    pub(crate) fn write(&mut self, socket: &TcpStream) -> bool {
        let mut has_sent = false;
        while !self.is_empty() {
            match self.send_some(socket) {
                Ok(()) => has_sent = true,
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => break,
                Err(error) => {
                    tracing::debug!(%error, "a connection between a client and a node was lost");
                    self.parts.clear();
                    self.sealed.clear();
                    sys::shutdown(socket.as_fd());
                }
            }
        }
        has_sent
    }

    fn send_some(&mut self, socket: &TcpStream) -> io::Result<()> {
        let Some(cipher) = &self.cipher else {
            return sys::send_parts(socket.as_fd(), self.parts.iter()).map(|sent| self.advance(sent));
        };
        if self.sealed.is_empty() {
            let (taken, records) =
                cipher.seal(self.parts.iter().map(|part| &part[..])).map_err(io::Error::other)?;
            self.sealed = records;
            self.advance(taken);
        }
        sys::send_parts(socket.as_fd(), [&self.sealed].into_iter()).map(|sent| self.sealed.advance(sent))
    }

    fn advance(&mut self, mut bytes: usize) {
        while let Some(part) = self.parts.pop_front_if(|part| part.len() <= bytes) {
            bytes -= part.len();
        }
        if let Some(part) = self.parts.front_mut() {
            part.advance(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_reader_reassembles_frames_for_any_read_size() {
        let question = |node| codec::encode_info(&Info::ForgetStore { node }).unwrap();
        let bytes = [question(1), question(2), question(3)].concat();
        for piece in 1..=bytes.len() {
            let mut reader = FrameReader::default();
            let mut left = &bytes[..];
            let mut frames = Vec::new();
            while reader.read(&mut left, &mut vec![0; piece], &mut frames).is_ok() {}
            let node =
                |frame: &Frame| if let Frame::Info(Info::ForgetStore { node }) = frame { *node } else { 0 };
            assert_eq!(frames.iter().map(node).collect::<Vec<_>>(), [1, 2, 3], "in pieces of {piece}");
        }
    }
}
