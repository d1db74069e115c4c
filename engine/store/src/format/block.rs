//! The header, checksums and compression that all blocks of an SSTable share.
//!
//! ```text
//! "LSM" 3 | kind u8 | XXH3-128 of the content | its length u32 | that before compression u32
//!         | low bits of the XXH3-128 of all that u32 | content
//! ```
//!
//! Data, index and metadata blocks consist of *entries*. A search can start at any *restart point*, which is an
//! entry that stores its key in full.
//!
//! ```text
//! entries | 0xFF | offsets of the restarts | entries per restart u8 | bytes per offset u8 | restarts u32
//!         | where their offsets begin u32 | 17 bytes that Floe doesn't use | entries u32
//! ```

use std::borrow::Cow;
use std::io;

use bytes::{Buf, BufMut};
use lz4_flex::block::{compress, compress_into, decompress, get_maximum_output_size};
use xxhash_rust::xxh3::xxh3_128;

use super::MAGIC;

pub(crate) const HEADER_BYTES: usize = 33;
pub(super) const TRAILER_BYTES: usize = 31;
/// Marks the end of the entries. No entry starts with this byte.
pub(super) const END_MARK: u8 = 0xFF;
/// A block is stored compressed only if that saves more than `1 / SAVED_PART` of its size.
const SAVING_DIVISOR: usize = 6;
/// For incompressible data, compression is attempted on about one in this many blocks.
const SKIPPED_MAX: u32 = 64;
/// This much of a large block is compressed on trial. LZ4 finds no repetition that is further apart.
const SAMPLE_BYTES: usize = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockKind {
    Rows,
    Index,
    Filter,
    Metadata,
}

/// Which of an SSTable's blocks of one kind are compressed with LZ4.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockCompression {
    None,
    /// Every block. Only the lsm-tree crate writes this.
    All,
    /// The blocks whose stored length is less than their uncompressed length.
    Some,
}

pub(crate) fn corrupt_block() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "corrupt block (checksum mismatch)")
}

/// Appends a block whose content had `plain_len` bytes before compression.
pub(super) fn write(out: &mut Vec<u8>, kind: BlockKind, content: &[u8], plain_len: usize) {
    write_header(out, kind, content, plain_len);
    out.put_slice(content);
}

/// Like [`write`], but leaves it to the caller to output the content.
pub(super) fn write_header(out: &mut Vec<u8>, kind: BlockKind, content: &[u8], plain_len: usize) {
    let start = out.len();
    out.put_slice(MAGIC);
    out.put_u8(kind as u8);
    out.put_u128_le(xxh3_128(content));
    out.put_u32_le(content.len() as u32);
    out.put_u32_le(plain_len as u32);
    out.put_u32_le(xxh3_128(&out[start..]) as u32);
}

/// A block's header.
pub(crate) struct BlockHeader {
    kind: u8,
    checksum: u128,
    pub(crate) len: usize,
    plain_len: usize,
}

impl BlockHeader {
    pub(crate) fn read(bytes: &[u8]) -> io::Result<Self> {
        let (header, mut checksum) =
            bytes.get(..HEADER_BYTES).ok_or_else(corrupt_block)?.split_at(HEADER_BYTES - 4);
        if xxh3_128(header) as u32 != checksum.get_u32_le() {
            return Err(corrupt_block());
        }
        let mut header = header.strip_prefix(MAGIC).ok_or_else(corrupt_block)?;
        let kind = header.get_u8();
        let checksum = header.get_u128_le();
        Ok(Self {
            kind,
            checksum,
            len: header.get_u32_le() as usize,
            plain_len: header.get_u32_le() as usize,
        })
    }

    /// Verifies and returns the block's content, which is at the start of `bytes`.
    pub(crate) fn content<'a>(&self, bytes: &'a [u8]) -> io::Result<&'a [u8]> {
        bytes.get(..self.len).filter(|content| xxh3_128(content) == self.checksum).ok_or_else(corrupt_block)
    }
}

