//! [`Slots`] maps shard ids to the slots of their replicas.

use crate::message::ids::ShardId;
use std::collections::BTreeMap;
use std::ops::RangeBounds;

/// Shard ids are assigned in ascending order, so most are small. Those below this limit index a vector directly.
const INDEXED_MAX: u64 = 1 << 22;
/// Marks a shard that has no replica here.
const NO_SLOT: u32 = u32::MAX;

/// The slot of each shard. Every message needs [`Slots::get`], which takes O(1) for all but very high ids.
#[derive(Default)]
pub(super) struct Slots {
    ordered: BTreeMap<ShardId, usize>,
    /// Indexed by shard id.
    indexed: Vec<u32>,
}

impl Slots {
    #[inline]
    pub(super) fn get(&self, shard: ShardId) -> Option<usize> {
        if shard.0 >= INDEXED_MAX {
            return self.get_unindexed(shard);
        }
        self.indexed.get(shard.0 as usize).filter(|&&slot| slot != NO_SLOT).map(|&slot| slot as usize)
    }

    #[cold]
    fn get_unindexed(&self, shard: ShardId) -> Option<usize> {
        self.ordered.get(&shard).copied()
    }

    #[inline]
    pub(super) fn prefetch(&self, shard: ShardId) {
        if let Some(slot) = self.indexed.get(shard.0 as usize) {
            floe_raft::prefetch(slot);
        }
    }

    pub(super) fn range(&self, shards: impl RangeBounds<ShardId>) -> impl Iterator<Item = (ShardId, usize)> {
        self.ordered.range(shards).map(|(&shard, &slot)| (shard, slot))
    }

    pub(super) fn insert(&mut self, shard: ShardId, slot: usize) {
        self.index(shard, u32::try_from(slot).expect("a core has far fewer than 2^32 replicas"));
        self.ordered.insert(shard, slot);
    }

    pub(super) fn remove(&mut self, shard: ShardId) {
        self.index(shard, NO_SLOT);
        self.ordered.remove(&shard);
    }

    pub(super) fn shrink(&mut self) {
        super::trim_capacity(&mut self.indexed);
    }

    fn index(&mut self, shard: ShardId, slot: u32) {
        if shard.0 < INDEXED_MAX {
            let at = shard.0 as usize;
            self.indexed.resize(self.indexed.len().max(at + 1), NO_SLOT);
            self.indexed[at] = slot;
        }
    }
}
