//! Membership changes as a fault. They use the same requests as real clients, and change one member or several
//! through a joint configuration. They happen in a healthy group, with an isolated leader, or during a leadership
//! transfer.
//!
//! Two limits ensure that healing can bring every shard back. If the run may corrupt disks, a shard keeps enough
//! voters to have a quorum without the corrupt ones. And a shard's members do not change while one of them has lost
//! its directory.

use crate::cluster::{Cluster, Event};
use crate::plan::FaultKind;
use crate::workload::client::ClientId;
use crate::world::clock::MS;
use crate::world::disk::Crash;
use floe_raft::Nanos;
use floe_shard::{Descriptor, MemberChange, NodeId, ReplicaRole, Seat, ShardId};

/// Whether a replica with this role is a voter, or is becoming one.
fn is_voting(role: ReplicaRole) -> bool {
    matches!(role, ReplicaRole::Voter | ReplicaRole::Incoming)
}

fn member_change(node: NodeId, to: Seat) -> MemberChange {
    MemberChange { node, to }
}

impl Cluster {
    /// Returns the newest descriptor of a shard that a running replica has applied, or else the one in `shards`.
    pub fn descriptor(&self, shard: ShardId) -> Descriptor {
        let newest = self.newest_descriptor(shard);
        let initial_shards = || self.shards.iter().find(|descriptor| descriptor.shard == shard);
        newest.or_else(initial_shards).expect("the shard exists").clone()
    }

    pub(crate) fn newest_descriptor(&self, shard: ShardId) -> Option<&Descriptor> {
        let applied = self.multis().filter_map(|(_, multi)| multi.descriptor(shard));
        applied.max_by_key(|descriptor| (descriptor.epoch.membership, descriptor.epoch.range))
    }

    /// Sends a membership change to a node, as a client would. Returns the client id of the request.
    pub fn request_membership_change(
        &mut self,
        node: usize,
        shard: ShardId,
        changes: Vec<MemberChange>,
        force: bool,
    ) -> ClientId {
        let client = self.operator();
        let now = self.now();
        self.trace.note(now, &[25, shard.0, changes.len() as u64], || {
            format!("ask node {} for members of {shard}: {changes:?}, force {force}", node + 1)
        });
        let leaving = changes.iter().filter(|change| change.to != Seat::Voter);
        self.leaving_voters.extend(leaving.map(|change| (shard, change.node)));
        let call = self.clients.change_members(now, client, shard, changes, force);
        self.send_call(client, node, call);
        client
    }

    /// Whether this run may corrupt disks, and so permanently lose acknowledged data on some nodes.
    pub(crate) fn may_corrupt_disks(&self) -> bool {
        self.plan.faults.iter().any(|(kind, _)| kind.destroys_data()) || !self.damaged.is_empty()
    }

    /// Adds a learner to about half of the shards that have a spare node, so that even the first faults hit
    /// learners.
    pub(crate) fn add_initial_learners(&mut self) {
        for shard in self.shards.iter().map(|descriptor| descriptor.shard).collect::<Vec<_>>() {
            let descriptor = self.descriptor(shard);
            let is_free = |node: &NodeId| {
                descriptor.replica_on(*node).is_none()
                    && self.is_change_safe(&descriptor, &[member_change(*node, Seat::Learner)])
            };
            let spare: Vec<_> = self.nodes.iter().map(|node| node.id).filter(is_free).collect();
            if !spare.is_empty() && self.random.percent(50) {
                let node = *self.random.pick(&spare);
                let recipient = self.random.index(self.nodes.len());
                self.request_membership_change(
                    recipient,
                    shard,
                    vec![member_change(node, Seat::Learner)],
                    false,
                );
            }
        }
    }

