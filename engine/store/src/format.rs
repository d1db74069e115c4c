//! The bytes of a table. Nothing here touches a file.
//!
//! ```text
//! blocks of rows | partitions of the index | their listing | partitions of the filter | their listing | metadata
//! ```
//!
//! - `sections`: where these parts lie; `metadata`: what the last one says;
//! - `block`: the checksum and the compression of each block; `rows`, `listing`, `filter`: what blocks hold;
//! - `builder`: makes a table of rows.
//!
//! This is format 3 of the crate lsm-tree, through which releases up to 0.3.0 read it. Cluster version 0.4 adds one
//! kind of compression and one kind of filter. All numbers are little-endian, and a `var` is a LEB128.

pub(super) mod block;
pub(super) mod builder;
pub(super) mod filter;
pub(super) mod listing;
pub(super) mod metadata;
pub(super) mod rows;
pub(super) mod sections;

const MAGIC: &[u8; 4] = b"LSM\x03";

/// A range of keys as they are stored.
pub(super) type Keys = std::ops::Range<Vec<u8>>;

/// Some bytes of a file.
#[derive(Clone, Copy, Default)]
pub(super) struct Place {
    pub(super) offset: u64,
    pub(super) len: u64,
}

impl Place {
    pub(super) fn end(self) -> u64 {
        self.offset + self.len
    }

    pub(super) fn covers(self, other: Self) -> bool {
        self.offset <= other.offset && other.end() <= self.end()
    }
}

#[inline]
fn put_var(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Reads the number at `at` of a sound block, and moves `at` behind it.
#[inline]
fn take_var(bytes: &[u8], at: &mut usize) -> u64 {
    let (mut number, mut shift) = (0, 0);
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

/// The same for a length and so many bytes.
#[inline]
fn take_bytes(bytes: &[u8], at: &mut usize) -> std::ops::Range<usize> {
    let len = take_var(bytes, at) as usize;
    *at += len;
    *at - len..*at
}
