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

mod settling;

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::fault::older_copy::copy_directory;
use crate::fault::wipe::Wipes;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::plan::{FaultKind, MetaShardMode};
use crate::workload::Workload;
use crate::workload::client::ClientId;
use crate::world::addresses::initial_address;
use crate::world::clock::{MS, SEC};
use crate::world::disk::{Crash, Disk};
use crate::world::event::Event;
use crate::world::hellos::directory_id_of;
use crate::world::node::Node;
use crate::world::{World, index};
use floe_core::placement::{Change, MemberState, MetaRequest, MetaResponse, NodeInfo, Registry};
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
    is_joining: bool,
    /// Whether the periodic removal of guests has been started.
    has_invited: bool,
}

impl Elastic {
    /// Injects one of the faults of a changing cluster.
    pub(crate) fn inject_elastic_fault(
        &mut self,
        world: &mut World,
        checkers: &mut ReplicaCheckers,
        wipes: &mut Wipes,
        kind: FaultKind,
        node: usize,
        duration_ns: Nanos,
    ) {
        let id = world.nodes[node].id.0;
        let active = active_nodes(world);
        match kind {
            FaultKind::Join if world.nodes.iter().filter(|node| !node.is_retired).count() < NODES_MAX => {
                self.join(world)
            }
            FaultKind::Drain if active.len() > 2 && world.random.percent(80) => {
                world.request_change(Change::Drain(id))
            }
            FaultKind::Drain => world.request_change(Change::Admit(id)),
            FaultKind::Move if !active.is_empty() => {
                let shard = *world.random.pick(&Vec::from_iter(world.shard_ids()));
                let Some(descriptor) = world.newest_descriptor(shard).cloned() else { return };
                let from = world.random.pick(&descriptor.replicas).node.0;
                let to = *world.random.pick(&active);
                world.request_change(Change::Move {
                    shard: shard.0,
                    epoch: descriptor.epoch.membership,
                    from,
                    to,
                });
            }
            FaultKind::LongOutage => world.crash_node(checkers, node, Crash::Power, 2 * SEC + duration_ns),
            FaultKind::PermanentLoss if may_lose_a_node(world, checkers) && !world.nodes[node].is_retired => {
                self.lose_node(world, checkers, wipes, node, duration_ns)
            }
            FaultKind::IsolatePlacementDriver => {
                let placement_driver = world.leader(ShardId::META).unwrap_or(node);
                let can_receive = world.random.percent(30);
                world.restrict_traffic(placement_driver, can_receive, false, 2 * duration_ns);
            }
            _ => return,
        }
        world.count_fault(kind, node);
    }

    /// Sometimes adds a guest to a shard to which a move has just added a learner.
    fn maybe_add_guest(
        &mut self,
        world: &mut World,
        checkers: &mut ReplicaCheckers,
        workload: &mut Workload,
        shard: ShardId,
    ) {
        let (Some(leader), Some(descriptor)) = (world.leader(shard), world.newest_descriptor(shard)) else {
            return;
        };
        let ids = world.nodes.iter().map(|node| node.id);
        let spare = Vec::from_iter(ids.filter(|&node| descriptor.replica_on(node).is_none()));
        if world.faults_enabled && shard != ShardId::META && !spare.is_empty() && world.random.percent(25) {
            let node = *world.random.pick(&spare);
            checkers.moves.invite(shard, node);
            workload.request_membership_change(
                world,
                checkers,
                leader,
                shard,
                vec![MemberChange { node, to: Seat::Learner }],
                false,
            );
            world.rare_events.changes_during_moves += 1;
            if !std::mem::replace(&mut self.has_invited, true) {
                world.queue.after(0, Event::RemoveGuests);
            }
        }
    }

