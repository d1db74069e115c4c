//! [`MembersFound`]: where a core has found the shards that have no replica on its node. Remote clients are told, so
//! that they go there themselves.

use crate::metrics::CoreMetrics;
use crate::op::Reply;
use floe_shard::{NodeId, Refusal, ShardId};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct MembersFound(BTreeMap<ShardId, NodeId>);

impl MembersFound {
    pub(super) fn get(&self, shard: ShardId) -> Option<NodeId> {
        self.0.get(&shard).copied()
    }

    /// Learns from a peer's answer.
    pub(super) fn note(&mut self, shard: ShardId, from: NodeId, answer: &Reply, metrics: &CoreMetrics) {
        let found = match answer {
            // A node that knows no leader may be cut off from those that do.
            Reply::Refused(Refusal::NotLeader { leader }) => *leader,
            Reply::Refused(Refusal::NoSuchShard { .. }) => None,
            _ => Some(from),
        };
        if found != self.get(shard) {
            for all in [&mut self.0, &mut metrics.forwards_to.lock()] {
                all.remove(&shard);
                all.extend(found.map(|node| (shard, node)));
            }
        }
    }
}
