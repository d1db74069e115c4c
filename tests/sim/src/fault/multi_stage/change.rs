//! Multi-stage faults that change a shard's membership while some members are isolated, so that the members
//! disagree about who the voters are.

use super::FaultStage;
use crate::fault::FaultInjector;
use crate::fault::multi_stage::isolate_pair;
use crate::fault::wipe::Wipes;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::plan::FaultKind;
use crate::workload::Workload;
use crate::world::{World, index};
use floe_raft::{Nanos, Raft};
use floe_shard::{Descriptor, MemberChange, NodeId, ReplicaRole, Seat, ShardId};

/// Two competing membership changes.
///
/// A leader is isolated with a change that nobody else knows. Its successor is asked for a different change before
/// it has committed anything. With four voters, each leader then needs only two for a quorum, and the two quorums
/// may be disjoint. For example, with voters A to D, A removes B and could commit with D, while C removes A and
/// could commit with B.
#[derive(Clone, Debug)]
pub(crate) struct ConcurrentMembershipChanges {
    shard: ShardId,
    first_leader: usize,
    /// The voter that the first leader's change removes.
    removed: usize,
}

/// The first leader is reconnected to the voter that has not heard from the second leader.
#[derive(Clone, Debug)]
pub(crate) struct Reconnection {
    first_leader: usize,
    uninformed_voter: usize,
    at: Nanos,
}

/// One voter is isolated while another voter's replica is removed, and that node gets a new replica.
#[derive(Clone, Debug)]
pub(crate) struct ReplaceReplica {
    shard: ShardId,
    /// The isolated voter, which still counts on the old replica.
    isolated: usize,
    replaced: usize,
}

fn nodes_of(descriptor: &Descriptor, role: ReplicaRole) -> Vec<usize> {
    let places = descriptor.replicas.iter().filter(|place| place.role == role);
    places.map(|place| index(place.node)).collect()
}

fn member_change(node: NodeId, to: Seat) -> MemberChange {
    MemberChange { node, to }
}

impl FaultInjector {
    /// Called when a node has won an election. If a fault is waiting for that, partitions the new leader from one
    /// voter, and immediately asks it to remove the first leader.
    pub(crate) fn maybe_request_competing_change(
        &mut self,
        world: &mut World,
        checkers: &ReplicaCheckers,
        workload: &mut Workload,
        node: usize,
    ) {
        let Some(fault) = &self.multi_stage_fault else { return };
        let FaultStage::AwaitSecondLeader(ConcurrentMembershipChanges { shard, first_leader, removed }) =
            fault.stage
        else {
            return;
        };
        if node == first_leader || !world.raft_on(node, shard).is_some_and(Raft::is_leader) {
            return;
        }
        let mut uninformed_voter = nodes_of(&world.descriptor(shard), ReplicaRole::Voter);
        uninformed_voter.retain(|voter| ![node, first_leader, removed].contains(voter));
        let Some(&uninformed_voter) = uninformed_voter.first() else { return };
        let timeout = world.plan.election_timeout_ns();
        world.partition_pair(node, uninformed_voter, 8 * timeout);
        workload.request_membership_change(
            world,
            checkers,
            node,
            shard,
            vec![member_change(world.nodes[first_leader].id, Seat::Vacant)],
            true,
        );
        let at = world.now() + world.random.between(timeout / 2, timeout);
        self.multi_stage_fault.as_mut().expect("a fault is in progress").stage =
            FaultStage::AwaitReconnect(Reconnection { first_leader, uninformed_voter, at });
    }
}

