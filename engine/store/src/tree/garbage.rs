//! Estimates how many of a tree's bytes are garbage, to decide when reclaiming them is worthwhile. Counting keys is
//! not enough, because a few overwritten or deleted rows may account for most of the bytes.
//!
//! | hidden by | estimated from | the space is reclaimed when |
//! |---|---|---|
//! | a memtable | the mean size of a row; a sample if the largest rows could matter | the shard is flushed, and then as below |
//! | a cut (a split or a range delete) | the sizes of extents and SSTables | the SSTable's last extent is dropped or rewritten |
//! | tombstones or newer rows | a sample of the bytes on disk (`sample.rs`) | all runs are compacted |
//!
//! A sample costs reads, so it is drawn only if the number of keys that were flushed since the last one could have
//! hidden enough bytes, assuming that each hides a row of the maximum size.

use floe_os::environment;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use super::extent::{Extent, overlapping};
use super::sample::RowStatus;
use super::{END, ReadTier, Tables};
use crate::error::StoreError;
use crate::format::Keys;
use crate::format::metadata::Size;

/// Up to this share of a tree's bytes may be overwritten or deleted rows. It is just above what the compaction policy
/// allows when rows keep their size, so that such workloads are not compacted more often.
const GARBAGE_PERCENT_MAX: u64 = 42;
/// Overwritten rows are sampled only after this delay, because under load a regular compaction soon removes them.
const OVERWRITTEN_DELAY: Duration = Duration::from_secs(10);
/// After a sample, the next one waits this many times as long as the sample took.
const SAMPLE_PAUSE_FACTOR: u32 = 100;
const SAMPLE_PAUSE_MAX: Duration = Duration::from_secs(20);
/// A range delete counts as *rolling* for this long after it was last extended.
const ROLLING_FOR: Duration = Duration::from_secs(300);
/// Up to `1 / KEPT_PART` of a tree's bytes may be deleted rows.
const DELETED_DIVISOR: u64 = 4;
/// The corresponding share for rows that were cut away. It is lower, because reclaiming them rewrites only single
/// SSTables.
const CUT_DIVISOR: u64 = 32;
/// Bounds on the threshold for reclaiming space. Less than the first is never worth a write. The second is always
/// worth one, unless it requires a full compaction.
const FREED_BYTES: [u64; 2] = [256 << 10, 64 << 20];
/// This many tombstones slow down scans, however little space they would free.
const TOMBSTONES_MIN: u64 = 100;
/// Bounds on the rows in a sample of the garbage. The upper one has a standard error of about two percentage points, so
/// a tree whose files are twice as large as its rows is very unlikely to pass as below [`GARBAGE_PERCENT_MAX`].
const SAMPLED_ROWS: [u64; 2] = [8, 512];
const SAMPLED_KEYS: u64 = 64;
const SAMPLE_STRIDE_MIN: u64 = 1 << 10;
/// The approximate number of blocks in an index partition. Each block may be a single large row.
const PARTITION_BLOCKS: u64 = 100;

/// The size that an estimate assumes for rows that it has not read.
#[derive(Clone, Copy)]
pub(crate) enum RowSize {
    Mean,
    Largest,
}

impl RowSize {
    fn bytes_in(self, size: Size) -> u64 {
        match self {
            Self::Mean => size.bytes.div_ceil(size.keys.max(1)).min(size.row_bytes_max),
            Self::Largest => size.row_bytes_max,
        }
    }
}

/// Whether a tree should be sampled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SampleDue {
    No,
    /// The last sample was too recent.
    Soon,
    Now,
}

/// What a tree knows about its garbage.
#[derive(Default)]
pub(super) struct GarbageTracker {
    /// Whether the last sample found enough to compact all runs.
    pub(super) is_large: bool,
    /// The tree's number of tombstones at the last sample.
    sampled_tombstones: Option<u64>,
    /// The number of keys that were flushed since the last sample, or `None` before the first one.
    unsampled_keys: Option<u64>,
    /// Since when those keys may have overwritten much.
    suspected_since: Option<Instant>,
    not_before: Option<Instant>,
    /// A range that the last flush with cuts has deleted, and when a flush last extended such a range.
    last_cut: Option<Keys>,
    rolled_at: Option<Instant>,
}