    /// Changes a node's membership in some shard, possibly together with other faults.
    pub(crate) fn change_membership(&mut self, node: usize, duration_ns: Nanos) {
        let shard = self.shards[self.random.index(self.shards.len())].shard;
        let leader = self.leader(shard);
        let disturbance = self.random.below(10);
        let mut has_requested = false;
        let recipient = match leader {
            // An isolated leader still accepts requests. The resulting entries are later truncated from its log.
            Some(leader) if disturbance < 3 => {
                let can_receive = self.random.percent(50);
                self.restrict_traffic(leader, can_receive, false, duration_ns);
                leader
            }
            Some(leader) if disturbance < 6 => leader,
            _ => self.random.index(self.nodes.len()),
        };
        // Sometimes send several changes at once. The leader must not start the next until the previous one is
        // committed.
        for _ in 0..*self.random.pick(&[1, 1, 2, 3]) {
            let subject = if self.random.percent(70) { node } else { self.random.index(self.nodes.len()) };
            let id = self.nodes[subject].id;
            if let Some(changes) = self.draw_changes(shard, id) {
                if !std::mem::replace(&mut has_requested, true) {
                    self.count_fault(FaultKind::MembershipChange, node);
                }
                let force = !self.may_corrupt_disks() && self.random.percent(15);
                self.request_membership_change(recipient, shard, changes, force);
            }
        }
        match (leader, disturbance) {
            (Some(leader), 3) => {
                let after = self.random.skewed(5 * MS);
                self.queue.after(after, Event::FailNewLeader(leader));
            }
            (Some(leader), 4) => self.transfer_leadership(leader, shard),
            (Some(leader), 5) => {
                let crash = *self.random.pick(&[Crash::Process, Crash::Power]);
                self.crash_node(leader, crash, duration_ns);
            }
            _ => {}
        }
    }

    /// Draws a change of a node's membership, and possibly of another's. Returns `None` if that change is not
    /// allowed.
    fn draw_changes(&mut self, shard: ShardId, node: NodeId) -> Option<Vec<MemberChange>> {
        let descriptor = self.descriptor(shard);
        let is_voter = |node| descriptor.replica_on(node).is_some_and(|place| is_voting(place.role));
        self.leaving_voters.retain(|&(of, node)| of != shard || is_voter(node));
        let others = |wanted: fn(ReplicaRole) -> bool| -> Vec<NodeId> {
            let places = descriptor.replicas.iter().filter(|place| place.node != node && wanted(place.role));
            places.map(|place| place.node).collect()
        };
        let voters = others(is_voting);
        let learners = others(|role| role == ReplicaRole::Learner);
        let demoted_seat = *self.random.pick(&[Seat::Learner, Seat::Vacant]);
        let role = descriptor.replica_on(node).map(|place| place.role);
        let drawn = self.random.below(10);
        let changes = match role {
            None => vec![member_change(node, Seat::Learner)],
            Some(ReplicaRole::Learner) => match drawn {
                0 => vec![member_change(node, Seat::Vacant)],
                1..5 if !voters.is_empty() => {
                    vec![
                        member_change(node, Seat::Voter),
                        member_change(*self.random.pick(&voters), demoted_seat),
                    ]
                }
                _ => vec![member_change(node, Seat::Voter)],
            },
            Some(_) => match drawn {
                0..4 if !learners.is_empty() => {
                    vec![
                        member_change(node, demoted_seat),
                        member_change(*self.random.pick(&learners), Seat::Voter),
                    ]
                }
                4..7 if voters.len() > 1 => vec![
                    member_change(node, demoted_seat),
                    member_change(*self.random.pick(&voters), demoted_seat),
                ],
                _ => vec![member_change(node, demoted_seat)],
            },
        };
        self.is_change_safe(&descriptor, &changes).then_some(changes)
    }

    /// Whether the final checks can still pass after these changes.
    pub(crate) fn is_change_safe(&self, descriptor: &Descriptor, changes: &[MemberChange]) -> bool {
        let seat = |node: NodeId| changes.iter().find(|change| change.node == node).map(|change| change.to);
        let place = |node: NodeId| descriptor.replica_on(node).map(|place| place.role);
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        let tolerated_losses = if self.may_corrupt_disks() { (self.plan.replication - 1) / 2 } else { 0 };
        // Changes that overlap must leave enough voters together, too.
        let is_leaving =
            |node: NodeId| tolerated_losses > 0 && self.leaving_voters.contains(&(descriptor.shard, node));
        let will_vote = |node: &NodeId| match seat(*node) {
            Some(seat) => seat == Seat::Voter,
            None => place(*node).is_some_and(is_voting) && !is_leaving(*node),
        };
        let voters = ids.iter().filter(|node| will_vote(node)).count();
        let reaches_all =
            changes.iter().all(|change| change.to == Seat::Vacant || !self.is_rejected(change.node));
        voters > 2 * tolerated_losses && reaches_all && self.may_change_members(descriptor)
    }
}
