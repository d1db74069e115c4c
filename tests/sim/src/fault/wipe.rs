//! The fault that wipes a node's data directory, and the operator's procedure to readmit that node.
//!
//! The node restarts under its old id with an empty directory, and must not bootstrap any shard on its own. Its
//! peers reject it until the operator has removed it from every shard (`floe evict`), and they have forgotten its
//! former directory. It may then be given new replicas (`floe admit`). Sometimes the operator does none of this.
//!
//! With a meta shard, the operator also frees the node's id in the registry, and continues after healing. Before
//! the node gets new replicas, it is asked to create the ones that it has lost, as it would be by replicas that
//! have not heard of the eviction. It must not create them.
//!
//! So that every shard keeps a quorum, a node with replicas is wiped only while all others are running and no
//! membership change is in progress. No further such node is wiped until the first has been removed from every
//! shard.

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::operator::elastic::REPORT_EVERY_NS;
use crate::plan::{FaultKind, MetaShardMode};
use crate::workload::Workload;
use crate::world::clock::{MS, SEC};
use crate::world::disk::{Crash, Disk};
use crate::world::event::Event;
use crate::world::{World, index};
use floe_core::placement::{Change, MemberState};
use floe_raft::{Nanos, ReplicaId};
use floe_shard::{
    CoreAddr, Descriptor, MemberChange, MultiRaft, PeerBatch, PeerMessage, ReplicaRole, Seat, ShardId, Split,
};
use std::collections::{BTreeMap, BTreeSet};

/// The time between two steps of the operator's procedure.
const POLL_INTERVAL_NS: Nanos = 50 * MS;
/// How long a wipe waits for a moment at which the cluster can tolerate it.
const TIMEOUT_NS: Nanos = 500 * MS;
/// The same limit for runs with a meta shard, whose members change whenever a node is away.
const TIMEOUT_WITH_META_NS: Nanos = 3 * SEC;
/// How long a node is asked to create its lost replicas. A node waits two report intervals before it creates one.
const REQUEST_LOST_REPLICAS_FOR_NS: Nanos = 4 * REPORT_EVERY_NS;
/// How long the operator may take after healing.
const READMISSION_NS_MAX: Nanos = 60 * SEC;

/// The stage of the operator's procedure for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadmissionStage {
    /// The node is removed from all shards, and its peers forget its directory.
    Evict,
    /// The node is admitted in the registry, so that it may get replicas.
    Admit,
    /// Until this time, the node is asked to create the replicas that it has lost.
    RequestLostReplicas(Nanos),
    /// The node gets new replicas.
    AddReplicas,
}

/// The lost directories, and the state of their nodes' readmission.
#[derive(Debug, Default)]
pub struct Wipes {
    /// The replicas that were lost with the directories.
    lost: BTreeSet<(ShardId, ReplicaId)>,
    /// The descriptors that were in force when each node last lost its directory.
    outdated: BTreeMap<usize, Vec<Descriptor>>,
    /// The nodes that the operator is readmitting.
    readmitting: BTreeMap<usize, ReadmissionStage>,
    /// The deadline of a wipe that is waiting for a safe moment.
    pending_wipe_until: Nanos,
}

impl Wipes {
    /// Records that a child's replicas are lost if the corresponding replicas of its parent are.
    pub(crate) fn on_split(&mut self, child: &Descriptor, split: &Split) {
        let replicas = child.replicas.iter().map(|place| place.replica);
        let lost = Vec::from_iter(replicas.filter(|&replica| self.lost.contains(&(split.shard, replica))));
        self.lost.extend(lost.into_iter().map(|replica| (split.child, replica)));
    }

    /// Whether a shard's members may change. They may not while a wipe is pending, or while one of them is a lost
    /// replica.
    pub(crate) fn may_change_members(&self, world: &World, descriptor: &Descriptor) -> bool {
        self.pending_wipe_until <= world.now() && !self.has_lost_member(descriptor)
    }

    /// Starts the operator's procedure to readmit a node that has lost its directory.
    pub(crate) fn readmit(&mut self, world: &mut World, node: usize) {
        self.readmitting.insert(node, ReadmissionStage::Evict);
        world.queue.after(POLL_INTERVAL_NS, Event::Readmit(node));
    }