    /// Loses a node permanently. It either stays down, or returns with an empty directory or an older copy and is
    /// rejected.
    fn lose_node(
        &self,
        world: &mut World,
        checkers: &mut ReplicaCheckers,
        wipes: &mut Wipes,
        node: usize,
        duration_ns: Nanos,
    ) {
        match world.random.below(3) {
            0 => copy_directory(world, checkers, node, duration_ns),
            1 if node < world.plan.cores.len()
                && world.plan.cores.len() > 1
                && self.is_start_known_to_all_registries(world, node) =>
            {
                world.nodes_with_data_loss.insert(node);
                wipes.wipe(world, checkers, node, duration_ns);
            }
            _ => world.retire_node(node, "its machine is lost".into()),
        }
    }

    /// Whether every node's saved copy of the registry records this node's latest start.
    pub(crate) fn is_start_known_to_all_registries(&self, world: &World, node: usize) -> bool {
        let id = world.nodes[node].id;
        let epoch = world.nodes[node].boot_epoch.values().max().copied();
        let knows = |other: &Node| {
            other
                .identity
                .registry
                .as_ref()
                .and_then(|copy| copy.node(id.0))
                .map(|record| record.node_info.boot_epoch)
                == epoch
        };
        !self.is_joining && world.nodes.iter().filter(|other| !other.is_retired).all(knows)
    }

    /// Makes one more node join, unless a join is already in progress.
    pub(crate) fn join(&mut self, world: &mut World) {
        if !std::mem::replace(&mut self.is_joining, true) {
            request_join(world);
        }
    }

    /// Runs after each step. Saves the node's copy of the registry with a small delay, as a real node's background
    /// thread does, and checks each new registry. A drained node is shut down immediately.
    pub(crate) fn observe_registry(
        &mut self,
        world: &mut World,
        checkers: &mut ReplicaCheckers,
        workload: &mut Workload,
        node: usize,
    ) -> Result<(), Violation> {
        if let Some(shard) = checkers.moves.take_added() {
            self.maybe_add_guest(world, checkers, workload, shard);
        }
        let Some(registry) =
            world.nodes[node].cluster_state().and_then(|cluster_state| cluster_state.registry())
        else {
            return Ok(());
        };
        if world.steps.is_multiple_of(8) && !world.nodes[node].save_cluster_notes() {
            world.nodes[node].identity.registry = Some(registry.clone());
        }
        for order in registry.moves() {
            checkers.moves.record_order(order);
        }
        if world.registry.as_ref().is_some_and(|known| known.version >= registry.version) {
            return Ok(());
        }
        world.rare_events.moves = checkers.moves.count();
        checkers.moves.on_orders(&Vec::from_iter(registry.moves()))?;
        for record in &registry.nodes {
            let id = NodeId(record.node_info.node);
            if record.node_info.store > 0 && registry.owner_of(record.node_info.store) != Some(record) {
                return Err(Violation::new("one number per store", format!("{:?}", registry.nodes)));
            }
            if record.state == MemberState::Gone
                && world.plan.meta == MetaShardMode::Elastic
                && !world.is_lost_node(id)
            {
                retire_drained_node(world, checkers, id)?;
            }
        }
        maybe_cancel(world, &registry);
        world.registry = Some(registry);
        Ok(())
    }
}

impl Cluster {
    /// Handles the response to a meta request, or `None` if there is none. A joining node may crash before it has
    /// saved its id, and then asks again.
    pub(crate) fn on_response(&mut self, client: ClientId, response: Option<MetaResult>) {
        match response {
            _ if client == OPERATOR => {}
            // Abandon the join, because the node ids that are assigned after a recovery cannot be used as indexes.
            _ if self.world.disaster_phase.is_recovery_started => {}
            Some(Ok(MetaResponse::Changed(registry))) if self.world.random.percent(70) => {
                let id = NodeId(self.world.nodes.len() as u64 + 1);
                let cores = self.world.random.between(1, 2) as u16;
                let mut node = Node::new(
                    id,
                    cores,
                    Disk::new(self.world.random.fork(), self.world.plan.disk.clone()),
                    self.world.random.fork(),
                );
                node.identity.registry = Some(Arc::new(registry));
                if let Some(address) = self.world.maybe_take_dead_address() {
                    node.address = address;
                }
                self.world.nodes.push(node);
                self.start_node(index(id));
                self.elastic.is_joining = false;
                self.world.rare_events.joins += 1;
            }
            _ => {
                let after = self.world.random.between(MS, 400 * MS);
                self.world.queue.after(after, Event::RequestJoin);
            }
        }
    }
}

