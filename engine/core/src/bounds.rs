//! [`KeyBounds`] lets the API accept Rust's range syntax. This module converts such ranges into the half-open
//! `KeyRange` that shards use.

use bytes::Bytes;
use floe_shard::{KEY_BYTES_MAX, KeyRange};
use std::ops::{Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};

/// A range of keys: `a..b`, `a..=b`, `a..`, `..b`, `..=b`, `..`, a pair of [`Bound`]s, or a [`KeyRange`]. A bound
/// can be of any type that implements `AsRef<[u8]>`. Keys are compared bytewise.
///
/// Ranges have their usual meaning in Rust, so only an omitted bound is unbounded. For example, `"a"..""` and
/// `"b".."a"` are both empty. The exception is [`KeyRange`], in which an empty `end` means that there is no upper
/// bound.
///
/// This trait is used instead of [`RangeBounds`], which would need a type annotation for `..`.
pub trait KeyBounds {
    /// Returns the lower and the upper bound.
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

/// Converts `bounds` into a half-open range that contains the same keys, and whose ends do not exceed the maximum
/// key length. Returns `None` if the range is empty.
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

/// Returns `bound` itself or, if it is longer than a key may be, the first valid key above it. Returns `None` if
/// there is no such key.
fn first_key_from(bound: &[u8]) -> Option<Bytes> {
    if bound.len() <= KEY_BYTES_MAX {
        return Some(Bytes::copy_from_slice(bound));
    }
    Some(with_prefix(&bound[..KEY_BYTES_MAX]).end).filter(|end| !end.is_empty())
}

/// Returns the range of all keys that begin with `prefix`.
pub fn with_prefix(prefix: &[u8]) -> KeyRange {
    KeyRange::prefix(Bytes::copy_from_slice(prefix))
}

/// Returns the smallest byte string that is greater than `key`.
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
