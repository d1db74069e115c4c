//! [`Leaders`] is a remote client's cache of each shard's leader. A wrong entry is harmless, because nodes forward
//! requests.

use floe_shard::{NodeId, ShardId};
use std::collections::BTreeMap;

/// Shard ids are allocated sequentially, so those below this one index a vector. The bound prevents a faulty node
/// from making that vector huge.
const LISTED_MAX: u64 = 1 << 20;

#[derive(Default)]
pub(super) struct Leaders {
    /// The leader of each shard, or 0 if it is unknown.
    listed: Vec<u64>,
    others: BTreeMap<ShardId, u64>,
}

impl Leaders {
    pub(super) fn get(&self, shard: ShardId) -> Option<NodeId> {
        let node =
            if shard.0 < LISTED_MAX { self.listed.get(shard.0 as usize) } else { self.others.get(&shard) };
        node.filter(|node| **node > 0).map(|node| NodeId(*node))
    }

    /// Records a shard's leader. Node 0 means that it is unknown.
    pub(super) fn set(&mut self, shard: ShardId, node: u64) {
        if shard.0 < LISTED_MAX {
            self.listed.resize(self.listed.len().max(shard.0 as usize + 1), 0);
            self.listed[shard.0 as usize] = node;
        } else if node > 0 {
            self.others.insert(shard, node);
        } else {
            self.others.remove(&shard);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_cache_works_for_small_and_large_shard_ids() {
        let mut leaders = Leaders::default();
        for shard in [7, 0, LISTED_MAX - 1, LISTED_MAX, u64::MAX].map(ShardId) {
            assert_eq!(leaders.get(shard), None);
            leaders.set(shard, 3);
            assert_eq!(leaders.get(shard), Some(NodeId(3)));
            leaders.set(shard, 0);
            assert_eq!(leaders.get(shard), None);
        }
    }
}
