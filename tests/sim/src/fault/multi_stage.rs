//! Multi-stage faults.
//!
//! Some bugs need four or five events in a row, each at the right moment, which random faults almost never produce.
//! A multi-stage fault is a small state machine in which each `FaultStage` waits for the effect of the previous one,
//! and then injects the next fault. Only one runs at a time, and no other fault is drawn meanwhile. It is abandoned
//! if the awaited condition does not occur in time.

mod change;
mod disk;
mod start;
mod transfer;

use crate::cluster::Cluster;
use crate::fault::FaultInjector;
use crate::fault::multi_stage::change::{
    add_replica_again, begin_concurrent_changes, begin_replacing_replica, connect_to_new_replica,
    reconnect_first_leader,
};
use crate::fault::multi_stage::disk::{
    await_log_overwrite, begin_overwriting_unsynced_log, cut_power_once_durable, reconnect_old_leader,
};
use crate::fault::multi_stage::start::{begin_crashing_during_startup, crash_again, fill_disk_once_started};
use crate::fault::multi_stage::transfer::transfer_back;
use crate::fault::wipe::Wipes;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::plan::FaultKind;
use crate::workload::Workload;
use crate::world::World;
use crate::world::clock::{SEC, US};
use crate::world::event::Event;
use floe_raft::Nanos;

/// How often a fault checks whether its next stage can begin.
const POLL_INTERVAL_NS: Nanos = 200 * US;
/// How long a multi-stage fault may take.
const DURATION_NS_MAX: Nanos = 10 * SEC;

/// The current stage of a multi-stage fault, and what it waits for.
#[derive(Clone, Debug)]
pub(crate) enum FaultStage {
    /// Waits for a second leader, while the first is isolated with its own membership change
    /// ([`FaultKind::ConcurrentMembershipChanges`]).
    AwaitSecondLeader(change::ConcurrentMembershipChanges),
    /// Waits for the time to reconnect the first leader to the voter that has not heard from the second.
    AwaitReconnect(change::Reconnection),
    /// Waits for a node to destroy its replica of the shard ([`FaultKind::ReplaceReplica`]).
    AwaitRemoval(change::ReplaceReplica),
    /// Waits for that node to get a new replica.
    AwaitNewReplica(change::ReplaceReplica),
    /// Waits for a node to start ([`FaultKind::CrashDuringStartup`]).
    AwaitStart(start::CrashDuringStartup),
    /// Waits for the time to crash that node again.
    AwaitCrash(start::CrashDuringStartup),
    /// Waits for the other nodes to elect a new leader ([`FaultKind::OverwriteUnsyncedLog`]).
    AwaitSuccessor(disk::OverwriteUnsyncedLog),
    /// Waits for the new leader to overwrite the old leader's log.
    AwaitOverwrite(disk::OverwriteUnsyncedLog),
    /// Waits for the old leader's durable index to advance.
    AwaitDurableIndex(disk::OverwriteUnsyncedLog),
    /// Waits for the new leader to commit some writes ([`FaultKind::LeadershipTransfer`]).
    AwaitCommitsAfterTransfer(transfer::TransferAndBack),
    /// Waits until this time, so that the consequences can play out.
    WaitUntil(Nanos),
}

/// A multi-stage fault in progress, and the time at which it is abandoned.
#[derive(Clone, Debug)]
pub struct MultiStageFault {
    stage: FaultStage,
    until: Nanos,
}

