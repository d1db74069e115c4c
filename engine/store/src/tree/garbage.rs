//! How much of a tree's bytes is deleted. Counts of keys don't tell: a few deleted rows may be most of the bytes.
//!
//! | deleted by | is known from | its space comes back when |
//! |---|---|---|
//! | a memtable | an upper bound, in memory | the shard is flushed, and then as below |
//! | a cut | the sizes of extents and tables | the last extent of the table is gone or written anew |
//! | tombstones | a sample of the bytes | all runs are merged |

use std::collections::BTreeMap;
use std::sync::Arc;

use super::extent::{Extent, overlapping};
use super::lookup::{around, find};
use super::{Reach, Tables};
use crate::error::StoreError;
use crate::format::Keys;

/// A tree may keep this part of its bytes as deleted rows.
const KEPT_PART: u64 = 4;
/// The same for what was cut away, which takes only single tables to free.
const CUT_PART: u64 = 32;
/// Nothing is written to free less than the first. What needs no merge of all runs is done for the second.
const FREED_BYTES: [u64; 2] = [256 << 10, 64 << 20];
/// So many tombstones hinder scans, however little they free.
const TOMBSTONES_MIN: u64 = 100;
const SAMPLES: u64 = 64;
/// A partition of an index lists about so many blocks, each of which may be one long row.
const PARTITION_BLOCKS: u64 = 100;

impl Tables {
    fn is_worth_freeing(&self, bytes: u64, part: u64) -> bool {
        bytes >= (self.size.bytes / part).clamp(FREED_BYTES[0], FREED_BYTES[1])
    }

    /// Whether so many more tombstones and these deleted ranges may free much. It never waits.
    pub(crate) fn may_lose_much_by(&self, tombstones: u64, mut ranges: impl Iterator<Item = Keys>) -> bool {
        let mut freed = tombstones.saturating_mul(self.size.row_bytes_max).min(self.size.bytes);
        let add = |keys: Keys| {
            let extents = self.runs.iter().flat_map(|run| overlapping(run, &keys));
            freed = self.size.bytes.min(freed + extents.map(|it| it.bytes_around(&keys)).sum::<u64>());
            self.is_worth_freeing(freed, KEPT_PART)
        };
        ranges.any(add) || self.is_worth_freeing(freed, KEPT_PART)
    }

    /// An extent of the table that cuts have left the least of, if they have left much garbage.
    pub(super) fn most_cut(&self) -> Option<&Arc<Extent>> {
        if !self.is_worth_freeing(self.size_of_files.bytes.saturating_sub(self.size.bytes), CUT_PART) {
            return None;
        }
        let (cut, mut left) = (|| self.extents().filter(|it| !it.is_whole()), BTreeMap::new());
        cut().for_each(|it| *left.entry(it.table.id).or_insert(0) += it.size.bytes);
        cut().min_by_key(|it| 100 * left[&it.table.id] / it.table.summary.size.bytes)
    }

    /// Whether [`Tables::have_much_hidden`] can be true.
    pub(super) fn may_have_much_hidden(&self) -> bool {
        let bytes = self.size.deleted.saturating_mul(self.size.row_bytes_max);
        bytes >= self.size.bytes / KEPT_PART
            && (bytes >= FREED_BYTES[0] || self.size.deleted >= TOMBSTONES_MIN)
    }

    /// Whether many of the bytes are tombstones, or rows that those hide. Waits for the disk.
    pub(super) fn have_much_hidden(&self) -> Result<bool, StoreError> {
        let stride = self.size.disk_bytes.div_ceil(SAMPLES).max(1);
        let (mut offset, mut hidden) = (stride / 2, 0);
        for (age, run) in self.runs.iter().enumerate() {
            for Extent { table, keys, size, .. } in run.iter().map(Arc::as_ref) {
                while offset < size.disk_bytes {
                    let key = table.key_at(table.offset_of(&keys.start)? + offset)?;
                    let above = around(&self.runs[..=age], &key).filter(|it| it.0.summary.size.deleted > 0);
                    hidden += u64::from(find(above, &key, Reach::Disk, |_| ())? == Some(None));
                    offset += stride;
                }
                offset -= size.disk_bytes;
            }
        }
        Ok(hidden >= SAMPLES / KEPT_PART)
    }
}

impl Extent {
    /// The bytes under those partitions of the index that have some of the keys. All, if their listing isn't in memory.
    fn bytes_around(&self, keys: &Keys) -> u64 {
        let listing =
            self.table.layout(Reach::Cache).and_then(|it| it.index.listing(&self.table, Reach::Cache));
        let size = self.table.summary.size;
        let bytes = listing.map(|it| {
            it.span(keys).len() as u64
                * (size.bytes / it.len() as u64).max(PARTITION_BLOCKS * size.row_bytes_max)
        });
        bytes.unwrap_or(u64::MAX).min(self.size.bytes)
    }
}
