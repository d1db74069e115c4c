//! [`Losses`] is the list of nodes that recoveries have declared lost. This module also has the ways in which a
//! node learns that it is one of them.
//!
//! The lost nodes may form a majority, so if they came back they would continue to serve on their own. Every node
//! and every client therefore keeps the latest list that it has seen and passes it on. This needs neither the meta
//! shard nor a connection between cores.
//!
//! Invariant: once a node has learned that it is lost, it stays lost, whatever it hears later.

use std::collections::{BTreeMap, BTreeSet};

use floe_raft::{Nanos, if_planted};
use floe_shard::NodeId;
use rkyv::{Archive, Deserialize, Serialize};

use super::floors::VERSIONS_AHEAD;
use super::{NodeRecovery, StoredPlan};
use crate::placement::{ClusterState, MemberState, Registry};

pub const LOST_NODE_TEXT: &str = "was given up as lost by a recovery";

/// The nodes that a cluster's recoveries have declared lost. The archived layout is used on the wire and in
/// `lost.floe`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// When the last recovery began, according to a survivor's wall clock. It is 0 if there was none.
    pub recovered_at: Nanos,
    /// The lost nodes of all recoveries.
    pub nodes: BTreeSet<u64>,
}

impl Losses {
    /// Adopts the other list if it comes from a later recovery. A recovery includes the lost nodes of all earlier
    /// ones, so a superset is later. Clocks decide only between recoveries that did not know of each other.
    pub fn keep_later(&mut self, other: Self) {
        let is_later = if other.nodes.is_superset(&self.nodes) == self.nodes.is_superset(&other.nodes) {
            // The lists are equal, or neither contains the other.
            other.recovered_at > self.recovered_at
        } else {
            other.nodes.len() > self.nodes.len()
        };
        if is_later {
            *self = other;
        }
    }

    /// Adds the lost nodes of a plan that this node has stored.
    pub(super) fn add(&mut self, plan: &StoredPlan, wall: Nanos) {
        if plan.lost.iter().any(|node| !self.nodes.contains(node)) {
            self.nodes.extend(&plan.lost);
            self.recovered_at = wall.max(self.recovered_at.saturating_add(1));
        }
    }
}

/// The message about a lost node. It is short enough for the reply to a hello.
pub fn lost_node_message(NodeId(node): NodeId) -> String {
    format!("node {node} {LOST_NODE_TEXT}. To rejoin, it needs an empty directory")
}

impl NodeRecovery {
    /// Whether a registry with a higher version may replace the `known` one. The version alone is not enough,
    /// because lost nodes that keep serving increment theirs too. So a registry that lists a barred node as a
    /// member again is rejected.
    pub fn admits(&self, known: &Registry, offered: &Registry) -> bool {
        let is_gone = |node| known.node(node).is_some_and(|record| record.state == MemberState::Gone);
        !offered
            .members()
            .any(|record| self.bars(NodeId(record.node_info.node)) && is_gone(record.node_info.node))
    }

    /// Detects a recovery that has excluded this node, from a jump in the registry's version. This is needed
    /// because no list names a node that joined the lost side afterwards, and survivors that run release 0.3 keep
    /// no list.
    pub fn on_registry(&mut self, me: u64, known: &Registry, next: &Registry) {
        let has_me = |registry: &Registry| registry.members().any(|record| record.node_info.node == me);
        let has_jumped = next.version - known.version > VERSIONS_AHEAD / 2;
        if has_jumped && has_me(known) && !has_me(next) {
            self.is_lost = true;
        }
    }
}

impl ClusterState {
    /// The latest list of lost nodes that this node has seen.
    pub fn losses(&self) -> Losses {
        self.locked().recovery.losses.clone()
    }

    /// Merges a list that comes from this node's cluster.
    pub fn merge_losses(&self, losses: Losses) {
        let recovery = &mut self.locked().recovery;
        recovery.losses.keep_later(losses);
        recovery.is_lost |= recovery.losses.nodes.contains(&self.setup.node_info.node);
    }

    /// If this node knows that it is lost, the message that says why it no longer serves.
    pub fn lost_reason(&self) -> Option<String> {
        let is_lost = self.locked().recovery.is_lost;
        if_planted!(Bug::LostNodeServesOn if is_lost => return None);
        is_lost.then(|| lost_node_message(NodeId(self.setup.node_info.node)))
    }

    /// Whether a node was drained or is lost.
    pub fn is_gone(&self, node: NodeId) -> bool {
        self.record_of(node).is_some_and(|record| record.state == MemberState::Gone)
    }

    /// The nodes whose lists may differ from this node's, with their addresses. A member that is not connected may
    /// have been through a recovery without this node. If there has possibly been a recovery, the other members and
    /// the lost nodes are also included until they are known to `agree`.
    pub fn peers_to_compare_losses_with(&self, agree: &BTreeSet<NodeId>) -> BTreeMap<NodeId, String> {
        let mut members = self.members();
        let locked = self.locked();
        let Some(registry) = locked.registry.as_deref() else { return BTreeMap::new() };
        let NodeRecovery { losses, is_lost, .. } = &locked.recovery;
        let may_have_recovered = *is_lost || registry.members().count() < registry.nodes.len();
        members.retain(|node, _| {
            let is_disconnected = !is_lost && !locked.connected.contains(node);
            let may_disagree = may_have_recovered && !agree.contains(node);
            is_disconnected || may_disagree
        });
        for node in losses.nodes.iter().map(|&node| NodeId(node)).filter(|node| !agree.contains(node)) {
            let info = locked.gossiped.get(&node.0).or(registry.node(node.0).map(|record| &record.node_info));
            let address = self.setup.listed.get(&node).or(info.map(|info| &info.address));
            if let Some(address) = address {
                members.insert(node, address.clone());
            }
        }
        members.remove(&NodeId(self.setup.node_info.node));
        members
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn superset_of_lost_nodes_wins_and_otherwise_the_later_clock() {
        let list =
            |recovered_at, nodes: &[u64]| Losses { recovered_at, nodes: nodes.iter().copied().collect() };
        for (earlier, later) in [
            (Losses::default(), list(1, &[2])),
            (list(9, &[2]), list(5, &[2, 3])),
            (list(5, &[2, 3]), list(9, &[1])),
            (list(5, &[2]), list(9, &[2])),
        ] {
            for (mut kept, heard) in [(earlier.clone(), later.clone()), (later.clone(), earlier)] {
                kept.keep_later(heard);
                assert_eq!(kept, later);
            }
        }
    }
}
