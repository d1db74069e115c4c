//! Checks replica moves, and that there is only one meta shard.
//!
//! - A new learner becomes a voter only after it has received a state.
//! - Every learner was ordered by a move, and no move ends and leaves its learner behind.
//! - All replicas of a shard, including the meta shard, agree on the descriptor of each membership epoch.
//! - A destroyed replica never returns.
//!
//! The checker assumes that members change in only one other way: the operator adds learners manually, which are
//! called *guests*, and removes them again.

use crate::checker::Violation;
use floe_raft::{Raft, ReplicaId};
use floe_shard::{Descriptor, Move, NodeId, ReplicaPlace, ReplicaRole, ShardId, Split};
use std::collections::{BTreeMap, BTreeSet};

/// The replicas of one core.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CoreReplicas {
    /// The incarnation of its node.
    pub incarnation: u64,
    /// The number of splits so far. The checkers ignore a child until they know that its split is committed.
    pub splits: u64,
    /// Each replica, with its shard.
    pub replicas: Vec<(ShardId, ReplicaId)>,
}

/// The checker.
#[derive(Debug, Default)]
pub struct MoveChecker {
    /// Replicas that were seen with a state.
    with_state: BTreeSet<(ShardId, ReplicaId)>,
    /// Replicas that joined as learners.
    newcomers: BTreeSet<(ShardId, ReplicaId)>,
    /// The nodes on which the operator has asked for a guest of a shard.
    invited: BTreeSet<(ShardId, NodeId)>,
    /// The learners that these requests have created.
    guests: BTreeSet<(ShardId, ReplicaId)>,
    /// The shard to which a move has most recently added a learner.
    last_added: Option<ShardId>,
    /// The orders that some node has heard of, by shard and epoch.
    orders: BTreeMap<(ShardId, u64), Move>,
    /// The replica that each process of a node was last seen with.
    live_replicas: BTreeMap<(NodeId, u64, ShardId), ReplicaId>,
    /// For each core of a node, the arguments of the last call to [`MoveChecker::has_changed`].
    last_seen: BTreeMap<(NodeId, u16), CoreReplicas>,
    /// Replicas that a process has destroyed.
    destroyed: BTreeSet<(ShardId, ReplicaId)>,
    /// Each descriptor that was applied, by shard and membership epoch.
    descriptors: BTreeMap<(ShardId, u64), Descriptor>,
}

impl MoveChecker {
    /// Records a move order.
    pub fn record_order(&mut self, order: Move) {
        // A removal may be withdrawn, and a node may hear of it only after the order that replaced it.
        let known = self.orders.entry((order.shard, order.epoch)).or_insert(order);
        if order.to.is_some() {
            *known = order;
        }
    }

    /// Returns the number of orders so far.
    pub fn count(&self) -> u64 {
        self.orders.len() as u64
    }

    /// Records that the operator has asked for a guest.
    pub fn invite(&mut self, shard: ShardId, node: NodeId) {
        self.invited.insert((shard, node));
    }

    /// Records a split. The child inherits its parent's guests.
    pub fn on_split(&mut self, split: &Split) {
        let guests = self.guests().filter(|(shard, _)| *shard == split.shard);
        let inherited = Vec::from_iter(guests.map(|(_, place)| (split.child, place.replica)));
        self.newcomers.extend(&inherited);
        self.guests.extend(inherited);
    }

    /// Forgets a shard that was merged into its neighbor.
    pub fn on_absorbed(&mut self, shard: ShardId) {
        self.descriptors.retain(|(owner, _), _| *owner != shard);
    }

    /// The shard to which a move has added a learner since the last call.
    pub fn take_added(&mut self) -> Option<ShardId> {
        self.last_added.take()
    }

    /// The replicas in each shard's newest descriptor.
    fn newest_replicas(&self) -> impl Iterator<Item = (ShardId, ReplicaPlace)> {
        let newest: BTreeMap<_, _> =
            self.descriptors.values().map(|descriptor| (descriptor.shard, descriptor)).collect();
        newest
            .into_values()
            .flat_map(|descriptor| descriptor.replicas.iter().map(|place| (descriptor.shard, *place)))
    }

    fn is_guest(&self, &(shard, place): &(ShardId, ReplicaPlace)) -> bool {
        place.role == ReplicaRole::Learner && self.guests.contains(&(shard, place.replica))
    }