impl GarbageTracker {
    pub(super) fn on_flushed(&mut self, keys: u64) {
        self.unsampled_keys = self.unsampled_keys.map(|before| before + keys);
    }

    /// Records the deleted ranges of a flush that has cut the tree.
    pub(super) fn on_cut(&mut self, deleted: &[Keys], now: Instant) {
        let Some(last) = deleted.last() else { return };
        let touches = |keys: &Keys, before: &Keys| keys.start <= before.end && before.start <= keys.end;
        let previous_cut = self.last_cut.replace(last.clone());
        if previous_cut.is_some_and(|previous| deleted.iter().any(|keys| touches(keys, &previous))) {
            self.rolled_at = Some(now);
        }
    }

    /// Whether range deletes keep advancing through the keys, as they do at the old end of a time series. The SSTable
    /// that they have reached is about to be dropped, so rewriting its remainder would be wasted.
    pub(super) fn is_rolling(&self) -> bool {
        self.rolled_at.is_some()
    }

    /// Whether a delay is running, at whose end the garbage should be examined again.
    pub(super) fn is_waiting(&self) -> bool {
        self.is_rolling() || self.suspected_since.is_some()
    }

    /// Ends the rolling state if it has timed out, and returns whether it did.
    pub(super) fn maybe_stop_rolling(&mut self, now: Instant) -> bool {
        self.rolled_at.take_if(|at| now >= *at + ROLLING_FOR).is_some()
    }

    /// Updates the state for the tree's current version, and returns whether that should be sampled.
    pub(super) fn sample_due(&mut self, tables: &Tables, now: Instant) -> SampleDue {
        let may_be_deleted = tables.may_have_much_deleted();
        let may_be_overwritten = tables.may_have_much_garbage(self.unsampled_keys);
        self.is_large &= may_be_deleted || may_be_overwritten;
        if !may_be_deleted {
            self.sampled_tombstones = None;
        }
        self.suspected_since = may_be_overwritten.then(|| self.suspected_since.unwrap_or(now));

        let has_new_tombstones = may_be_deleted && self.sampled_tombstones != Some(tables.size.deleted);
        let has_waited = self.suspected_since.is_some_and(|since| now >= since + OVERWRITTEN_DELAY);
        if self.is_large || !(has_new_tombstones || has_waited) {
            SampleDue::No
        } else if self.not_before.is_some_and(|at| now < at) {
            SampleDue::Soon
        } else {
            SampleDue::Now
        }
    }

    /// Starts a sample. Keys that are flushed from now on may be missing from it.
    pub(super) fn begin_sample(&mut self) {
        self.unsampled_keys = Some(0);
    }

    /// Records the result of [`Tables::sample_garbage`], which is `None` if that has failed.
    pub(super) fn end_sample(&mut self, tables: &Tables, is_large: Option<bool>, started_at: Instant) {
        let Some(is_large) = is_large else {
            self.unsampled_keys = None;
            return;
        };
        self.is_large = is_large;
        self.sampled_tombstones = Some(tables.size.deleted);
        self.suspected_since = None;
        self.not_before =
            Some(started_at + SAMPLE_PAUSE_MAX.min(SAMPLE_PAUSE_FACTOR * environment::since(started_at)));
    }

    #[cfg(test)]
    pub(super) fn skip_pauses(&mut self) {
        self.suspected_since = environment::now().checked_sub(OVERWRITTEN_DELAY);
        self.not_before = None;
    }

    /// Records that all runs have been compacted into one.
    pub(super) fn on_rewritten(&mut self) {
        self.is_large = false;
        self.sampled_tombstones = None;
        self.suspected_since = None;
        self.not_before = None;
    }
}

