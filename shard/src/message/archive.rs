//! Helpers for rkyv archives that are stored in plain byte buffers. rkyv needs aligned memory, but these bytes may
//! be at any address, so they are copied before they are read.

use bytes::Bytes;
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::api::low::LowDeserializer;
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::{Failure, Panic, ResultExt};
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::{Align, AlignedVec};
use rkyv::{Archive, Deserialize, Serialize};
use std::ops::Deref;

/// Archives up to this size are aligned on the stack. That covers most transaction steps.
pub(crate) const SHORT_BYTES: usize = 256;

/// Returns `magic` followed by the value's archive.
pub fn encode_with_magic(
    magic: &[u8],
    value: &impl for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Panic>>,
) -> Bytes {
    [magic, &rkyv::to_bytes::<Panic>(value).always_ok()].concat().into()
}

/// Validates and decodes an archive that follows `magic`. Returns `None` if the magic differs or the archive is
/// corrupt.
pub fn decode_with_magic<T: Archive>(magic: &[u8], bytes: &[u8]) -> Option<T>
where
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Failure>> + Deserialize<T, HighDeserializer<Failure>>,
{
    rkyv::from_bytes::<T, Failure>(&Aligned::copy_of(bytes.strip_prefix(magic)?)).ok()
}

/// An aligned copy of an archive. A short one needs no allocation.
#[allow(clippy::large_enum_variant, reason = "it lives on the stack")]
pub(crate) enum Aligned {
    Short(Align<[u8; SHORT_BYTES]>, usize),
    Long(Bytes),
}

impl Aligned {
    #[inline]
    pub(crate) fn copy_of(bytes: &[u8]) -> Self {
        if bytes.len() <= SHORT_BYTES {
            let mut aligned = Align([0; SHORT_BYTES]);
            aligned[..bytes.len()].copy_from_slice(bytes);
            return Self::Short(aligned, bytes.len());
        }
        let mut aligned = AlignedVec::<16>::with_capacity(bytes.len());
        aligned.extend_from_slice(bytes);
        Self::Long(Bytes::from_owner(aligned))
    }

    /// Returns a part of the archive without copying it, if that part is long.
    pub(crate) fn share(&self, part: &[u8]) -> Option<Bytes> {
        match self {
            Self::Long(bytes) if part.len() > SHORT_BYTES => Some(bytes.slice_ref(part)),
            _ => None,
        }
    }
}

impl Deref for Aligned {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Short(bytes, len) => &bytes[..*len],
            Self::Long(bytes) => bytes,
        }
    }
}

/// Deserializes part of an archive into an owned value.
pub(crate) fn owned<T: Archive<Archived: Deserialize<T, LowDeserializer<Panic>>>>(
    archived: &T::Archived,
) -> T {
    rkyv::api::low::deserialize::<T, Panic>(archived).always_ok()
}
