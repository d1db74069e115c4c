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
use crate::clock::{MS, SEC};
use crate::cluster::{Cluster, Event, index};
use crate::disk::{Crash, Disk};
use crate::elastic::REPORT_EVERY_NS;
use crate::plan::{FaultKind, Meta};
use floe_core::placement::{Change, MemberState};
use floe_raft::{Nanos, ReplicaId};
use floe_shard::{
    CoreAddr, Descriptor, MemberChange, MultiRaft, PeerBatch, PeerMessage, ReplicaRole, Seat, ShardId, Split,
};
use std::collections::{BTreeMap, BTreeSet};

/// The time between two steps of the operator's procedure.
const LOOK_EVERY_NS: Nanos = 50 * MS;
/// How long a wipe waits for a moment at which the cluster can tolerate it.
const PATIENCE_NS: Nanos = 500 * MS;
/// The same limit for runs with a meta shard, whose members change whenever a node is away.
const PATIENCE_WITH_META_NS: Nanos = 3 * SEC;
/// How long a node is asked to create its lost replicas. A node waits two report intervals before it creates one.
const ASKED_FOR_NS: Nanos = 4 * REPORT_EVERY_NS;
/// How long the operator may take after healing.
const RETURN_NS_MAX: Nanos = 60 * SEC;

/// The stage of the operator's procedure for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The node is removed from all shards, and its peers forget its directory.
    Evict,
    /// The node is admitted in the registry, so that it may get replicas.
    Admit,
    /// Until this time, the node is asked to create the replicas that it has lost.
    Asked(Nanos),
    /// The node gets new replicas.
    Seat,
}

/// The lost directories, and the state of their nodes' readmission.
#[derive(Debug, Default)]
pub struct Wipes {
    /// The replicas that were lost with the directories.
    lost: BTreeSet<(ShardId, ReplicaId)>,
    /// The descriptors that were in force when each node last lost its directory.
    outdated: BTreeMap<usize, Vec<Descriptor>>,
    /// The nodes that the operator is readmitting.
    returning: BTreeMap<usize, Stage>,
    /// The deadline of a wipe that is waiting for a safe moment.
    wanted_until: Nanos,
}

impl Wipes {
    /// Records that a child's replicas are lost if the corresponding replicas of its parent are.
    pub(crate) fn on_split(&mut self, child: &Descriptor, split: &Split) {
        let replicas = child.replicas.iter().map(|place| place.replica);
        let lost = Vec::from_iter(replicas.filter(|&replica| self.lost.contains(&(split.shard, replica))));
        self.lost.extend(lost.into_iter().map(|replica| (split.child, replica)));
    }
}

impl Cluster {
    /// Wipes directories as soon as that is safe. See [`Self::lose_directories`].
    pub(crate) fn want_wipe(&mut self, node: usize, lasts: Nanos) {
        let patience = if self.plan.meta == Meta::Absent { PATIENCE_NS } else { PATIENCE_WITH_META_NS };
        self.wipes.wanted_until = self.now() + patience;
        self.lose_directories(node, lasts);
    }

    /// Wipes one node's directory, or those of all nodes without replicas at once. If neither becomes safe in time,
    /// only kills the node's process.
    pub(crate) fn lose_directories(&mut self, node: usize, lasts: Nanos) {
        // Bootstrapping needs every node, so nothing is wiped before the first election.
        let has_meta = self.plan.meta != Meta::Absent;
        let is_busy = has_meta && !self.wipes.returning.is_empty();
        let may = self.safety.elections > 0 && !self.may_damage() && self.faults_on && !is_busy;
        let is_spare = |node: &usize| may && !has_meta && self.is_spare(*node);
        let spare: Vec<usize> = (0..self.nodes.len()).filter(is_spare).collect();
        if !spare.is_empty() && self.random.percent(60) {
            self.count_fault(FaultKind::Wipe, spare[0]);
            for node in spare {
                self.forget_directory(node);
                self.wipe(node, lasts);
            }
        } else if may && self.is_dispensable(node) {
            self.count_fault(FaultKind::Wipe, node);
            self.wipe(node, lasts);
            if has_meta || self.random.percent(80) {
                self.bring_back(node);
            }
        } else if may && self.now() < self.wipes.wanted_until {
            return self.queue.after(5 * MS, Event::Wipe(node, lasts));
        } else if self.faults_on {
            self.strike_at(FaultKind::Kill, node);
        }
        self.wipes.wanted_until = 0;
    }

    /// Whether a shard's members may change. They may not while a wipe is pending, or while one of them is a lost
    /// replica.
    pub(crate) fn may_change(&self, descriptor: &Descriptor) -> bool {
        self.wipes.wanted_until <= self.now() && !self.counts_on_lost(descriptor)
    }

    /// Starts the operator's procedure to readmit a node that has lost its directory.
    pub fn bring_back(&mut self, node: usize) {
        self.wipes.returning.insert(node, Stage::Evict);
        self.queue.after(LOOK_EVERY_NS, Event::BringBack(node));
    }

