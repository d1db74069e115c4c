//! An index block, which lists other blocks by their last keys. The same format serves for index partitions and for
//! the top-level indexes of index and filter partitions.
//!
//! ```text
//! entry   kind u8 | offset var | length var | number var | length var | key
//! ```
//!
//! In an entry of kind 0, the key is the block's last key, or a *separator* between that and the next block's first
//! key. The number is unused. Kind 2 is for a *long row*, a large value with a block of its own. The entry then has
//! that row's key and version, so the block is read only if somebody needs the value.

use std::ops::Range;

use floe_raft::prefetch;

use super::block::{BlockEntries, END_MARK};
use super::{FileSpan, Keys, put_var, shared_len, take_bytes, take_var};

/// The number of key prefixes that a search prefetches. An index partition has fewer entries than this.
const PREFETCHED_MAX: usize = 128;

/// The kind of the entry for a long row.
const LONG_ROW: u64 = 2;

/// Adds an entry. `long_row` is the version of the block's only row, if that is a long row.
pub(super) fn add(entries: &mut BlockEntries<1>, last: &[u8], span: FileSpan, long_row: Option<u64>) {
    entries.begin();
    let kind = if long_row.is_some() { LONG_ROW } else { 0 };
    for number in [kind, span.offset, span.len, long_row.unwrap_or(0), last.len() as u64] {
        put_var(&mut entries.bytes, number);
    }
    entries.bytes.extend_from_slice(last);
}

/// A decoded index block: the positions and last keys of blocks that are contiguous in a file.
#[derive(Clone)]
pub(crate) struct IndexBlock {
    keys: Box<[u8]>,
    /// The length of the prefix that all keys share.
    shared: usize,
    /// The eight bytes that follow the shared prefix in each key. They decide most searches within a few CPU cache
    /// lines.
    key_heads: Box<[u64]>,
    /// For each block, the position of its last key in `keys` and its offset in the file.
    blocks: Box<[(Range<u32>, u64)]>,
    /// The offset at which the last block ends.
    end: u64,
    /// The blocks that hold a long row, in ascending order, each with that row's version.
    long_rows: Box<[(usize, u64)]>,
}

impl IndexBlock {
    /// Decodes the content of a block whose checksum has been verified.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let mut at = 0;
        let mut long_rows = Vec::new();
        let index_block = Self::new((0..).map_while(|block| {
            if bytes[at] == END_MARK {
                return None;
            }
            let [kind, offset, len, number] = [(); 4].map(|()| take_var(bytes, &mut at));
            if kind == LONG_ROW {
                long_rows.push((block, number));
            }
            let last_key = &bytes[take_bytes(bytes, &mut at)];
            Some((last_key, FileSpan { offset, len }))
        }));
        Self { long_rows: long_rows.into(), ..index_block }
    }

    pub(crate) fn new<'a>(listed: impl Iterator<Item = (&'a [u8], FileSpan)>) -> Self {
        let mut keys = Vec::new();
        let mut blocks = Vec::new();
        let mut end = 0;
        for (last, span) in listed {
            blocks.push((keys.len() as u32..(keys.len() + last.len()) as u32, span.offset));
            keys.extend_from_slice(last);
            end = span.end();
        }
        let all = || blocks.iter().map(|(at, _)| &keys[at.start as usize..at.end as usize]);
        let [first, last] = [all().next(), all().next_back()].map(Option::unwrap_or_default);
        let shared = shared_len(first, last);
        let key_heads = all().map(|key| head_of(&key[shared..])).collect();
        Self {
            keys: keys[..].into(),
            shared,
            key_heads,
            blocks: blocks[..].into(),
            end,
            long_rows: Box::default(),
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.keys.len()
            + size_of_val(&*self.key_heads)
            + size_of_val(&*self.blocks)
            + size_of_val(&*self.long_rows)
    }

    pub(crate) fn len(&self) -> usize {
        self.blocks.len()
    }

    /// Returns the version of the block's only row, if that is a long row. Its key is then [`IndexBlock::last_key`].
    #[inline]
    pub(crate) fn long_row(&self, block: usize) -> Option<u64> {
        let at = self.long_rows.binary_search_by_key(&block, |(block, _)| *block).ok()?;
        Some(self.long_rows[at].1)
    }

    /// Returns the block's last key, or a separator that sorts between that and the next block's first key.
    pub(crate) fn last_key(&self, block: usize) -> &[u8] {
        self.key_at(&self.blocks[block].0)
    }

    fn key_at(&self, at: &Range<u32>) -> &[u8] {
        &self.keys[at.start as usize..at.end as usize]
    }

    pub(crate) fn block_span(&self, block: usize) -> FileSpan {
        let offset = self.blocks[block].1;
        let end = self.blocks.get(block + 1).map_or(self.end, |(_, next_offset)| *next_offset);
        FileSpan { offset, len: end.saturating_sub(offset) }
    }

    /// Returns the only block that can contain the key, which is the first whose last key is not smaller.
    pub(crate) fn find(&self, key: &[u8]) -> Option<usize> {
        prefetch(&self.key_heads[..self.len().min(PREFETCHED_MAX)]);
        let at = match key.strip_prefix(&self.keys[..self.shared]).map(head_of) {
            // A key without the shared prefix sorts before or after all listed keys.
            None if *key < self.keys[..self.shared] => 0,
            None => self.len(),
            Some(key_head) => {
                let low = self.key_heads.partition_point(|listed| *listed < key_head);
                // Full keys only need to be compared if the eight bytes are equal.
                let is_tied = self.key_heads.get(low) == Some(&key_head);
                if is_tied {
                    low + self.blocks[low..].partition_point(|(last_key, _)| self.key_at(last_key) < key)
                } else {
                    low
                }
            }
        };
        (at < self.len()).then_some(at)
    }

    /// Returns the blocks that can contain keys of this range.
    pub(crate) fn blocks_for(&self, keys: &Keys) -> Range<usize> {
        let len = self.blocks.len();
        self.find(&keys.start).unwrap_or(len)..self.find(&keys.end).map_or(len, |last| last + 1)
    }
}

/// Returns the first eight bytes as a big-endian number, padded with zeros.
fn head_of(bytes: &[u8]) -> u64 {
    let padded = || std::array::from_fn(|at| *bytes.get(at).unwrap_or(&0));
    u64::from_be_bytes(bytes.first_chunk().copied().unwrap_or_else(padded))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_block_search_matches_full_key_comparison() {
        let keys = ["", "a", "b", "b\0", "b\0\0", "b12345678", "b12345678a", "b12345678b", "b2", "c"]
            .map(str::as_bytes);
        for listed in (1..keys.len()).flat_map(|len| keys.windows(len)) {
            let index_block = IndexBlock::new(listed.iter().map(|key| (*key, FileSpan::default())));
            assert_eq!(
                keys.map(|key| index_block.find(key)),
                keys.map(|key| listed.iter().position(|last_key| *last_key >= key))
            );
        }
    }
}
