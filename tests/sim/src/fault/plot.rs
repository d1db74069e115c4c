//! Multi-stage faults.
//!
//! Some bugs need four or five events in a row, each at the right moment, which random faults almost never produce.
//! A multi-stage fault is a small state machine in which each `FaultStage` waits for the effect of the previous one,
//! and then injects the next fault. Only one runs at a time, and no other fault is drawn meanwhile. It is abandoned
//! if the awaited condition does not occur in time.

mod change;
mod disk;
mod loan;
mod start;

use crate::cluster::{Cluster, Event};
use crate::plan::FaultKind;
use crate::world::clock::{SEC, US};
use floe_raft::{Nanos, Raft};
use floe_shard::ShardId;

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
    AwaitCommitsAfterTransfer(loan::TransferAndBack),
    /// Waits until this time, so that the consequences can play out.
    WaitUntil(Nanos),
}

/// A multi-stage fault in progress, and the time at which it is abandoned.
#[derive(Clone, Debug)]
pub struct MultiStageFault {
    stage: FaultStage,
    until: Nanos,
}

impl Cluster {
    /// Begins a multi-stage fault. If no shard is suitable, injects a membership change instead, which may make one
    /// suitable. A run without membership changes isolates a leader instead.
    pub(super) fn begin_multi_stage_fault(&mut self, kind: FaultKind, node: usize, duration_ns: Nanos) {
        let stage = match kind {
            FaultKind::ConcurrentMembershipChanges => self.begin_concurrent_changes(),
            FaultKind::ReplaceReplica => self.begin_replacing_replica(),
            FaultKind::OverwriteUnsyncedLog => self.begin_overwriting_unsynced_log(),
            _ => Some(self.begin_crashing_during_startup(node, duration_ns)),
        };
        let Some(stage) = stage else {
            let members_change =
                self.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::MembershipChange);
            let instead = if members_change { FaultKind::MembershipChange } else { FaultKind::IsolateLeader };
            return self.inject_fault_at(instead, node);
        };
        let now = self.now();
        self.trace.note(now, &[27, kind as u64], || format!("{kind:?} begins: {stage:?}"));
        self.multi_stage_fault = Some(MultiStageFault { stage, until: now + DURATION_NS_MAX });
        self.queue.after(POLL_INTERVAL_NS, Event::AdvanceMultiStageFault);
    }

    /// Advances the multi-stage fault if its next stage can begin.
    pub(crate) fn advance_multi_stage_fault(&mut self) {
        let Some(MultiStageFault { stage, until }) =
            self.multi_stage_fault.take().filter(|fault| self.now() < fault.until)
        else {
            return;
        };
        let waits_for = std::mem::discriminant(&stage);
        let next = match stage {
            // `maybe_request_competing_change` advances this stage, right after the election.
            FaultStage::AwaitSecondLeader(_) => Some(stage),
            FaultStage::AwaitReconnect(state) => Some(self.reconnect_first_leader(state)),
            FaultStage::AwaitRemoval(state) => Some(self.add_replica_again(state)),
            FaultStage::AwaitNewReplica(state) => Some(self.connect_to_new_replica(state)),
            FaultStage::AwaitStart(state) => Some(self.fill_disk_once_started(state)),
            FaultStage::AwaitCrash(state) => self.crash_again(state),
            FaultStage::AwaitCommitsAfterTransfer(state) => self.transfer_back(state),
            FaultStage::WaitUntil(at) => (self.now() < at).then_some(stage),
            FaultStage::AwaitSuccessor(state) => Some(self.reconnect_old_leader(state)),
            FaultStage::AwaitOverwrite(state) => Some(self.await_log_overwrite(state)),
            FaultStage::AwaitDurableIndex(state) => self.cut_power_once_durable(state),
        };
        if next.as_ref().map(std::mem::discriminant) != Some(waits_for) {
            let now = self.now();
            self.trace.note(now, &[28], || format!("the fault's next stage: {next:?}"));
        }
        if let Some(stage) = next {
            self.multi_stage_fault = Some(MultiStageFault { stage, until });
            self.queue.after(POLL_INTERVAL_NS, Event::AdvanceMultiStageFault);
        }
    }

    /// Returns a node's replica of a shard.
    pub(crate) fn raft_on(&self, node: usize, shard: ShardId) -> Option<&Raft> {
        let id = self.nodes[node].id;
        self.multis().filter(|(host, _)| host.id == id).find_map(|(_, multi)| multi.raft(shard))
    }

    /// Partitions these two nodes, together, from all others for the given number of election timeouts.
    fn isolate_pair(&mut self, pair: [usize; 2], timeouts: Nanos) -> FaultStage {
        let duration_ns = timeouts * self.plan.election_timeout_ns();
        let now = self.now();
        let others = (0..self.nodes.len()).filter(|node| !pair.contains(node));
        let id = |node: usize| self.nodes[node].id;
        let apart: Vec<_> = others.flat_map(|other| pair.map(|one| (id(one), id(other)))).collect();
        // Cut the connections first, so that the frames held back on them are lost rather than delivered by
        // `open_all`.
        for &(one, other) in &apart {
            self.network.cut(now, one, Some(other));
        }
        self.network.open_all(now);
        self.block(
            apart.into_iter().flat_map(|(one, other)| [(one, other), (other, one)]).collect(),
            duration_ns,
        );
        FaultStage::WaitUntil(now + duration_ns)
    }
}