impl Tables {
    /// Returns the uncompressed size of the rows, without the garbage that the last sample found.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.size.bytes.saturating_sub(self.garbage_bytes())
    }

    pub(super) fn garbage_bytes(&self) -> u64 {
        self.folder.garbage_bytes.load(Relaxed).min(self.garbage_bytes_max())
    }

    /// An upper bound on the garbage. Every key outside the oldest run hides at most one row.
    fn garbage_bytes_max(&self) -> u64 {
        let newer = self.runs.split_last().map_or(&[][..], |(_, newer)| newer);
        let keys: u64 = newer.iter().flatten().map(|extent| extent.size.keys).sum();
        (keys + self.size.deleted).saturating_mul(self.size.row_bytes_max).min(self.size.bytes)
    }

    /// Accounts for the garbage that a compaction has removed from a tree of `bytes_before`.
    pub(super) fn on_compacted(&self, bytes_before: u64) {
        let freed = bytes_before.saturating_sub(self.size.bytes);
        let hidden = self.folder.garbage_bytes.load(Relaxed).saturating_sub(freed);
        self.folder.garbage_bytes.store(hidden.min(self.garbage_bytes_max()), Relaxed);
    }

    fn is_worth_freeing(&self, bytes: u64, part: u64) -> bool {
        bytes >= (self.size.bytes / part).clamp(FREED_BYTES[0], FREED_BYTES[1])
    }

    /// Whether flushing this many tombstones and these deleted ranges frees a significant amount of space, if the rows
    /// that they hide have the `assumed` size. Never blocks.
    pub(crate) fn frees_much_by(&self, tombstones: u64, ranges: &[Keys], assumed: RowSize) -> bool {
        let mut freed = tombstones.saturating_mul(assumed.bytes_in(self.size)).min(self.size.bytes);
        for keys in ranges {
            let extents = self.runs.iter().flat_map(|run| overlapping(run, keys));
            let range_bytes: u64 = extents.map(|extent| extent.bytes_around(keys, assumed)).sum();
            freed = self.size.bytes.min(freed + range_bytes);
            if self.is_worth_freeing(freed, DELETED_DIVISOR) {
                return true;
            }
        }
        self.is_worth_freeing(freed, DELETED_DIVISOR)
    }

    /// Whether deletes free a significant amount of space, if they hide `hits` of the `sampled` keys.
    pub(crate) fn frees_much_by_sample(&self, hits: usize, sampled: usize) -> bool {
        self.is_worth_freeing(self.size.bytes / sampled.max(1) as u64 * hits as u64, DELETED_DIVISOR)
    }

    /// Whether this many new rows, of `bytes` in all, may replace rows that are much larger. Never blocks.
    pub(crate) fn may_shrink_much_by(&self, rows: u64, bytes: u64) -> bool {
        let replaced = rows.saturating_mul(self.size.row_bytes_max).min(self.size.bytes);
        let freed = replaced.saturating_sub(2 * bytes);
        freed >= (self.size.bytes / DELETED_DIVISOR).max(FREED_BYTES[0])
    }

    /// Draws keys that each stand for an equal share of the tree's bytes. Blocks on disk I/O.
    pub(crate) fn sample_keys(&self) -> Result<Vec<Vec<u8>>, StoreError> {
        let rows = self.sample_rows(&(Vec::new()..END.to_vec()), SAMPLED_KEYS)?;
        Ok(rows.into_iter().map(|row| row.key).collect())
    }

    /// Whether new rows of `bytes` replace a quarter of the tree, and are less than half as large as what they replace,
    /// if they have `hits` of the `sampled` keys.
    pub(crate) fn shrink_much_by(&self, bytes: u64, hits: usize, sampled: usize) -> bool {
        let replaced = self.size.bytes / sampled.max(1) as u64 * hits as u64;
        replaced >= (self.size.bytes / DELETED_DIVISOR).max(2 * bytes)
    }

    /// If cuts have left enough garbage, returns an extent of the SSTable with the smallest share of live bytes. Under
    /// a rolling range delete, that takes as much garbage as there are rows.
    pub(super) fn most_cut_extent(&self, is_rolling: bool) -> Option<&Arc<Extent>> {
        let cut_bytes = self.size_of_files.bytes.saturating_sub(self.size.bytes);
        if !self.is_worth_freeing(cut_bytes, CUT_DIVISOR) || is_rolling && cut_bytes < self.size.bytes {
            return None;
        }
        let cut_extents = || self.extents().filter(|extent| !extent.is_whole());
        let mut live_bytes_by_table = BTreeMap::new();
        for extent in cut_extents() {
            *live_bytes_by_table.entry(extent.table.id).or_insert(0) += extent.size.bytes;
        }
        cut_extents().min_by_key(|extent| {
            100 * live_bytes_by_table[&extent.table.id] / extent.table.summary.size.bytes
        })
    }

    /// A cheap check of whether tombstones can hide enough for a compaction.
    pub(super) fn may_have_much_deleted(&self) -> bool {
        let bytes = self.size.deleted.saturating_mul(self.size.row_bytes_max);
        bytes >= self.size.bytes / DELETED_DIVISOR
            && (bytes >= FREED_BYTES[0] || self.size.deleted >= TOMBSTONES_MIN)
    }

    /// A cheap check of whether rows of any kind can, given how many keys were flushed since the last sample.
    fn may_have_much_garbage(&self, unsampled_keys: Option<u64>) -> bool {
        let unsampled = unsampled_keys.unwrap_or(u64::MAX).saturating_mul(self.size.row_bytes_max);
        let bytes = self.garbage_bytes().saturating_add(unsampled).min(self.garbage_bytes_max());
        bytes >= (self.size.bytes / 100 * GARBAGE_PERCENT_MAX).max(FREED_BYTES[0])
    }

    /// Measures the garbage, and returns whether there is enough to compact all runs. Blocks on disk I/O.
    pub(super) fn sample_garbage(&self) -> Result<bool, StoreError> {
        // A tree of a few blocks is sampled only because of its tombstones, and a wrong decision costs little.
        let count = (self.size.bytes / SAMPLE_STRIDE_MIN).clamp(SAMPLED_ROWS[0], SAMPLED_ROWS[1]);
        let rows = self.sample_rows(&(Vec::new()..END.to_vec()), count)?;
        let all = rows.len().max(1) as u64;
        let count =
            |statuses: &[RowStatus]| rows.iter().filter(|row| statuses.contains(&row.status)).count() as u64;
        let deleted = count(&[RowStatus::Deleted, RowStatus::Tombstone]);
        let hidden = deleted + count(&[RowStatus::Overwritten]);
        self.folder.garbage_bytes.store((self.size.bytes * hidden).div_ceil(all), Relaxed);
        Ok(deleted * DELETED_DIVISOR >= all || hidden * 100 >= all * GARBAGE_PERCENT_MAX)
    }
}

impl Extent {
    /// Estimates the bytes covered by the index partitions that overlap `keys`, without I/O. Returns the extent's
    /// whole size if the top-level index is not in memory.
    fn bytes_around(&self, keys: &Keys, assumed: RowSize) -> u64 {
        let Ok(layout) = self.table.layout(ReadTier::BlockCache) else { return self.size.bytes };
        let Ok(top_level) = layout.index.top_level(&self.table, ReadTier::BlockCache) else {
            return self.size.bytes;
        };
        let size = self.table.summary.size;
        let partition_bytes =
            (size.bytes / top_level.len() as u64).max(PARTITION_BLOCKS * assumed.bytes_in(size));
        let partitions = top_level.blocks_for(keys).len() as u64;
        (partitions * partition_bytes).min(self.size.bytes)
    }
}
