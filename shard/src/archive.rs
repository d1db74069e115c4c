//! rkyv archives as plain bytes, which may lie at any address.

use bytes::Bytes;
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::api::low::LowDeserializer;
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::{Failure, Panic, ResultExt};
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::{Align, AlignedVec};
use rkyv::{Archive, Deserialize, Serialize};
use std::ops::Deref;

/// The archives of most steps of transactions are no longer.
pub(crate) const SHORT_BYTES: usize = 256;

/// The magic, and then the value's archive.
pub fn pack_behind(
    magic: &[u8],
    value: &impl for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Panic>>,
) -> Bytes {
    [magic, &rkyv::to_bytes::<Panic>(value).always_ok()].concat().into()
}

/// Validates and reads an archive. `None` = the magic is another, or the archive is damaged.
pub fn unpack_behind<T: Archive>(magic: &[u8], bytes: &[u8]) -> Option<T>
where
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Failure>> + Deserialize<T, HighDeserializer<Failure>>,
{
    rkyv::from_bytes::<T, Failure>(&Aligned::copy_of(bytes.strip_prefix(magic)?)).ok()
}

/// An archive at an address where it can be read. A short one takes no allocation.
#[allow(clippy::large_enum_variant, reason = "it lives on the stack")]
pub(crate) enum Aligned {
    Short(Align<[u8; SHORT_BYTES]>, usize),
    Long(AlignedVec),
}

impl Aligned {
    #[inline]
    pub(crate) fn copy_of(bytes: &[u8]) -> Self {
        if bytes.len() <= SHORT_BYTES {
            let mut aligned = Align([0; SHORT_BYTES]);
            aligned[..bytes.len()].copy_from_slice(bytes);
            return Self::Short(aligned, bytes.len());
        }
        let mut aligned = AlignedVec::with_capacity(bytes.len());
        aligned.extend_from_slice(bytes);
        Self::Long(aligned)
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

/// Decodes a part of an archive.
pub(crate) fn owned<T: Archive<Archived: Deserialize<T, LowDeserializer<Panic>>>>(
    archived: &T::Archived,
) -> T {
    rkyv::api::low::deserialize::<T, Panic>(archived).always_ok()
}
