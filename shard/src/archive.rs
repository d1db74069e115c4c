//! rkyv archives as plain bytes, which may lie at any address.

use bytes::Bytes;
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::{Failure, Panic, ResultExt};
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::{Align, AlignedVec};
use rkyv::{Archive, Deserialize, Serialize};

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
    let bytes = bytes.strip_prefix(magic)?;
    if bytes.len() <= SHORT_BYTES {
        let mut aligned = Align([0; SHORT_BYTES]);
        aligned[..bytes.len()].copy_from_slice(bytes);
        return rkyv::from_bytes::<T, Failure>(&aligned[..bytes.len()]).ok();
    }
    let mut aligned = AlignedVec::<16>::with_capacity(bytes.len());
    aligned.extend_from_slice(bytes);
    rkyv::from_bytes::<T, Failure>(&aligned).ok()
}
