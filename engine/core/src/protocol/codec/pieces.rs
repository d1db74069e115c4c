//! Cuts long frames between cores into pieces, so that other frames can travel between them.
//!
//! A piece has a header of its own, of kind 2, whose payload length says how many bytes follow. Put together, the bytes
//! of the pieces are frames again. A piece has no checksum of its bytes, since the frame inside has one.

use super::{
    CodecError, FLAGS_MUST, FRAME_BYTES_MAX, FrameHead, HEADER_LEN, KIND_PIECE, parse_header, u32_at,
    write_header,
};
use crate::protocol::codec::OutFrame;
use bytes::{Bytes, BytesMut};

/// The first protocol version with pieces.
pub const PIECES_VERSION: u16 = 2;
/// The most bytes that a piece carries. At 100 Mbit/s they take 5 ms.
pub const PIECE_BYTES: usize = 64 << 10;

const _: () = assert!(PIECE_BYTES < FRAME_BYTES_MAX, "its length stands where a payload's does");

/// A header between two cores, after it was checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerHead {
    /// The header of a whole frame.
    Frame(FrameHead),
    /// The header of a piece. It says how many bytes of the cut frame follow: at least one.
    Piece(usize),
}

/// Checks a header of a frame between cores, or of a piece of one, as [`parse_header`].
///
/// # Errors
/// Names what is wrong with the header. Nothing has been allocated then.
pub fn parse_peer_header(header: &[u8; HEADER_LEN]) -> Result<PeerHead, CodecError> {
    match parse_header(header) {
        Err(CodecError::Kind(KIND_PIECE)) if header[7] & FLAGS_MUST == 0 => match u32_at(header, 12) as usize
        {
            len @ 1..=PIECE_BYTES => Ok(PeerHead::Piece(len)),
            len => Err(CodecError::TooLong(len as u64)),
        },
        frame => frame.map(PeerHead::Frame),
    }
}

/// Cuts a frame, or several back to back, into pieces. Returns the parts of each piece.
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
                part = parts.next().expect("the parts have the frame's length together");
            }
            let taken = part.split_to(room.min(part.len()));
            room -= taken.len();
            piece.push(taken);
        }
        pieces.push(piece);
    }
    pieces
}
