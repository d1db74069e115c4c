//! A multi-stage fault that crashes a node again before it has finished adapting to a new core count. Its data is
//! then spread over the WAL streams of two or three different core counts.

use super::FaultStage;
use crate::fault::Fault;
use crate::fault::wipe::Wipes;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::operator::members::is_change_safe;
use crate::plan::FaultKind;
use crate::workload::Workload;
use crate::world::World;
use crate::world::clock::MS;
use crate::world::event::Event;
use floe_raft::Nanos;
use floe_shard::{MemberChange, Seat, ShardId};

/// A node that is restarted repeatedly.
#[derive(Clone, Debug)]
pub(crate) struct CrashDuringStartup {
    node: usize,
    /// How many more starts will be interrupted like this one.
    restarts_left: u64,
    /// When the node is crashed.
    crash_at: Nanos,
    /// The node is crashed earlier if it destroys its replica of this shard.
    leaving_shard: Option<ShardId>,
}

pub(super) fn begin_crashing_during_startup(
    world: &mut World,
    checkers: &mut ReplicaCheckers,
    node: usize,
    duration_ns: Nanos,
) -> FaultStage {
    world.count_fault(FaultKind::CrashDuringStartup, node);
    let restarts_left = world.random.below(3);
    restart_and_plan_crash(world, checkers, node, duration_ns.min(20 * MS), restarts_left)
}

/// Restarts the node. One time in four, the next crash comes while it is still reading its WAL.
fn restart_and_plan_crash(
    world: &mut World,
    checkers: &mut ReplicaCheckers,
    node: usize,
    downtime_ns: Nanos,
    restarts_left: u64,
) -> FaultStage {
    world.restart_with_other_cores(checkers, node, downtime_ns);
    let reads_for = world.random.skewed(20 * world.plan.disk.latency_ns);
    let crash_at = if world.random.percent(25) { world.now() + downtime_ns + reads_for } else { Nanos::MAX };
    FaultStage::AwaitStart(CrashDuringStartup { node, restarts_left, crash_at, leaving_shard: None })
}

/// Fills the node's disk as soon as it is running. The node keeps working, but cannot rewrite its boot record
/// to drop the older streams.
pub(super) fn fill_disk_once_started(
    world: &mut World,
    checkers: &ReplicaCheckers,
    workload: &mut Workload,
    wipes: &Wipes,
    state: CrashDuringStartup,
) -> FaultStage {
    let node = state.node;
    if world.now() >= state.crash_at {
        return FaultStage::AwaitCrash(state);
    }
    if !world.nodes[node].is_started() {
        return FaultStage::AwaitStart(state);
    }
    world.nodes[node].disk.profile.full = true;
    let leaving_shard = maybe_request_removal(world, checkers, workload, wipes, node);
    let timeout = world.plan.election_timeout_ns();
    let duration_ns =
        if leaving_shard.is_some() { 3 * timeout } else { world.random.between(MS, 2 * timeout) };
    FaultStage::AwaitCrash(CrashDuringStartup { crash_at: world.now() + duration_ns, leaving_shard, ..state })
}

/// Sometimes asks a shard to remove the node. Returns that shard.
fn maybe_request_removal(
    world: &mut World,
    checkers: &ReplicaCheckers,
    workload: &mut Workload,
    wipes: &Wipes,
    node: usize,
) -> Option<ShardId> {
    if !world.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::MembershipChange)
        || world.random.percent(30)
    {
        return None;
    }
    let id = world.nodes[node].id;
    let changes = vec![MemberChange { node: id, to: Seat::Vacant }];
    let may_leave = |shard: &ShardId| {
        let descriptor = world.descriptor(*shard);
        descriptor.replica_on(id).is_some()
            && descriptor.replicas.len() > 2
            && is_change_safe(world, workload, wipes, &descriptor, &changes)
    };
    let shards = world.shards.iter().map(|descriptor| descriptor.shard);
    let shards: Vec<ShardId> = shards.filter(may_leave).collect();
    let shard = *shards.get(world.random.index(shards.len().max(1)))?;
    let leader = world.leader(shard).filter(|leader| *leader != node)?;
    workload.request_membership_change(world, checkers, leader, shard, changes, false);
    Some(shard)
}

pub(super) fn crash_again(
    world: &mut World,
    checkers: &mut ReplicaCheckers,
    state: CrashDuringStartup,
) -> Option<FaultStage> {
    let CrashDuringStartup { node, restarts_left, crash_at, leaving_shard } = state;
    let has_left = leaving_shard.is_some_and(|shard| world.raft_on(node, shard).is_none());
    if world.now() < crash_at && !has_left {
        return Some(FaultStage::AwaitCrash(state));
    }
    world.queue.after(0, Event::EndFault(Fault::Disk(node)));
    let downtime_ns = world.random.skewed(5 * MS) + MS;
    if restarts_left > 0 {
        return Some(restart_and_plan_crash(world, checkers, node, downtime_ns, restarts_left - 1));
    }
    world.restart_with_other_cores(checkers, node, downtime_ns);
    None
}
