//! [`StaleCopy`]: rows of a split's child that a replica of the parent still has, and that a forced quorum would drop.
//!
//! A forced quorum removes all replicas but the best one. That one applies the splits in its log, but a child may not
//! come of them: the node may have destroyed it before, be no member of it, or know of a lost shard that has taken it
//! in. The best one goes, too, if the forced quorum of its left neighbour applies a merge that it has missed.
//! A replica that has restarted knows none of its log to be committed, so the whole log is looked at.
//! A voter of the child that has no state may keep such rows, too, as a spare half.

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
    /// The replica has these keys up to this entry, and under this range epoch then.
    pub through: Index,
    pub range_epoch: u64,
    /// The next entry gives them to a child.
    pub is_split_off: bool,
}

impl<'a> StaleCopy<'a> {
    /// What each split in a replica's log gives away, and what is left at `through`. O(splits + merges).
    pub fn all_of(node: u64, report: &'a ReplicaReport, applied: &Descriptor, through: Index) -> Vec<Self> {
        let (shard, range, range_epoch) = (applied.shard.0, applied.range.clone(), applied.epoch.range);
        let (mut all, mut rest) = (
            Vec::new(),
            Self {
                node,
                shard,
                shard_start: range.start.clone(),
                report,
                range,
                through,
                range_epoch,
                is_split_off: false,
            },
        );
        let mut absorbs = report.absorbs.iter().filter(|it| it.index <= through).peekable();
        for split in report.splits.iter().filter(|it| it.index <= through) {
            while let Some(absorb) = absorbs.next_if(|it| it.index < split.index) {
                rest.widen(absorb);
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
        absorbs.for_each(|absorb| rest.widen(absorb));
        all.push(rest);
        all
    }

    /// The spare half of a replica without a state.
    pub fn spare_of(node: u64, report: &'a ReplicaReport, half: &Descriptor) -> Option<Self> {
        report.splits.first().filter(|_| report.last.1 == 0).and(Self::all_of(node, report, half, 0).pop())
    }

    fn widen(&mut self, absorb: &PendingAbsorb) {
        if absorb.boundary == self.range.end && absorb.epochs.0 >= self.range_epoch {
            (self.range.end, self.range_epoch) = (absorb.end.clone(), absorb.epochs.1);
        }
    }

    /// Its part in `range`, without the keys of which later merges bring newer rows: these, or those in its own log.
    pub fn within(&self, mut range: KeyRange, absorbs: &[&'a PendingAbsorb]) -> Option<Self> {
        while let Some(absorb) = self.taker_of(&range.start, absorbs) {
            range.start = Some(absorb.end.clone()).filter(|end| range.is_parted_by(end))?;
        }
        Some(Self { range, ..self.clone() })
    }

    /// A later merge that takes in this key: one of these, or of its own log.
    pub fn taker_of(&self, key: &Bytes, absorbs: &[&'a PendingAbsorb]) -> Option<&'a PendingAbsorb> {
        let mut all = absorbs.iter().copied().chain(&self.report.absorbs);
        all.find(|it| it.epochs.1 > self.range_epoch && takes_in(it, key))
    }

    /// Whether its salvage applies a merge that ends the shard of another stale copy.
    pub fn ends_one_of(&self, others: &[Self]) -> bool {
        let mut applied = self.report.absorbs.iter().filter(|it| it.index <= self.through);
        applied.any(|absorb| others.iter().any(|it| takes_in(absorb, &it.shard_start)))
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        self.range.contains(&other.range.start) || other.range.contains(&self.range.start)
    }
}

fn takes_in(absorb: &PendingAbsorb, key: &Bytes) -> bool {
    absorb.boundary <= key && (absorb.end.is_empty() || *key < absorb.end)
}
