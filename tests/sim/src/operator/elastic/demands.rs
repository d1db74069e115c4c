//! Checks that a changing cluster settles after healing. All moves and drains must finish, and the replicas of lost
//! nodes must be replaced. Each shard must have its voters and no other replica, and the registry must have every
//! node's address.

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::plan::MetaShardMode;
use crate::world::clock::{MS, SEC};
use floe_core::placement::MemberState;
use floe_raft::Nanos;
use floe_shard::{ReplicaRole, ShardId};

const TIMEOUT_NS: Nanos = 60 * SEC;
const POLL_INTERVAL_NS: Nanos = 100 * MS;
/// How many consecutive checks must find the cluster settled. One is not enough, because reports take time to
/// arrive.
const SETTLED_CHECKS_MIN: u32 = 8;

impl Cluster {
    /// Adds nodes until there are enough, and waits until the cluster has settled.
    ///
    /// # Errors
    /// Returns a violation that describes what is still unfinished after a minute.
    pub fn require_settled(&mut self) -> Result<(), Violation> {
        if self.plan.meta != MetaShardMode::Elastic {
            self.require_readmissions()?;
            return self.require_splits_finished();
        }
        for node in self.damaged.clone() {
            self.retire_node(node, "its directory is lost".into());
        }
        self.require_splits_finished()?;
        let end = self.now() + TIMEOUT_NS;
        let mut settled_checks = 0;
        while settled_checks < SETTLED_CHECKS_MIN {
            // No node is declared dead while more than a third of them are silent. After a while, the operator
            // therefore adds enough nodes to outweigh the lost ones.
            let is_overdue = self.now() > end - TIMEOUT_NS / 2;
            let lost =
                if is_overdue { self.nodes.iter().filter(|node| node.is_condemned).count() } else { 0 };
            if self.elastic.registry.is_some() && self.active_nodes().len() < self.plan.voters.max(2 * lost) {
                self.join();
            }
            if is_overdue {
                self.restore_lost_majorities();
            }
            self.run_for(POLL_INTERVAL_NS)?;
            settled_checks = match self.find_unsettled() {
                None => settled_checks + 1,
                Some(problem) if self.now() >= end => {
                    return Err(Violation::new(
                        "liveness",
                        format!("{problem}\n{:?}", self.elastic.registry),
                    ));
                }
                Some(_) => 0,
            };
        }
        self.wait_until_started()
    }

    /// Describes something that has not settled yet, if there is anything.
    fn find_unsettled(&self) -> Option<String> {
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
                .then(|| format!("{} reports {status:?}", node.id))
        });
        match misplaced {
            Some(shard) => {
                Some(format!("{shard} has the wrong replicas:\n{}\n{unsettled:?}", self.describe(shard)))
            }
            None if self.elastic.is_joining => Some("a join has not finished".into()),
            None if records.any(|record| record.state == MemberState::Draining) => {
                Some("a drain has not finished".into())
            }
            None => unsettled.or_else(|| self.find_wrong_address()),
        }
    }
}
