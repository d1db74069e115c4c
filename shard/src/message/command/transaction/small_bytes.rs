//! [`SmallBytes`] holds a key or a value of a transaction. These are cloned and compared in many places and on
//! several threads, so short ones are stored inline, which avoids allocations and reference counting.

use bytes::Bytes;
use rkyv::rancor::Fallible;
use rkyv::ser::{Allocator, Writer};
use rkyv::vec::{ArchivedVec, VecResolver};
use rkyv::{Archive, Deserialize, Place, Serialize};
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::ops::Deref;

/// The largest inline capacity that keeps the type no larger than `Bytes`.
const INLINE_BYTES: usize = 23;

/// A byte string that is cheap to clone. It is archived like a `Vec<u8>`.
#[derive(Clone, PartialEq, Eq)]
pub struct SmallBytes(Storage);

/// Anything that fits is stored inline and padded with zeros, so equal bytes have equal storage and `Eq` can be
/// derived.
#[derive(Clone, PartialEq, Eq)]
enum Storage {
    Inline([u8; INLINE_BYTES], u8),
    Shared(Bytes),
}

impl From<&[u8]> for SmallBytes {
    #[inline]
    fn from(bytes: &[u8]) -> Self {
        let mut inline = [0; INLINE_BYTES];
        match inline.get_mut(..bytes.len()) {
            Some(prefix) => prefix.copy_from_slice(bytes),
            None => return Self(Storage::Shared(Bytes::copy_from_slice(bytes))),
        }
        Self(Storage::Inline(inline, bytes.len() as u8))
    }
}

impl From<&str> for SmallBytes {
    fn from(text: &str) -> Self {
        text.as_bytes().into()
    }
}

impl From<&Bytes> for SmallBytes {
    #[inline]
    fn from(bytes: &Bytes) -> Self {
        if bytes.len() > INLINE_BYTES { Self(Storage::Shared(bytes.clone())) } else { bytes[..].into() }
    }
}

impl From<Bytes> for SmallBytes {
    #[inline]
    fn from(bytes: Bytes) -> Self {
        if bytes.len() > INLINE_BYTES { Self(Storage::Shared(bytes)) } else { bytes[..].into() }
    }
}

impl SmallBytes {
    /// Converts to `Bytes`, which copies an inline value.
    pub fn to_bytes(&self) -> Bytes {
        if let Storage::Shared(bytes) = &self.0 { bytes.clone() } else { Bytes::copy_from_slice(self) }
    }

    /// The smallest key that is greater than this one.
    pub fn successor(&self) -> Self {
        Bytes::from([self, &[0][..]].concat()).into()
    }
}

impl Deref for SmallBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Storage::Inline(bytes, len) => &bytes[..usize::from(*len)],
            Storage::Shared(bytes) => bytes,
        }
    }
}

impl AsRef<[u8]> for SmallBytes {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Borrow<[u8]> for SmallBytes {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for SmallBytes {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        (**self).cmp(other)
    }
}

impl PartialOrd for SmallBytes {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Debug for SmallBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_bytes().fmt(f)
    }
}

impl Archive for SmallBytes {
    type Archived = ArchivedVec<u8>;
    type Resolver = VecResolver;

    fn resolve(&self, resolver: VecResolver, out: Place<Self::Archived>) {
        ArchivedVec::resolve_from_slice(self, resolver, out);
    }
}

impl<S: Fallible + Allocator + Writer + ?Sized> Serialize<S> for SmallBytes {
    fn serialize(&self, serializer: &mut S) -> Result<VecResolver, S::Error> {
        ArchivedVec::serialize_from_slice(self, serializer)
    }
}

impl<D: Fallible + ?Sized> Deserialize<SmallBytes, D> for ArchivedVec<u8> {
    fn deserialize(&self, _: &mut D) -> Result<SmallBytes, D::Error> {
        Ok(self.as_slice().into())
    }
}
