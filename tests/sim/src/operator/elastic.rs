//! A changing cluster: nodes join, are drained or are lost, replicas move, and the meta shard's leader is
//! partitioned away.
//!
//! The operator sends its requests to the production placement driver, while other faults strike in between.
//! Occasionally it also changes a shard's members manually in the middle of a move, by adding a learner (a *guest*)
//! and removing it again.
//!
//! Two limits apply. A node is lost only while every shard has three voters and no replica on a previously lost
//! node, so that healing can bring every shard back. Nodes join one at a time, because their ids determine their
//! indexes in the simulator.

mod demands;

use crate::checker::Violation;
use crate::checker::moves::MoveChecker;
use crate::cluster::{Cluster, Event, index};
use crate::plan::{FaultKind, MetaShardMode};
use crate::workload::client::{Call, ClientId};
use crate::world::addresses::initial_address;
use crate::world::clock::{MS, SEC};
use crate::world::disk::{Crash, Disk};
use crate::world::hellos::directory_id_of;
use crate::world::node::Node;
use floe_core::op::Op;
use floe_core::placement::{Change, MemberState, MetaReply, MetaRequest, NodeInfo, Registry};
use floe_core::protocol::control::MetaResult;
use floe_raft::Nanos;
use floe_shard::{MemberChange, NodeId, ReplicaRole, Seat, ShardId};
use std::sync::Arc;

/// The client id of join requests. All other requests to the placement driver use `OPERATOR`.
pub(crate) const JOINER: ClientId = ClientId::MAX - 1;
pub(crate) const OPERATOR: ClientId = ClientId::MAX;
/// Time between two reports of a node.
pub(crate) const REPORT_EVERY_NS: Nanos = 300 * MS;
/// The maximum number of live nodes.
const NODES_MAX: usize = 6;
/// The chance that the operator cancels an order when it sees a new registry that has some.
const CANCEL_PERCENT: u64 = 20;

/// The simulator's state for a changing cluster.
#[derive(Debug, Default)]
pub(crate) struct Elastic {
    pub(crate) moves: MoveChecker,
    /// The newest registry that some node has had.
    pub(crate) registry: Option<Arc<Registry>>,
    is_joining: bool,
    /// Whether the periodic removal of guests has been started.
    has_invited: bool,
}

impl Cluster {
    /// Injects one of the faults of a changing cluster.
    pub(crate) fn inject_elastic_fault(&mut self, kind: FaultKind, node: usize, duration_ns: Nanos) {
        let id = self.nodes[node].id.0;
        let active = self.active_nodes();
        match kind {
            FaultKind::Join if self.nodes.iter().filter(|node| !node.is_condemned).count() < NODES_MAX => {
                self.join()
            }
            FaultKind::Drain if active.len() > 2 && self.random.percent(80) => {
                self.request_change(Change::Drain(id))
            }
            FaultKind::Drain => self.request_change(Change::Admit(id)),
            FaultKind::Move if !active.is_empty() => {
                let shard = *self.random.pick(&Vec::from_iter(self.shard_ids()));
                let Some(descriptor) = self.newest_descriptor(shard).cloned() else { return };
                let from = self.random.pick(&descriptor.replicas).node.0;
                let to = *self.random.pick(&active);
                self.request_change(Change::Move {
                    shard: shard.0,
                    epoch: descriptor.epoch.membership,
                    from,
                    to,
                });
            }
            FaultKind::LongOutage => self.crash_node(node, Crash::Power, 2 * SEC + duration_ns),
            FaultKind::PermanentLoss if self.may_lose_a_node() && !self.nodes[node].is_condemned => {
                self.lose_node(node, duration_ns)
            }
            FaultKind::IsolatePlacementDriver => {
                let placement_driver = self.leader(ShardId::META).unwrap_or(node);
                let can_receive = self.random.percent(30);
                self.restrict_traffic(placement_driver, can_receive, false, 2 * duration_ns);
            }
            _ => return,
        }
        self.count_fault(kind, node);
    }

    /// Sometimes adds a guest to a shard to which a move has just added a learner.
    fn maybe_add_guest(&mut self, shard: ShardId) {
        let (Some(leader), Some(descriptor)) = (self.leader(shard), self.newest_descriptor(shard)) else {
            return;
        };
        let ids = self.nodes.iter().map(|node| node.id);
        let spare = Vec::from_iter(ids.filter(|&node| descriptor.replica_on(node).is_none()));
        if self.faults_enabled && shard != ShardId::META && !spare.is_empty() && self.random.percent(25) {
            let node = *self.random.pick(&spare);
            self.elastic.moves.invite(shard, node);
            self.request_membership_change(
                leader,
                shard,
                vec![MemberChange { node, to: Seat::Learner }],
                false,
            );
            self.rare_events.meddlings += 1;
            if !std::mem::replace(&mut self.elastic.has_invited, true) {
                self.queue.after(0, Event::RemoveGuests);
            }
        }
    }

