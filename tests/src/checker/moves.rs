//! Moves keep their promises, in a cluster whose members change in no other way. And there is one meta shard.

use crate::checker::Violation;
use floe_raft::{Raft, ReplicaId};
use floe_shard::{Descriptor, Move, NodeId, ReplicaRole, ShardId};
use std::collections::{BTreeMap, BTreeSet};

/// The checker.
#[derive(Debug, Default)]
pub struct Moves {
    /// Replicas that were seen with a state.
    fed: BTreeSet<(ShardId, ReplicaId)>,
    /// Replicas that came as learners.
    newcomers: BTreeSet<(ShardId, ReplicaId)>,
    /// The orders that some node has heard of, by shard and epoch.
    orders: BTreeMap<(ShardId, u64), Move>,
    /// The replica that each process of a node was last seen with.
    living: BTreeMap<(NodeId, u64, ShardId), ReplicaId>,
    /// Replicas that a process has destroyed.
    destroyed: BTreeSet<(ShardId, ReplicaId)>,
    /// Each descriptor that was applied, by shard and membership epoch.
    descriptors: BTreeMap<(ShardId, u64), Descriptor>,
}

impl Moves {
    /// Notes an order.
    pub fn note(&mut self, order: Move) {
        // A removal may be withdrawn, and some node may hear of it after the order that took its place.
        let known = self.orders.entry((order.shard, order.epoch)).or_insert(order);
        if order.to.is_some() {
            *known = order;
        }
    }

    /// How many orders there were.
    pub fn count(&self) -> u64 {
        self.orders.len() as u64
    }

    /// A shard whose newest descriptor has a replica on the node.
    pub fn shard_on(&self, node: NodeId) -> Option<ShardId> {
        let newest: BTreeMap<_, _> = self.descriptors.values().map(|it| (it.shard, it)).collect();
        newest.into_values().find(|it| it.replica_on(node).is_some()).map(|it| it.shard)
    }

    /// Notes which replica of a shard a node has in this incarnation.
    ///
    /// # Errors
    /// A replica is back that was destroyed, with its votes.
    pub fn on_seen(
        &mut self,
        at: (NodeId, u64, ShardId),
        replica: Option<ReplicaId>,
    ) -> Result<(), Violation> {
        let (node, _, shard) = at;
        match replica {
            None => self.destroyed.extend(self.living.remove(&at).map(|replica| (shard, replica))),
            Some(replica) if self.destroyed.contains(&(shard, replica)) => {
                return Err(Violation::new(
                    "destroyed for good",
                    format!("{replica} of {shard} is back on {node}"),
                ));
            }
            Some(replica) => drop(self.living.insert(at, replica)),
        }
        Ok(())
    }

    /// Looks at a replica that has applied its log up to `applied`.
    ///
    /// # Errors
    /// The promise that was broken.
    pub fn observe(&mut self, descriptor: &Descriptor, raft: &Raft, applied: u64) -> Result<(), Violation> {
        let (shard, epoch) = (descriptor.shard, descriptor.epoch.membership);
        if applied > 0 {
            self.fed.insert((shard, raft.id()));
        }
        let is_unfed =
            |id: &&ReplicaId| self.newcomers.contains(&(shard, **id)) && !self.fed.contains(&(shard, **id));
        if let Some(voter) = raft.membership().voters.iter().filter(|_| raft.is_leader()).find(is_unfed) {
            return Err(Violation::new(
                "fed before voting",
                format!("{voter} of {shard} votes and holds nothing"),
            ));
        }
        match self.descriptors.get(&(shard, epoch)) {
            Some(known)
                if (&known.replicas, known.next_replica_id, known.feature_level)
                    == (&descriptor.replicas, descriptor.next_replica_id, descriptor.feature_level) =>
            {
                Ok(())
            }
            Some(known) => {
                Err(Violation::new("one descriptor per epoch", format!("{known:?} and {descriptor:?}")))
            }
            None => self.on_new(descriptor),
        }
    }

    fn on_new(&mut self, descriptor: &Descriptor) -> Result<(), Violation> {
        let (shard, epoch) = (descriptor.shard, descriptor.epoch.membership);
        self.descriptors.insert((shard, epoch), descriptor.clone());
        let ordered = self.orders.get(&(shard, epoch - 1)).and_then(|order| order.to);
        for place in descriptor.replicas.iter().filter(|place| place.role == ReplicaRole::Learner) {
            if self.newcomers.insert((shard, place.replica)) && ordered != Some(place.node) {
                let detail = format!("no move was made for the epoch before {descriptor:?}");
                return Err(Violation::new("move by order", detail));
            }
        }
        Ok(())
    }
}
