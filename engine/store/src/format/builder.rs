//! [`TableBuilder`]: encodes sorted rows as an SSTable, without allocating per row.
//!
//! Data blocks are output as soon as they are full. Index and filter partitions are kept in memory and follow the
//! last data block.
//!
//! A long value starts a new block, so that reading its neighbors does not read it too. The index has separators
//! instead of long keys. For example, if one block ends with `apple...` and the next starts with `berry...`, `b` is
//! enough to tell them apart.
//!
//! Floe has its own encoder because the writer of the lsm-tree crate allocates for each row, which took 15 % of the
//! time of a random fill.

use super::block::{self, BlockCompression, BlockEntries, BlockKind, Compressor, HEADER_BYTES};
use super::filter;
use super::metadata::{Metadata, Size, TableSummary};
use super::prefixes::Prefixes;
use super::rows::RowsBuilder;
use super::{FileSpan, index_block, sections, shared_len};
use floe_os::environment;

/// A data block ends with the row that brings it to this size.
const BLOCK_BYTES: usize = 4096;
/// A value of this size does not share a block with the rows before it.
const LONG_VALUE_BYTES: usize = BLOCK_BYTES;
/// A block of this size is not copied into the output buffer, and its own buffer is not kept.
const LARGE_BLOCK_BYTES: usize = 64 << 10;
/// More than a block with one row takes in addition to that row's key and value.
pub(crate) const ROW_BLOCK_OVERHEAD_BYTES: usize = 128;
/// A key up to this length goes into the index unchanged, so that shards are split at real keys.
const WHOLE_KEY_BYTES_MAX: usize = 64;
/// The rows of a block should be at least this many times as large as its key in the index.
const ROWS_PER_INDEX_KEY: usize = 8;
/// An index partition ends at this size, provided that it has `INDEX_ENTRIES_MIN` entries. Without that minimum,
/// long keys would make the top-level index as large as the index itself.
const INDEX_BYTES: usize = 2048;
const INDEX_ENTRIES_MIN: u32 = 16;

/// Encoded index or filter partitions, which are output after the last data block.
#[derive(Default)]
struct EncodedPartitions {
    bytes: Vec<u8>,
    listed: Vec<(Vec<u8>, FileSpan)>,
}

impl EncodedPartitions {
    fn add(&mut self, kind: BlockKind, content: &[u8], last: &[u8]) {
        let offset = self.bytes.len() as u64;
        block::write(&mut self.bytes, kind, content, content.len());
        self.listed.push((last.into(), FileSpan { offset, len: self.bytes.len() as u64 - offset }));
    }

    /// Encodes the top-level index, given that the partitions start at file offset `start`.
    fn encode_top_level(&self, start: u64) -> Vec<u8> {
        let mut entries = BlockEntries::default();
        let mut out = Vec::new();
        for (last, span) in &self.listed {
            index_block::add(&mut entries, last, FileSpan { offset: start + span.offset, ..*span }, None);
        }
        entries.finish(|content| block::write(&mut out, BlockKind::Index, content, content.len()));
        out
    }
}

/// The settings with which an SSTable is written.
#[derive(Clone, Copy)]
pub(crate) struct TableFormat {
    pub(crate) compresses: bool,
    /// How many bytes at the end of a key are not part of its prefix, or 0 for a filter without prefixes.
    pub(crate) key_version_bytes: usize,
}

#[derive(Default)]
struct OpenBlocks {
    rows: RowsBuilder,
    /// The size of the keys and values in `rows`, without prefix compression.
    row_bytes: usize,
    index_entries: BlockEntries<1>,
    hashes: Vec<u64>,
    prefixes: Prefixes,
}

pub(crate) struct TableBuilder {
    /// The next bytes of the file are those of `buffers`, followed by `out`. The caller drains both.
    pub(crate) buffers: Vec<Vec<u8>>,
    pub(crate) out: Vec<u8>,
    format: TableFormat,
    block_bytes: usize,
    size: Size,
    blocks: u64,
    first: Vec<u8>,
    compressor: Compressor,
    /// The current data block, index partition and filter partition.
    open_blocks: OpenBlocks,
    index: EncodedPartitions,
    filter: EncodedPartitions,
}

