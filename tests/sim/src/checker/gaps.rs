//! Checks that every gap in a watch has one of the causes that the manual lists.
//!
//! Each cause makes some replica forget the changes of a key range up to some version. The checker records these
//! *losses* by observing the replicas, without looking into their change buffers. A gap is explained if it overlaps
//! a loss whose version is above the consumer's.
//!
//! | cause | changes are lost up to |
//! |---|---|
//! | a replica starts, or installs a snapshot | its snapshot |
//! | a merge, for the keys of the right-hand shard | the merge |
//! | no consumer has polled for `watch.keep_for` | the last entry that was not recorded |
//!
//! Two causes explain any gap: a recovery, and a `watch.buffer_bytes` so small that the run's writes exceed it.
//! `transactions/keeping_up.rs` checks what the manual promises even with such a small budget.

use bytes::Bytes;
use floe_raft::ReplicaId;
use floe_shard::transaction::Span;
use floe_shard::watch::WatchLimits;
use floe_shard::{CoreAddr, KeyRange, MultiRaft, ShardId};
use std::collections::BTreeMap;

/// The last observation of a core.
struct CoreObservation {
    incarnation: u64,
    installs: u64,
    ranges: BTreeMap<ShardId, KeyRange>,
    /// The replica of each shard, and the number of its newest snapshot.
    snapshots: BTreeMap<ShardId, (ReplicaId, u64)>,
}

/// The events that may explain a gap.
#[derive(Default)]
pub struct GapCauses {
    /// The buffers' budget is small enough to be exceeded.
    may_evict: bool,
    /// Whether `watch.keep_for` is short enough to elapse during the run.
    may_stop_recording: bool,
    /// Nodes were lost, and the cluster is being recovered or has been.
    pub has_recovery: bool,
    /// The highest version that was lost, by the start and the end of a range.
    losses: BTreeMap<(Bytes, Bytes), u64>,
    /// The range of each shard at every version at which one of its replicas was observed.
    past_ranges: BTreeMap<(ShardId, u64), KeyRange>,
    cores: BTreeMap<CoreAddr, CoreObservation>,
}

impl GapCauses {
    /// Creates the checker for a run with these limits. No run writes enough or lasts long enough to reach the
    /// defaults.
    pub fn new(limits: WatchLimits) -> Self {
        let defaults = WatchLimits::default();
        Self {
            may_evict: limits.buffer_bytes < defaults.buffer_bytes,
            may_stop_recording: limits.keep_for_ns < defaults.keep_for_ns,
            ..Self::default()
        }
    }

    /// Observes a core after a step in which the `turned` shards had a turn.
    pub fn observe(&mut self, core: CoreAddr, incarnation: u64, multi: &MultiRaft, turned: &[ShardId]) {
        let installs = multi.outbox().stats().installs;
        let before = self.cores.remove(&core).filter(|seen| seen.incarnation == incarnation);
        let has_new_snapshots = before.as_ref().is_none_or(|seen| seen.installs != installs);
        let (mut ranges, mut snapshots) = before.map_or_default(|seen| (seen.ranges, seen.snapshots));
        let shards = if has_new_snapshots {
            multi.statuses().map(|status| status.shard).collect()
        } else {
            turned.to_vec()
        };
        for shard in shards.into_iter().filter(|shard| *shard != ShardId::META) {
            let (Some(descriptor), Some(version)) =
                (multi.replicas().descriptor(shard), multi.version(shard))
            else {
                continue;
            };
            let range = &descriptor.range;
            self.past_ranges.entry((shard, version)).or_insert_with(|| range.clone());
            if let Some(status) = multi.status(shard) {
                // Installs are counted per core, so attribute one only to the shards whose snapshot has changed.
                let snapshot = (status.replica, status.generation);
                let has_changed = snapshots.insert(shard, snapshot) != Some(snapshot);
                if has_new_snapshots && has_changed {
                    // Convert the snapshot's log index into a version.
                    self.on_snapshot(shard, range, version - status.applied.index + status.flushed.index);
                }
            }
            if self.may_stop_recording && !multi.is_recording(shard) {
                self.record_loss(range, version);
            }
            // The range has grown, so the shard has absorbed its right-hand neighbor.
            if let Some(former) = ranges.insert(shard, range.clone())
                && !former.covers(range)
            {
                self.record_loss(&KeyRange { start: former.end, end: range.end.clone() }, version);
            }
        }
        self.cores.insert(core, CoreObservation { incarnation, installs, ranges, snapshots });
    }

    /// Records that a replica, which now has this range, started from a snapshot at this version.
    fn on_snapshot(&mut self, shard: ShardId, range: &KeyRange, version: u64) {
        self.record_loss(range, version);
        // The same step may have applied a split after the snapshot. The child then lacks the same changes.
        if let Some((_, former)) = self.past_ranges.range((shard, 0)..=(shard, version)).next_back() {
            self.record_loss(&former.clone(), version);
        }
    }

    fn record_loss(&mut self, range: &KeyRange, version: u64) {
        let highest = self.losses.entry((range.start.clone(), range.end.clone())).or_default();
        *highest = version.max(*highest);
    }

    /// Whether anything explains a gap in these keys, for a consumer that had them at this version.
    pub fn explain(&self, gap: &KeyRange, version: u64) -> bool {
        self.may_evict || self.explain_without_eviction(gap, version)
    }

    /// Like `explain`, but for a consumer that has kept up, so that full buffers explain nothing.
    pub fn explain_without_eviction(&self, gap: &KeyRange, version: u64) -> bool {
        let gap = Span::Range(&gap.start, &gap.end);
        let is_cause = |((start, end), lost): (&(Bytes, Bytes), &u64)| {
            version < *lost && gap.overlaps(&Span::Range(start, end))
        };
        self.has_recovery || self.losses.iter().any(is_cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Combined seed 1798858843508 found this, with a repaired replica whose log already held the split.
    #[test]
    fn snapshot_explains_gap_in_child_split_off_after_it() {
        let range =
            |start: &'static str, end: &'static str| KeyRange { start: start.into(), end: end.into() };
        let shard = ShardId(1);
        let mut causes = GapCauses::default();
        for (version, end) in [(1, "z"), (10, "m"), (12, "f")] {
            causes.past_ranges.insert((shard, version), range("a", end));
        }
        causes.on_snapshot(shard, &range("a", "f"), 11);

        assert!(causes.explain(&range("f", "m"), 5));
        assert!(!causes.explain(&range("f", "m"), 11), "the consumer already had the snapshot's changes");
        assert!(!causes.explain(&range("m", "z"), 5), "this child was split off before the snapshot");
    }
}