    /// Asks for all guests to be removed, and schedules the next attempt. Some guests go before the move's next
    /// step, and some long after it.
    pub(crate) fn remove_guests(&mut self) {
        for (shard, place) in Vec::from_iter(self.elastic.moves.guests()) {
            // The checker doesn't follow a recovery, which may give a former guest's node another replica.
            let is_there = !self.disaster.is_recovery_started
                || self
                    .newest_descriptor(shard)
                    .is_some_and(|descriptor| descriptor.replicas.contains(&place));
            if is_there && let Some(leader) = self.leader(shard) {
                self.request_membership_change(
                    leader,
                    shard,
                    vec![MemberChange { node: place.node, to: Seat::Vacant }],
                    false,
                );
            }
        }
        let after = *self.random.pick(&[10 * MS, 10 * MS, 10 * MS, 10 * MS, 10 * MS, 200 * MS]);
        self.queue.after(after, Event::RemoveGuests);
    }

    /// Loses a node permanently. It either stays down, or returns with an empty directory or an older copy and is
    /// rejected.
    fn lose_node(&mut self, node: usize, duration_ns: Nanos) {
        match self.random.below(3) {
            0 => self.copy_directory(node, duration_ns),
            1 if node < self.plan.cores.len()
                && self.plan.cores.len() > 1
                && self.is_start_known_to_all_registries(node) =>
            {
                self.damaged.insert(node);
                self.wipe(node, duration_ns);
            }
            _ => self.retire_node(node, "its machine is lost".into()),
        }
    }

    /// Whether every node's saved copy of the registry records this node's latest start.
    pub(crate) fn is_start_known_to_all_registries(&self, node: usize) -> bool {
        let id = self.nodes[node].id;
        let epoch = self.nodes[node].boot_epoch.values().max().copied();
        let knows = |other: &Node| {
            other
                .papers
                .registry
                .as_ref()
                .and_then(|copy| copy.node(id.0))
                .map(|record| record.node_info.boot_epoch)
                == epoch
        };
        !self.elastic.is_joining && self.nodes.iter().filter(|other| !other.is_condemned).all(knows)
    }

    fn is_lost_node(&self, node: NodeId) -> bool {
        self.nodes.get(index(node)).is_none_or(|node| node.is_condemned)
            || self.damaged.contains(&index(node))
    }

    /// Whether every shard has three voters or more, and no replica on a node that is lost.
    pub(crate) fn may_lose_a_node(&self) -> bool {
        let tolerates_a_loss = |shard: ShardId| {
            self.newest_descriptor(shard).is_some_and(|descriptor| {
                let has_replica =
                    |node| self.multis().any(|(host, multi)| host.id == node && multi.raft(shard).is_some());
                self.safety.members(shard).is_none_or(|members| *members == descriptor.membership())
                    && descriptor.replicas.iter().filter(|place| place.role == ReplicaRole::Voter).count()
                        >= 3
                    && descriptor
                        .replicas
                        .iter()
                        .all(|place| !self.is_lost_node(place.node) && has_replica(place.node))
            })
        };
        self.shard_ids().all(tolerates_a_loss)
    }

    /// The nodes that may get replicas.
    fn active_nodes(&self) -> Vec<u64> {
        let records = self.elastic.registry.iter().flat_map(|registry| &registry.nodes);
        let active =
            records.filter(|record| record.state == MemberState::Active).map(|record| record.node_info.node);
        active.filter(|&node| !self.is_lost_node(NodeId(node))).collect()
    }

    /// Sends a change to the placement driver once, and ignores the outcome.
    pub fn request_change(&mut self, change: Change) {
        self.send_to_placement_driver(OPERATOR, MetaRequest::Change(change));
    }

    pub(crate) fn send_to_placement_driver(&mut self, client: ClientId, meta_request: MetaRequest) {
        let nodes: Vec<_> = (0..self.nodes.len()).filter(|&node| !self.nodes[node].is_condemned).collect();
        let now = self.now();
        let node = *self.random.pick(&nodes);
        self.trace.note(now, &[27, node as u64], || format!("ask node {} for {meta_request:?}", node + 1));
        self.send_to_core(client, node, Call { request: Op::Meta(meta_request.into()), timeout_ns: SEC });
    }

