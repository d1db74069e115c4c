//! Brings the lost nodes back while the survivors are being recovered. Often they can reach only each other at
//! first, and keep serving. Clients avoid them, as real clients do once they have heard of the recovery.

use std::collections::BTreeSet;

use floe_core::placement::ClusterState;
use floe_shard::Consistency;

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::world::addresses::Endpoint;
use crate::world::clock::SEC;
use crate::world::disk::Crash;

impl Cluster {
    pub(super) fn restart_lost_nodes(&mut self, lost: &[usize]) {
        if self.random.percent(50) {
            let pairs =
                lost.iter().flat_map(|&one| self.disaster.survivors.iter().map(move |&other| [one, other]));
            let ids = pairs.map(|pair| pair.map(|node| self.nodes[node].id));
            let directions = ids.flat_map(|[one, other]| [(one, other), (other, one)]).collect();
            let duration_ns = self.random.below(4 * SEC);
            self.block(directions, duration_ns);
        }
        self.disaster.returned = lost.to_vec();
        for &node in lost {
            self.nodes[node].is_condemned = false;
            self.start_node(node);
        }
    }

    pub(crate) fn accepts_clients(&self, node: usize) -> bool {
        self.nodes[node].is_started()
            && self.nodes[node].cluster_state().is_some_and(|state| state.lost_reason().is_none())
    }

    /// Exchanges a node's list of lost nodes with others, at the addresses that the production `ClusterState`
    /// chooses.
    pub(crate) fn exchange_lost_nodes(&self, node: usize, own: &ClusterState, seeds: &[String]) {
        let named = own.peers_to_compare_losses_with(&BTreeSet::new());
        let has_seeds = !named.is_empty() && !self.plan.is_listed_founder(self.nodes[node].id);
        let seeds = if has_seeds { seeds } else { &[] };
        for address in named.values().chain(seeds) {
            if let Some(Endpoint::Node(other)) = self.endpoint_at(node, address)
                && self.accepts_clients(other)
                && let Some(other) = self.nodes[other].cluster_state()
            {
                other.merge_losses(own.losses());
                own.merge_losses(other.losses());
            }
        }
    }

    /// Waits until no lost node has a running core or a readable view, and then shuts them down.
    pub(super) fn require_lost_nodes_stopped(&mut self) -> Result<(), Violation> {
        let serves = |cluster: &Self, node: usize| {
            cluster.nodes[node].process.as_ref().is_some_and(|process| {
                let has_view = |shard| process.cells.load(shard, Consistency::Linearizable).is_some();
                process.started < process.cores.len()
                    || process.cores.iter().any(|core| core.worker.multi().is_some())
                    || cluster.shard_ids().any(has_view)
            })
        };
        for node in self.disaster.returned.clone() {
            if !self.run_until(10 * SEC, |cluster| !serves(cluster, node))? {
                return Err(Violation::new(
                    "one cluster",
                    format!("node {} is lost, but still serves", node + 1),
                ));
            }
        }
        for node in self.disaster.returned.clone() {
            self.end_node(node, Crash::Process);
            self.nodes[node].is_condemned = true;
        }
        Ok(())
    }
}
