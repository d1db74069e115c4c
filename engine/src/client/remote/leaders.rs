//! [`Leaders`]: which node leads each shard, as far as a remote client has heard.

use floe_shard::{NodeId, ShardId};
use std::collections::BTreeMap;

/// Ids of shards are given in order, so those below this one index a list. The bound keeps a faulty node from making
/// that list huge.
const LISTED_MAX: u64 = 1 << 20;

#[derive(Default)]
pub(super) struct Leaders {
    /// By shard; 0 = not known.
    listed: Vec<u64>,
    others: BTreeMap<ShardId, u64>,
}

impl Leaders {
    pub(super) fn get(&self, shard: ShardId) -> Option<NodeId> {
        let node =
            if shard.0 < LISTED_MAX { self.listed.get(shard.0 as usize) } else { self.others.get(&shard) };
        node.filter(|node| **node > 0).map(|node| NodeId(*node))
    }

    /// Notes a shard's leader as a node names it: 0 = not known.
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
    fn a_shard_of_any_id_has_its_leader() {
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
