//! [`Losses`]: which nodes a cluster has given up, and how a node learns that it is one of them.
//!
//! Lost nodes may be a majority, so they would serve on by themselves. Hence every node and every client keeps the
//! latest list that it has heard, and passes it on. That needs neither the meta shard nor a connection between cores.
//!
//! Invariant: a node that has learned that it is lost stays so, whatever it hears later.

use std::collections::{BTreeMap, BTreeSet};

use floe_raft::{Bug, Nanos};
use floe_shard::NodeId;
use rkyv::{Archive, Deserialize, Serialize};

use super::floors::VERSIONS_AHEAD;
use super::{NodeRecovery, Plan};
use crate::placement::{ClusterState, MemberState, Registry};

pub const GIVEN_UP: &str = "was given up as lost by a recovery";

/// What a cluster's recoveries have given up. Its archived layout is a format, on the wire and in `lost.floe`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// When the last recovery began, by a survivor's wall clock; 0 = there was none.
    pub recovered_at: Nanos,
    /// The lost nodes of all recoveries.
    pub nodes: BTreeSet<u64>,
}

impl Losses {
    /// Takes the other list if its recovery is the later one. A recovery keeps the lost nodes of those before it. So
    /// clocks decide only between recoveries that didn't know of each other.
    pub fn keep_later(&mut self, other: Self) {
        let is_later = match (other.nodes.is_superset(&self.nodes), self.nodes.is_superset(&other.nodes)) {
            (true, false) => true,
            (false, true) => false,
            _ => other.recovered_at > self.recovered_at,
        };
        if is_later {
            *self = other;
        }
    }

    /// Adds the lost nodes of a plan that this node has stored.
    pub(super) fn add(&mut self, plan: &Plan, wall: Nanos) {
        if plan.lost.iter().any(|node| !self.nodes.contains(node)) {
            self.nodes.extend(&plan.lost);
            self.recovered_at = wall.max(self.recovered_at.saturating_add(1));
        }
    }
}

/// What is said of a lost node. It fits into the reply to a hello.
pub fn given_up(NodeId(node): NodeId) -> String {
    format!("node {node} {GIVEN_UP}. To join anew it needs an empty directory")
}

impl NodeRecovery {
    /// Whether a registry with a higher version may take the place of the `known` one. Lost nodes that serve on raise
    /// their version, too.
    pub fn admits(&self, known: &Registry, offered: &Registry) -> bool {
        let is_gone = |node| known.node(node).is_some_and(|it| it.standing == MemberState::Gone);
        !offered.members().any(|it| self.bars(NodeId(it.node_info.node)) && is_gone(it.node_info.node))
    }

    /// Notices a recovery that has left this node out. No list names a node that has joined the lost ones, and
    /// survivors of release 0.3 have no list.
    pub fn on_registry(&mut self, me: u64, known: &Registry, next: &Registry) {
        let has_me = |registry: &Registry| registry.members().any(|it| it.node_info.node == me);
        self.is_lost |= next.version - known.version > VERSIONS_AHEAD / 2 && has_me(known) && !has_me(next);
    }
}

impl ClusterState {
    /// The latest list that this node has heard.
    pub fn losses(&self) -> Losses {
        self.pins().recovery.losses.clone()
    }

    /// Takes a list of this node's cluster.
    pub fn hear_losses(&self, losses: Losses) {
        let recovery = &mut self.pins().recovery;
        recovery.losses.keep_later(losses);
        recovery.is_lost |= recovery.losses.nodes.contains(&self.setup.node_info.node);
    }

    /// Why this node serves nothing, if it knows that it is lost.
    pub fn why_lost(&self) -> Option<String> {
        (self.pins().recovery.is_lost && !Bug::LostNodeServesOn.is_planted())
            .then(|| given_up(NodeId(self.setup.node_info.node)))
    }

    /// Whether a node was drained or is lost.
    pub fn is_gone(&self, node: NodeId) -> bool {
        self.record_of(node).is_some_and(|record| record.standing == MemberState::Gone)
    }

    /// The nodes whose lists may differ from this node's, with their addresses. A member that isn't connected may have
    /// recovered without this node. Other members and lost nodes count until they are known to `agree`.
    pub fn whom_to_compare_with(&self, agree: &BTreeSet<NodeId>) -> BTreeMap<NodeId, String> {
        let (mut members, pins) = (self.members(), self.pins());
        let Some(registry) = pins.registry.as_deref() else { return BTreeMap::new() };
        let NodeRecovery { losses, is_lost, .. } = &pins.recovery;
        let may_have_recovered = *is_lost || registry.members().count() < registry.nodes.len();
        members.retain(|node, _| {
            !is_lost && !pins.connected.contains(node) || may_have_recovered && !agree.contains(node)
        });
        for node in losses.nodes.iter().map(|&node| NodeId(node)).filter(|node| !agree.contains(node)) {
            let info = pins.shown.get(&node.0).or(registry.node(node.0).map(|record| &record.node_info));
            let address = self.setup.listed.get(&node).or(info.map(|info| &info.address));
            members.extend(address.map(|address| (node, address.clone())));
        }
        members.remove(&NodeId(self.setup.node_info.node));
        members
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_decide_only_between_recoveries_that_did_not_know_of_each_other() {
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
