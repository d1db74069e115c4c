//! [`Losses`] is the list of nodes that recoveries have declared lost. This module also has the ways in which a
//! node learns that it is one of them.
//!
//! The lost nodes may form a majority, so if they came back they would continue to serve on their own. Every node
//! and every client therefore keeps the latest list that it has seen and passes it on. This needs neither the meta
//! shard nor a connection between cores.
//!
//! Invariant: once a node has learned that it is lost, it stays lost, whatever it hears later.

use std::collections::BTreeSet;

use floe_raft::Nanos;
use floe_shard::NodeId;
use rkyv::{Archive, Deserialize, Serialize};

use super::StoredPlan;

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
    pub(in crate::placement) fn add(&mut self, plan: &StoredPlan, wall: Nanos) {
        if plan.lost.iter().any(|node| !self.nodes.contains(node)) {
            self.nodes.extend(&plan.lost);
            self.recovered_at = wall.max(self.recovered_at.saturating_add(1));
        }
    }
}

/// The message about a lost node. It is short enough for the response to a hello.
pub fn lost_node_message(NodeId(node): NodeId) -> String {
    format!("node {node} {LOST_NODE_TEXT}. To rejoin, it needs an empty directory")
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
