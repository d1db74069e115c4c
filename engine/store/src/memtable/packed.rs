//! The encoding of a row as 8-byte words, which lets many rows share one allocation.
//!
//! ```text
//! link u32 | key's length u16 | value's length u16; 0xFFFF = deleted
//! version u64
//! key, padded with zeros to whole words
//! value, padded likewise
//! ```
//!
//! The words are atomics so that readers can use the front of a buffer while the core appends to it. All accesses
//! are `Relaxed` and compile to plain moves. `hashed.rs` provides the memory ordering and defines what the link
//! means.

use super::{Entry, EntryRef};
use floe_shard::{StoredKey, Versioned};
use std::cmp::Ordering;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The maximum combined size of a packed row's key and value. A get has to copy a packed value, and for larger
/// values that takes longer than a tree lookup.
pub(super) const ROW_BYTES_MAX: usize = if cfg!(test) { 200 } else { 2 << 10 };
/// The maximum size of a row in words, including its header and padding.
pub(super) const ROW_WORDS_MAX: usize = HEADER_WORDS + ROW_BYTES_MAX / 8 + 2;
const HEADER_WORDS: usize = 2;
const DELETED: u16 = u16::MAX;

const _: () = assert!(ROW_BYTES_MAX < DELETED as usize, "lengths fit their fields");

/// Whether a row is small enough to be packed.
pub(super) fn fits(key_len: usize, value: Option<&[u8]>) -> bool {
    key_len + value.map_or(0, <[u8]>::len) <= ROW_BYTES_MAX
}

/// The number of words that a row takes.
pub(super) fn row_words(key: &[u8], value: Option<&[u8]>) -> usize {
    HEADER_WORDS + key.len().div_ceil(8) + value.map_or(0, <[u8]>::len).div_ceil(8)
}

/// Appends a row that [`fits`].
#[inline]
pub fn pack(out: &mut Vec<AtomicU64>, link: u32, key: &[u8], version: u64, value: Option<&[u8]>) {
    debug_assert!(key.len() + value.map_or(0, <[u8]>::len) < usize::from(DELETED), "the row is too long");
    let value_len = value.map_or(DELETED, |value| value.len() as u16);
    let header = u64::from(link) | (key.len() as u64) << 32 | u64::from(value_len) << 48;
    out.extend([header, version].map(AtomicU64::new));
    extend_padded(out, key);
    extend_padded(out, value.unwrap_or_default());
}

/// Appends [`words_of`] the bytes. The whole words go separately, so that they are copied in bulk.
#[inline]
fn extend_padded(out: &mut Vec<AtomicU64>, bytes: &[u8]) {
    let (whole, rest) = bytes.as_chunks();
    out.extend(whole.iter().map(|word| AtomicU64::new(u64::from_le_bytes(*word))));
    if let Some(last) = words_of(rest).next() {
        out.push(AtomicU64::new(last));
    }
}

/// Iterates over `bytes` as little-endian words, padding the last one with zeros.
#[inline]
pub(super) fn words_of(bytes: &[u8]) -> impl Iterator<Item = u64> {
    let (whole, rest) = bytes.as_chunks();
    let last =
        (!rest.is_empty()).then(|| rest.iter().rev().fold(0, |word, &byte| word << 8 | u64::from(byte)));
    whole.iter().map(|word| u64::from_le_bytes(*word)).chain(last)
}

/// Iterates over the rows that are stored back to back in `words`.
pub(super) fn rows_of(mut words: &[AtomicU64]) -> impl Iterator<Item = PackedRow<'_>> {
    std::iter::from_fn(move || {
        if words.is_empty() {
            return None;
        }
        let row = PackedRow::first_of(words);
        words = &words[row.words.len()..];
        Some(row)
    })
}

/// A reference to a packed row.
#[derive(Clone, Copy)]
pub(super) struct PackedRow<'a> {
    header: u64,
    /// The whole row, including its header.
    pub(super) words: &'a [AtomicU64],
}

impl<'a> PackedRow<'a> {
    /// Returns the row at the start of `words`.
    #[inline]
    pub(super) fn first_of(words: &'a [AtomicU64]) -> Self {
        let row = Self { header: words[0].load(Relaxed), words };
        Self { words: &words[..row.value_at() + row.value_len().unwrap_or(0).div_ceil(8)], ..row }
    }

