//! Draws a random sample of a tree's rows, to find out how many of its bytes are still live.
//!
//! Every byte is equally likely to be drawn, so a row counts in proportion to its size. The extents are treated as one
//! sequence of bytes, which is divided into equal parts, and one byte is drawn from each. A fixed stride would not do,
//! because deletions often follow a pattern too, such as three of every four rows.

use floe_raft::mix;

use super::extent::{intersection, overlapping};
use super::lookup::is_deleted_in;
use super::table::Table;
use super::{ReadTier, Tables, user_key};
use crate::error::StoreError;
use crate::format::Keys;
use crate::format::block::BlockKind;

/// What has become of a row in an SSTable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowStatus {
    Live,
    /// A newer run has another value for its key.
    Overwritten,
    /// A newer run has a tombstone for its key.
    Deleted,
    /// The row is itself a tombstone.
    Tombstone,
}

/// A row of a sample.
pub(crate) struct SampledRow {
    /// The user's key.
    pub(crate) key: Vec<u8>,
    pub(crate) status: RowStatus,
    /// About how many bytes the row takes on disk.
    pub(crate) disk_bytes: u64,
}

impl Tables {
    /// Draws up to `count` rows within `keys`. Blocks on disk I/O.
    pub(crate) fn sample_rows(&self, keys: &Keys, count: u64) -> Result<Vec<SampledRow>, StoreError> {
        let stride = self.size_of(keys)?.disk_bytes.div_ceil(count).max(1);
        let seed = self.files.last().map_or(0, |table| table.checksum as u64);
        let mut positions =
            (0..).map(|part: u64| part * stride + mix(seed.wrapping_add(part)) % stride).peekable();

        let mut rows = Vec::new();
        // The number of bytes in the extents before the current one.
        let mut passed = 0;
        for (age, run) in self.runs.iter().enumerate() {
            for extent in overlapping(run, keys) {
                let keys = intersection(&extent.keys, keys);
                let start = extent.table.offset_of(&keys.start)?;
                let len = extent.table.offset_of(&keys.end)?.saturating_sub(start);
                while let Some(position) = positions.next_if(|position| *position < passed + len) {
                    let mut row = extent.table.row_at(start + position - passed)?;
                    // The extent's first block may begin with rows that were cut away.
                    if !keys.contains(&row.key) {
                        continue;
                    }
                    if row.status == RowStatus::Live
                        && let Some(is_deleted) = is_deleted_in(&self.runs[..age], &row.key)?
                    {
                        row.status = if is_deleted { RowStatus::Deleted } else { RowStatus::Overwritten };
                    }
                    rows.push(SampledRow { key: user_key(&row.key).into_owned(), ..row });
                }
                passed += len;
            }
        }
        Ok(rows)
    }
}

impl Table {
    /// Returns the row that contains the byte at `offset`, with its stored key and without regard to other runs.
    fn row_at(&self, offset: u64) -> Result<SampledRow, StoreError> {
        let entry = self.block_at(offset)?;
        let span = entry.span();
        if let Some(key) = entry.long_row_key() {
            return Ok(SampledRow { key: key.to_vec(), status: RowStatus::Live, disk_bytes: span.len });
        }

        // The block may be compressed, so positions within it are scaled.
        let block = self.load(span, BlockKind::Rows, ReadTier::Disk)?;
        let block = block.rows();
        let rows = Vec::from_iter(block.rows_from(None));
        let plain_len = rows.last().expect("no block is empty").end() as u64;
        let position = (offset - span.offset) * plain_len / span.len;
        let at = rows.partition_point(|row| row.end() as u64 <= position).min(rows.len() - 1);
        let row_len = rows[at].end() - at.checked_sub(1).map_or(0, |before| rows[before].end());
        Ok(SampledRow {
            key: block.key(&rows[at]),
            status: if rows[at].value.is_some() { RowStatus::Live } else { RowStatus::Tombstone },
            disk_bytes: (row_len as u64 * span.len).div_ceil(plain_len),
        })
    }
}
