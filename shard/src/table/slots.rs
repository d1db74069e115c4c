//! [`Slots`]: where each shard's replica is.

use crate::ids::ShardId;
use std::collections::BTreeMap;
use std::ops::RangeBounds;

/// Ids of shards are given in order. Those below this one are found without a search.
const INDEXED_MAX: u64 = 1 << 22;

/// The slot of each shard. [`Slots::get`], which every message needs, takes O(1).
#[derive(Default)]
pub(super) struct Slots {
    ordered: BTreeMap<ShardId, usize>,
    /// By the shard's id; `usize::MAX` = none.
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
