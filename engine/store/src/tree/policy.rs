//! Which runs are merged. It is decided by their sizes alone.
//!
//! A few runs of like size become one, so a row is written once more each time its run grows by that factor. All runs
//! become one when the newer ones are about half as large as the oldest, which bounds the space of overwritten rows.
//! The cost of a put therefore grows with the logarithm of the shard's size over a flush's size.
//!
//! Invariant: only neighbours are merged, so the runs stay ordered by age.

use std::ops::Range;

/// From so many runs on some are merged, whatever their sizes.
const RUNS_CROWDED: usize = 20;
/// From so many on nothing is flushed until compaction has caught up.
pub(crate) const RUNS_MAX: usize = 30;
/// Smaller runs all cost the same to merge, which is the syncs.
const BYTES_MIN: u64 = 16 << 10;
/// A scan's look into one more run takes as long as merging so many bytes.
const BYTES_PER_SEEK: u64 = 1 << 10;
/// An idle node merges a run with the newer ones if they have this part of its size.
const IDLE_PART: u64 = 4;
/// No merge for the sake of scans counts as smaller, and an idle node makes no smaller one.
const SCANNED_BYTES_MIN: u64 = 16 << 20;

/// How far a tree's merges are behind: the runs that it has too many.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Lag(pub(crate) u8);

impl Lag {
    /// From here on writers are slowed, so merges get extra threads and no rate limit.
    const URGENT: u8 = 4;
    /// That of a tree which takes no flush.
    const MAX: u8 = (RUNS_MAX - RUNS_CROWDED) as u8 + Self::URGENT;

    pub(crate) fn is_urgent(self) -> bool {
        self.0 >= Self::URGENT
    }

    /// See [`floe_shard::StateMachine::strain`].
    pub(crate) fn strain(self) -> u8 {
        self.0.saturating_sub(Self::URGENT - 1) * (u8::MAX / (Self::MAX - Self::URGENT + 1))
    }
}

/// A tree, as far as the choice goes.
pub(super) struct Shape {
    /// Bytes of the runs, from new to old.
    pub(super) sizes: Vec<u64>,
    /// Only so many of the newest may be chosen.
    pub(super) free: usize,
    /// So many runs of like size are merged.
    pub(super) width: usize,
    /// All are merged when the newer ones have so many percent of the oldest.
    pub(super) newer_percent: u64,
}

impl Shape {
    pub(super) fn due(&self) -> Option<Range<usize>> {
        self.all().or_else(|| self.alike()).or_else(|| self.cheapest())
    }

    pub(super) fn lag(&self) -> Lag {
        let piled_up = self.alike().map_or(0, |runs| runs.len() - self.width);
        let crowded = (self.sizes.len() + usize::from(Lag::URGENT)).saturating_sub(RUNS_CROWDED);
        Lag(piled_up.max(crowded).min(Lag::MAX.into()) as u8)
    }

    /// The newest runs whose merge costs less than they have cost these scans.
    pub(super) fn due_after(&self, scans: u64) -> Option<Range<usize>> {
        let pays = |runs: &Range<usize>| {
            scans * (runs.len() as u64 - 1) * BYTES_PER_SEEK
                >= self.bytes(runs.clone()).max(SCANNED_BYTES_MIN)
        };
        (2..=self.free).rev().map(|count| 0..count).find(pays)
    }

    /// What an idle node merges, for the sake of later reads.
    pub(super) fn due_when_idle(&self) -> Option<Range<usize>> {
        let pays = |oldest: &usize| self.bytes(0..*oldest) >= self.sizes[*oldest] / IDLE_PART;
        (1..self.free)
            .rfind(pays)
            .map(|oldest| 0..oldest + 1)
            .filter(|it| self.bytes(it.clone()) >= SCANNED_BYTES_MIN)
    }

    pub(super) fn bytes(&self, runs: Range<usize>) -> u64 {
        self.sizes[runs].iter().sum()
    }

    fn all(&self) -> Option<Range<usize>> {
        let (oldest, newer) = self.sizes.split_last()?;
        let may = self.free == self.sizes.len() && self.free >= self.width;
        (may && newer.iter().sum::<u64>() >= oldest * self.newer_percent / 100).then_some(0..self.free)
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
            (Shape { sizes: vec![flushes * FLUSH], free: 1, width, newer_percent: 50 }, 0, 0);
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
        let due = |free| Shape { sizes: vec![FLUSH; RUNS_CROWDED], free, width: 4, newer_percent: 50 }.due();
        assert_eq!([0, 1, 2, 5].map(due), [None, None, Some(0..2), Some(0..5)]);
    }

    #[test]
    fn an_idle_node_rewrites_no_run_for_much_less_than_its_size() {
        let due = |mib: [u64; 3]| {
            Shape { sizes: mib.map(|it| it << 20).into(), free: 3, width: 4, newer_percent: 50 }
                .due_when_idle()
        };
        assert_eq!(
            [[10, 90, 400], [10, 30, 400], [1, 30, 400], [1, 1, 1]].map(due),
            [Some(0..3), Some(0..2), None, None]
        );
    }

    #[test]
    fn scans_pay_for_the_small_runs_first() {
        let shape =
            Shape { sizes: vec![10 << 20, 30 << 20, 400 << 20], free: 3, width: 4, newer_percent: 50 };
        assert_eq!(
            [10_000, 100_000, 300_000].map(|scans| shape.due_after(scans)),
            [None, Some(0..2), Some(0..3)]
        );
    }
}