/// Picks a shard that has this many voters, a learner if `needs_learner` is true, and only running members. Returns
/// its descriptor, its leader, and the other voters in random order.
fn pick_group(
    world: &mut World,
    wipes: &Wipes,
    voters: usize,
    needs_learner: bool,
) -> Option<(Descriptor, usize, Vec<usize>)> {
    let mut shards: Vec<ShardId> = world.shards.iter().map(|descriptor| descriptor.shard).collect();
    world.random.shuffle(&mut shards);
    if world.may_corrupt_disks() {
        return None;
    }
    let fits = |shard: &ShardId| {
        let descriptor = world.descriptor(*shard);
        let leader = world.leader(*shard)?;
        let all = nodes_of(&descriptor, ReplicaRole::Voter);
        let learners = nodes_of(&descriptor, ReplicaRole::Learner);
        let runs = |node: &usize| world.nodes[*node].is_started() && world.raft_on(*node, *shard).is_some();
        let fits = all.len() == voters
            && all.contains(&leader)
            && (!needs_learner || !learners.is_empty())
            && all.iter().chain(&learners).all(runs)
            && wipes.may_change_members(world, &descriptor);
        fits.then(|| (descriptor, leader, all.into_iter().filter(|node| *node != leader).collect()))
    };
    let mut found: (Descriptor, usize, Vec<usize>) = shards.iter().find_map(fits)?;
    world.random.shuffle(&mut found.2);
    Some(found)
}

pub(super) fn begin_concurrent_changes(
    world: &mut World,
    checkers: &ReplicaCheckers,
    workload: &mut Workload,
    wipes: &Wipes,
) -> Option<FaultStage> {
    let (Descriptor { shard, .. }, first_leader, others) = pick_group(world, wipes, 4, false)?;
    let removed = others[0];
    world.count_fault(FaultKind::ConcurrentMembershipChanges, first_leader);
    world.isolate(first_leader, 8 * world.plan.election_timeout_ns());
    workload.request_membership_change(
        world,
        checkers,
        first_leader,
        shard,
        vec![member_change(world.nodes[removed].id, Seat::Vacant)],
        true,
    );
    Some(FaultStage::AwaitSecondLeader(ConcurrentMembershipChanges { shard, first_leader, removed }))
}

pub(super) fn reconnect_first_leader(world: &mut World, state: Reconnection) -> FaultStage {
    if world.now() < state.at {
        FaultStage::AwaitReconnect(state)
    } else {
        isolate_pair(world, [state.first_leader, state.uninformed_voter], 5)
    }
}

pub(super) fn begin_replacing_replica(
    world: &mut World,
    checkers: &ReplicaCheckers,
    workload: &mut Workload,
    wipes: &Wipes,
) -> Option<FaultStage> {
    let (descriptor, leader, others) = pick_group(world, wipes, 3, true)?;
    let shard = descriptor.shard;
    let isolated = others[0];
    let replaced = others[1];
    let learner = *nodes_of(&descriptor, ReplicaRole::Learner).first()?;
    world.count_fault(FaultKind::ReplaceReplica, replaced);
    world.isolate(isolated, 20 * world.plan.election_timeout_ns());
    let id = |node: usize| world.nodes[node].id;
    let changes = vec![member_change(id(replaced), Seat::Vacant), member_change(id(learner), Seat::Voter)];
    workload.request_membership_change(world, checkers, leader, shard, changes, true);
    Some(FaultStage::AwaitRemoval(ReplaceReplica { shard, isolated, replaced }))
}

pub(super) fn add_replica_again(
    world: &mut World,
    checkers: &ReplicaCheckers,
    workload: &mut Workload,
    state: ReplaceReplica,
) -> FaultStage {
    let ReplaceReplica { shard, replaced, .. } = state;
    let id = world.nodes[replaced].id;
    let is_member = world.descriptor(shard).replica_on(id).is_some();
    if is_member || world.raft_on(replaced, shard).is_some() {
        return FaultStage::AwaitRemoval(state);
    }
    let Some(leader) = world.leader(shard) else { return FaultStage::AwaitRemoval(state) };
    workload.request_membership_change(
        world,
        checkers,
        leader,
        shard,
        vec![member_change(id, Seat::Learner)],
        true,
    );
    FaultStage::AwaitNewReplica(state)
}

pub(super) fn connect_to_new_replica(world: &mut World, state: ReplaceReplica) -> FaultStage {
    match world.raft_on(state.replaced, state.shard) {
        Some(_) => isolate_pair(world, [state.isolated, state.replaced], 5),
        None => FaultStage::AwaitNewReplica(state),
    }
}