/// Verifies the block at the start of `bytes`, and returns its uncompressed content. An owned buffer is reused, so that
/// a large block is not in memory twice. `before_decompressing` gets the size of the content, and may refuse it.
pub(crate) fn read(
    bytes: Cow<'_, [u8]>,
    kind: BlockKind,
    compressed: BlockCompression,
    before_decompressing: impl FnOnce(usize) -> io::Result<()>,
) -> io::Result<Vec<u8>> {
    let header = BlockHeader::read(&bytes)?;
    if header.kind != kind as u8 {
        return Err(corrupt_block());
    }
    let content = header.content(&bytes[HEADER_BYTES..])?;
    if compressed == BlockCompression::All || header.len < header.plain_len {
        before_decompressing(header.plain_len)?;
        return decompress(content, header.plain_len).map_err(|_| corrupt_block());
    }
    let Cow::Owned(mut buffer) = bytes else { return Ok(content.into()) };
    buffer.truncate(HEADER_BYTES + header.len);
    buffer.drain(..HEADER_BYTES);
    Ok(buffer)
}

/// Compresses a large block into a buffer of its own, if that pays. A sample is tried first, so that incompressible
/// values take neither the time nor the memory.
pub(super) fn compress_large(plain: &[u8]) -> Option<Vec<u8>> {
    let try_compress = |plain: &[u8]| {
        let compressed = compress(plain);
        saves_enough(compressed.len(), plain.len()).then_some(compressed)
    };
    let second_half = &plain[plain.len() / 2..];
    let sample = &second_half[..second_half.len().min(SAMPLE_BYTES)];
    try_compress(sample)?;
    try_compress(plain)
}

fn saves_enough(compressed_len: usize, plain_len: usize) -> bool {
    compressed_len < plain_len - plain_len / SAVING_DIVISOR
}

/// Compresses blocks with exponential backoff. After each block that does not shrink it skips about twice as many,
/// so incompressible values cost almost no time.
#[derive(Default)]
pub(super) struct Compressor {
    buffer: Vec<u8>,
    skips: u32,
    skips_left: u32,
}

impl Compressor {
    pub(super) fn maybe_compress<'a>(&'a mut self, plain: &'a [u8]) -> &'a [u8] {
        if self.skips_left > 0 {
            self.skips_left -= 1;
            return plain;
        }
        self.buffer.resize(self.buffer.len().max(get_maximum_output_size(plain.len())), 0);
        let len =
            compress_into(plain, &mut self.buffer).expect("the buffer fits the largest possible output");
        if saves_enough(len, plain.len()) {
            self.skips = 0;
            return &self.buffer[..len];
        }
        self.skips_left = self.skips;
        self.skips = SKIPPED_MAX.min(2 * self.skips + 1);
        plain
    }
}

/// The entries of a block that is being built. One in every `INTERVAL` is a restart point.
#[derive(Default)]
pub(super) struct BlockEntries<const INTERVAL: u32> {
    pub(super) bytes: Vec<u8>,
    restarts: Vec<u32>,
    pub(super) count: u32,
}

impl<const INTERVAL: u32> BlockEntries<INTERVAL> {
    /// Starts an entry, and returns whether it is a restart point.
    #[inline]
    pub(super) fn begin(&mut self) -> bool {
        let is_restart = self.count.is_multiple_of(INTERVAL);
        if is_restart {
            self.restarts.push(self.bytes.len() as u32);
        }
        self.count += 1;
        is_restart
    }

    /// Appends the trailer, passes the finished content to `visitor`, and resets for the next block.
    pub(super) fn finish<T>(&mut self, visitor: impl FnOnce(&[u8]) -> T) -> T {
        self.append_trailer();
        let result = visitor(&self.bytes);
        self.bytes.clear();
        result
    }

    /// Like [`BlockEntries::finish`], but gives the buffer away.
    pub(super) fn finish_owned(&mut self) -> Vec<u8> {
        self.append_trailer();
        std::mem::take(&mut self.bytes)
    }

    fn append_trailer(&mut self) {
        let Self { bytes, restarts, count } = self;
        bytes.push(END_MARK);
        let start = bytes.len() as u32;
        let width = if restarts.last() > Some(&0xFFFF) { 4 } else { 2 };
        for &offset in restarts.iter() {
            bytes.put_uint_le(offset.into(), width);
        }
        bytes.extend([INTERVAL as u8, width as u8]);
        bytes.put_u32_le(restarts.drain(..).len() as u32);
        bytes.put_u32_le(start);
        bytes.extend([0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0]);
        bytes.put_u32_le(std::mem::take(count));
    }
}
