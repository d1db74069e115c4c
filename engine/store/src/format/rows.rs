//! A data block. Keys are prefix-compressed against the key at the preceding restart point.
//!
//! ```text
//! entry   0 = a value, 1 = deleted u8 | sequence number var | shared bytes var, but not at a restart
//!         | length var | the rest of the key | length var | the value, if there is one
//! ```
//!
//! Floe always writes sequence number 0, because an SSTable has at most one row per key.

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Buf;

use super::block::{BlockEntries, END_MARK, TRAILER_BYTES};
use super::{put_var, shared_len, take_bytes, take_var};

pub(super) const ROWS_PER_RESTART: u32 = 16;
const LOOPED_BYTES_MAX: usize = 16;

/// Builds one data block.
#[derive(Default)]
pub(super) struct RowsBuilder {
    pub(super) entries: BlockEntries<ROWS_PER_RESTART>,
    restart_key: Vec<u8>,
}

impl RowsBuilder {
    /// Adds a row. The value is given in parts, and `None` writes a tombstone.
    #[inline]
    pub(super) fn add(&mut self, key: &[u8], value: Option<&[&[u8]]>) {
        let is_restart = self.entries.begin();
        let mut shared = 0;
        let out = &mut self.entries.bytes;
        out.extend_from_slice(&[u8::from(value.is_none()), 0]);
        if is_restart {
            key.clone_into(&mut self.restart_key);
        } else {
            shared = shared_len(key, &self.restart_key);
            put_var(out, shared as u64);
        }
        put_var(out, (key.len() - shared) as u64);
        out.extend_from_slice(&key[shared..]);
        if let Some(parts) = value {
            put_var(out, parts.iter().map(|part| part.len() as u64).sum());
            for part in parts.iter() {
                out.extend_from_slice(part);
            }
        }
    }
}

/// The position of a row within its block. The key has two parts: the shared prefix and the rest.
pub(crate) struct RowPosition {
    pub(crate) key: [Range<usize>; 2],
    pub(crate) value: Option<Range<usize>>,
}

impl RowPosition {
    /// The offset at which the row ends.
    pub(crate) fn end(&self) -> usize {
        self.value.as_ref().unwrap_or(&self.key[1]).end
    }
}

/// The uncompressed content of a data block whose checksum has been verified.
pub(crate) struct RowBlock(pub(crate) Vec<u8>);

impl RowBlock {
    pub(crate) fn len(&self) -> usize {
        (&self.0[self.0.len() - 4..]).get_u32_le() as usize
    }

    /// Returns a copy of a row's key.
    pub(crate) fn key(&self, row: &RowPosition) -> Vec<u8> {
        row.key.clone().map(|part| &self.0[part]).concat()
    }

    /// Compares a row's key with `other`, without concatenating its two parts.
    #[inline]
    pub(crate) fn compare(
        &self,
        RowPosition { key: [shared, rest], .. }: &RowPosition,
        other: &[u8],
    ) -> Ordering {
        let (front, back) = other.split_at(shared.len().min(other.len()));
        compare_bytes(&self.0[shared.clone()], front).then_with(|| compare_bytes(&self.0[rest.clone()], back))
    }

    /// Iterates over the rows from `key` on, or over all rows if it is `None`.
    #[inline]
    pub(crate) fn rows_from(&self, key: Option<&[u8]>) -> impl Iterator<Item = RowPosition> {
        let is_below = move |row: &RowPosition| key.is_some_and(|key| self.compare(row, key).is_lt());
        self.rows_at(key.map_or(0, |key| self.restart_for(key))).skip_while(is_below)
    }

    /// Looks up a key. Returns `Some(None)` for a tombstone.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        let row = self.rows_from(Some(key)).next().filter(|row| self.compare(row, key).is_eq())?;
        Some(row.value.map(|value| &self.0[value]))
    }

    /// Returns the offset of the last restart point whose key is smaller than `key`, or else of the first one.
    fn restart_for(&self, key: &[u8]) -> usize {
        let mut trailer = &self.0[self.0.len() - TRAILER_BYTES + 1..];
        let [width, count, start] = [1, 4, 4].map(|bytes| trailer.get_uint_le(bytes) as usize);
        let offsets =
            self.0[start..][..count * width].chunks(width).map(|mut bytes| bytes.get_uint_le(width) as usize);
        // A linear search is enough, because a block has only a few restart points.
        let is_below =
            |at: &usize| self.rows_at(*at).next().is_some_and(|row| self.compare(&row, key).is_lt());
        offsets.skip(1).take_while(is_below).last().unwrap_or(0)
    }

    #[inline]
    fn rows_at(&self, mut at: usize) -> impl Iterator<Item = RowPosition> {
        let bytes = &self.0[..];
        let mut until_restart = 0;
        let mut restart_key = 0;
        std::iter::from_fn(move || {
            let kind = bytes[at];
            if kind == END_MARK {
                return None;
            }
            at += 1;
            // Skip the sequence number.
            take_var(bytes, &mut at);
            let shared = if until_restart == 0 { 0 } else { take_var(bytes, &mut at) as usize };
            let rest = take_bytes(bytes, &mut at);
            if until_restart == 0 {
                until_restart = bytes[bytes.len() - TRAILER_BYTES];
                restart_key = rest.start;
            }
            until_restart -= 1;
            let value = (kind == 0).then(|| take_bytes(bytes, &mut at));
            Some(RowPosition { key: [restart_key..restart_key + shared, rest], value })
        })
    }
}

/// Compares two parts of keys. A seek compares many, and most are so short that calling `memcmp` would cost more than
/// a loop.
#[inline]
fn compare_bytes(one: &[u8], other: &[u8]) -> Ordering {
    if one.len() > LOOPED_BYTES_MAX { one.cmp(other) } else { one.iter().cmp(other) }
}
