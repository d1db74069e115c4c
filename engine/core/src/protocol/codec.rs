//! The wire codec. A frame between two cores carries one [`PeerBatch`]: everything that one core has for the other in
//! one turn; a heartbeat and an answer (`support.rs`); or one control message. Between a client and a node, a frame
//! carries a batch of requests or answers, one [`Info`], or one control message.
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
//! The metadata is plain columns and rows of fixed size (`wire`); all bytes that a batch carries (entries, commands,
//! keys, values, texts) are payloads, in the order in which the batch names them. On receipt a payload
//! is a slice of the body's buffer, aligned to 8; on sending, only payloads below [`COPY_BYTES_MAX`] are copied.
//!
//! Invariants: a peer isn't trusted, so nothing here panics, or allocates by a length that wasn't checked against the
//! bytes at hand. Decoding gives exactly what was encoded. A receiver must understand bits 0-3 of the flags, and may
//! ignore bits 4-7.
//!
//! The driver calls [`parse_header`] and [`check_body`], the worker `encode` and `decode`.

/// The archived layout is the wire format: a change here needs a new protocol version.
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
pub(crate) use decode::peer::Decoder;
pub use decode::peer::decode;
pub use decode::{busy_reason, unknown_reason};
pub use encode::{Encoder, encode, encode_for_peer};
pub use floe_wal::COPY_BYTES_MAX;
pub use info::{CoreStatus, Info, MapInfo, NodeStatus, ReplicaStatus, decode_info, encode_info};
pub use pieces::{PIECE_BYTES, PIECES_VERSION, PeerHead, cut, parse_peer_header};
pub use plain::{PlainAnswer, PlainFrames, PlainRequest};
pub use support::{SUPPORT_VERSION, decode_support, encode_support};

use crate::placement::{PROTOCOL_0_4, PROTOCOL_0_5};
use bytes::Bytes;
#[cfg(doc)]
use floe_shard::peer::PeerBatch;

/// Bytes of a frame's header.
pub const HEADER_LEN: usize = 32;
/// Largest body that is accepted. One entry may have up to 16 MiB.
pub const FRAME_BYTES_MAX: usize = 24 << 20;
/// The newest protocol version that this build speaks. From version 2 on, long frames between cores are cut into
/// pieces. From version 3 on, nodes have a meta shard. From version 4 on, shards split, and commands may have version
/// 2. Version 5 has the refusals that come with TLS. Version 6 has control frames, support between cores, queries
/// of own state machines, and hellos that name the cluster's identity. Version 7 has the cluster version, short rows,
/// and further control requests. Version 8 identifies release 0.5; `docs/src/formats.md` lists what it adds.
pub const PROTOCOL_VERSION: u16 = PROTOCOL_0_5;
/// Oldest version that this build speaks.
pub const PROTOCOL_VERSION_MIN: u16 = 1;

const MAGIC: [u8; 4] = *b"FLOE";
/// Part of a cut frame: `pieces.rs`.
const KIND_PIECE: u8 = 2;
/// The version that headers state. Frames are the same in both protocol versions.
const FRAME_VERSION: u16 = 1;
/// Flags that a receiver must know; none is defined yet.
const FLAGS_MUST: u8 = 0x0F;
/// The two lengths at the start of a body.
const PROLOGUE_LEN: usize = 8;

const _: () = assert!(HEADER_LEN.is_multiple_of(16), "header and body share a buffer when sent");
const _: () = assert!(FRAME_BYTES_MAX <= u32::MAX as usize, "lengths on the wire are 32 bits");

/// A frame to send: its parts in order, to be written back to back.
#[derive(Clone, Debug, Default)]
pub struct OutFrame {
    /// Header, metadata and small payloads are in few parts; big payloads stand alone.
    pub parts: Vec<Bytes>,
}

impl OutFrame {
    /// Bytes on the wire.
    pub fn len(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// Whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        self.parts.iter().all(Bytes::is_empty)
    }
}

/// Why bytes from a peer are not a frame, or not a batch. The connection can't be used any more.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The bytes are no header, or the reader lost its place in the stream.
    #[error("frame does not start with the magic number")]
    Magic,
    /// The header states a version that frames don't have.
    #[error("frame has version {0} instead of {FRAME_VERSION}")]
    Version(u16),
    /// The header's checksum is wrong.
    #[error("frame header has a wrong checksum")]
    HeaderChecksum,
    /// A kind of frame that this version doesn't know.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// The frame has a flag that must be understood, and this version doesn't know it.
    #[error("unknown frame flags {0:#04x}")]
    Flags(u8),
    /// The body is over [`FRAME_BYTES_MAX`].
    #[error("frame body of {0} bytes is over the limit of {FRAME_BYTES_MAX}")]
    TooLong(u64),
    /// The body has another length than the header says.
    #[error("frame body has {got} bytes instead of {expected}")]
    BodyLength {
        /// The length that the header states.
        expected: usize,
        /// The length of the body that came.
        got: usize,
    },
    /// The body's checksum is wrong.
    #[error("frame body has a wrong checksum")]
    BodyChecksum,
    /// The body's buffer is not aligned to 8 bytes: the receiver's fault.
    #[error("frame body is not aligned to 8 bytes")]
    Misaligned,
    /// The archive is damaged or of another version.
    #[error("frame metadata is not valid: {0}")]
    Metadata(String),
    /// A number names no variant that this version knows.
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
    /// A `PeerBatch`: what one core has for another.
    Batch = 0,
    /// An [`Info`]; only between a client and a node.
    Info = 1,
    /// A control message.
    Control = 3,
    /// A heartbeat or its answer; only between cores.
    Support = 4,
}

/// A frame's header, after it was checked.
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

    /// Bytes of the body that follows; at most [`FRAME_BYTES_MAX`].
    pub fn body_len(&self) -> usize {
        PROLOGUE_LEN + self.meta_len as usize + self.payload_len as usize
    }
}

/// CRC-32C, the checksum of everything on the wire.
pub fn checksum(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Whether a small file begins with this magic, and ends with the checksum of all before.
pub fn is_sealed(magic: &[u8], file: &[u8]) -> bool {
    file.split_last_chunk()
        .is_some_and(|(body, crc)| body.starts_with(magic) && checksum(body).to_le_bytes() == *crc)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut raw = [0; 4];
    raw.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(raw)
}

/// Checks a header of a frame between cores: magic, version, checksum, kind, flags and bounds.
///
/// # Errors
/// Names what is wrong with the header. Nothing has been allocated then.
pub fn parse_header(header: &[u8; HEADER_LEN]) -> Result<FrameHead, CodecError> {
    parse_header_of(&[FrameKind::Batch, FrameKind::Support, FrameKind::Control], header)
}

/// Checks a header of a frame between a client and a node, as [`parse_header`].
///
/// # Errors
/// Names what is wrong with the header. Nothing has been allocated then.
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
    if header[7] & FLAGS_MUST != 0 {
        return Err(CodecError::Flags(header[7]));
    }
    let (meta_len, payload_len) = (u32_at(header, 8), u32_at(header, 12));
    let body = PROLOGUE_LEN as u64 + u64::from(meta_len) + u64::from(payload_len);
    if body > FRAME_BYTES_MAX as u64 {
        return Err(CodecError::TooLong(body));
    }
    Ok(FrameHead { kind, meta_len, payload_len, body_crc: u32_at(header, 16) })
}

/// Checks a body's length and checksum against its header.
///
/// # Errors
/// Says which of the two is wrong.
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
