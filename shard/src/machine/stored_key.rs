//! The in-memory key type of the stores. The first 16 bytes are inline, and only the rest is on the heap.
//!
//! A lookup in a map of a million keys compares about twenty of them. If each key were behind a pointer, each
//! comparison would be a cache miss, whereas the first 16 bytes decide most comparisons. A key of up to 16 bytes
//! needs no allocation, either to store it or to look it up.

use bytes::Bytes;
use std::cmp::Ordering;
use std::sync::Arc;

const HEAD_BYTES: usize = 16;

/// A key that sorts in the lexicographic order of its bytes.
#[derive(Clone, Eq)]
pub struct StoredKey {
    /// The first 16 bytes, big-endian and padded with zeros. Two different heads sort like their keys, because the
    /// padding is the smallest byte.
    head: [u64; 2],
    /// The remaining bytes, if there are any. Clones share them.
    rest: Option<Arc<[u8]>>,
    len: u32,
}

impl StoredKey {
    /// Copies a key, or a bound of a scan, which may be longer than any key.
    pub fn new(key: &[u8]) -> Self {
        let (first, rest) = key.split_at(key.len().min(HEAD_BYTES));
        let mut head = [0; HEAD_BYTES];
        head[..first.len()].copy_from_slice(first);
        let head = u128::from_be_bytes(head);
        // Two keys that are this long differ in `rest` if they differ at all.
        let len = u32::try_from(key.len()).unwrap_or(u32::MAX);
        let rest = (!rest.is_empty()).then(|| rest.into());
        Self { head: [(head >> 64) as u64, head as u64], rest, len }
    }

    /// Its length in bytes.
    pub fn len(&self) -> usize {
        self.len as usize
    }

    /// Whether it is the empty key.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the key as contiguous bytes.
    pub fn to_bytes(&self) -> Bytes {
        let mut key = Vec::with_capacity(self.len());
        self.write_to(|part| key.extend_from_slice(part));
        key.into()
    }

    /// Passes the key's bytes to `write` in order, in two parts.
    pub fn write_to(&self, mut write: impl FnMut(&[u8])) {
        let head = u128::from(self.head[0]) << 64 | u128::from(self.head[1]);
        write(&head.to_be_bytes()[..self.len().min(HEAD_BYTES)]);
        write(self.rest.as_deref().unwrap_or_default());
    }
}

impl StoredKey {
    /// Compares keys with equal heads. If neither has a rest, they differ at most in trailing zeros, so the length
    /// decides.
    fn cmp_rest(&self, other: &Self) -> Ordering {
        self.rest.cmp(&other.rest).then(self.len.cmp(&other.len))
    }
}

impl Ord for StoredKey {
    /// Comparisons are half the cost of inserting a row, so the common case only compares two inline integers.
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        #[cfg(test)]
        super::tests::count_comparison();
        match (self.head[0].cmp(&other.head[0]), self.head[1].cmp(&other.head[1])) {
            (Ordering::Equal, Ordering::Equal) => self.cmp_rest(other),
            (Ordering::Equal, second) => second,
            (first, _) => first,
        }
    }
}

impl PartialEq for StoredKey {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        #[cfg(test)]
        super::tests::count_comparison();
        self.head == other.head && self.len == other.len && self.rest == other.rest
    }
}

impl PartialOrd for StoredKey {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_keys_sort_like_their_bytes_and_round_trip() {
        let long = [7; 40];
        let mut other = long;
        other[20] = 8;
        let keys: [&[u8]; 12] =
            [b"", b"\0", b"\0\0", b"a", b"a\0", b"ab", b"b", &[0; 16], &[0; 17], &long[..16], &long, &other];
        for one in keys {
            assert_eq!(StoredKey::new(one).to_bytes(), one);
            for two in keys {
                assert_eq!(StoredKey::new(one).cmp(&StoredKey::new(two)), one.cmp(two), "{one:?} {two:?}");
            }
        }
    }
}