/// Asks for all guests to be removed, and schedules the next attempt. Some guests go before the move's next
/// step, and some long after it.
pub(crate) fn remove_guests(world: &mut World, checkers: &ReplicaCheckers, workload: &mut Workload) {
    for (shard, place) in Vec::from_iter(checkers.moves.guests()) {
        // The checker doesn't follow a recovery, which may give a former guest's node another replica.
        let is_there = !world.disaster_phase.is_recovery_started
            || world.newest_descriptor(shard).is_some_and(|descriptor| descriptor.replicas.contains(&place));
        if is_there && let Some(leader) = world.leader(shard) {
            workload.request_membership_change(
                world,
                checkers,
                leader,
                shard,
                vec![MemberChange { node: place.node, to: Seat::Vacant }],
                false,
            );
        }
    }
    let after = *world.random.pick(&[10 * MS, 10 * MS, 10 * MS, 10 * MS, 10 * MS, 200 * MS]);
    world.queue.after(after, Event::RemoveGuests);
}

/// Whether every shard has three voters or more, and no replica on a node that is lost.
pub(crate) fn may_lose_a_node(world: &World, checkers: &ReplicaCheckers) -> bool {
    let tolerates_a_loss = |shard: ShardId| {
        world.newest_descriptor(shard).is_some_and(|descriptor| {
            let has_replica = |node| {
                world
                    .multi_rafts()
                    .any(|(host, multi)| host.id == node && multi.replicas().raft(shard).is_some())
            };
            checkers.safety.members(shard).is_none_or(|members| *members == descriptor.membership())
                && descriptor.replicas.iter().filter(|place| place.role == ReplicaRole::Voter).count() >= 3
                && descriptor
                    .replicas
                    .iter()
                    .all(|place| !world.is_lost_node(place.node) && has_replica(place.node))
        })
    };
    world.shard_ids().all(tolerates_a_loss)
}

/// The nodes that may get replicas.
fn active_nodes(world: &World) -> Vec<u64> {
    let records = world.registry.iter().flat_map(|registry| &registry.nodes);
    let active =
        records.filter(|record| record.state == MemberState::Active).map(|record| record.node_info.node);
    active.filter(|&node| !world.is_lost_node(NodeId(node))).collect()
}

pub(crate) fn request_join(world: &mut World) {
    let id = NodeId(world.nodes.len() as u64 + 1);
    let node_info =
        NodeInfo { store: directory_id_of(id, 0), address: initial_address(id), ..NodeInfo::default() };
    world.send_to_placement_driver(
        JOINER,
        MetaRequest::Change(Change::Join(node_info, world.plan.machine_kind())),
    );
}

/// Sometimes cancels one of the orders in a new registry.
fn maybe_cancel(world: &mut World, registry: &Registry) {
    let splits = registry.splits().map(|order| order.shard);
    let shards = Vec::from_iter(splits.chain(registry.moves().map(|order| order.shard)));
    if world.faults_enabled && !shards.is_empty() && world.random.percent(CANCEL_PERCENT) {
        let change = Change::Cancel(world.random.pick(&shards).0);
        world.send_to_placement_driver(OPERATOR, MetaRequest::ChangeAt(Some(registry.version), change));
    }
}

fn retire_drained_node(world: &mut World, checkers: &ReplicaCheckers, node: NodeId) -> Result<(), Violation> {
    if let Some(shard) = checkers.moves.shard_on(node) {
        return Err(Violation::new(
            "drained",
            format!("{node} counts as gone, but {shard} has a replica there"),
        ));
    }
    world.rare_events.drains += 1;
    world.retire_node(index(node), "it is drained".into());
    Ok(())
}
