//! A multi-stage fault that crashes a node again before it has finished adapting to a new core count. Its data is
//! then spread over the WAL streams of two or three different core counts.

use super::FaultStage;
use crate::cluster::{Cluster, Event};
use crate::fault::Fault;
use crate::plan::FaultKind;
use crate::world::clock::MS;
use crate::world::disk::Crash;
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

impl Cluster {
    pub(super) fn begin_crashing_during_startup(&mut self, node: usize, duration_ns: Nanos) -> FaultStage {
        self.count_fault(FaultKind::CrashDuringStartup, node);
        let restarts_left = self.random.below(3);
        self.restart_and_plan_crash(node, duration_ns.min(20 * MS), restarts_left)
    }

    /// Crashes a node, and restarts it with a different number of cores.
    pub(crate) fn restart_with_other_cores(&mut self, node: usize, downtime_ns: Nanos) {
        let cores = &mut self.nodes[node].cores_next;
        *cores = 1 + (*cores + self.random.below(2) as u16) % 3;
        let crash = *self.random.pick(&[Crash::Process, Crash::Power]);
        self.crash_node(node, crash, downtime_ns);
    }

    /// Restarts the node. One time in four, the next crash comes while it is still reading its WAL.
    fn restart_and_plan_crash(&mut self, node: usize, downtime_ns: Nanos, restarts_left: u64) -> FaultStage {
        self.restart_with_other_cores(node, downtime_ns);
        let reads_for = self.random.skewed(20 * self.plan.disk.latency_ns);
        let crash_at =
            if self.random.percent(25) { self.now() + downtime_ns + reads_for } else { Nanos::MAX };
        FaultStage::AwaitStart(CrashDuringStartup { node, restarts_left, crash_at, leaving_shard: None })
    }

    /// Fills the node's disk as soon as it is running. The node keeps working, but cannot rewrite its boot record
    /// to drop the older streams.
    pub(super) fn fill_disk_once_started(&mut self, state: CrashDuringStartup) -> FaultStage {
        let node = state.node;
        if self.now() >= state.crash_at {
            return FaultStage::AwaitCrash(state);
        }
        if !self.nodes[node].is_started() {
            return FaultStage::AwaitStart(state);
        }
        self.nodes[node].disk.profile.full = true;
        let leaving_shard = self.maybe_request_removal(node);
        let timeout = self.plan.election_timeout_ns();
        let duration_ns =
            if leaving_shard.is_some() { 3 * timeout } else { self.random.between(MS, 2 * timeout) };
        FaultStage::AwaitCrash(CrashDuringStartup {
            crash_at: self.now() + duration_ns,
            leaving_shard,
            ..state
        })
    }

    /// Sometimes asks a shard to remove the node. Returns that shard.
    fn maybe_request_removal(&mut self, node: usize) -> Option<ShardId> {
        if !self.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::MembershipChange)
            || self.random.percent(30)
        {
            return None;
        }
        let id = self.nodes[node].id;
        let changes = vec![MemberChange { node: id, to: Seat::Vacant }];
        let may_leave = |shard: &ShardId| {
            let descriptor = self.descriptor(*shard);
            descriptor.replica_on(id).is_some()
                && descriptor.replicas.len() > 2
                && self.is_change_safe(&descriptor, &changes)
        };
        let shards = self.shards.iter().map(|descriptor| descriptor.shard);
        let shards: Vec<ShardId> = shards.filter(may_leave).collect();
        let shard = *shards.get(self.random.index(shards.len().max(1)))?;
        let leader = self.leader(shard).filter(|leader| *leader != node)?;
        self.request_membership_change(leader, shard, changes, false);
        Some(shard)
    }

    pub(super) fn crash_again(&mut self, state: CrashDuringStartup) -> Option<FaultStage> {
        let CrashDuringStartup { node, restarts_left, crash_at, leaving_shard } = state;
        let has_left = leaving_shard.is_some_and(|shard| self.raft_on(node, shard).is_none());
        if self.now() < crash_at && !has_left {
            return Some(FaultStage::AwaitCrash(state));
        }
        self.queue.after(0, Event::EndFault(Fault::Disk(node)));
        let downtime_ns = self.random.skewed(5 * MS) + MS;
        if restarts_left > 0 {
            return Some(self.restart_and_plan_crash(node, downtime_ns, restarts_left - 1));
        }
        self.restart_with_other_cores(node, downtime_ns);
        None
    }
}
