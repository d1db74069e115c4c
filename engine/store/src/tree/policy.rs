//! Which runs are merged. It is decided by their sizes alone.
//!
//! A few runs of like size become one, so a row is written once more each time its run grows by that factor. All runs
//! become one when the newer ones are half as large as the oldest, which bounds the space of overwritten rows. The cost
//! of a put therefore grows with the logarithm of the shard's size over a flush's size.
//!
//! Invariant: only neighbours are merged, so the runs stay ordered by age.

use std::ops::Range;

/// From so many runs on some are merged, whatever their sizes.
pub(crate) const RUNS_CROWDED: usize = 20;
/// From so many on writers are about to wait, so merges get neither a low priority nor a limited rate.
pub(crate) const RUNS_URGENT: usize = 24;
/// From so many on nothing is flushed until compaction has caught up.
pub(crate) const RUNS_MAX: usize = 30;
/// Smaller runs all cost the same to merge, which is the syncs.
const BYTES_MIN: u64 = 16 << 10;
/// A scan's look into one more run takes as long as merging so many bytes.
const BYTES_PER_SEEK: u64 = 1 << 10;
/// No merge for the sake of scans counts as smaller.
const SCANNED_BYTES_MIN: u64 = 16 << 20;

/// A tree, as far as the choice goes.
pub(super) struct Shape {
    /// Bytes of the runs, from new to old.
    pub(super) sizes: Vec<u64>,
    /// Only so many of the newest may be chosen.
    pub(super) free: usize,
    /// So many runs of like size are merged.
    pub(super) width: usize,
}

impl Shape {
    pub(super) fn due(&self) -> Option<Range<usize>> {
        self.all().or_else(|| self.alike()).or_else(|| self.cheapest())
    }

    /// The newest runs whose merge costs less than they have cost these scans.
    pub(super) fn due_after(&self, scans: u64) -> Option<Range<usize>> {
        let pays = |runs: &Range<usize>| {
            scans * (runs.len() as u64 - 1) * BYTES_PER_SEEK
                >= self.bytes(runs.clone()).max(SCANNED_BYTES_MIN)
        };
        (2..=self.free).rev().map(|count| 0..count).find(pays)
    }

    pub(super) fn bytes(&self, runs: Range<usize>) -> u64 {
        self.sizes[runs].iter().sum()
    }

    fn all(&self) -> Option<Range<usize>> {
        let (oldest, newer) = self.sizes.split_last()?;
        let may = self.free == self.sizes.len() && self.free >= self.width;
        (may && newer.iter().sum::<u64>() >= oldest / 2).then_some(0..self.free)
    }

    /// The first runs that are enough, and of which none is more than twice as large as all before it.
    fn alike(&self) -> Option<Range<usize>> {
        let from = |start: usize| {
            let mut largest = self.sizes[start].max(BYTES_MIN);
            let is_alike = |size: &&u64| {
                let before = largest;
                largest = largest.max(**size);
                **size <= 2 * before
            };
            start..start + self.sizes[start..self.free].iter().take_while(is_alike).count()
        };
        (0..self.free).map(from).find(|runs| runs.len() >= self.width)
    }

    fn cheapest(&self) -> Option<Range<usize>> {
        let width =
            Some(self.width.min(self.free)).filter(|width| *width > 1 && self.sizes.len() >= RUNS_CROWDED)?;
        (0..=self.free - width).map(|start| start..start + width).min_by_key(|runs| self.bytes(runs.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLUSH: u64 = 64 << 10;

    /// Overwrites a shard of so many flushes twice. Returns how often a byte is written, and the most runs at rest.
    fn overwrite(flushes: u64, width: usize) -> (u64, usize) {
        let (mut shape, mut merged, mut most) =
            (Shape { sizes: vec![flushes * FLUSH], free: 1, width }, 0, 0);
        for flush in 0..2 * flushes {
            shape.sizes.insert(0, FLUSH * (80 + flush * 17 % 41) / 100);
            shape.free += 1;
            while let Some(runs) = shape.due() {
                let bytes = shape.bytes(runs.clone()).min(flushes * FLUSH);
                shape.sizes.splice(runs, [bytes]);
                (merged, shape.free) = (merged + bytes, shape.sizes.len());
            }
            most = most.max(shape.free);
        }
        (1 + merged.div_ceil(2 * flushes * FLUSH), most)
    }

    #[test]
    fn ten_times_the_data_writes_a_byte_at_most_twice_more() {
        let written = [100, 1000, 10_000].map(|flushes| overwrite(flushes, 4).0);
        assert!(written[0] <= 6 && written[1] <= 8 && written[2] <= 10, "{written:?}");
    }

    #[test]
    fn no_setting_lets_runs_pile_up() {
        (2..=16).for_each(|width| assert!(overwrite(10_000, width).1 < RUNS_CROWDED, "{width}"));
    }

    #[test]
    fn runs_above_a_merge_under_way_are_merged_among_themselves() {
        let due = |free| Shape { sizes: vec![FLUSH; RUNS_CROWDED], free, width: 4 }.due();
        assert_eq!([0, 1, 2, 5].map(due), [None, None, Some(0..2), Some(0..5)]);
    }

    #[test]
    fn scans_pay_for_the_small_runs_first() {
        let shape = Shape { sizes: vec![10 << 20, 30 << 20, 400 << 20], free: 3, width: 4 };
        assert_eq!(
            [10_000, 100_000, 300_000].map(|scans| shape.due_after(scans)),
            [None, Some(0..2), Some(0..3)]
        );
    }
}
