//! [`Slots`]: where each shard's replica is.

use crate::ids::ShardId;
use std::collections::BTreeMap;
use std::ops::Deref;

/// Ids of shards are given in order. Those below this one are found without a search.
const INDEXED_MAX: u64 = 1 << 22;

/// The slot of each shard. It reads as an ordered map; [`Slots::get`], which every message needs, takes O(1).
#[derive(Default)]
pub(crate) struct Slots {
    ordered: BTreeMap<ShardId, usize>,
    /// By the shard's id; `usize::MAX` = none.
    indexed: Vec<usize>,
}

impl Slots {
    pub(crate) fn get(&self, shard: &ShardId) -> Option<&usize> {
        if shard.0 >= INDEXED_MAX {
            return self.ordered.get(shard);
        }
        self.indexed.get(shard.0 as usize).filter(|&&slot| slot != usize::MAX)
    }

    /// Returns the slot that the shard had.
    pub(crate) fn insert(&mut self, shard: ShardId, slot: usize) -> Option<usize> {
        self.index(shard, slot);
        self.ordered.insert(shard, slot)
    }

    pub(crate) fn remove(&mut self, shard: &ShardId) {
        self.index(*shard, usize::MAX);
        self.ordered.remove(shard);
    }

    fn index(&mut self, shard: ShardId, slot: usize) {
        if shard.0 < INDEXED_MAX {
            let at = shard.0 as usize;
            self.indexed.resize(self.indexed.len().max(at + 1), usize::MAX);
            self.indexed[at] = slot;
        }
    }
}

impl Deref for Slots {
    type Target = BTreeMap<ShardId, usize>;

    fn deref(&self) -> &Self::Target {
        &self.ordered
    }
}
