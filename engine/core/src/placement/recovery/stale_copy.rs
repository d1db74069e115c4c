//! [`StaleCopy`] describes rows of a split's child that a replica of the parent still has, and that forcing a
//! quorum would destroy. If all replicas of the child are lost, these may be the last copy, so the recovery
//! *rescues* them first.
//!
//! For example, shard 1 split `a..z` at `m`, and the child is lost. Node 3 was lagging and has not applied the
//! split, so its replica of shard 1 still has the rows of `m..z`.
//!
//! A forced quorum can destroy such rows in three ways:
//!
//! - It removes all replicas except the one with the newest log.
//! - That replica applies the splits in its log, which does not always produce a child. The node may have destroyed
//!   the child earlier, may not be a member of it, or may know of a lost shard that has absorbed it.
//! - That replica is itself destroyed if the forced quorum of its left neighbor applies a merge that it has missed.
//!
//! A replica that has restarted does not know how much of its log is committed, so the whole log is examined. A
//! voter of the child that has no state yet may also hold such rows, as a *spare half*
//! (`shard/src/multi_raft/split/child.rs`).

use bytes::Bytes;
use floe_raft::Index;
use floe_shard::ownership::{PendingAbsorb, ReplicaReport};
use floe_shard::{Descriptor, KeyRange};

#[derive(Clone)]
pub(super) struct StaleCopy<'a> {
    pub node: u64,
    pub shard: u64,
    shard_start: Bytes,
    pub report: &'a ReplicaReport,
    pub range: KeyRange,
    /// The replica has these keys up to and including this log entry. `range_epoch` is its range epoch at that
    /// point.
    pub through: Index,
    pub range_epoch: u64,
    /// Whether the next entry splits these keys off into a child.
    pub is_split_off: bool,
}

impl<'a> StaleCopy<'a> {
    /// Simulates a replica's log up to `through`. Returns the range that each split gives away, followed by the
    /// range that remains. Takes O(splits + merges) time.
    pub fn all_of(node: u64, report: &'a ReplicaReport, applied: &Descriptor, through: Index) -> Vec<Self> {
        let shard = applied.shard.0;
        let range = applied.range.clone();
        let range_epoch = applied.epoch.range;
        let mut all = Vec::new();
        let mut rest = Self {
            node,
            shard,
            shard_start: range.start.clone(),
            report,
            range,
            through,
            range_epoch,
            is_split_off: false,
        };

        let mut absorbs = report.absorbs.iter().filter(|absorb| absorb.index <= through).peekable();
        for split in report.splits.iter().filter(|split| split.index <= through) {
            while let Some(absorb) = absorbs.next_if(|absorb| absorb.index < split.index) {
                rest.apply_absorb(absorb);
            }
            if split.range_epoch >= rest.range_epoch && rest.range.is_parted_by(&split.key) {
                let end = std::mem::replace(&mut rest.range.end, split.key.clone());
                let range = KeyRange { start: split.key.clone(), end };
                all.push(Self {
                    range,
                    through: split.index - 1,
                    range_epoch: split.range_epoch,
                    is_split_off: true,
                    ..rest.clone()
                });
                rest.range_epoch = split.range_epoch + 1;
            }
        }

        for absorb in absorbs {
            rest.apply_absorb(absorb);
        }
        all.push(rest);
        all
    }

    /// The spare half of a replica that has no state.
    pub fn spare_of(node: u64, report: &'a ReplicaReport, half: &Descriptor) -> Option<Self> {
        let (_, last_index) = report.last;
        if report.splits.is_empty() || last_index > 0 {
            return None;
        }
        Self::all_of(node, report, half, 0).pop()
    }

    fn apply_absorb(&mut self, absorb: &PendingAbsorb) {
        if absorb.boundary == self.range.end && absorb.epochs.0 >= self.range_epoch {
            self.range.end = absorb.end.clone();
            self.range_epoch = absorb.epochs.1;
        }
    }

    /// Restricts the copy to `range`, and removes the leading keys for which a later merge has newer rows. The
    /// merge may be in `absorbs` or in the replica's own log.
    pub fn restricted_to(&self, mut range: KeyRange, absorbs: &[&'a PendingAbsorb]) -> Option<Self> {
        while let Some(absorb) = self.merge_absorbing(&range.start, absorbs) {
            if !range.is_parted_by(&absorb.end) {
                // The merge covers all remaining keys.
                return None;
            }
            range.start = absorb.end.clone();
        }
        Some(Self { range, ..self.clone() })
    }

    /// A later merge that absorbs this key, from `absorbs` or from the replica's own log.
    pub fn merge_absorbing(&self, key: &Bytes, absorbs: &[&'a PendingAbsorb]) -> Option<&'a PendingAbsorb> {
        let mut all = absorbs.iter().copied().chain(&self.report.absorbs);
        all.find(|absorb| absorb.epochs.1 > self.range_epoch && absorbs_key(absorb, key))
    }

    /// Whether rescuing this copy would apply a merge that destroys the shard of another stale copy.
    pub fn destroys_any_of(&self, others: &[Self]) -> bool {
        let mut applied = self.report.absorbs.iter().filter(|absorb| absorb.index <= self.through);
        applied.any(|absorb| others.iter().any(|other| absorbs_key(absorb, &other.shard_start)))
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        self.range.contains(&other.range.start) || other.range.contains(&self.range.start)
    }
}

fn absorbs_key(absorb: &PendingAbsorb, key: &Bytes) -> bool {
    absorb.boundary <= key && (absorb.end.is_empty() || *key < absorb.end)
}