    /// Ends a node's process, empties its directory, and starts it again after `downtime_ns`.
    pub(crate) fn wipe(
        &mut self,
        world: &mut World,
        checkers: &mut ReplicaCheckers,
        node: usize,
        downtime_ns: Nanos,
    ) {
        let id = world.nodes[node].id;
        let outdated = world.shards.iter().map(|shard| world.descriptor(shard.shard)).collect();
        self.outdated.insert(node, outdated);
        for shard in world.shard_ids() {
            let here = world.multi_rafts().filter(|(host, _)| host.id == id);
            let replicas: Vec<_> =
                here.filter_map(|(_, multi)| Some(multi.replicas().raft(shard)?.id())).collect();
            let initial_shards = world.shards.iter().find(|initial_shards| initial_shards.shard == shard);
            let descriptor = world.newest_descriptor(shard).or(initial_shards);
            let placed =
                descriptor.and_then(|descriptor| descriptor.replica_on(id)).map(|place| place.replica);
            self.lost.extend(replicas.into_iter().chain(placed).map(|replica| (shard, replica)));
        }

        world.end_node(checkers, node, Crash::Process);
        if let Some(stage) = self.readmitting.get_mut(&node) {
            // The peers may have recorded this directory as well, so the procedure starts over.
            *stage = ReadmissionStage::Evict;
        }
        let now = world.now();
        world.trace.record(now, &[26, id.0], || format!("{id} has lost its directory"));

        let Disk { random, profile, .. } = &mut world.nodes[node].disk;
        let empty = Disk::new(random.fork(), profile.clone());
        let full = std::mem::replace(&mut world.nodes[node].disk, empty);
        // Completion events of the old disk are still queued, so their tickets must not be reused.
        world.nodes[node].disk.ticket_next = full.ticket_next;
        world.nodes[node].disk.errors = full.errors;
        world.nodes[node].boot_epoch.clear();
        checkers.recovery.forget(id);
        world.nodes[node].identity.wipe();
        let incarnation = world.nodes[node].incarnation;
        world.queue.after(downtime_ns, Event::Restart(node, incarnation));
    }

    /// Whether this replica was lost with its node's directory.
    pub(crate) fn is_lost(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.lost.contains(&(shard, replica))
    }

    /// Whether a shard still counts on a replica that is lost.
    pub(crate) fn has_lost_member(&self, descriptor: &Descriptor) -> bool {
        descriptor.replicas.iter().any(|place| self.is_lost(descriptor.shard, place.replica))
    }

    /// Sends the node the outdated descriptor of each replica that it has lost, as if from a former member of that
    /// shard.
    fn request_lost_replicas(&self, world: &mut World, node: usize) {
        let id = world.nodes[node].id;
        let now = world.now();
        for descriptor in self.outdated[&node].iter().filter(|descriptor| descriptor.replica_on(id).is_some())
        {
            let shard = descriptor.shard;
            let sender = *world.random.pick(&descriptor.replicas);
            let core = |node| {
                let cores = world.nodes[index(node)].process.as_ref()?.cores.len() as u16;
                Some(CoreAddr { node, core: shard.core(cores) })
            };
            let Some((from, to)) = core(sender.node).zip(core(id)) else { continue };
            let descriptor = Box::new(descriptor.clone());
            let messages =
                vec![PeerMessage::Placement { shard, from: sender.replica, to: sender.replica, descriptor }];
            let frame = floe_core::protocol::codec::encode(&PeerBatch { messages, ..PeerBatch::default() });
            world.network.send(now, from, to, &frame, false);
        }
        world.pump_network();
    }

    /// Whether every shard keeps a quorum without this node, regardless of what is elected or committed next.
    fn is_safe_to_wipe(&self, world: &World, workload: &Workload, node: usize) -> bool {
        let id = world.nodes[node].id;
        let keeps_quorum = |descriptor: &Descriptor| {
            let voters = descriptor.replicas.iter().filter(|place| place.role == ReplicaRole::Voter).count();
            !self.has_lost_member(descriptor) && (descriptor.replica_on(id).is_none() || voters > 2)
        };
        world.nodes.iter().all(|other| other.is_started())
            && !is_membership_changing(world, workload)
            && world.shards.iter().all(|shard| keeps_quorum(&world.descriptor(shard.shard)))
            && (world.plan.meta == MetaShardMode::Absent
                || is_meta_shard_settled(world)
                    && world.newest_descriptor(ShardId::META).is_some_and(keeps_quorum))
    }
}

impl Cluster {
    /// Wipes directories as soon as that is safe. See [`Self::try_wipe`].
    pub(crate) fn wipe_when_safe(&mut self, node: usize, duration_ns: Nanos) {
        let patience =
            if self.world.plan.meta == MetaShardMode::Absent { TIMEOUT_NS } else { TIMEOUT_WITH_META_NS };
        self.wipes.pending_wipe_until = self.now() + patience;
        self.try_wipe(node, duration_ns);
    }