/// Returns a short key that is at least `last` and less than `next`.
fn separator<'a>(last: &'a [u8], next: &'a [u8]) -> &'a [u8] {
    if last.len() <= WHOLE_KEY_BYTES_MAX {
        return last;
    }
    let len = shared_len(last, next) + 1;
    if len < last.len().min(next.len()) { &next[..len] } else { last }
}

impl TableBuilder {
    /// Creates a builder for an SSTable whose first key will be `first`.
    pub(crate) fn new(first: &[u8], format: TableFormat) -> Self {
        Self {
            buffers: Vec::new(),
            out: Vec::new(),
            format,
            block_bytes: environment::limit(BLOCK_BYTES as u64) as usize,
            size: Size::default(),
            blocks: 0,
            first: first.into(),
            compressor: Compressor::default(),
            open_blocks: OpenBlocks::default(),
            index: EncodedPartitions::default(),
            filter: EncodedPartitions::default(),
        }
    }

    /// Returns the uncompressed size of the rows added so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.size.bytes + self.open_blocks.rows.entries.bytes.len() as u64
    }

    /// Adds a row whose key is greater than `previous`, the last key that was added. The value is given in parts, of
    /// which the first starts with the version. `None` writes a tombstone.
    #[inline]
    pub(crate) fn add(&mut self, previous: &[u8], key: &[u8], value: Option<&[&[u8]]>) {
        debug_assert!(previous < key, "key {key:?} is added after {previous:?}");
        let value_len: usize = value.map_or(0, |parts| parts.iter().map(|part| part.len()).sum());
        let is_long = value_len >= LONG_VALUE_BYTES;
        if is_long || self.open_blocks.rows.entries.bytes.len() >= self.block_bytes {
            self.maybe_end_block(previous, key, is_long);
        }
        if is_long {
            self.open_blocks
                .rows
                .entries
                .bytes
                .reserve_exact(key.len() + value_len + ROW_BLOCK_OVERHEAD_BYTES);
        }

        let before = self.bytes();
        self.open_blocks.rows.add(key, value);
        self.open_blocks.row_bytes += key.len() + value_len;
        self.size.row_bytes_max = self.size.row_bytes_max.max(self.bytes() - before);
        self.size.keys += 1;
        self.size.deleted += u64::from(value.is_none());

        if is_long
            && value_len >= ROWS_PER_INDEX_KEY * key.len()
            && let Some(version) = value.and_then(|parts| parts[0].first_chunk())
        {
            self.end_block(key, Some(u64::from_le_bytes(*version)));
        }

        self.open_blocks.hashes.push(filter::hash_of(key));
        if self.format.key_version_bytes > 0 {
            self.open_blocks.prefixes.add(key, self.format.key_version_bytes);
        }
        if self.open_blocks.hashes.len() == filter::KEYS_MAX {
            self.end_filter(key);
        }
    }

    /// Ends the block between two keys. If they have so much in common that the index would grow too large, the block
    /// continues instead, where prefix compression makes such keys cheap.
    fn maybe_end_block(&mut self, last: &[u8], next: &[u8], is_next_long: bool) {
        if self.open_blocks.rows.entries.count == 0 {
            return;
        }
        let separator = separator(last, next);
        debug_assert!(last <= separator && separator < next, "{separator:?} does not separate its blocks");
        if is_next_long || self.open_blocks.row_bytes >= ROWS_PER_INDEX_KEY * separator.len() {
            self.end_block(separator, None);
        }
    }

    fn end_block(&mut self, index_key: &[u8], long_row: Option<u64>) {
        debug_assert!(self.open_blocks.rows.entries.count > 0, "data block {} is empty", self.blocks);
        let is_large = self.open_blocks.rows.entries.bytes.len() >= LARGE_BLOCK_BYTES;
        let lens = if is_large { self.output_large_block() } else { self.output_block() };
        let [len, plain_len] = lens.map(|content_len| (HEADER_BYTES + content_len) as u64);
        let index_entries = &mut self.open_blocks.index_entries;
        index_block::add(index_entries, index_key, FileSpan { offset: self.size.disk_bytes, len }, long_row);
        self.size.disk_bytes += len;
        self.size.bytes += plain_len;
        self.blocks += 1;
        self.open_blocks.row_bytes = 0;
        if index_entries.bytes.len() >= INDEX_BYTES && index_entries.count >= INDEX_ENTRIES_MIN {
            self.end_index(index_key);
        }
    }

    /// Outputs the data block, and returns the length of its content after and before compression.
    fn output_block(&mut self) -> [usize; 2] {
        self.open_blocks.rows.entries.finish(|plain| {
            let content = if self.format.compresses { self.compressor.maybe_compress(plain) } else { plain };
            block::write(&mut self.out, BlockKind::Rows, content, plain.len());
            [content.len(), plain.len()]
        })
    }

    /// Like `output_block`, but without another copy of the content.
    fn output_large_block(&mut self) -> [usize; 2] {
        let plain = self.open_blocks.rows.entries.finish_owned();
        let plain_len = plain.len();
        let compressed = if self.format.compresses { block::compress_large(&plain) } else { None };
        let content = compressed.unwrap_or(plain);
        let len = content.len();
        block::write_header(&mut self.out, BlockKind::Rows, &content, plain_len);
        self.buffers.extend([std::mem::take(&mut self.out), content]);
        [len, plain_len]
    }

    fn end_index(&mut self, last: &[u8]) {
        self.open_blocks.index_entries.finish(|content| self.index.add(BlockKind::Index, content, last));
    }

    fn end_filter(&mut self, last: &[u8]) {
        let OpenBlocks { hashes, prefixes, .. } = &mut self.open_blocks;
        let rule = prefixes.finish(hashes);
        self.filter.add(BlockKind::Filter, &filter::encode(hashes, &rule), last);
        hashes.clear();
    }

    /// Outputs the rest of the file. `last` is the last key that was added.
    pub(crate) fn finish(&mut self, last: &[u8], number: u64, identity: u64) {
        if self.open_blocks.rows.entries.count > 0 {
            self.end_block(last, None);
        }
        if self.open_blocks.index_entries.count > 0 {
            self.end_index(last);
        }
        if !self.open_blocks.hashes.is_empty() {
            self.end_filter(last);
        }

        let Self { index, filter, size, .. } = self;
        let metadata = Metadata {
            summary: TableSummary {
                identity,
                keys: self.first.clone()..[last, &[0]].concat(),
                size: *size,
                sequence_max: 0,
            },
            blocks: [self.blocks, index.listed.len() as u64, filter.listed.len() as u64],
            compressed: [
                if size.disk_bytes < size.bytes { BlockCompression::Some } else { BlockCompression::None },
                BlockCompression::None,
            ],
            key_version_bytes: self.format.key_version_bytes as u64,
        };

        let index_top_level = index.encode_top_level(size.disk_bytes);
        let filter_start = size.disk_bytes + (index.bytes.len() + index_top_level.len()) as u64;
        let rest: [(&str, &[u8]); _] = [
            ("index", &index.bytes),
            ("tli", &index_top_level),
            ("filter", &filter.bytes),
            ("filter_tli", &filter.encode_top_level(filter_start)),
            ("table_version", &[3]),
            ("meta", &metadata.encode(number)),
        ];

        let mut lens = vec![("data", size.disk_bytes)];
        for (name, bytes) in rest {
            lens.push((name, bytes.len() as u64));
            self.out.extend_from_slice(bytes);
        }
        self.out.extend(sections::encode_footer(lens.into_iter()));
    }
}
