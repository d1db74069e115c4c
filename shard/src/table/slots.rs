//! [`Slots`] maps shard ids to the slots of their replicas.

use crate::ids::ShardId;
use std::collections::BTreeMap;
use std::ops::RangeBounds;

/// Shard ids are assigned in ascending order, so most are small. Those below this limit index a vector directly.
const INDEXED_MAX: u64 = 1 << 22;

/// The slot of each shard. Every message needs [`Slots::get`], which takes O(1) for all but very high ids.
#[derive(Default)]
pub(super) struct Slots {
    ordered: BTreeMap<ShardId, usize>,
    /// Indexed by shard id. `usize::MAX` means that there is no replica.
    indexed: Vec<usize>,
}

impl Slots {
    pub(super) fn get(&self, shard: ShardId) -> Option<usize> {
        if shard.0 >= INDEXED_MAX {
            return self.ordered.get(&shard).copied();
        }
        self.indexed.get(shard.0 as usize).copied().filter(|&slot| slot != usize::MAX)
    }

    pub(super) fn prefetch(&self, shard: ShardId) {
        self.indexed.get(shard.0 as usize).into_iter().for_each(floe_raft::prefetch);
    }

    pub(super) fn range(&self, shards: impl RangeBounds<ShardId>) -> impl Iterator<Item = (ShardId, usize)> {
        self.ordered.range(shards).map(|(&shard, &slot)| (shard, slot))
    }

    pub(super) fn insert(&mut self, shard: ShardId, slot: usize) {
        self.index(shard, slot);
        self.ordered.insert(shard, slot);
    }

    pub(super) fn remove(&mut self, shard: ShardId) {
        self.index(shard, usize::MAX);
        self.ordered.remove(&shard);
    }

    fn index(&mut self, shard: ShardId, slot: usize) {
        if shard.0 < INDEXED_MAX {
            let at = shard.0 as usize;
            self.indexed.resize(self.indexed.len().max(at + 1), usize::MAX);
            self.indexed[at] = slot;
        }
    }
}