    /// Wipes one node's directory, or those of all nodes without replicas at once. If neither becomes safe in time,
    /// only kills the node's process.
    pub(crate) fn try_wipe(&mut self, node: usize, duration_ns: Nanos) {
        // Bootstrapping needs every node, so nothing is wiped before the first election.
        let has_meta = self.world.plan.meta != MetaShardMode::Absent;
        let is_busy = has_meta && !self.wipes.readmitting.is_empty();
        let may_wipe = self.checkers.safety.elections > 0
            && !self.world.may_corrupt_disks()
            && self.world.faults_enabled
            && !is_busy;
        let is_spare = |node: &usize| may_wipe && !has_meta && is_spare(&self.world, &self.workload, *node);
        let spare: Vec<usize> = (0..self.world.nodes.len()).filter(is_spare).collect();
        if !spare.is_empty() && self.world.random.percent(60) {
            self.world.count_fault(FaultKind::WipeDirectory, spare[0]);
            for node in spare {
                self.forget_directory(node);
                self.wipe(node, duration_ns);
            }
        } else if may_wipe && self.wipes.is_safe_to_wipe(&self.world, &self.workload, node) {
            self.world.count_fault(FaultKind::WipeDirectory, node);
            self.wipe(node, duration_ns);
            if has_meta || self.world.random.percent(80) {
                self.wipes.readmit(&mut self.world, node);
            }
        } else if may_wipe && self.now() < self.wipes.pending_wipe_until {
            return self.world.queue.after(5 * MS, Event::WipeDirectory(node, duration_ns));
        } else if self.world.faults_enabled {
            self.inject_fault_at(FaultKind::Kill, node);
        }
        self.wipes.pending_wipe_until = 0;
    }

    /// Takes the next step in readmitting a node, which corresponds to one pass of `floe evict` or `floe admit`.
    pub(crate) fn advance_readmission(&mut self, node: usize) {
        let Some(&stage) = self.wipes.readmitting.get(&node) else { return };
        let id = self.world.nodes[node].id.0;
        let has_meta = self.world.plan.meta != MetaShardMode::Absent;
        let standing =
            self.world.registry.as_ref().and_then(|registry| registry.node(id)).map(|record| record.state);
        let next = match stage {
            _ if !self.world.faults_enabled && (!has_meta || stage == ReadmissionStage::AddReplicas) => None,
            ReadmissionStage::Evict
                if request_evict_or_add(&mut self.world, &self.checkers, &mut self.workload, node, false) =>
            {
                Some(stage)
            }
            ReadmissionStage::Evict if has_meta && standing != Some(MemberState::Evicted) => {
                self.world.request_change(Change::Evict(id));
                Some(stage)
            }
            ReadmissionStage::Evict if !self.forget_directory(node) => Some(stage),
            ReadmissionStage::Evict => {
                Some(if has_meta { ReadmissionStage::Admit } else { ReadmissionStage::AddReplicas })
            }
            ReadmissionStage::Admit if standing != Some(MemberState::Active) => {
                self.world.request_change(Change::Admit(id));
                Some(stage)
            }
            ReadmissionStage::Admit => {
                Some(ReadmissionStage::RequestLostReplicas(self.now() + REQUEST_LOST_REPLICAS_FOR_NS))
            }
            ReadmissionStage::RequestLostReplicas(until) if self.now() < until => {
                self.wipes.request_lost_replicas(&mut self.world, node);
                Some(stage)
            }
            ReadmissionStage::RequestLostReplicas(_) => Some(ReadmissionStage::AddReplicas),
            ReadmissionStage::AddReplicas => {
                self.world.record_directory(node);
                let has_requested =
                    request_evict_or_add(&mut self.world, &self.checkers, &mut self.workload, node, true);
                // While all of a shard's nodes are down, only its initial members are known, and they seem complete.
                let is_unknown = |shard: &Descriptor| self.world.newest_descriptor(shard.shard).is_none();
                (has_requested || self.world.shards.iter().any(is_unknown)).then_some(stage)
            }
        };
        let Some(next) = next else {
            self.wipes.readmitting.remove(&node);
            return;
        };
        self.wipes.readmitting.insert(node, next);
        self.world.queue.after(POLL_INTERVAL_NS, Event::Readmit(node));
    }

    /// Waits until the operator has readmitted all nodes, in runs in which that continues after healing.
    pub(crate) fn require_readmissions(&mut self) -> Result<(), Violation> {
        if self.run_until(READMISSION_NS_MAX, |cluster| cluster.wipes.readmitting.is_empty())? {
            return Ok(());
        }
        let detail =
            format!("nodes are not readmitted: {:?}\n{:?}", self.wipes.readmitting, self.world.registry);
        Err(Violation::new("liveness", detail))
    }

