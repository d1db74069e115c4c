//! The size-tiered compaction policy: decides from the sizes of a tree's sorted runs which of them to compact.
//!
//! This module only does arithmetic. `choice.rs` describes the tree to a `SizeTieredPicker`, asks which runs are due,
//! and starts the compaction. The policy resembles RocksDB's universal compaction. All shards of a node share one write
//! buffer, so a flush can be tiny compared with its shard. Compacting only runs of similar size rewrites a row once
//! each time its run grows by a constant factor, so write amplification grows with the logarithm of the shard's
//! size divided by the flush size.
//!
//! # Rules
//!
//! Runs are listed from newest to oldest. `SizeTieredPicker::due` applies the first of these rules that matches:
//!
//! 1. **Space amplification** (`due_for_space_amplification`). If there are at least `width` runs, and the
//!    newer runs together are about half as large as the oldest, all runs are compacted. This bounds the space that
//!    overwritten rows occupy.
//! 2. **Similar size** (`due_for_similar_size`). If at least `width` adjacent runs have a similar size, they are
//!    compacted.
//! 3. **Run count** (`due_for_run_count`). If the tree has 20 runs or more, the `width` adjacent runs with the
//!    smallest total size are compacted.
//!
//! Two more rules reduce read amplification: `due_for_scans` compacts runs that have slowed down many scans, and
//! `due_when_idle` uses the time in which the node has nothing else to do.
//!
//! Invariant: only adjacent runs are compacted, so the runs stay ordered by age. Reads depend on that, because they
//! take a key from the first run that contains it.
//!
//! # Example
//!
//! Suppose that `width` is 4, `newer_percent` is 50, each flush writes 8 MiB, and no key is overwritten. Brackets
//! mark the runs that are chosen.
//!
//! ```text
//! run sizes in MiB, newest first
//!  8  8  8  32  400             nothing is due: 32 is more than twice 8, so only three runs are similar
//! [8  8  8  8]  32  400         one more flush makes four similar runs (rule 2)
//!  32  32  400                  the result
//! [32  32  32  32]  400         eight flushes later, rule 2 matches in the next tier
//!  128  400                     the result
//! [8  32  32  128  400]         nine flushes later, the newer runs total 200, half of 400 (rule 1)
//!  600                          the result
//! ```
//!
//! # Write stalls
//!
//! `CompactionDebt` is measured in surplus runs. With a `width` of 4, it becomes urgent when 8 similar
//! runs have piled up or the tree has 20 runs. From then on writers are throttled, and at 30 runs the tree stops
//! accepting flushes.

use std::ops::Range;

/// With this many runs or more, some are compacted regardless of their sizes.
const RUNS_CROWDED: usize = 20;
/// With this many runs or more, the tree accepts no flush until compaction has caught up.
pub(crate) const RUNS_MAX: usize = 30;
/// Runs below this size all count as similar, because the cost of compacting them is dominated by the syncs.
const BYTES_MIN: u64 = 16 << 10;
/// Cost model for scans: seeking into one more run takes as long as compacting this many bytes.
const BYTES_PER_SEEK: u64 = 1 << 10;
/// An idle node compacts a run with all newer ones if they total at least `1 / IDLE_PART` of its size.
const IDLE_DIVISOR: u64 = 4;
/// The minimum cost that is assumed for a compaction triggered by scans, and the minimum size of an idle
/// compaction.
const SCANNED_BYTES_MIN: u64 = 16 << 20;

/// A tree's compaction debt: the number of runs that it has in excess of what the policy wants.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CompactionDebt(pub(crate) u8);

impl CompactionDebt {
    /// From this debt on writers are throttled, so compaction gets extra threads and is exempt from the rate limit.
    const URGENT: u8 = 4;
    /// The debt of a tree with `RUNS_MAX` runs, which accepts no more flushes.
    const MAX: u8 = (RUNS_MAX - RUNS_CROWDED) as u8 + Self::URGENT;

    pub(crate) fn is_urgent(self) -> bool {
        self.0 >= Self::URGENT
    }

