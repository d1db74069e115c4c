//! Reassembles frames from the byte stream of a peer connection.
//!
//! The driver borrows a buffer with `Assembler::lend`, receives into it, and returns it with
//! `Assembler::take_back`. Small frames pass through one shared buffer, so a single receive can deliver many. Each
//! body is copied into its own allocation, so that a few long-lived bytes do not pin the whole buffer. The
//! remainder of a large body is received directly into its final allocation, unless the connection uses TLS.
//!
//! The sender cuts long frames into pieces and may send whole frames between them (`send_queue.rs`). At most two
//! frames are therefore incomplete at any time: one that is cut and one that is not.

use crate::session::frames::FrameError;
use crate::tls::Cipher;
use bytes::Bytes;
use floe_core::protocol::codec;
use floe_core::protocol::codec::{CodecError, FrameHead, FrameKind, HEADER_LEN, PIECE_BYTES, PeerHead};
use rkyv::util::AlignedVec;

/// The size of the shared buffer. If at least this much of a body is missing, it is received directly instead.
const BUFFER_BYTES: usize = 64 << 10;

/// The buffer for one receive. Bytes are written to `buffer[from..]`.
pub(super) struct ReceiveBuffer {
    pub(super) buffer: AlignedVec,
    pub(super) from: usize,
    /// Whether the buffer is a frame's body. If so, the driver may wait until it is full, because nothing can be
    /// processed earlier.
    pub(super) is_frame_body: bool,
}

/// The receive state of one connection: its incomplete frames and its buffer.
pub(super) struct Assembler {
    uncut: PartialFrame,
    cut: PartialFrame,
    /// The bytes still missing from the current piece of `cut`. They come before anything else in the stream.
    piece_left: usize,
    /// The shared receive buffer. It is empty while it is lent out.
    buffer: AlignedVec,
    cipher: Option<Cipher>,
}

/// A partly received frame.
#[derive(Default)]
struct PartialFrame {
    header: [u8; HEADER_LEN],
    header_len: usize,
    /// Present once the header is complete and has been verified.
    body: Option<PartialBody>,
}

struct PartialBody {
    head: FrameHead,
    /// Empty while it is lent out.
    bytes: AlignedVec,
}

impl PartialBody {
    fn missing(&self) -> usize {
        self.head.body_len() - self.bytes.len()
    }
}

impl PartialFrame {
    /// Consumes header bytes. Returns whether the header is complete.
    fn fill_header(&mut self, bytes: &mut &[u8]) -> bool {
        let (taken, rest) = bytes.split_at((HEADER_LEN - self.header_len).min(bytes.len()));
        self.header[self.header_len..][..taken.len()].copy_from_slice(taken);
        self.header_len = (self.header_len + taken.len()) % HEADER_LEN;
        *bytes = rest;
        self.header_len == 0
    }

    /// Allocates the body. The header has been verified, so a corrupt length cannot cause an allocation.
    fn begin_body(&mut self, head: FrameHead) {
        self.body = Some(PartialBody { head, bytes: AlignedVec::with_capacity(head.body_len()) });
    }

    /// Consumes body bytes. Returns false if no body is being received.
    fn fill_body(
        &mut self,
        bytes: &mut &[u8],
        on_frame: &mut impl FnMut(FrameKind, Bytes),
    ) -> Result<bool, CodecError> {
        let Some(body) = &mut self.body else { return Ok(false) };
        let (taken, rest) = bytes.split_at(body.missing().min(bytes.len()));
        body.bytes.extend_from_slice(taken);
        *bytes = rest;
        self.finish_body(on_frame)?;
        Ok(true)
    }

    fn finish_body(&mut self, on_frame: &mut impl FnMut(FrameKind, Bytes)) -> Result<(), CodecError> {
        if let Some(PartialBody { head, bytes }) = self.body.take_if(|body| body.missing() == 0) {
            codec::check_body(&head, &bytes)?;
            on_frame(head.kind(), Bytes::from_owner(bytes));
        }
        Ok(())
    }
}

impl Assembler {
    pub(super) fn new(cipher: Option<Cipher>) -> Self {
        let mut buffer = AlignedVec::with_capacity(BUFFER_BYTES);
        buffer.resize(BUFFER_BYTES, 0);
        Self { uncut: PartialFrame::default(), cut: PartialFrame::default(), piece_left: 0, buffer, cipher }
    }

    /// Returns the frame that the next bytes belong to, and the most that may be received directly into it.
    fn current(&mut self) -> (&mut PartialFrame, usize) {
        match self.piece_left {
            0 => (&mut self.uncut, PIECE_BYTES),
            left => (&mut self.cut, left),
        }
    }

    /// Lends a buffer for the next receive. It must be returned with [`Assembler::take_back`].
    pub(super) fn lend(&mut self) -> ReceiveBuffer {
        let is_plain = self.cipher.is_none();
        let (frame, most) = self.current();
        if is_plain && let Some(body) = &mut frame.body {
            let len = body.missing().min(most);
            if len >= BUFFER_BYTES {
                let mut buffer = std::mem::take(&mut body.bytes);
                let from = buffer.len();
                buffer.resize(from + len, 0);
                return ReceiveBuffer { buffer, from, is_frame_body: true };
            }
        }
        debug_assert_eq!(self.buffer.len(), BUFFER_BYTES, "the shared buffer is already lent out");
        ReceiveBuffer { buffer: std::mem::take(&mut self.buffer), from: 0, is_frame_body: false }
    }

