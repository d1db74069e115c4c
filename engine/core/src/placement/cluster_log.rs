//! [`ClusterLog`] logs the changes that a node observes in its cluster, by comparing each new registry and status
//! with the previous one.
//!
//! Every node logs the cluster version and the changes of nodes. Only the meta shard's leader logs moves, because
//! another node's copy of the registry can skip a short move entirely.

use super::registry::{MoveRecord, Registry};
use super::status::{ClusterStatus, NodeState};
use floe_os::throttled;
use floe_raft::Nanos;
use floe_shard::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Every live node reports to a new placement driver within this many report intervals.
const REPORT_INTERVALS_MAX: Nanos = 3;

#[derive(Default)]
pub(crate) struct ClusterLog {
    registry: Option<Arc<Registry>>,
    /// The last logged state of each node.
    states: BTreeMap<u64, NodeState>,
    placement_term: u64,
    /// When this node first heard from the placement driver of that term.
    placement_since: Nanos,
}

impl ClusterLog {
    /// Logs how the registry differs from the one in the previous call.
    pub(crate) fn on_registry(&mut self, NodeId(node): NodeId, registry: &Arc<Registry>, leads_meta: bool) {
        if self.registry.as_ref().is_some_and(|known| Arc::ptr_eq(known, registry)) {
            return;
        }
        let version = registry.cluster_version();
        let Some(before) = self.registry.replace(registry.clone()) else {
            let nodes = Vec::from_iter(registry.members().map(|member| member.node_info.node));
            return tracing::info!(node, %version, ?nodes, "cluster registry loaded");
        };

        if version != before.cluster_version() {
            tracing::info!(node, %version, previous = %before.cluster_version(), "cluster version raised");
        }
        // Nodes are only ever appended to the registry.
        for joined in registry.nodes.iter().skip(before.nodes.len()).map(|record| &record.node_info) {
            throttled!(INFO, "node joined", node, peer = joined.node, address = joined.address);
        }
        if leads_meta {
            log_moves(node, &before, registry);
        }
    }

    /// Logs the nodes whose state has changed. The status comes from the placement driver of `term`.
    pub(crate) fn on_status(
        &mut self,
        NodeId(node): NodeId,
        now: Nanos,
        interval_ns: Nanos,
        term: u64,
        status: &ClusterStatus,
    ) {
        if std::mem::replace(&mut self.placement_term, term) != term {
            self.placement_since = now;
        }
        // A new placement driver reports every node as silent until it has heard from it, even one that was dead.
        let is_driver_new = now < self.placement_since + REPORT_INTERVALS_MAX * interval_ns;
        for member in &status.nodes {
            // It is no news that a node left long ago, or that one has just joined and has not reported yet.
            let known = self.states.entry(member.node).or_insert(match member.state {
                NodeState::Gone => NodeState::Gone,
                NodeState::Silent if !is_driver_new => NodeState::Silent,
                _ => NodeState::Up,
            });
            let is_uncertain =
                member.state == NodeState::Silent && (is_driver_new || *known == NodeState::Dead);
            if member.state != *known && !is_uncertain {
                *known = member.state;
                throttled!(INFO, "node state changed", node, peer = member.node, state = %member.state);
            }
        }
    }
}

fn log_moves(node: u64, before: &Registry, after: &Registry) {
    // Whether the move is being cancelled, or `None` if the registry does not have it.
    let is_cancelled_in = |registry: &Registry, record: &MoveRecord| {
        let other = registry.move_of(record.shard)?;
        (other.from == record.from && other.to == record.to).then_some(other.is_given_up)
    };
    for record in &before.moves {
        let MoveRecord { shard, from: from_node, to: to_node, is_given_up: cancelled, .. } = *record;
        if is_cancelled_in(after, record).is_none() {
            throttled!(INFO, "move ended", node, shard, from_node, to_node, cancelled);
        }
    }
    for record in &after.moves {
        let MoveRecord { shard, from: from_node, to: to_node, ref reason, .. } = *record;
        match is_cancelled_in(before, record) {
            None => throttled!(INFO, "move started", node, shard, from_node, to_node, reason),
            Some(false) if record.is_given_up => {
                throttled!(INFO, "cancelling move", node, shard, from_node, to_node, reason)
            }
            Some(_) => {}
        }
    }
}
