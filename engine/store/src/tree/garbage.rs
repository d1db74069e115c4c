//! Estimates how many of a tree's bytes are deleted, to decide when reclaiming them is worthwhile. Counting keys is
//! not enough, because a few deleted rows may account for most of the bytes.
//!
//! | deleted by | estimated from | the space is reclaimed when |
//! |---|---|---|
//! | a memtable | an upper bound, computed in memory | the shard is flushed, and then as below |
//! | a cut (a split or a range delete) | the sizes of extents and SSTables | the SSTable's last extent is dropped or rewritten |
//! | tombstones | a sample of the bytes on disk | all runs are compacted |

use std::collections::BTreeMap;
use std::sync::Arc;

use super::extent::{Extent, overlapping};
use super::lookup::{around, find};
use super::{Reach, Tables};
use crate::error::StoreError;
use crate::format::Keys;

/// Up to `1 / KEPT_PART` of a tree's bytes may be deleted rows.
const KEPT_PART: u64 = 4;
/// The corresponding share for rows that were cut away. It is lower, because reclaiming them rewrites only single
/// SSTables.
const CUT_PART: u64 = 32;
/// Bounds on the threshold for reclaiming space. Less than the first is never worth a write. The second is always
/// worth one, unless it requires a full compaction.
const FREED_BYTES: [u64; 2] = [256 << 10, 64 << 20];
/// This many tombstones slow down scans, however little space they would free.
const TOMBSTONES_MIN: u64 = 100;
const SAMPLES: u64 = 64;
/// The approximate number of blocks in an index partition. Each block may be a single large row.
const PARTITION_BLOCKS: u64 = 100;

impl Tables {
    fn is_worth_freeing(&self, bytes: u64, part: u64) -> bool {
        bytes >= (self.size.bytes / part).clamp(FREED_BYTES[0], FREED_BYTES[1])
    }

    /// Whether flushing this many tombstones and these deleted ranges may free a significant amount of space. Never
    /// blocks.
    pub(crate) fn may_lose_much_by(&self, tombstones: u64, mut ranges: impl Iterator<Item = Keys>) -> bool {
        let mut freed = tombstones.saturating_mul(self.size.row_bytes_max).min(self.size.bytes);
        let add = |keys: Keys| {
            let extents = self.runs.iter().flat_map(|run| overlapping(run, &keys));
            freed = self.size.bytes.min(freed + extents.map(|it| it.bytes_around(&keys)).sum::<u64>());
            self.is_worth_freeing(freed, KEPT_PART)
        };
        ranges.any(add) || self.is_worth_freeing(freed, KEPT_PART)
    }

    /// If cuts have left enough garbage, returns an extent of the SSTable with the smallest share of live bytes.
    pub(super) fn most_cut(&self) -> Option<&Arc<Extent>> {
        if !self.is_worth_freeing(self.size_of_files.bytes.saturating_sub(self.size.bytes), CUT_PART) {
            return None;
        }
        let cut = || self.extents().filter(|it| !it.is_whole());
        let mut left = BTreeMap::new();
        for it in cut() {
            *left.entry(it.table.id).or_insert(0) += it.size.bytes;
        }
        cut().min_by_key(|it| 100 * left[&it.table.id] / it.table.summary.size.bytes)
    }

    /// A cheap check of whether [`Tables::have_much_hidden`] can be true.
    pub(super) fn may_have_much_hidden(&self) -> bool {
        let bytes = self.size.deleted.saturating_mul(self.size.row_bytes_max);
        bytes >= self.size.bytes / KEPT_PART
            && (bytes >= FREED_BYTES[0] || self.size.deleted >= TOMBSTONES_MIN)
    }

    /// Whether at least a quarter of the bytes are tombstones or rows hidden by tombstones. Blocks on disk I/O.
    pub(super) fn have_much_hidden(&self) -> Result<bool, StoreError> {
        // Treat all extents as one sequence of bytes, and sample the keys at evenly spaced offsets.
        let stride = self.size.disk_bytes.div_ceil(SAMPLES).max(1);
        let mut offset = stride / 2;
        let mut hidden = 0;
        for (age, run) in self.runs.iter().enumerate() {
            for Extent { table, keys, size, .. } in run.iter().map(Arc::as_ref) {
                while offset < size.disk_bytes {
                    let key = table.key_at(table.offset_of(&keys.start)? + offset)?;
                    // The sample is garbage if this run or a newer one has a tombstone for the key. SSTables
                    // without tombstones do not need to be read.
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
    /// Estimates the bytes covered by the index partitions that overlap `keys`, without I/O. Returns the extent's
    /// whole size if the top-level index is not in memory.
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
