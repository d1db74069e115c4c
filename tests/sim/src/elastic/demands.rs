//! Checks that a changing cluster settles after healing. All moves and drains must finish, and the replicas of lost
//! nodes must be replaced. Each shard must have its voters and no other replica, and the registry must have every
//! node's address.

use crate::checker::Violation;
use crate::clock::{MS, SEC};
use crate::cluster::Cluster;
use crate::plan::Meta;
use floe_core::placement::MemberState;
use floe_raft::Nanos;
use floe_shard::{ReplicaRole, ShardId};

const PATIENCE_NS: Nanos = 60 * SEC;
const LOOK_EVERY_NS: Nanos = 100 * MS;
/// How many consecutive checks must find the cluster settled. One is not enough, because reports take time to
/// arrive.
const CALM_LOOKS: u32 = 8;

impl Cluster {
    /// Adds nodes until there are enough, and waits until the cluster has settled.
    ///
    /// # Errors
    /// Returns a violation that describes what is still unfinished after a minute.
    pub fn demand_rest(&mut self) -> Result<(), Violation> {
        if self.plan.meta != Meta::Elastic {
            self.demand_returns()?;
            return self.demand_end_of_splits();
        }
        for node in self.damaged.clone() {
            self.condemn(node, "its directory is lost".into());
        }
        self.demand_end_of_splits()?;
        let end = self.now() + PATIENCE_NS;
        let mut calm = 0;
        while calm < CALM_LOOKS {
            // No node is declared dead while more than a third of them are silent. After a while, the operator
            // therefore adds enough nodes to outweigh the lost ones.
            let lost = self
                .nodes
                .iter()
                .filter(|node| node.is_condemned && self.now() > end - PATIENCE_NS / 2)
                .count();
            if self.elastic.registry.is_some() && self.active_nodes().len() < self.plan.voters.max(2 * lost) {
                self.join();
            }
            if self.now() > end - PATIENCE_NS / 2 {
                self.restore_lost_majorities();
            }
            self.run_for(LOOK_EVERY_NS)?;
            calm = match self.unrest() {
                None => calm + 1,
                Some(what) if self.now() >= end => {
                    return Err(Violation::new("liveness", format!("{what}\n{:?}", self.elastic.registry)));
                }
                Some(_) => 0,
            };
        }
        self.wait_until_started()
    }

    /// Describes something that has not settled yet, if there is anything.
    fn unrest(&self) -> Option<String> {
        let active = self.active_nodes();
        let misplaced = self.shard_ids().find(|&shard| {
            let wanted = if shard == ShardId::META && active.len() >= 5 { 5 } else { self.plan.voters };
            let places =
                self.newest_descriptor(shard).map(|descriptor| &*descriptor.replicas).unwrap_or_default();
            let found = self.multis().filter(|(_, multi)| multi.raft(shard).is_some()).count();
            (places.len(), found) != (wanted, wanted)
                || places
                    .iter()
                    .any(|place| place.role != ReplicaRole::Voter || !active.contains(&place.node.0))
        });
        let mut records = self.elastic.registry.iter().flat_map(|registry| &registry.nodes);
        let unsettled = self.nodes.iter().filter(|node| !node.is_condemned).find_map(|node| {
            let status = node
                .cluster_state()
                .and_then(|cluster_state| cluster_state.status(node.clock.local(self.now())));
            status
                .as_ref()
                .is_none_or(|status| !status.is_settled)
                .then(|| format!("{} hears {status:?}", node.id))
        });
        match misplaced {
            Some(shard) => {
                Some(format!("{shard} isn't where it should be:\n{}\n{unsettled:?}", self.describe(shard)))
            }
            None if self.elastic.is_joining => Some("a node can't join".into()),
            None if records.any(|record| record.standing == MemberState::Draining) => {
                Some("a drain doesn't end".into())
            }
            None => unsettled.or_else(|| self.wrong_address()),
        }
    }
}