    /// Converts the debt into write pressure, which is 0 below `URGENT` and rises linearly to almost 255 at `MAX`.
    /// See [`floe_shard::StoreInternals::write_pressure`].
    pub(crate) fn write_pressure(self) -> u8 {
        debug_assert!(self.0 <= Self::MAX, "a debt of {} would overflow the write pressure", self.0);
        self.0.saturating_sub(Self::URGENT - 1) * (u8::MAX / (Self::MAX - Self::URGENT + 1))
    }
}

/// The input of the compaction picker: a tree's run sizes and the policy's parameters.
pub(super) struct SizeTieredPicker {
    /// The uncompressed size of each run in bytes, newest first.
    pub(super) sizes: Vec<u64>,
    /// Only the newest `available` runs may be chosen, for example because the next one is already being compacted.
    pub(super) available: usize,
    /// How many runs of similar size trigger a compaction (`store.compact_after_tables`).
    pub(super) width: usize,
    /// All runs are compacted when the newer ones total this percentage of the oldest.
    pub(super) newer_percent: u64,
}

impl SizeTieredPicker {
    /// Returns the runs that the three size rules want compacted, as indexes into `sizes`.
    pub(super) fn due(&self) -> Option<Range<usize>> {
        let runs = self
            .due_for_space_amplification()
            .or_else(|| self.due_for_similar_size())
            .or_else(|| self.due_for_run_count())?;
        debug_assert!(
            runs.end <= self.available,
            "picked runs {runs:?}, but only {} are available",
            self.available
        );
        Some(runs)
    }

    /// Returns the compaction debt, which is the larger of two measures.
    pub(super) fn debt(&self) -> CompactionDebt {
        // A group of exactly `width` similar runs is normal. Each further run arrived before compaction could
        // finish.
        let piled_up = self.due_for_similar_size().map_or(0, |runs| runs.len() - self.width);
        // This measure is offset so that it reaches `URGENT` at exactly `RUNS_CROWDED` runs.
        let crowded = (self.sizes.len() + usize::from(CompactionDebt::URGENT)).saturating_sub(RUNS_CROWDED);
        CompactionDebt(piled_up.max(crowded).min(CompactionDebt::MAX.into()) as u8)
    }

    /// Returns the longest sequence of newest runs whose compaction costs no more than the seeks that it would have
    /// saved the last `scans` scans, and rewrites at most `budget_bytes`.
    ///
    /// For example, compacting 5 runs into one saves each scan 4 seeks, which are worth 4 KiB. If the runs total 40
    /// MiB, the compaction is due after 10,240 scans.
    pub(super) fn due_for_scans(&self, scans: u64, budget_bytes: u64) -> Option<Range<usize>> {
        let is_worthwhile = |runs: &Range<usize>| {
            let bytes = self.bytes(runs.clone());
            bytes <= budget_bytes
                && scans * (runs.len() as u64 - 1) * BYTES_PER_SEEK >= bytes.max(SCANNED_BYTES_MIN)
        };
        (2..=self.available).rev().map(|count| 0..count).find(is_worthwhile)
    }

    /// Returns the runs that an idle node compacts to speed up later reads.
    pub(super) fn due_when_idle(&self) -> Option<Range<usize>> {
        // Find the oldest run that is worth rewriting, because enough newer data lies above it. This avoids
        // rewriting a large run for the sake of a few small flushes.
        let is_worthwhile = |oldest: &usize| self.bytes(0..*oldest) >= self.sizes[*oldest] / IDLE_DIVISOR;
        let oldest = (1..self.available).rfind(is_worthwhile)?;
        let runs = 0..oldest + 1;
        (self.bytes(runs.clone()) >= SCANNED_BYTES_MIN).then_some(runs)
    }

    pub(super) fn bytes(&self, runs: Range<usize>) -> u64 {
        self.sizes[runs].iter().sum()
    }

    /// Rule 1: returns all runs if the newer ones may hide too much of the oldest.
    fn due_for_space_amplification(&self) -> Option<Range<usize>> {
        let (oldest, newer) = self.sizes.split_last()?;
        // A full compaction needs every run to be available. Requiring `width` runs keeps a small tree from being
        // rewritten after every flush.
        if self.available != self.sizes.len() || self.available < self.width {
            return None;
        }
        let newer_bytes: u64 = newer.iter().sum();
        (newer_bytes >= oldest * self.newer_percent / 100).then_some(0..self.available)
    }

