//! Describes the replicas of a core, for operators and for the placement driver.

use super::MultiRaft;
use crate::message::ids::ShardId;
use crate::message::status::{Glance, ShardStatus};
use std::ops::Bound;

impl MultiRaft {
    /// The status of the shard's local replica.
    pub fn status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.table.slot(shard).map(|slot| self.status_at(slot))
    }

    /// The status of every replica on this core, in order of shard id.
    pub fn statuses(&self) -> impl Iterator<Item = ShardStatus> {
        self.statuses_after(None, usize::MAX)
    }

    /// The statuses of at most `limit` replicas after `shard`, in order of shard id.
    pub fn statuses_after(&self, shard: Option<ShardId>, limit: usize) -> impl Iterator<Item = ShardStatus> {
        let from = shard.map_or(Bound::Unbounded, Bound::Excluded);
        self.table.range((from, Bound::Unbounded)).take(limit).map(|(slot, _)| self.status_at(slot))
    }

    fn status_at(&self, slot: usize) -> ShardStatus {
        let stall = || self.leadership.apply_stalls.fault(slot, &self.table);
        self.table[slot].status(self.table[slot].impairment_report().or_else(stall))
    }

    /// A summary of each replica on this core, for the placement driver. It takes O(shards of this core).
    #[doc(alias = "summaries")]
    pub fn glances(&self) -> impl Iterator<Item = Glance<'_>> {
        self.table.shards().filter_map(|shard| self.glance(shard))
    }

    /// A summary of the shard's local replica.
    #[doc(alias = "summary")]
    pub fn glance(&self, shard: ShardId) -> Option<Glance<'_>> {
        let now = self.table.now();
        let config = &self.table.config().raft;
        self.table.get(shard).map(|replica| replica.summary(now, config, self.splits.finder.key_for(replica)))
    }
}