    /// Ends a node's process, empties its directory, and starts it again after `down`.
    pub fn wipe(&mut self, node: usize, down: Nanos) {
        let id = self.nodes[node].id;
        let outdated = self.shards.iter().map(|shard| self.descriptor(shard.shard)).collect();
        self.wipes.outdated.insert(node, outdated);
        for shard in self.shard_ids() {
            let here = self.multis().filter(|(of, _)| of.id == id);
            let replicas: Vec<_> = here.filter_map(|(_, multi)| Some(multi.raft(shard)?.id())).collect();
            let founded = self.shards.iter().find(|founded| founded.shard == shard);
            let descriptor = self.newest_descriptor(shard).or(founded);
            let placed = descriptor.and_then(|it| it.replica_on(id)).map(|place| place.replica);
            self.wipes.lost.extend(replicas.into_iter().chain(placed).map(|replica| (shard, replica)));
        }

        self.end_node(node, Crash::Process);
        if let Some(stage) = self.wipes.returning.get_mut(&node) {
            // The peers may have recorded this directory as well, so the procedure starts over.
            *stage = Stage::Evict;
        }
        let now = self.now();
        self.trace.note(now, &[26, id.0], || format!("{id} has lost its directory"));

        let Disk { random, profile, .. } = &mut self.nodes[node].disk;
        let empty = Disk::new(random.fork(), profile.clone());
        let full = std::mem::replace(&mut self.nodes[node].disk, empty);
        // Completion events of the old disk are still queued, so their tickets must not be reused.
        self.nodes[node].disk.ticket_next = full.ticket_next;
        self.nodes[node].disk.errors = full.errors;
        self.nodes[node].boot_epoch.clear();
        self.recovery.forget(id);
        self.nodes[node].papers.lose();
        let incarnation = self.nodes[node].incarnation;
        self.queue.after(down, Event::Restart(node, incarnation));
    }

    /// Whether this replica was lost with its node's directory.
    pub(crate) fn is_lost(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.wipes.lost.contains(&(shard, replica))
    }

    /// Whether a shard still counts on a replica that is lost.
    pub(crate) fn counts_on_lost(&self, descriptor: &Descriptor) -> bool {
        descriptor.replicas.iter().any(|place| self.is_lost(descriptor.shard, place.replica))
    }

    /// Takes the next step in readmitting a node, which corresponds to one round of `floe evict` or `floe admit`.
    pub(crate) fn go_on_bringing_back(&mut self, node: usize) {
        let Some(&stage) = self.wipes.returning.get(&node) else { return };
        let id = self.nodes[node].id.0;
        let has_meta = self.plan.meta != Meta::Absent;
        let standing =
            self.elastic.registry.as_ref().and_then(|it| it.node(id)).map(|record| record.standing);
        let next = match stage {
            _ if !self.faults_on && (!has_meta || stage == Stage::Seat) => None,
            Stage::Evict if self.ask_for_seats(node, false) => Some(stage),
            Stage::Evict if has_meta && standing != Some(MemberState::Evicted) => {
                self.ask_for(Change::Evict(id));
                Some(stage)
            }
            Stage::Evict if !self.forget_directory(node) => Some(stage),
            Stage::Evict => Some(if has_meta { Stage::Admit } else { Stage::Seat }),
            Stage::Admit if standing != Some(MemberState::Active) => {
                self.ask_for(Change::Admit(id));
                Some(stage)
            }
            Stage::Admit => Some(Stage::Asked(self.now() + ASKED_FOR_NS)),
            Stage::Asked(until) if self.now() < until => {
                self.ask_for_lost_replicas(node);
                Some(stage)
            }
            Stage::Asked(_) => Some(Stage::Seat),
            Stage::Seat => {
                self.record_directory(node);
                self.ask_for_seats(node, true).then_some(stage)
            }
        };
        let Some(next) = next else {
            self.wipes.returning.remove(&node);
            return;
        };
        self.wipes.returning.insert(node, next);
        self.queue.after(LOOK_EVERY_NS, Event::BringBack(node));
    }

    /// Waits until the operator has readmitted all nodes, in runs in which that continues after healing.
    pub(crate) fn demand_returns(&mut self) -> Result<(), Violation> {
        if self.run_until(RETURN_NS_MAX, |cluster| cluster.wipes.returning.is_empty())? {
            return Ok(());
        }
        let detail = format!("nodes don't return: {:?}\n{:?}", self.wipes.returning, self.elastic.registry);
        Err(Violation::new("liveness", detail))
    }

    /// Sends the node the outdated descriptor of each replica that it has lost, as if from a former member of that
    /// shard.
    fn ask_for_lost_replicas(&mut self, node: usize) {
        let id = self.nodes[node].id;
        let now = self.now();
        for descriptor in self.wipes.outdated[&node].iter().filter(|it| it.replica_on(id).is_some()) {
            let shard = descriptor.shard;
            let asker = *self.random.pick(&descriptor.replicas);
            let core = |node| {
                let cores = self.nodes[index(node)].process.as_ref()?.cores.len() as u16;
                Some(CoreAddr { node, core: shard.core(cores) })
            };
            let Some((from, to)) = core(asker.node).zip(core(id)) else { continue };
            let descriptor = Box::new(descriptor.clone());
            let messages =
                vec![PeerMessage::Placement { shard, from: asker.replica, to: asker.replica, descriptor }];
            let frame = floe_core::protocol::codec::encode(&PeerBatch { messages, ..PeerBatch::default() });
            self.network.send(now, from, to, &frame, false);
        }
        self.pump_network();
    }

