//! The encoding of frames.
//!
//! Between two cores, a frame carries one of three things: a [`Batch`] with everything that one core has for
//! the other in one turn, a heartbeat and a response (`support.rs`), or a control message. Between a client and a
//! node, it carries a batch of requests or responses, an [`Info`], or a control message.
//!
//! ```text
//! frame = header (32 bytes) + body
//!
//! header, little-endian            body, starts at a multiple of 16 in memory
//!  0  magic "FLOE"                  0  metadata length (again)          4
//!  4  version, 1         2          4  payload length (again)           4
//!  6  kind (0 = batch,   1          8  metadata: an rkyv archive, its root at its end
//!     1 = info,
//!     2 = piece,
//!     3 = control,
//!     4 = support)
//!  7  flags              1         ..  payloads back to back, each padded with zeros to 8
//!  8  metadata length    4
//! 12  payload length     4         The lengths are repeated so that the body can be decoded
//! 16  CRC-32C of body    4         without its header.
//! 20  reserved, 0        8
//! 28  CRC-32C of 0..28   4
//! ```
//!
//! A batch's metadata consists of fixed-size rows and plain columns (`wire`). All variable-length data, such as
//! entries, commands, keys, values and texts, follows as payloads, in the order in which the metadata refers to
//! them. This avoids copies: a received payload is an 8-byte-aligned slice of the body's buffer, and the sender
//! copies only payloads below [`COPY_BYTES_MAX`].
//!
//! # Invariants
//!
//! - Input from a peer is not trusted. Decoding never panics, and never allocates according to a length that has
//!   not been checked against the bytes received.
//! - Decoding returns exactly what was encoded, except that a short request rounds its timeout down to microseconds.
//! - A receiver must understand bits 0 to 3 of the flags, and may ignore bits 4 to 7.
//!
//! The driver calls [`parse_header`] and [`check_body`]. The worker calls `encode` and `decode`.

/// Asserts the size and alignment of archived types at compile time. Their layout is the wire format, so a change
/// requires a new protocol version.
macro_rules! pin {
    ($($archived:ty = $size:literal, $align:literal;)*) => {
        $(const _: () = assert!(
            size_of::<$archived>() == $size && align_of::<$archived>() == $align,
            "the archived layout is the wire format"
        );)*
    };
}

mod archive;
mod decode;
mod encode;
mod info;
mod pieces;
mod plain;
mod support;
#[cfg(test)]
mod tests;
mod wire;

pub(crate) use archive::{decode_archive, encode_archive};
pub use decode::client::{ClientBatch, ClientMessage, decode_client_batch};
pub use decode::peer::decode;
pub(crate) use decode::peer::{BatchPart, read_parts};
pub use decode::{busy_reason, unknown_reason};
pub use encode::{Encoder, encode, encode_batch, encode_for_peer};
pub use floe_wal::COPY_BYTES_MAX;
pub use info::{CoreStatus, Info, MapInfo, NodeStatus, ReplicaStatus, decode_info, encode_info};
pub use pieces::{PIECE_BYTES, PeerHead, cut, parse_peer_header};
pub use plain::{PlainFrames, PlainRequest, PlainResponse, UnlockedGet};
pub use support::{decode_support, encode_support};

use crate::op::Envelope;
use bytes::Bytes;
use floe_shard::peer::PeerBatch;

/// The size of a frame's header, in bytes.
pub const HEADER_LEN: usize = 32;
/// The maximum size of a frame body. It leaves room for one log entry of up to 16 MiB.
pub const FRAME_BYTES_MAX: usize = 24 << 20;
/// The protocol version of this release. Its frames are those of version 9, so the number only identifies the release.
pub const PROTOCOL_VERSION: u16 = 10;
/// The protocol version of the previous release, which is the oldest that this build speaks.
pub const PROTOCOL_VERSION_MIN: u16 = 9;

const MAGIC: [u8; 4] = *b"FLOE";
/// The kind of a piece of a long frame. See `pieces.rs`.
const KIND_PIECE: u8 = 2;
/// The version in frame headers. It is independent of the protocol version.
const FRAME_VERSION: u16 = 1;
/// The flags that a receiver must understand. None is defined yet.
const MANDATORY_FLAGS: u8 = 0x0F;
/// The size of the two lengths at the start of a body.
const PROLOGUE_LEN: usize = 8;

const _: () = assert!(HEADER_LEN.is_multiple_of(16), "header and body share a buffer when sent");
const _: () = assert!(FRAME_BYTES_MAX <= u32::MAX as usize, "lengths on the wire are 32 bits");

/// The content of a batch frame.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The traffic between replicas.
    pub replicas: PeerBatch,
    /// The ops of `OpClass::Shard` and their replies, in order.
    pub envelopes: Vec<Envelope>,
}

impl Batch {
    /// Whether it has neither.
    pub fn is_empty(&self) -> bool {
        self.replicas.is_empty() && self.envelopes.is_empty()
    }
}

/// An encoded frame, as a sequence of buffers to be written back to back.
#[derive(Clone, Debug, Default)]
pub struct OutFrame {
    /// The header, the metadata and small payloads share a few buffers. Each large payload has its own.
    pub parts: Vec<Bytes>,
}

impl OutFrame {
    /// The frame's size on the wire.
    pub fn len(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// Whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        self.parts.iter().all(Bytes::is_empty)
    }
}

