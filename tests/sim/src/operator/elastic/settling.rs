//! Checks that a changing cluster settles after healing. All moves and drains must finish, and the replicas of lost
//! nodes must be replaced. Each shard must have its voters and no other replica, and the registry must have every
//! node's address.

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::fault::corrupt_replicas::restore_lost_majorities;
use crate::operator::elastic::{Elastic, active_nodes};
use crate::plan::MetaShardMode;
use crate::world::World;
use crate::world::clock::{MS, SEC};
use floe_core::placement::MemberState;
use floe_raft::Nanos;
use floe_shard::{ReplicaRole, ShardId};

const TIMEOUT_NS: Nanos = 60 * SEC;
const POLL_INTERVAL_NS: Nanos = 100 * MS;
/// How many consecutive checks must find the cluster settled. One is not enough, because reports take time to
/// arrive.
const SETTLED_CHECKS_MIN: u32 = 8;

impl Elastic {
    /// Describes something that has not settled yet, if there is anything.
    fn find_unsettled(&self, world: &World) -> Option<String> {
        let active = active_nodes(world);
        let misplaced = world.shard_ids().find(|&shard| {
            let wanted = if shard == ShardId::META && active.len() >= 5 { 5 } else { world.plan.voters };
            let places = world.newest_descriptor(shard).map_or_default(|descriptor| &*descriptor.replicas);
            let found =
                world.multi_rafts().filter(|(_, multi)| multi.replicas().raft(shard).is_some()).count();
            (places.len(), found) != (wanted, wanted)
                || places
                    .iter()
                    .any(|place| place.role != ReplicaRole::Voter || !active.contains(&place.node.0))
        });
        let mut records = world.registry.iter().flat_map(|registry| &registry.nodes);
        let unsettled = world.nodes.iter().filter(|node| !node.is_retired).find_map(|node| {
            let status = node
                .cluster_state()
                .and_then(|cluster_state| cluster_state.status(node.clock.local(world.now())));
            status
                .as_ref()
                .is_none_or(|status| !status.is_settled)
                .then(|| format!("{} reports {status:?}", node.id))
        });
        match misplaced {
            Some(shard) => {
                Some(format!("{shard} has the wrong replicas:\n{}\n{unsettled:?}", world.describe(shard)))
            }
            None if self.is_joining => Some("a join has not finished".into()),
            None if records.any(|record| record.state == MemberState::Draining) => {
                Some("a drain has not finished".into())
            }
            None => unsettled.or_else(|| world.find_wrong_address()),
        }
    }
}

impl Cluster {
    /// Adds nodes until there are enough, and waits until the cluster has settled.
    ///
    /// # Errors
    /// Returns a violation that describes what is still unfinished after a minute.
    pub fn require_settled(&mut self) -> Result<(), Violation> {
        if self.world.plan.meta != MetaShardMode::Elastic {
            self.require_readmissions()?;
            return self.require_splits_finished();
        }
        for node in self.world.nodes_with_data_loss.clone() {
            self.world.retire_node(node, "its directory is lost".into());
        }
        self.require_splits_finished()?;
        let end = self.now() + TIMEOUT_NS;
        let mut settled_checks = 0;
        while settled_checks < SETTLED_CHECKS_MIN {
            // No node is declared dead while more than a third of them are silent. After a while, the operator
            // therefore adds enough nodes to outweigh the lost ones.
            let is_overdue = self.now() > end - TIMEOUT_NS / 2;
            let lost =
                if is_overdue { self.world.nodes.iter().filter(|node| node.is_retired).count() } else { 0 };
            if self.world.registry.is_some()
                && active_nodes(&self.world).len() < self.world.plan.voters.max(2 * lost)
            {
                self.join();
            }
            if is_overdue {
                restore_lost_majorities(&mut self.world, &mut self.checkers);
            }
            self.run_for(POLL_INTERVAL_NS)?;
            settled_checks = match self.elastic.find_unsettled(&self.world) {
                None => settled_checks + 1,
                Some(problem) if self.now() >= end => {
                    return Err(Violation::new("liveness", format!("{problem}\n{:?}", self.world.registry)));
                }
                Some(_) => 0,
            };
        }
        self.wait_until_started()
    }
}