    /// Makes each other node forget this node's directory, unless one of its replicas still counts on it. Returns
    /// whether all of them have forgotten it.
    pub fn forget_directory(&mut self, node: usize) -> bool {
        let id = self.world.nodes[node].id;
        let others: Vec<usize> = (0..self.world.nodes.len()).filter(|other| *other != node).collect();
        let can_forget = |cluster: &Self, other: usize| {
            cluster.world.nodes[other].is_started()
                && !has_descriptor_matching(&cluster.world, other, |descriptor| {
                    descriptor.replica_on(id).is_some()
                })
        };
        let mut have_all_forgotten = true;
        for other in others {
            if can_forget(self, other) {
                self.world.nodes[other].identity.incarnations.forget(id);
                self.world.nodes[other].save_peers();
            } else {
                have_all_forgotten = false;
            }
        }
        have_all_forgotten
    }
}

/// Asks for a node to be removed from every shard or, if `is_adding`, to be added to those that lack a voter.
/// Returns whether there was anything to ask for.
fn request_evict_or_add(
    world: &mut World,
    checkers: &ReplicaCheckers,
    workload: &mut Workload,
    node: usize,
    is_adding: bool,
) -> bool {
    let id = world.nodes[node].id;
    let descriptors: Vec<_> = world.shards.iter().map(|shard| world.descriptor(shard.shard)).collect();
    let replication = world.plan.replication;
    let mut has_requested = false;
    for descriptor in descriptors {
        let place = descriptor.replica_on(id);
        let to = match place.map(|place| place.role) {
            Some(_) if !is_adding => Seat::Vacant,
            Some(ReplicaRole::Learner) => Seat::Voter,
            None if is_adding && descriptor.replicas.len() < replication => Seat::Learner,
            _ => continue,
        };
        has_requested = true;
        let recipient = world.leader(descriptor.shard).unwrap_or(node);
        workload.request_membership_change(
            world,
            checkers,
            recipient,
            descriptor.shard,
            vec![MemberChange { node: id, to }],
            false,
        );
    }
    has_requested
}

/// Whether any replica on a node has a descriptor that satisfies `wanted`.
fn has_descriptor_matching(world: &World, node: usize, wanted: impl Fn(&Descriptor) -> bool) -> bool {
    let here = world.multi_rafts().filter(|(host, _)| index(host.id) == node);
    let mut descriptors = here.flat_map(|(_, multi)| {
        multi.replicas().shards().filter_map(|shard| multi.replicas().descriptor(shard))
    });
    descriptors.any(wanted)
}

/// Whether all nodes are running, and no replica anywhere considers this node a member.
fn is_spare(world: &World, workload: &Workload, node: usize) -> bool {
    let id = world.nodes[node].id;
    world.nodes.iter().all(|other| other.is_started())
        && !has_descriptor_matching(world, node, |_| true)
        && (0..world.nodes.len())
            .all(|other| !has_descriptor_matching(world, other, |shard| shard.replica_on(id).is_some()))
        && !is_membership_changing(world, workload)
}

/// Whether the meta shard has all its replicas, and neither a move nor a split is ordered.
fn is_meta_shard_settled(world: &World) -> bool {
    let (Some(registry), Some(meta)) = (&world.registry, world.newest_descriptor(ShardId::META)) else {
        return false;
    };
    let is_current = |(_, multi): &(_, &MultiRaft)| multi.replicas().descriptor(ShardId::META) == Some(meta);
    registry.moves().next().is_none()
        && registry.splits().next().is_none()
        && world.multi_rafts().filter(is_current).count() == meta.replicas.len()
}

/// Whether a membership change is requested or waiting, or is in some log but not yet applied everywhere.
pub(crate) fn is_membership_changing(world: &World, workload: &Workload) -> bool {
    let epoch = |shard| world.descriptor(shard).epoch.membership;
    let is_behind = |shard: ShardId| {
        let epoch = epoch(shard);
        world.multi_rafts().any(|(_, multi)| {
            let (Some(raft), Some(descriptor)) =
                (multi.replicas().raft(shard), multi.replicas().descriptor(shard))
            else {
                return false;
            };
            let applied = multi.status(shard).map_or(0, |status| status.applied.index);
            descriptor.epoch.membership < epoch
                || raft.membership_index() > applied
                || multi.replicas().has_waiting_change(shard)
        })
    };
    workload.has_operator_requests_in_flight() || world.shards.iter().any(|shard| is_behind(shard.shard))
}
