//! Cuts long frames between cores into pieces, so that heartbeats and votes can be sent between them instead of
//! waiting behind a whole frame.
//!
//! A piece has its own header, of kind 2, whose payload length says how many bytes follow. Concatenating these
//! bytes gives the original frames. They have no checksum of their own, because the frame inside has one.

use super::{
    CodecError, FRAME_BYTES_MAX, FrameHead, HEADER_LEN, KIND_PIECE, MANDATORY_FLAGS, parse_header, u32_at,
    write_header,
};
use crate::protocol::codec::OutFrame;
use bytes::{Bytes, BytesMut};

/// The maximum size of a piece. At 100 Mbit/s it takes 5 ms to send.
pub const PIECE_BYTES: usize = 64 << 10;

const _: () = assert!(PIECE_BYTES < FRAME_BYTES_MAX, "a piece's length must be a valid body length");

/// A validated header on a connection between two cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerHead {
    /// The header of a whole frame.
    Frame(FrameHead),
    /// The header of a piece, with the number of bytes that follow. It is at least 1.
    Piece(usize),
}

/// Like [`parse_header`], but also accepts the header of a piece.
///
/// # Errors
/// The header is invalid. Nothing has been allocated at that point.
pub fn parse_peer_header(header: &[u8; HEADER_LEN]) -> Result<PeerHead, CodecError> {
    let frame = parse_header(header);
    let is_piece = matches!(frame, Err(CodecError::Kind(KIND_PIECE))) && header[7] & MANDATORY_FLAGS == 0;
    if !is_piece {
        return frame.map(PeerHead::Frame);
    }
    match u32_at(header, 12) as usize {
        len @ 1..=PIECE_BYTES => Ok(PeerHead::Piece(len)),
        len => Err(CodecError::TooLong(len as u64)),
    }
}

/// Cuts a frame, or several consecutive frames, into pieces without copying. Returns the buffers of each piece.
pub fn cut(frame: OutFrame) -> Vec<Vec<Bytes>> {
    let mut left = frame.len();
    let mut parts = frame.parts.into_iter();
    let mut part = Bytes::new();
    let mut pieces = Vec::with_capacity(left.div_ceil(PIECE_BYTES));
    while left > 0 {
        let mut room = left.min(PIECE_BYTES);
        left -= room;
        let mut header = BytesMut::zeroed(HEADER_LEN);
        write_header(&mut header, KIND_PIECE, 0, room as u32, 0);
        let mut piece = vec![header.freeze()];
        while room > 0 {
            if part.is_empty() {
                part = parts.next().expect("the parts add up to the frame's length");
            }
            let taken = part.split_to(room.min(part.len()));
            room -= taken.len();
            piece.push(taken);
        }
        pieces.push(piece);
    }
    debug_assert!(part.is_empty(), "{} bytes of the frame are in no piece", part.len());
    pieces
}