impl FaultInjector {
    /// Advances the multi-stage fault if its next stage can begin.
    pub(crate) fn advance_multi_stage_fault(
        &mut self,
        world: &mut World,
        checkers: &mut ReplicaCheckers,
        workload: &mut Workload,
        wipes: &Wipes,
    ) {
        let Some(MultiStageFault { stage, until }) =
            self.multi_stage_fault.take().filter(|fault| world.now() < fault.until)
        else {
            return;
        };
        let waits_for = std::mem::discriminant(&stage);
        let next = match stage {
            // `maybe_request_competing_change` advances this stage, right after the election.
            FaultStage::AwaitSecondLeader(_) => Some(stage),
            FaultStage::AwaitReconnect(state) => Some(reconnect_first_leader(world, state)),
            FaultStage::AwaitRemoval(state) => Some(add_replica_again(world, checkers, workload, state)),
            FaultStage::AwaitNewReplica(state) => Some(connect_to_new_replica(world, state)),
            FaultStage::AwaitStart(state) => {
                Some(fill_disk_once_started(world, checkers, workload, wipes, state))
            }
            FaultStage::AwaitCrash(state) => crash_again(world, checkers, state),
            FaultStage::AwaitCommitsAfterTransfer(state) => transfer_back(world, checkers, workload, state),
            FaultStage::WaitUntil(at) => (world.now() < at).then_some(stage),
            FaultStage::AwaitSuccessor(state) => Some(reconnect_old_leader(world, state)),
            FaultStage::AwaitOverwrite(state) => Some(await_log_overwrite(world, state)),
            FaultStage::AwaitDurableIndex(state) => cut_power_once_durable(world, checkers, state),
        };
        if next.as_ref().map(std::mem::discriminant) != Some(waits_for) {
            let now = world.now();
            world.trace.record(now, &[28], || format!("the fault's next stage: {next:?}"));
        }
        if let Some(stage) = next {
            self.multi_stage_fault = Some(MultiStageFault { stage, until });
            world.queue.after(POLL_INTERVAL_NS, Event::AdvanceMultiStageFault);
        }
    }
}

impl Cluster {
    /// Begins a multi-stage fault. If no shard is suitable, injects a membership change instead, which may make one
    /// suitable. A run without membership changes isolates a leader instead.
    pub(super) fn begin_multi_stage_fault(&mut self, kind: FaultKind, node: usize, duration_ns: Nanos) {
        let stage = match kind {
            FaultKind::ConcurrentMembershipChanges => {
                begin_concurrent_changes(&mut self.world, &self.checkers, &mut self.workload, &self.wipes)
            }
            FaultKind::ReplaceReplica => {
                begin_replacing_replica(&mut self.world, &self.checkers, &mut self.workload, &self.wipes)
            }
            FaultKind::OverwriteUnsyncedLog => begin_overwriting_unsynced_log(&mut self.world),
            _ => Some(begin_crashing_during_startup(&mut self.world, &mut self.checkers, node, duration_ns)),
        };
        let Some(stage) = stage else {
            let members_change =
                self.world.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::MembershipChange);
            let instead = if members_change { FaultKind::MembershipChange } else { FaultKind::IsolateLeader };
            return self.inject_fault_at(instead, node);
        };
        let now = self.now();
        self.world.trace.record(now, &[27, kind as u64], || format!("{kind:?} begins: {stage:?}"));
        self.injector.multi_stage_fault = Some(MultiStageFault { stage, until: now + DURATION_NS_MAX });
        self.world.queue.after(POLL_INTERVAL_NS, Event::AdvanceMultiStageFault);
    }
}

/// Partitions these two nodes, together, from all others for the given number of election timeouts.
fn isolate_pair(world: &mut World, pair: [usize; 2], timeouts: Nanos) -> FaultStage {
    let duration_ns = timeouts * world.plan.election_timeout_ns();
    let now = world.now();
    let others = (0..world.nodes.len()).filter(|node| !pair.contains(node));
    let id = |node: usize| world.nodes[node].id;
    let apart: Vec<_> = others.flat_map(|other| pair.map(|one| (id(one), id(other)))).collect();
    // Cut the connections first, so that the frames held back on them are lost rather than delivered by
    // `open_all`.
    for &(one, other) in &apart {
        world.network.cut(now, one, Some(other));
    }
    world.network.open_all(now);
    world.block(
        apart.into_iter().flat_map(|(one, other)| [(one, other), (other, one)]).collect(),
        duration_ns,
    );
    FaultStage::WaitUntil(now + duration_ns)
}