    /// Takes back a lent buffer into which `received` bytes were received, and passes each completed frame to
    /// `on_frame`.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid frame. The rest of the stream cannot be parsed after that.
    pub(super) fn take_back(
        &mut self,
        receive_buffer: ReceiveBuffer,
        received: usize,
        on_frame: &mut impl FnMut(FrameKind, Bytes),
    ) -> Result<(), FrameError> {
        let ReceiveBuffer { mut buffer, from, is_frame_body } = receive_buffer;
        if !is_frame_body {
            let result = match self.cipher.clone() {
                Some(cipher) => cipher.open(&buffer[..received], |opened| Ok(self.feed(opened, on_frame)?)),
                None => self.feed(&buffer[..received], on_frame).map_err(FrameError::from),
            };
            self.buffer = buffer;
            return result;
        }

        // The bytes went directly into a body. Trim it to what arrived, and the next `lend` asks for the rest.
        buffer.resize(from + received, 0);
        let (frame, _) = self.current();
        frame.body.as_mut().expect("the buffer was lent from this frame's body").bytes = buffer;
        frame.finish_body(on_frame)?;
        self.piece_left = self.piece_left.saturating_sub(received);
        Ok(())
    }

    fn feed(
        &mut self,
        mut bytes: &[u8],
        on_frame: &mut impl FnMut(FrameKind, Bytes),
    ) -> Result<(), CodecError> {
        while !bytes.is_empty() {
            if self.piece_left > 0 {
                let (piece, rest) = bytes.split_at(self.piece_left.min(bytes.len()));
                self.feed_cut(piece, on_frame)?;
                self.piece_left -= piece.len();
                bytes = rest;
            } else if !self.uncut.fill_body(&mut bytes, on_frame)? && self.uncut.fill_header(&mut bytes) {
                match codec::parse_peer_header(&self.uncut.header)? {
                    PeerHead::Frame(head) => self.uncut.begin_body(head),
                    PeerHead::Piece(len) => self.piece_left = len,
                }
            }
        }
        Ok(())
    }

    fn feed_cut(
        &mut self,
        mut piece: &[u8],
        on_frame: &mut impl FnMut(FrameKind, Bytes),
    ) -> Result<(), CodecError> {
        while !piece.is_empty() {
            if !self.cut.fill_body(&mut piece, on_frame)? && self.cut.fill_header(&mut piece) {
                let head = codec::parse_header(&self.cut.header)?;
                self.cut.begin_body(head);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::send_queue::SendQueue;
    use super::*;
    use floe_core::seam::OutFrame;
    use floe_shard::ShardId;
    use floe_shard::peer::{PeerBatch, PeerMessage};

    fn frame(number: u64, len: usize) -> OutFrame {
        let from = floe_raft::ReplicaId::new(1).unwrap();
        let data = Bytes::from(vec![number as u8; len]);
        let shard = ShardId(1);
        let generation = 1;
        let chunk = PeerMessage::SnapshotChunk { shard, from, to: from, generation, offset: number, data };
        codec::encode(&PeerBatch { messages: vec![chunk], ..PeerBatch::default() })
    }

    /// Feeds the stream in pieces of at most `piece` bytes, and returns the bodies.
    fn assemble(mut stream: &[u8], piece: usize) -> Result<Vec<Bytes>, CodecError> {
        let mut assembler = Assembler::new(None);
        let mut bodies = Vec::new();
        while !stream.is_empty() {
            let mut receive_buffer = assembler.lend();
            let into = &mut receive_buffer.buffer[receive_buffer.from..];
            let received = piece.min(into.len()).min(stream.len());
            into[..received].copy_from_slice(&stream[..received]);
            stream = &stream[received..];
            if let Err(error) =
                assembler.take_back(receive_buffer, received, &mut |_, body| bodies.push(body))
            {
                let FrameError::Codec(error) = error else { panic!("{error}") };
                return Err(error);
            }
        }
        Ok(bodies)
    }

    /// Returns the bytes that a send queue outputs for these frames.
    fn sent(frames: &[OutFrame]) -> Vec<u8> {
        let mut queue = SendQueue::new(usize::MAX, None);
        for frame in frames.iter() {
            assert!(queue.push(frame.clone(), false));
        }
        let mut stream = Vec::new();
        while !queue.is_empty() {
            let parts = queue.lend(7).collect::<Vec<_>>().concat();
            queue.on_sent(parts.len());
            stream.extend(parts);
        }
        stream
    }

    #[test]
    fn frames_are_reassembled_for_any_receive_size() {
        let lens = [0, 7, 5000, 200_000, 1, 70_000, 64 << 10, 300, 3_000_000, 2 * PIECE_BYTES];
        let frames: Vec<_> = (0..).zip(lens).map(|(number, len)| frame(number, len)).collect();
        let flat: Vec<Vec<u8>> = frames.iter().map(|frame| frame.parts.concat()).collect();
        let expected: Vec<_> = flat.iter().map(|frame| &frame[HEADER_LEN..]).collect();
        for stream in [flat.concat(), sent(&frames)] {
            for piece in [1, 31, 33, 4096, 60_000, usize::MAX] {
                let bodies = assemble(&stream, piece).unwrap();
                assert!(bodies == expected, "pieces of {piece} bytes");
                assert!(bodies.iter().all(|body| (body.as_ptr() as usize).is_multiple_of(8)));
            }
        }
    }

    #[test]
    fn corrupt_frame_header_or_body_is_an_error() {
        let stream = sent(&[frame(1, 100), frame(2, 300_000)]);
        for at in [0, 20, 40, 300, 350, stream.len() - 100_000] {
            let mut bad = stream.clone();
            bad[at] ^= 1;
            assert!(assemble(&bad, 1000).is_err(), "byte {at}");
        }
    }
}
