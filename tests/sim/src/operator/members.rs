//! Membership changes as a fault. They use the same requests as real clients, and change one member or several
//! through a joint configuration. They happen in a healthy group, with an isolated leader, or during a leadership
//! transfer.
//!
//! Two limits ensure that healing can bring every shard back. If the run may corrupt disks, a shard keeps enough
//! voters to have a quorum without the corrupt ones. And a shard's members do not change while one of them has lost
//! its directory.

use crate::fault::wipe::Wipes;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::plan::FaultKind;
use crate::workload::Workload;
use crate::world::World;
use crate::world::clock::MS;
use crate::world::disk::Crash;
use crate::world::event::Event;
use floe_raft::Nanos;
use floe_shard::{Descriptor, MemberChange, NodeId, ReplicaRole, Seat, ShardId};

/// Whether a replica with this role is a voter, or is becoming one.
fn is_voting(role: ReplicaRole) -> bool {
    matches!(role, ReplicaRole::Voter | ReplicaRole::Incoming)
}

fn member_change(node: NodeId, to: Seat) -> MemberChange {
    MemberChange { node, to }
}

/// Adds a learner to about half of the shards that have a spare node, so that even the first faults hit
/// learners.
pub(crate) fn add_initial_learners(
    world: &mut World,
    checkers: &ReplicaCheckers,
    workload: &mut Workload,
    wipes: &Wipes,
) {
    for shard in world.shards.iter().map(|descriptor| descriptor.shard).collect::<Vec<_>>() {
        let descriptor = world.descriptor(shard);
        let is_free = |node: &NodeId| {
            descriptor.replica_on(*node).is_none()
                && is_change_safe(world, workload, wipes, &descriptor, &[member_change(*node, Seat::Learner)])
        };
        let spare: Vec<_> = world.nodes.iter().map(|node| node.id).filter(is_free).collect();
        if !spare.is_empty() && world.random.percent(50) {
            let node = *world.random.pick(&spare);
            let recipient = world.random.index(world.nodes.len());
            workload.request_membership_change(
                world,
                checkers,
                recipient,
                shard,
                vec![member_change(node, Seat::Learner)],
                false,
            );
        }
    }
}

/// Changes a node's membership in some shard, possibly together with other faults.
pub(crate) fn change_membership(
    world: &mut World,
    checkers: &mut ReplicaCheckers,
    workload: &mut Workload,
    wipes: &Wipes,
    node: usize,
    duration_ns: Nanos,
) {
    let shard = world.shards[world.random.index(world.shards.len())].shard;
    let leader = world.leader(shard);
    let fault_choice = world.random.below(10);
    let mut has_requested = false;
    let recipient = match leader {
        // An isolated leader still accepts requests. The resulting entries are later truncated from its log.
        Some(leader) if fault_choice < 3 => {
            let can_receive = world.random.percent(50);
            world.restrict_traffic(leader, can_receive, false, duration_ns);
            leader
        }
        Some(leader) if fault_choice < 6 => leader,
        _ => world.random.index(world.nodes.len()),
    };
    // Sometimes send several changes at once. The leader must not start the next until the previous one is
    // committed.
    for _ in 0..*world.random.pick(&[1, 1, 2, 3]) {
        let subject = if world.random.percent(70) { node } else { world.random.index(world.nodes.len()) };
        let id = world.nodes[subject].id;
        if let Some(changes) = draw_changes(world, workload, wipes, shard, id) {
            if !std::mem::replace(&mut has_requested, true) {
                world.count_fault(FaultKind::MembershipChange, node);
            }
            let force = !world.may_corrupt_disks() && world.random.percent(15);
            workload.request_membership_change(world, checkers, recipient, shard, changes, force);
        }
    }
    match (leader, fault_choice) {
        (Some(leader), 3) => {
            let after = world.random.skewed(5 * MS);
            world.queue.after(after, Event::FailNewLeader(leader));
        }
        (Some(leader), 4) => workload.transfer_leadership(world, checkers, leader, shard),
        (Some(leader), 5) => {
            let crash = *world.random.pick(&[Crash::Process, Crash::Power]);
            world.crash_node(checkers, leader, crash, duration_ns);
        }
        _ => {}
    }
}

/// Draws a change of a node's membership, and possibly of another's. Returns `None` if that change is not
/// allowed.
fn draw_changes(
    world: &mut World,
    workload: &mut Workload,
    wipes: &Wipes,
    shard: ShardId,
    node: NodeId,
) -> Option<Vec<MemberChange>> {
    let descriptor = world.descriptor(shard);
    let is_voter = |node| descriptor.replica_on(node).is_some_and(|place| is_voting(place.role));
    workload.retain_leaving_voters(shard, is_voter);
    let others = |wanted: fn(ReplicaRole) -> bool| -> Vec<NodeId> {
        let places = descriptor.replicas.iter().filter(|place| place.node != node && wanted(place.role));
        places.map(|place| place.node).collect()
    };
    let voters = others(is_voting);
    let learners = others(|role| role == ReplicaRole::Learner);
    let demoted_seat = *world.random.pick(&[Seat::Learner, Seat::Vacant]);
    let role = descriptor.replica_on(node).map(|place| place.role);
    let drawn = world.random.below(10);
    let changes = match role {
        None => vec![member_change(node, Seat::Learner)],
        Some(ReplicaRole::Learner) => match drawn {
            0 => vec![member_change(node, Seat::Vacant)],
            1..5 if !voters.is_empty() => {
                vec![
                    member_change(node, Seat::Voter),
                    member_change(*world.random.pick(&voters), demoted_seat),
                ]
            }
            _ => vec![member_change(node, Seat::Voter)],
        },
        Some(_) => match drawn {
            0..4 if !learners.is_empty() => {
                vec![
                    member_change(node, demoted_seat),
                    member_change(*world.random.pick(&learners), Seat::Voter),
                ]
            }
            4..7 if voters.len() > 1 => vec![
                member_change(node, demoted_seat),
                member_change(*world.random.pick(&voters), demoted_seat),
            ],
            _ => vec![member_change(node, demoted_seat)],
        },
    };
    is_change_safe(world, workload, wipes, &descriptor, &changes).then_some(changes)
}

/// Whether the final checks can still pass after these changes.
pub(crate) fn is_change_safe(
    world: &World,
    workload: &Workload,
    wipes: &Wipes,
    descriptor: &Descriptor,
    changes: &[MemberChange],
) -> bool {
    let seat = |node: NodeId| changes.iter().find(|change| change.node == node).map(|change| change.to);
    let place = |node: NodeId| descriptor.replica_on(node).map(|place| place.role);
    let ids: Vec<NodeId> = world.nodes.iter().map(|node| node.id).collect();
    let tolerated_losses = if world.may_corrupt_disks() { (world.plan.replication - 1) / 2 } else { 0 };
    // Changes that overlap must leave enough voters together, too.
    let is_leaving = |node: NodeId| tolerated_losses > 0 && workload.is_leaving_voter(descriptor.shard, node);
    let will_vote = |node: &NodeId| match seat(*node) {
        Some(seat) => seat == Seat::Voter,
        None => place(*node).is_some_and(is_voting) && !is_leaving(*node),
    };
    let voters = ids.iter().filter(|node| will_vote(node)).count();
    let reaches_all =
        changes.iter().all(|change| change.to == Seat::Vacant || !world.is_rejected(change.node));
    voters > 2 * tolerated_losses && reaches_all && wipes.may_change_members(world, descriptor)
}
