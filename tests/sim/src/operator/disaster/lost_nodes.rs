//! Brings the lost nodes back while the survivors are being recovered. Often they can reach only each other at
//! first, and keep serving. Clients avoid them, as real clients do once they have heard of the recovery.

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::world::clock::SEC;
use crate::world::disk::Crash;
use floe_shard::Consistency;

impl Cluster {
    pub(super) fn restart_lost_nodes(&mut self, lost: &[usize]) {
        if self.world.random.percent(50) {
            let pairs =
                lost.iter().flat_map(|&one| self.disaster.survivors.iter().map(move |&other| [one, other]));
            let ids = pairs.map(|pair| pair.map(|node| self.world.nodes[node].id));
            let directions = ids.flat_map(|[one, other]| [(one, other), (other, one)]).collect();
            let duration_ns = self.world.random.below(4 * SEC);
            self.world.block(directions, duration_ns);
        }
        self.world.disaster_phase.returned = lost.to_vec();
        for &node in lost {
            self.world.nodes[node].is_retired = false;
            self.start_node(node);
        }
    }

    /// Waits until no lost node has a running core or a readable view, and then shuts them down.
    pub(super) fn require_lost_nodes_stopped(&mut self) -> Result<(), Violation> {
        let serves = |cluster: &Self, node: usize| {
            cluster.world.nodes[node].process.as_ref().is_some_and(|process| {
                let has_view = |shard| process.cells.load(shard, Consistency::Linearizable).is_some();
                process.started < process.cores.len()
                    || process.cores.iter().any(|core| core.worker.multi().is_some())
                    || cluster.world.shard_ids().any(has_view)
            })
        };
        for node in self.world.disaster_phase.returned.clone() {
            if !self.run_until(10 * SEC, |cluster| !serves(cluster, node))? {
                return Err(Violation::new(
                    "one cluster",
                    format!("node {} is lost, but still serves", node + 1),
                ));
            }
        }
        for node in self.world.disaster_phase.returned.clone() {
            self.world.end_node(&mut self.checkers, node, Crash::Process);
            self.world.nodes[node].is_retired = true;
        }
        Ok(())
    }
}