    /// Asks for a node to be removed from every shard or, if `is_out`, to be added to those that lack a voter.
    /// Returns whether there was anything to ask for.
    fn ask_for_seats(&mut self, node: usize, is_out: bool) -> bool {
        let id = self.nodes[node].id;
        let descriptors: Vec<_> = self.shards.iter().map(|shard| self.descriptor(shard.shard)).collect();
        let replication = self.plan.replication;
        let mut left = false;
        for descriptor in descriptors {
            let place = descriptor.replica_on(id);
            let to = match place.map(|place| place.role) {
                Some(_) if !is_out => Seat::Vacant,
                Some(ReplicaRole::Learner) => Seat::Voter,
                None if is_out && descriptor.replicas.len() < replication => Seat::Learner,
                _ => continue,
            };
            left = true;
            let asked = self.leader(descriptor.shard).unwrap_or(node);
            self.ask_for_members(asked, descriptor.shard, vec![MemberChange { node: id, to }], false);
        }
        left
    }

    /// Makes each other node forget this node's directory, unless one of its replicas still counts on it. Returns
    /// whether all of them have forgotten it.
    pub fn forget_directory(&mut self, node: usize) -> bool {
        let id = self.nodes[node].id;
        let others: Vec<usize> = (0..self.nodes.len()).filter(|other| *other != node).collect();
        let consents = |cluster: &Self, other: usize| {
            cluster.nodes[other].is_started()
                && !cluster.counts_on(other, |descriptor| descriptor.replica_on(id).is_some())
        };
        let mut all = true;
        for other in others {
            if consents(self, other) {
                self.nodes[other].papers.incarnations.forget(id);
                self.nodes[other].save_peers();
            } else {
                all = false;
            }
        }
        all
    }

    /// Whether any replica on a node has a descriptor that satisfies `wanted`.
    fn counts_on(&self, node: usize, wanted: impl Fn(&Descriptor) -> bool) -> bool {
        let here = self.multis().filter(|(of, _)| index(of.id) == node);
        let mut descriptors =
            here.flat_map(|(_, multi)| multi.shards().filter_map(|shard| multi.descriptor(shard)));
        descriptors.any(wanted)
    }

    /// Whether all nodes are running, and no replica anywhere considers this node a member.
    fn is_spare(&self, node: usize) -> bool {
        let id = self.nodes[node].id;
        self.nodes.iter().all(|other| other.is_started())
            && !self.counts_on(node, |_| true)
            && (0..self.nodes.len())
                .all(|other| !self.counts_on(other, |shard| shard.replica_on(id).is_some()))
            && !self.is_changing()
    }

    /// Whether every shard keeps a quorum without this node, regardless of what is elected or committed next.
    fn is_dispensable(&self, node: usize) -> bool {
        let id = self.nodes[node].id;
        let bears = |descriptor: &Descriptor| {
            let voters = descriptor.replicas.iter().filter(|place| place.role == ReplicaRole::Voter).count();
            !self.counts_on_lost(descriptor) && (descriptor.replica_on(id).is_none() || voters > 2)
        };
        self.nodes.iter().all(|other| other.is_started())
            && !self.is_changing()
            && self.shards.iter().all(|shard| bears(&self.descriptor(shard.shard)))
            && (self.plan.meta == Meta::Absent
                || self.is_meta_at_rest() && self.newest_descriptor(ShardId::META).is_some_and(bears))
    }

    /// Whether the meta shard has all its replicas, and neither a move nor a split is ordered.
    fn is_meta_at_rest(&self) -> bool {
        let (Some(registry), Some(meta)) = (&self.elastic.registry, self.newest_descriptor(ShardId::META))
        else {
            return false;
        };
        let is_current = |(_, multi): &(_, &MultiRaft)| multi.descriptor(ShardId::META) == Some(meta);
        registry.moves().next().is_none()
            && registry.splits().next().is_none()
            && self.multis().filter(is_current).count() == meta.replicas.len()
    }

    /// Whether a membership change is requested or waiting, or is in some log but not yet applied everywhere.
    pub(super) fn is_changing(&self) -> bool {
        let epoch = |shard| self.descriptor(shard).epoch.membership;
        let is_behind = |shard: ShardId| {
            let epoch = epoch(shard);
            self.multis().any(|(_, multi)| {
                let (Some(raft), Some(descriptor)) = (multi.raft(shard), multi.descriptor(shard)) else {
                    return false;
                };
                let applied = multi.status(shard).map_or(0, |status| status.applied.index);
                descriptor.epoch.membership < epoch
                    || raft.membership_index() > applied
                    || multi.has_waiting_change(shard)
            })
        };
        self.operators_wait() || self.shards.iter().any(|shard| is_behind(shard.shard))
    }
}
