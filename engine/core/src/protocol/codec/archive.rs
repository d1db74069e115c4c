//! Encodes and decodes the rkyv archive in a frame's body, which follows the two lengths that every body starts
//! with. Only batch frames have payloads after the archive.

use super::{CodecError, FRAME_BYTES_MAX, FrameKind, HEADER_LEN, PROLOGUE_LEN, u32_at, write_header};
use crc_fast::{CrcAlgorithm, Digest};
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::{Error, Panic, ResultExt};
use rkyv::ser::allocator::ArenaHandle;
use rkyv::{Archive, Deserialize, Serialize};

/// Encodes one frame without payloads. Returns `None` if it would exceed [`FRAME_BYTES_MAX`].
pub(crate) fn encode_archive(
    kind: FrameKind,
    value: &impl for<'a> Serialize<HighSerializer<Vec<u8>, ArenaHandle<'a>, Panic>>,
) -> Option<Vec<u8>> {
    let frame = frame_head(kind, value, 0, 0, |_| {});
    let body_len = frame.len() - HEADER_LEN;
    (body_len <= FRAME_BYTES_MAX).then_some(frame)
}

/// Encodes everything in a frame that precedes its payloads, into a buffer of at least `capacity` bytes.
/// `sum_payloads` must feed the payloads into the checksum.
pub(super) fn frame_head(
    kind: FrameKind,
    meta: &impl for<'a> Serialize<HighSerializer<Vec<u8>, ArenaHandle<'a>, Panic>>,
    capacity: usize,
    payload_len: u32,
    sum_payloads: impl FnOnce(&mut Digest),
) -> Vec<u8> {
    // Leave room for the header and the lengths, which are known only after serializing.
    let mut head = Vec::with_capacity(capacity);
    let meta_at = HEADER_LEN + PROLOGUE_LEN;
    head.resize(meta_at, 0);
    let mut head = rkyv::api::high::to_bytes_in::<_, Panic>(meta, head).always_ok();
    let meta_len = (head.len() - meta_at) as u32;
    head[HEADER_LEN..meta_at].copy_from_slice([meta_len, payload_len].map(u32::to_le_bytes).as_flattened());

    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    digest.update(&head[HEADER_LEN..]);
    sum_payloads(&mut digest);
    write_header(&mut head[..HEADER_LEN], kind as u8, meta_len, payload_len, digest.finalize() as u32);
    head
}

/// Decodes a body whose checksum has been verified. It must be aligned for the widest integer in it.
pub(crate) fn decode_archive<T: Archive>(body: &[u8]) -> Result<T, CodecError>
where
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Error>> + Deserialize<T, HighDeserializer<Error>>,
{
    if !(body.as_ptr() as usize).is_multiple_of(8) {
        return Err(CodecError::Misaligned);
    }
    let meta = body.get(PROLOGUE_LEN..).unwrap_or_default();
    if body.len() < PROLOGUE_LEN || u32_at(body, 0) as usize != meta.len() || u32_at(body, 4) != 0 {
        return Err(CodecError::Inconsistent("an archive's length differs from its declared length"));
    }
    rkyv::from_bytes::<T, Error>(meta).map_err(|error| CodecError::Metadata(error.to_string()))
}
