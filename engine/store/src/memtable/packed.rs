//! A row that is packed into words, so that it needs no allocation of its own.
//!
//! ```text
//! link u32 | key's length u16 | value's length u16; 0xFFFF = deleted
//! version u64
//! key, padded with zeros to whole words
//! value, padded likewise
//! ```
//!
//! The words are atomic, so that readers may use the front of a buffer while the core writes behind it. They are loaded
//! and stored relaxed, which takes plain moves. `hashed.rs` orders the accesses, and gives the link its meaning.

use super::{Entry, Lent};
use floe_shard::{StoredKey, Versioned};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Key and value of a packed row have at most this many bytes together. A get copies a packed value, which for larger
/// ones takes longer than the way through a tree.
pub(super) const ROW_BYTES_MAX: usize = if cfg!(test) { 200 } else { 2 << 10 };
/// Words of the longest row.
pub(super) const ROW_WORDS_MAX: usize = HEAD_WORDS + ROW_BYTES_MAX / 8 + 2;
const HEAD_WORDS: usize = 2;
const DELETED: u16 = u16::MAX;

const _: () = assert!(ROW_BYTES_MAX < DELETED as usize, "lengths fit their fields");

/// Whether a row may be packed.
pub(super) fn fits(key_len: usize, value: Option<&[u8]>) -> bool {
    key_len + value.map_or(0, <[u8]>::len) <= ROW_BYTES_MAX
}

/// Appends a row that [`fits`].
#[inline]
pub fn pack(out: &mut Vec<AtomicU64>, link: u32, key: &[u8], version: u64, value: Option<&[u8]>) {
    let value_len = value.map_or(DELETED, |value| value.len() as u16);
    let head = u64::from(link) | (key.len() as u64) << 32 | u64::from(value_len) << 48;
    out.extend([head, version].map(AtomicU64::new));
    out.extend(words_of(key).map(AtomicU64::new));
    out.extend(words_of(value.unwrap_or_default()).map(AtomicU64::new));
}

/// Bytes as little-endian words; the last one is padded with zeros.
#[inline]
pub(super) fn words_of(bytes: &[u8]) -> impl Iterator<Item = u64> {
    let (whole, rest) = bytes.as_chunks();
    let last =
        (!rest.is_empty()).then(|| rest.iter().rev().fold(0, |word, &byte| word << 8 | u64::from(byte)));
    whole.iter().map(|word| u64::from_le_bytes(*word)).chain(last)
}

/// The rows that lie back to back in `words`.
pub(super) fn rows_of(mut words: &[AtomicU64]) -> impl Iterator<Item = Packed<'_>> {
    std::iter::from_fn(move || {
        let row = (!words.is_empty()).then(|| Packed::first_of(words))?;
        words = &words[row.words.len()..];
        Some(row)
    })
}

/// A packed row, where it lies.
#[derive(Clone, Copy)]
pub(super) struct Packed<'a> {
    head: u64,
    /// All of the row, its head included.
    pub(super) words: &'a [AtomicU64],
}

impl<'a> Packed<'a> {
    /// The row with which these words begin.
    #[inline]
    pub(super) fn first_of(words: &'a [AtomicU64]) -> Self {
        let row = Self { head: words[0].load(Relaxed), words };
        Self { words: &words[..row.value_at() + row.value_len().unwrap_or(0).div_ceil(8)], ..row }
    }

    pub(super) fn link(self) -> u32 {
        self.head as u32
    }

    fn key_len(self) -> usize {
        usize::from((self.head >> 32) as u16)
    }

    fn value_len(self) -> Option<usize> {
        Some((self.head >> 48) as u16).filter(|&len| len != DELETED).map(usize::from)
    }

    fn value_at(self) -> usize {
        HEAD_WORDS + self.key_len().div_ceil(8)
    }

    fn key_words(self) -> impl Iterator<Item = u64> {
        self.words[HEAD_WORDS..self.value_at()].iter().map(|word| word.load(Relaxed))
    }

    pub(super) fn version(self) -> u64 {
        self.words[1].load(Relaxed)
    }

    pub(super) fn is_deleted(self) -> bool {
        self.value_len().is_none()
    }

    /// What the row takes, with two slots of the index.
    pub(super) fn bytes(self) -> u64 {
        8 * (self.words.len() as u64 + 2)
    }

    #[inline]
    pub(super) fn has_key(self, key: &[u8]) -> bool {
        self.key_len() == key.len() && words_of(key).eq(self.key_words())
    }

    #[inline]
    pub(super) fn has_key_of(self, other: Packed<'_>) -> bool {
        self.key_len() == other.key_len() && self.key_words().eq(other.key_words())
    }

    /// A copy of the key. `buffer` is only reused.
    pub(super) fn key(self, buffer: &mut Vec<u8>) -> StoredKey {
        buffer.clear();
        buffer.extend(self.key_words().flat_map(u64::to_le_bytes));
        StoredKey::new(&buffer[..self.key_len()])
    }

    /// Shows key, version and value. `buffer` is only reused.
    pub(super) fn lend(self, buffer: &mut Vec<u8>, see: &mut dyn FnMut(&[u8], Lent) -> bool) -> bool {
        buffer.resize(8 * self.words.len(), 0);
        let words = buffer.as_chunks_mut().0.iter_mut().zip(self.words);
        words.for_each(|(bytes, word)| *bytes = word.load(Relaxed).to_le_bytes());
        let value = self.value_len().map(|len| (self.version(), &buffer[8 * self.value_at()..][..len]));
        see(&buffer[8 * HEAD_WORDS..][..self.key_len()], value)
    }

    /// A copy of version and value, so that no reader keeps the buffer.
    pub(super) fn entry(self) -> Entry {
        let mut value = vec![0; self.value_len()?];
        let (words, (whole, rest)) = (&self.words[self.value_at()..], value.as_chunks_mut());
        whole.iter_mut().zip(words).for_each(|(bytes, word)| *bytes = word.load(Relaxed).to_le_bytes());
        if let Some(last) = words.get(whole.len()) {
            rest.copy_from_slice(&last.load(Relaxed).to_le_bytes()[..rest.len()]);
        }
        Some(Versioned { version: self.version(), value: value.into() })
    }

    /// Writes the row, with another link, to the beginning of `place`.
    #[inline]
    pub(super) fn copy_to(self, place: &[AtomicU64], link: u32) {
        place[0].store(self.head >> 32 << 32 | u64::from(link), Relaxed);
        for (to, from) in place[1..self.words.len()].iter().zip(&self.words[1..]) {
            to.store(from.load(Relaxed), Relaxed);
        }
    }
}
