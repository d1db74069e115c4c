//! [`KeyBounds`]: Rust's ranges as ranges of keys.

use bytes::Bytes;
use floe_shard::{KEY_BYTES_MAX, KeyRange};
use std::ops::{Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};

/// A range of keys: `a..b`, `a..=b`, `a..`, `..b`, `..=b`, `..`, a pair of [`Bound`]s, or a [`KeyRange`]. A bound is
/// anything that holds bytes. Keys are ordered byte by byte.
///
/// The ranges mean what they mean in Rust. `"a"..""` and `"b".."a"` are empty, and only a missing bound is open. A
/// [`KeyRange`] keeps its own rule, by which an empty `end` is open.
///
/// [`RangeBounds`] would need a type annotation for `..`, so this is a trait of its own.
pub trait KeyBounds {
    /// The lower and the upper bound.
    fn key_bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>);
}

macro_rules! impl_key_bounds {
    ($($range:ty),*) => {$(
        impl<K: AsRef<[u8]>> KeyBounds for $range {
            fn key_bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
                (self.start_bound().map(K::as_ref), self.end_bound().map(K::as_ref))
            }
        }
    )*};
}

impl_key_bounds!(
    Range<K>,
    RangeInclusive<K>,
    RangeFrom<K>,
    RangeTo<K>,
    RangeToInclusive<K>,
    (Bound<K>, Bound<K>)
);

impl KeyBounds for RangeFull {
    fn key_bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Unbounded, Bound::Unbounded)
    }
}

impl KeyBounds for KeyRange {
    fn key_bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        let end = if self.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&self.end[..]) };
        (Bound::Included(&self.start), end)
    }
}

/// The same keys as a half-open range whose ends are no longer than a key may be. `None` if the range is empty.
pub fn half_open(bounds: &impl KeyBounds) -> Option<KeyRange> {
    let (start, end) = bounds.key_bounds();
    let start = match start {
        Bound::Included(key) => first_key_from(key)?,
        Bound::Excluded(key) => first_key_from(&successor(key))?,
        Bound::Unbounded => Bytes::new(),
    };
    let end = match end {
        Bound::Included(key) => first_key_from(&successor(key)),
        Bound::Excluded(key) => first_key_from(key),
        Bound::Unbounded => None,
    };
    end.as_ref().is_none_or(|end| start < *end).then(|| KeyRange { start, end: end.unwrap_or_default() })
}

/// `bound` itself, or, if it is too long for a key, the first key above it. `None` if no key lies above it.
fn first_key_from(bound: &[u8]) -> Option<Bytes> {
    if bound.len() <= KEY_BYTES_MAX {
        return Some(Bytes::copy_from_slice(bound));
    }
    Some(with_prefix(&bound[..KEY_BYTES_MAX]).end).filter(|end| !end.is_empty())
}

/// All keys that begin with `prefix`.
pub fn with_prefix(prefix: &[u8]) -> KeyRange {
    KeyRange::prefix(Bytes::copy_from_slice(prefix))
}

/// The first byte string after `key`.
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
