//! The SSTable file format. This module only encodes and decodes bytes, and does no I/O.
//!
//! ```text
//! data blocks | index partitions | their top-level index | filter partitions | their top-level index | metadata
//! ```
//!
//! - `sections` locates these parts, and `metadata` describes the last one.
//! - `block` implements the checksum and compression that all blocks share.
//! - `rows`, `index_block` and `filter` define the contents of data, index and filter blocks, and `prefixes` chooses
//!   the key prefixes for a filter.
//! - `builder` encodes a whole SSTable.
//!
//! The format extends format 3 of the lsm-tree crate with one kind of compression, one filter layout, separators and
//! long rows in the index, and key prefixes in the filter. All numbers are little-endian, and `var` denotes a LEB128
//! varint.

pub(super) mod block;
pub(super) mod builder;
pub(super) mod filter;
pub(super) mod index_block;
pub(super) mod metadata;
pub(super) mod prefixes;
pub(super) mod rows;
pub(super) mod sections;

const MAGIC: &[u8; 4] = b"LSM\x03";

/// A range of keys in their stored (escaped) form.
pub(super) type Keys = std::ops::Range<Vec<u8>>;

/// A byte range within a file.
#[derive(Clone, Copy, Default)]
pub(super) struct FileSpan {
    pub(super) offset: u64,
    pub(super) len: u64,
}

impl FileSpan {
    pub(super) fn end(self) -> u64 {
        self.offset + self.len
    }

    pub(super) fn covers(self, other: Self) -> bool {
        self.offset <= other.offset && other.end() <= self.end()
    }
}

/// Returns the length of the prefix that two keys share.
pub(super) fn shared_len(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

#[inline]
fn put_var(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Reads the varint at `at` and advances `at` past it. The block's checksum must have been verified.
#[inline]
fn take_var(bytes: &[u8], at: &mut usize) -> u64 {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = bytes[*at];
        *at += 1;
        number |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return number;
        }
        shift += 7;
    }
}

/// Reads a length-prefixed byte string in the same way, and returns its position.
#[inline]
fn take_bytes(bytes: &[u8], at: &mut usize) -> std::ops::Range<usize> {
    let len = take_var(bytes, at) as usize;
    *at += len;
    *at - len..*at
}
