//! Frames whose body is one rkyv archive, behind the two lengths that every body begins with. They have no payloads.

use super::{CodecError, FRAME_BYTES_MAX, FrameKind, HEADER_LEN, PROLOGUE_LEN, u32_at, write_header};
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::{Error, Panic};
use rkyv::ser::allocator::ArenaHandle;
use rkyv::{Archive, Deserialize, Serialize};

/// Encodes one frame; `None` if it would be over [`FRAME_BYTES_MAX`].
pub(crate) fn encode_archive(
    kind: FrameKind,
    value: &impl for<'a> Serialize<HighSerializer<Vec<u8>, ArenaHandle<'a>, Panic>>,
) -> Option<Vec<u8>> {
    let empty = vec![0; HEADER_LEN + PROLOGUE_LEN];
    let mut frame =
        rkyv::api::high::to_bytes_in::<_, Panic>(value, empty).unwrap_or_else(|never| match never {});
    let body_len = frame.len() - HEADER_LEN;
    if body_len > FRAME_BYTES_MAX {
        return None;
    }
    let meta_len = u32::try_from(body_len - PROLOGUE_LEN).expect("bounded right above");
    frame[HEADER_LEN..HEADER_LEN + 4].copy_from_slice(&meta_len.to_le_bytes());
    let crc = super::checksum(&frame[HEADER_LEN..]);
    write_header(&mut frame[..HEADER_LEN], kind as u8, meta_len, 0, crc);
    Some(frame)
}

/// Decodes a body whose checksum was checked. It must be aligned as the widest number in it.
pub(crate) fn decode_archive<T: Archive>(body: &[u8]) -> Result<T, CodecError>
where
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Error>> + Deserialize<T, HighDeserializer<Error>>,
{
    if !(body.as_ptr() as usize).is_multiple_of(8) {
        return Err(CodecError::Misaligned);
    }
    let meta = body.get(PROLOGUE_LEN..).unwrap_or_default();
    if body.len() < PROLOGUE_LEN || u32_at(body, 0) as usize != meta.len() || u32_at(body, 4) != 0 {
        return Err(CodecError::Inconsistent("an archive has another length than it says"));
    }
    rkyv::from_bytes::<T, Error>(meta).map_err(|error| CodecError::Metadata(error.to_string()))
}
