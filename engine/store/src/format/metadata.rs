//! An SSTable's metadata block, which is encoded as a data block whose keys are property names.

use std::io;
use std::iter::Sum;

use bytes::Buf;
use rkyv::{Archive, Deserialize, Serialize};

use super::Keys;
use super::block::{self, BlockCompression, BlockKind, HEADER_BYTES};
use super::rows::{ROWS_PER_RESTART, RowBlock, RowsBuilder};

/// The name of an optional property.
const KEY_VERSION_BYTES: &str = "key_version_bytes";

/// Size statistics for a set of rows. The archived layout is part of the table list's format.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Default)]
pub(crate) struct Size {
    /// The size of the data blocks before compression. `disk_bytes` is their size after it.
    pub(crate) bytes: u64,
    pub(crate) disk_bytes: u64,
    /// The number of keys, of which `deleted` are tombstones. A key counts once for each SSTable that contains it.
    pub(crate) keys: u64,
    pub(crate) deleted: u64,
    /// An upper bound on the size of a row.
    pub(crate) row_bytes_max: u64,
}

impl Sum for Size {
    fn sum<I: Iterator<Item = Self>>(sizes: I) -> Self {
        sizes.fold(Self::default(), |sum, size| Self {
            bytes: sum.bytes + size.bytes,
            disk_bytes: sum.disk_bytes + size.disk_bytes,
            keys: sum.keys + size.keys,
            deleted: sum.deleted + size.deleted,
            row_bytes_max: sum.row_bytes_max.max(size.row_bytes_max),
        })
    }
}

impl Size {
    /// Estimates the statistics of `disk_bytes` of the blocks, assuming that rows are uniform.
    pub(crate) fn part(self, disk_bytes: u64) -> Self {
        let scale = |all: u64| {
            (u128::from(all) * u128::from(disk_bytes)).div_ceil(self.disk_bytes.max(1).into()) as u64
        };
        Self {
            bytes: scale(self.bytes),
            disk_bytes,
            keys: scale(self.keys),
            deleted: scale(self.deleted),
            ..self
        }
    }
}

/// The metadata that is duplicated in the table list. The archived layout is part of that list's format.
#[derive(Archive, Serialize, Deserialize, Clone)]
pub(crate) struct TableSummary {
    /// The time in nanoseconds at which the SSTable was written, which serves to identify it.
    pub(crate) identity: u64,
    /// The key range. Its exclusive end is the last key with a zero byte appended.
    pub(crate) keys: Keys,
    pub(crate) size: Size,
    pub(crate) sequence_max: u64,
}

pub(crate) struct Metadata {
    pub(crate) summary: TableSummary,
    /// The numbers of data, index and filter blocks.
    pub(crate) blocks: [u64; 3],
    /// How the data blocks and the index blocks are compressed.
    pub(crate) compressed: [BlockCompression; 2],
    /// The setting with which the filter's prefixes were chosen, or 0 if it has none (`prefixes.rs`).
    pub(crate) key_version_bytes: u64,
}

impl Metadata {
    /// Verifies and decodes a metadata block, including its header.
    pub(crate) fn decode(bytes: &[u8]) -> io::Result<Self> {
        Self::of(&RowBlock(block::read(bytes.into(), BlockKind::Metadata, BlockCompression::None, |_| {
            Ok(())
        })?))
        .ok_or_else(block::corrupt_block)
    }

    fn of(rows: &RowBlock) -> Option<Self> {
        let value = |name: &str| rows.get(name.as_bytes()).flatten();
        let count = |name| value(name)?.try_get_u64_le().ok();
        let ways = [BlockCompression::None, BlockCompression::All, BlockCompression::Some];
        let compressed = |name| ways.into_iter().find(|way| value(name) == Some(&[*way as u8]));
        let blocks = [count("block_count#data")?, count("block_count#index")?, count("block_count#filter")?];
        let bytes = count("user_data_size")? + blocks[0] * HEADER_BYTES as u64;
        let keys = count("item_count")?;
        let deleted = count("tombstone_count")?;
        let row_bytes_max = count("row_size#max").unwrap_or(bytes);
        let summary = TableSummary {
            identity: count("created_at")?,
            keys: value("key#min")?.into()..[value("key#max")?, &[0]].concat(),
            size: Size { bytes, disk_bytes: count("file_size")?, keys, deleted, row_bytes_max },
            sequence_max: count("seqno#max")?,
        };
        Some(Self {
            summary,
            blocks,
            compressed: [compressed("compression#data")?, compressed("compression#index")?],
            key_version_bytes: count(KEY_VERSION_BYTES).unwrap_or(0),
        })
    }

    /// Encodes the metadata block for the SSTable with this number. It includes all properties that the lsm-tree
    /// crate requires.
    pub(super) fn encode(&self, number: u64) -> Vec<u8> {
        let Self { summary: TableSummary { identity, keys, size, sequence_max }, blocks, compressed, .. } =
            self;
        let named: [(&str, &[u8]); _] = [
            ("block_count#data", &blocks[0].to_le_bytes()),
            ("block_count#filter", &blocks[2].to_le_bytes()),
            ("block_count#index", &blocks[1].to_le_bytes()),
            ("checksum_type", &[0]),
            ("compression#data", &[compressed[0] as u8]),
            ("compression#index", &[compressed[1] as u8]),
            ("created_at", &u128::from(*identity).to_le_bytes()),
            ("file_size", &size.disk_bytes.to_le_bytes()),
            ("filter_hash_type", &[0]),
            ("item_count", &size.keys.to_le_bytes()),
            ("key#max", &keys.end[..keys.end.len() - 1]),
            ("key#min", &keys.start),
            (KEY_VERSION_BYTES, &self.key_version_bytes.to_le_bytes()),
            ("restart_interval#data", &[ROWS_PER_RESTART as u8]),
            ("restart_interval#index", &[1]),
            ("row_size#max", &size.row_bytes_max.to_le_bytes()),
            ("seqno#max", &sequence_max.to_le_bytes()),
            ("seqno#min", &[0; 8]),
            ("table_id", &number.to_le_bytes()),
            ("table_version", &[3]),
            ("tombstone_count", &size.deleted.to_le_bytes()),
            ("user_data_size", &(size.bytes - blocks[0] * HEADER_BYTES as u64).to_le_bytes()),
            ("weak_tombstone_count", &[0; 8]),
            ("weak_tombstone_reclaimable", &[0; 8]),
        ];
        let mut rows = RowsBuilder::default();
        let mut out = Vec::new();
        for (name, value) in named {
            if name != KEY_VERSION_BYTES || self.key_version_bytes > 0 {
                rows.add(name.as_bytes(), Some(&[value]));
            }
        }
        rows.entries.finish(|content| block::write(&mut out, BlockKind::Metadata, content, content.len()));
        out
    }
}