    /// Rule 2: returns the newest group of at least `width` adjacent runs of similar size.
    ///
    /// A run joins the group if it is at most twice as large as the largest run already in it. There is no lower
    /// bound, because including a small run is cheap, and skipping it would break the group.
    fn due_for_similar_size(&self) -> Option<Range<usize>> {
        // The longest group whose newest run is `start`.
        let from = |start: usize| {
            let mut largest = self.sizes[start].max(BYTES_MIN);
            let is_similar = |size: &&u64| {
                let before = largest;
                largest = largest.max(**size);
                **size <= 2 * before
            };
            start..start + self.sizes[start..self.available].iter().take_while(is_similar).count()
        };

        (0..self.available).map(from).find(|runs| runs.len() >= self.width)
    }

    /// Rule 3: if the tree has too many runs, returns the adjacent runs that are cheapest to compact.
    fn due_for_run_count(&self) -> Option<Range<usize>> {
        // Running compactions may leave fewer than `width` runs available. Any two still reduce the count.
        let width = self.width.min(self.available);
        if width < 2 || self.sizes.len() < RUNS_CROWDED {
            return None;
        }
        (0..=self.available - width)
            .map(|start| start..start + width)
            .min_by_key(|runs| self.bytes(runs.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLUSH: u64 = 64 << 10;

    /// Overwrites a shard of the given size, in flushes, twice. Returns the write amplification and the highest
    /// number of runs that remained after compaction.
    fn overwrite(flushes: u64, width: usize) -> (u64, usize) {
        let mut picker =
            SizeTieredPicker { sizes: vec![flushes * FLUSH], available: 1, width, newer_percent: 50 };
        let mut compacted = 0;
        let mut most = 0;
        for flush in 0..2 * flushes {
            picker.sizes.insert(0, FLUSH * (80 + flush * 17 % 41) / 100);
            picker.available += 1;
            while let Some(runs) = picker.due() {
                let bytes = picker.bytes(runs.clone()).min(flushes * FLUSH);
                picker.sizes.splice(runs, [bytes]);
                compacted += bytes;
                picker.available = picker.sizes.len();
            }
            most = most.max(picker.available);
        }
        (1 + compacted.div_ceil(2 * flushes * FLUSH), most)
    }

    #[test]
    fn write_amplification_grows_logarithmically_with_shard_size() {
        let written = [100, 1000, 10_000].map(|flushes| overwrite(flushes, 4).0);
        assert!(written[0] <= 6 && written[1] <= 8 && written[2] <= 10, "{written:?}");
    }

    #[test]
    fn run_count_stays_bounded_for_every_width() {
        for width in 2..=16 {
            assert!(overwrite(10_000, width).1 < RUNS_CROWDED, "{width}");
        }
    }

    #[test]
    fn runs_newer_than_running_compaction_can_be_compacted() {
        let due = |available| {
            SizeTieredPicker { sizes: vec![FLUSH; RUNS_CROWDED], available, width: 4, newer_percent: 50 }
                .due()
        };
        assert_eq!([0, 1, 2, 5].map(due), [None, None, Some(0..2), Some(0..5)]);
    }

    #[test]
    fn idle_compaction_skips_run_with_little_newer_data_above_it() {
        let due = |mib: [u64; 3]| {
            SizeTieredPicker {
                sizes: mib.map(|size| size << 20).into(),
                available: 3,
                width: 4,
                newer_percent: 50,
            }
            .due_when_idle()
        };
        assert_eq!(
            [[10, 90, 400], [10, 30, 400], [1, 30, 400], [1, 1, 1]].map(due),
            [Some(0..3), Some(0..2), None, None]
        );
    }

    #[test]
    fn scans_trigger_compaction_of_small_runs_first() {
        let picker = SizeTieredPicker {
            sizes: vec![10 << 20, 30 << 20, 400 << 20],
            available: 3,
            width: 4,
            newer_percent: 50,
        };
        assert_eq!(
            [10_000, 100_000, 300_000].map(|scans| picker.due_for_scans(scans, u64::MAX)),
            [None, Some(0..2), Some(0..3)]
        );
        assert_eq!([39, 40].map(|mib| picker.due_for_scans(300_000, mib << 20)), [None, Some(0..2)]);
    }
}