    pub(super) fn link(self) -> u32 {
        self.header as u32
    }

    fn key_len(self) -> usize {
        usize::from((self.header >> 32) as u16)
    }

    fn value_len(self) -> Option<usize> {
        let len = (self.header >> 48) as u16;
        (len != DELETED).then_some(usize::from(len))
    }

    fn value_at(self) -> usize {
        HEADER_WORDS + self.key_len().div_ceil(8)
    }

    fn key_words(self) -> impl Iterator<Item = u64> {
        self.words[HEADER_WORDS..self.value_at()].iter().map(|word| word.load(Relaxed))
    }

    pub(super) fn version(self) -> u64 {
        self.words[1].load(Relaxed)
    }

    pub(super) fn is_deleted(self) -> bool {
        self.value_len().is_none()
    }

    /// Returns the memory that the row uses, counting two index slots.
    pub(super) fn bytes(self) -> u64 {
        8 * (self.words.len() as u64 + 2)
    }

    #[inline]
    pub(super) fn has_key(self, key: &[u8]) -> bool {
        self.key_len() == key.len() && words_of(key).eq(self.key_words())
    }

    #[inline]
    pub(super) fn has_key_of(self, other: PackedRow<'_>) -> bool {
        self.key_len() == other.key_len() && self.key_words().eq(other.key_words())
    }

    /// Compares the keys of two rows.
    #[inline]
    pub(super) fn compare_keys(self, other: PackedRow<'_>) -> Ordering {
        for (own, others) in self.key_words().zip(other.key_words()) {
            if own != others {
                return own.swap_bytes().cmp(&others.swap_bytes());
            }
        }
        // The padding is zero, so one key is a prefix of the other.
        self.key_len().cmp(&other.key_len())
    }

    /// Returns a copy of the key. `buffer` is scratch space.
    pub(super) fn key(self, buffer: &mut Vec<u8>) -> StoredKey {
        buffer.clear();
        buffer.extend(self.key_words().flat_map(u64::to_le_bytes));
        StoredKey::new(&buffer[..self.key_len()])
    }

    /// Calls `visitor` with the row's key, version and value, and returns its result. `buffer` is scratch space.
    pub(super) fn with_entry(
        self,
        buffer: &mut Vec<u8>,
        visitor: &mut dyn FnMut(&[u8], EntryRef) -> bool,
    ) -> bool {
        buffer.resize(8 * self.words.len(), 0);
        let words = buffer.as_chunks_mut().0.iter_mut().zip(self.words);
        for (bytes, word) in words {
            *bytes = word.load(Relaxed).to_le_bytes();
        }
        let value = self.value_len().map(|len| (self.version(), &buffer[8 * self.value_at()..][..len]));
        visitor(&buffer[8 * HEADER_WORDS..][..self.key_len()], value)
    }

    /// Copies out the version and value, so that a caller who keeps them does not pin the chunk.
    pub(super) fn entry(self) -> Entry {
        let mut value = vec![0; self.value_len()?];
        self.copy_value(&mut value);
        Some(Versioned { version: self.version(), value: value.into() })
    }

    /// Appends the value to `out` and returns the version, or returns `None` for a tombstone.
    pub(super) fn append_value(self, out: &mut Vec<u8>) -> Option<u64> {
        let start = out.len();
        out.resize(start + self.value_len()?, 0);
        self.copy_value(&mut out[start..]);
        Some(self.version())
    }

    #[inline]
    fn copy_value(self, value: &mut [u8]) {
        let words = &self.words[self.value_at()..];
        let (whole, rest) = value.as_chunks_mut();
        for (bytes, word) in whole.iter_mut().zip(words) {
            *bytes = word.load(Relaxed).to_le_bytes();
        }
        if let Some(last) = words.get(whole.len()) {
            rest.copy_from_slice(&last.load(Relaxed).to_le_bytes()[..rest.len()]);
        }
    }

    /// Copies the row to the start of `destination`, replacing its link.
    #[inline]
    pub(super) fn copy_to(self, destination: &[AtomicU64], link: u32) {
        destination[0].store(self.header >> 32 << 32 | u64::from(link), Relaxed);
        for (to, from) in destination[1..self.words.len()].iter().zip(&self.words[1..]) {
            to.store(from.load(Relaxed), Relaxed);
        }
    }
}
