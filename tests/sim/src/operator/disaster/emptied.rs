//! One of the founders loses only its directory, and is started again as a service manager would do it. The operator
//! does not declare it lost, so the recovery surveys a node that has the number of a voter but none of its replicas.

use crate::cluster::Cluster;
use crate::world::clock::MS;
use crate::world::disk::Crash;

impl Cluster {
    /// Takes a founder out of the nodes that are about to be lost, and restarts it with an empty directory instead.
    pub(super) fn maybe_empty_a_node(&mut self, lost: &mut Vec<usize>) {
        // Wiping needs the checkers' list of shards, which is not maintained after a recovery.
        if !self.world.plan.empties_a_survivor || self.world.disaster_phase.is_recovery_started {
            return;
        }
        // Any other node would join under a new number.
        let is_founder = |node: &usize| self.world.plan.is_listed_founder(self.world.nodes[*node].id);
        if lost.len() > 1
            && let Some(at) = lost.iter().position(is_founder)
        {
            self.empty_node(lost.remove(at));
        }
    }

    pub(crate) fn empty_node(&mut self, node: usize) {
        self.wipe(node, 10 * MS);
        self.disaster.emptied = Some(node);
        self.world.rare_events.emptied_survivors += 1;
    }

    /// Switches the emptied node off once the recovery has finished without it.
    pub(super) fn retire_emptied_node(&mut self) {
        let Some(node) = self.disaster.emptied.take() else { return };
        self.world.retire_node(node, "it has lost its directory".into());
        self.world.end_node(&mut self.checkers, node, Crash::Process);
        self.disaster.survivors.retain(|survivor| *survivor != node);
    }
}
