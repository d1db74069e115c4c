//! [`ReplicaLocations`] caches where a core has found the shards that have no replica on its own node. The cache is
//! also passed on to remote clients, so that they can go to those nodes directly.

use crate::metrics::CoreMetrics;
use crate::op::Response;
use floe_shard::{NodeId, Rejection, ShardId};
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct ReplicaLocations(BTreeMap<ShardId, NodeId>);

impl ReplicaLocations {
    pub(crate) fn get(&self, shard: ShardId) -> Option<NodeId> {
        self.0.get(&shard).copied()
    }

    /// Updates the cache from a peer's response.
    pub(crate) fn record(&mut self, shard: ShardId, from: NodeId, answer: &Response, metrics: &CoreMetrics) {
        let found = match answer {
            // A node that knows no leader is forgotten, because it may be cut off from the nodes that do.
            Response::Rejected(Rejection::NotLeader { leader }) => *leader,
            Response::Rejected(Rejection::NoSuchShard { .. }) => None,
            _ => Some(from),
        };
        if found != self.get(shard) {
            for cache in [&mut self.0, &mut metrics.forwards_to.lock()] {
                match found {
                    Some(node) => cache.insert(shard, node),
                    None => cache.remove(&shard),
                };
            }
        }
    }
}