    /// Returns the current guests.
    pub fn guests(&self) -> impl Iterator<Item = (ShardId, ReplicaPlace)> {
        self.newest_replicas().filter(|place| self.is_guest(place))
    }

    /// Returns a shard whose newest descriptor has a replica on the node, not counting guests.
    pub fn shard_on(&self, node: NodeId) -> Option<ShardId> {
        self.newest_replicas()
            .find(|replica| replica.1.node == node && !self.is_guest(replica))
            .map(|(shard, _)| shard)
    }

    /// Checks the orders of a registry that is newer than all earlier ones.
    ///
    /// # Errors
    /// Returns a violation if a move has ended and left its learner behind, because nothing would ever promote or
    /// remove it.
    pub fn on_orders(&self, orders: &[Move]) -> Result<(), Violation> {
        let is_abandoned = |replica @ &(shard, place): &(ShardId, ReplicaPlace)| {
            place.role == ReplicaRole::Learner
                && !self.is_guest(replica)
                && !orders.iter().any(|order| (order.shard, order.to) == (shard, Some(place.node)))
        };
        self.newest_replicas().find(is_abandoned).map_or(Ok(()), |(shard, place)| {
            Err(Violation::new(
                "no learner left",
                format!("no move will promote or remove {place:?} of {shard}"),
            ))
        })
    }

    /// Whether a core's replicas have changed since the last call. If not, [`MoveChecker::observe_replica`] would learn
    /// nothing.
    pub fn has_changed(&mut self, core: (NodeId, u16), seen: CoreReplicas) -> bool {
        let last = self.last_seen.entry(core).or_default();
        let has_changed = *last != seen;
        *last = seen;
        has_changed
    }

    /// Records which replica of a shard a node has in this incarnation.
    ///
    /// # Errors
    /// Returns a violation if a destroyed replica has come back, because it could then vote again.
    pub fn observe_replica(
        &mut self,
        at: (NodeId, u64, ShardId),
        replica: Option<ReplicaId>,
    ) -> Result<(), Violation> {
        let (node, _, shard) = at;
        match replica {
            None => {
                if let Some(replica) = self.live_replicas.remove(&at) {
                    self.destroyed.insert((shard, replica));
                }
            }
            Some(replica) if self.destroyed.contains(&(shard, replica)) => {
                return Err(Violation::new(
                    "destroyed replica returns",
                    format!("{replica} of {shard} is back on {node}"),
                ));
            }
            Some(replica) => drop(self.live_replicas.insert(at, replica)),
        }
        Ok(())
    }

    /// Checks a replica that has applied its log up to `applied`.
    ///
    /// # Errors
    /// Returns a violation of one of the properties in the module's header.
    pub fn observe(&mut self, descriptor: &Descriptor, raft: &Raft, applied: u64) -> Result<(), Violation> {
        let shard = descriptor.shard;
        let epoch = descriptor.epoch.membership;
        if applied > 0 {
            self.with_state.insert((shard, raft.id()));
        }
        let lacks_state = |id: &&ReplicaId| {
            self.newcomers.contains(&(shard, **id)) && !self.with_state.contains(&(shard, **id))
        };
        if raft.is_leader()
            && let Some(voter) = raft.membership().voters.iter().find(lacks_state)
        {
            return Err(Violation::new(
                "voter without state",
                format!("{voter} of {shard} is a voter, but has no state"),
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
            None => self.on_new_descriptor(descriptor),
        }
    }

    fn on_new_descriptor(&mut self, descriptor: &Descriptor) -> Result<(), Violation> {
        let shard = descriptor.shard;
        let epoch = descriptor.epoch.membership;
        self.descriptors.insert((shard, epoch), descriptor.clone());
        let ordered = self.orders.get(&(shard, epoch - 1)).and_then(|order| order.to);
        for place in descriptor.replicas.iter().filter(|place| place.role == ReplicaRole::Learner) {
            if !self.newcomers.insert((shard, place.replica)) {
                continue;
            }
            if ordered == Some(place.node) {
                self.last_added = Some(shard);
            } else if self.invited.contains(&(shard, place.node)) {
                self.guests.insert((shard, place.replica));
            } else {
                let detail = format!("no move was made for the epoch before {descriptor:?}");
                return Err(Violation::new("move by order", detail));
            }
        }
        Ok(())
    }
}