    /// Makes one more node join, unless a join is already in progress.
    pub fn join(&mut self) {
        if !std::mem::replace(&mut self.elastic.is_joining, true) {
            self.request_join();
        }
    }

    pub(crate) fn request_join(&mut self) {
        let id = NodeId(self.nodes.len() as u64 + 1);
        let node_info =
            NodeInfo { store: directory_id_of(id, 0), address: initial_address(id), ..NodeInfo::default() };
        self.send_to_placement_driver(
            JOINER,
            MetaRequest::Change(Change::Join(node_info, self.plan.machine_kind())),
        );
    }

    /// Handles the response to a meta request, or `None` if there is none. A joining node may crash before it has
    /// saved its id, and then asks again.
    pub(crate) fn on_reply(&mut self, client: ClientId, reply: Option<MetaResult>) {
        match reply {
            _ if client == OPERATOR => {}
            // Abandon the join, because the node ids that are assigned after a recovery cannot be used as indexes.
            _ if self.disaster.is_recovery_started => {}
            Some(Ok(MetaReply::Changed(registry))) if self.random.percent(70) => {
                let id = NodeId(self.nodes.len() as u64 + 1);
                let cores = self.random.between(1, 2) as u16;
                let mut node = Node::new(
                    id,
                    cores,
                    Disk::new(self.random.fork(), self.plan.disk.clone()),
                    self.random.fork(),
                );
                node.papers.registry = Some(Arc::new(registry));
                if let Some(address) = self.maybe_take_dead_address() {
                    node.address = address;
                }
                self.nodes.push(node);
                self.start_node(index(id));
                self.elastic.is_joining = false;
                self.rare_events.joins += 1;
            }
            _ => {
                let after = self.random.between(MS, 400 * MS);
                self.queue.after(after, Event::RequestJoin);
            }
        }
    }

    /// Runs after each step. Saves the node's copy of the registry with a small delay, as a real node's background
    /// thread does, and checks each new registry. A drained node is shut down immediately.
    pub(crate) fn observe_registry(&mut self, node: usize) -> Result<(), Violation> {
        if let Some(shard) = self.elastic.moves.take_added() {
            self.maybe_add_guest(shard);
        }
        let Some(registry) =
            self.nodes[node].cluster_state().and_then(|cluster_state| cluster_state.registry())
        else {
            return Ok(());
        };
        if self.steps.is_multiple_of(8) && !self.nodes[node].save_cluster_notes() {
            self.nodes[node].papers.registry = Some(registry.clone());
        }
        for order in registry.moves() {
            self.elastic.moves.record_order(order);
        }
        if self.elastic.registry.as_ref().is_some_and(|known| known.version >= registry.version) {
            return Ok(());
        }
        self.rare_events.moves = self.elastic.moves.count();
        self.elastic.moves.on_orders(&Vec::from_iter(registry.moves()))?;
        for record in &registry.nodes {
            let id = NodeId(record.node_info.node);
            if record.node_info.store > 0 && registry.owner_of(record.node_info.store) != Some(record) {
                return Err(Violation::new("one number per store", format!("{:?}", registry.nodes)));
            }
            if record.state == MemberState::Gone
                && self.plan.meta == MetaShardMode::Elastic
                && !self.is_lost_node(id)
            {
                self.retire_drained_node(id)?;
            }
        }
        self.maybe_cancel(&registry);
        self.elastic.registry = Some(registry);
        Ok(())
    }

    /// Sometimes cancels one of the orders in a new registry.
    fn maybe_cancel(&mut self, registry: &Registry) {
        let splits = registry.splits().map(|order| order.shard);
        let shards = Vec::from_iter(splits.chain(registry.moves().map(|order| order.shard)));
        if self.faults_enabled && !shards.is_empty() && self.random.percent(CANCEL_PERCENT) {
            let change = Change::Cancel(self.random.pick(&shards).0);
            self.send_to_placement_driver(OPERATOR, MetaRequest::ChangeAt(Some(registry.version), change));
        }
    }

    fn retire_drained_node(&mut self, node: NodeId) -> Result<(), Violation> {
        if let Some(shard) = self.elastic.moves.shard_on(node) {
            return Err(Violation::new(
                "drained",
                format!("{node} counts as gone, but {shard} has a replica there"),
            ));
        }
        self.rare_events.drains += 1;
        self.retire_node(index(node), "it is drained".into());
        Ok(())
    }
}