/// Why the bytes from a peer could not be decoded. The connection cannot be used afterwards.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The bytes are not a header, or the reader has lost its position in the stream.
    #[error("frame does not start with the magic number")]
    Magic,
    /// The header has an unknown frame version.
    #[error("frame has version {0} instead of {FRAME_VERSION}")]
    Version(u16),
    /// The header's checksum is wrong.
    #[error("frame header checksum mismatch")]
    HeaderChecksum,
    /// The frame's kind is unknown to this build.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// The frame has a mandatory flag that this build does not know.
    #[error("unknown frame flags {0:#04x}")]
    Flags(u8),
    /// The body exceeds [`FRAME_BYTES_MAX`].
    #[error("frame body of {0} bytes is over the limit of {FRAME_BYTES_MAX}")]
    TooLong(u64),
    /// The body's length differs from the one in the header.
    #[error("frame body has {got} bytes instead of {expected}")]
    BodyLength {
        /// The length that the header states.
        expected: usize,
        /// The length of the received body.
        got: usize,
    },
    /// The body's checksum is wrong.
    #[error("frame body checksum mismatch")]
    BodyChecksum,
    /// The body's buffer is not aligned to 8 bytes, which is a bug in the receiver.
    #[error("frame body is not aligned to 8 bytes")]
    Misaligned,
    /// The archive is corrupt or has a different layout.
    #[error("frame metadata is not valid: {0}")]
    Metadata(String),
    /// A number does not correspond to any variant that this build knows.
    #[error("unknown {what} {number}")]
    Unknown {
        /// What the number stands for: "entry kind", for example.
        what: &'static str,
        /// The number.
        number: u64,
    },
    /// The parts of the metadata contradict each other.
    #[error("frame is inconsistent: {0}")]
    Inconsistent(&'static str),
}

/// What a frame carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// A [`Batch`] of Raft messages, requests and responses.
    Batch = 0,
    /// An [`Info`]. Only used between a client and a node.
    Info = 1,
    /// A control message.
    Control = 3,
    /// A heartbeat or its response. Only used between cores.
    Support = 4,
}

/// A validated frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHead {
    kind: FrameKind,
    meta_len: u32,
    payload_len: u32,
    body_crc: u32,
}

impl FrameHead {
    /// What the frame carries.
    pub fn kind(&self) -> FrameKind {
        self.kind
    }

    /// The size of the body that follows, which is at most [`FRAME_BYTES_MAX`].
    pub fn body_len(&self) -> usize {
        PROLOGUE_LEN + self.meta_len as usize + self.payload_len as usize
    }
}

/// CRC-32C, the checksum of everything on the wire.
pub fn checksum(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Whether a small file begins with this magic and ends with the checksum of everything before it.
pub fn is_sealed(magic: &[u8], file: &[u8]) -> bool {
    file.split_last_chunk()
        .is_some_and(|(body, crc)| body.starts_with(magic) && checksum(body).to_le_bytes() == *crc)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut raw = [0; 4];
    raw.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(raw)
}

/// Parses the header of a frame between cores, and validates its magic, version, checksum, kind, flags and lengths.
///
/// # Errors
/// The header is invalid. Nothing has been allocated at that point.
pub fn parse_header(header: &[u8; HEADER_LEN]) -> Result<FrameHead, CodecError> {
    parse_header_of(&[FrameKind::Batch, FrameKind::Support, FrameKind::Control], header)
}

/// Like [`parse_header`], for a frame between a client and a node.
///
/// # Errors
/// The header is invalid. Nothing has been allocated at that point.
pub fn parse_client_header(header: &[u8; HEADER_LEN]) -> Result<(FrameHead, FrameKind), CodecError> {
    let head = parse_header_of(&[FrameKind::Batch, FrameKind::Info, FrameKind::Control], header)?;
    Ok((head, head.kind))
}

fn parse_header_of(kinds: &[FrameKind], header: &[u8; HEADER_LEN]) -> Result<FrameHead, CodecError> {
    if header[..4] != MAGIC {
        return Err(CodecError::Magic);
    }
    let version = u16::from_le_bytes([header[4], header[5]]);
    if version != FRAME_VERSION {
        return Err(CodecError::Version(version));
    }
    if u32_at(header, 28) != checksum(&header[..28]) {
        return Err(CodecError::HeaderChecksum);
    }
    let kind = *kinds.iter().find(|kind| **kind as u8 == header[6]).ok_or(CodecError::Kind(header[6]))?;
    if header[7] & MANDATORY_FLAGS != 0 {
        return Err(CodecError::Flags(header[7]));
    }
    let meta_len = u32_at(header, 8);
    let payload_len = u32_at(header, 12);
    let body = PROLOGUE_LEN as u64 + u64::from(meta_len) + u64::from(payload_len);
    if body > FRAME_BYTES_MAX as u64 {
        return Err(CodecError::TooLong(body));
    }
    Ok(FrameHead { kind, meta_len, payload_len, body_crc: u32_at(header, 16) })
}

/// Checks a body's length and checksum against its header.
///
/// # Errors
/// The length or the checksum does not match.
pub fn check_body(head: &FrameHead, body: &[u8]) -> Result<(), CodecError> {
    if body.len() != head.body_len() {
        return Err(CodecError::BodyLength { expected: head.body_len(), got: body.len() });
    }
    if checksum(body) != head.body_crc {
        return Err(CodecError::BodyChecksum);
    }
    Ok(())
}

/// Writes the header of a body with these lengths and this checksum.
fn write_header(header: &mut [u8], kind: u8, meta_len: u32, payload_len: u32, body_crc: u32) {
    header[..4].copy_from_slice(&MAGIC);
    header[4..6].copy_from_slice(&FRAME_VERSION.to_le_bytes());
    header[6] = kind;
    header[7] = 0;
    header[8..12].copy_from_slice(&meta_len.to_le_bytes());
    header[12..16].copy_from_slice(&payload_len.to_le_bytes());
    header[16..20].copy_from_slice(&body_crc.to_le_bytes());
    header[20..28].fill(0);
    let crc = checksum(&header[..28]);
    header[28..32].copy_from_slice(&crc.to_le_bytes());
}
