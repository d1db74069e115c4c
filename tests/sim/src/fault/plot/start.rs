//! A multi-stage fault that crashes a node again before it has finished adapting to a new core count. Its data is
//! then spread over the WAL streams of two or three different core counts.

use super::Act;
use crate::clock::MS;
use crate::cluster::{Cluster, Event};
use crate::disk::Crash;
use crate::fault::Fault;
use crate::plan::FaultKind;
use floe_raft::Nanos;
use floe_shard::{MemberChange, Seat, ShardId};

/// A node that is restarted repeatedly.
#[derive(Clone, Debug)]
pub(crate) struct Unsettled {
    node: usize,
    /// How many more starts will be interrupted like this one.
    left: u64,
    /// When the node is crashed.
    at: Nanos,
    /// The node is crashed earlier if it destroys its replica of this shard.
    leaves: Option<ShardId>,
}

impl Cluster {
    pub(super) fn unsettle(&mut self, node: usize, lasts: Nanos) -> Act {
        self.count_fault(FaultKind::Unsettled, node);
        let left = self.random.below(3);
        self.end_unsettled(node, lasts.min(20 * MS), left)
    }

    /// Crashes a node, and restarts it with a different number of cores.
    pub(crate) fn restart_with_other_cores(&mut self, node: usize, down: Nanos) {
        let cores = &mut self.nodes[node].cores_next;
        *cores = 1 + (*cores + self.random.below(2) as u16) % 3;
        let crash = *self.random.pick(&[Crash::Process, Crash::Power]);
        self.crash_node(node, crash, down);
    }

    /// Restarts the node. One time in four, the next crash comes while it is still reading its WAL.
    fn end_unsettled(&mut self, node: usize, down: Nanos, left: u64) -> Act {
        self.restart_with_other_cores(node, down);
        let reads_for = self.random.skewed(20 * self.plan.disk.latency_ns);
        let at = if self.random.percent(25) { self.now() + down + reads_for } else { Nanos::MAX };
        Act::Started(Unsettled { node, left, at, leaves: None })
    }

    /// Fills the node's disk as soon as it is running. The node keeps working, but cannot rewrite its boot record
    /// to drop the older streams.
    pub(super) fn keep_unsettled(&mut self, unsettled: Unsettled) -> Act {
        let node = unsettled.node;
        if self.now() >= unsettled.at {
            return Act::Struck(unsettled);
        }
        if !self.nodes[node].is_started() {
            return Act::Started(unsettled);
        }
        self.nodes[node].disk.profile.full = true;
        let leaves = self.send_away(node);
        let timeout = self.plan.election_timeout_ns();
        let lasts = if leaves.is_some() { 3 * timeout } else { self.random.between(MS, 2 * timeout) };
        Act::Struck(Unsettled { at: self.now() + lasts, leaves, ..unsettled })
    }

    /// Sometimes asks a shard to remove the node. Returns that shard.
    fn send_away(&mut self, node: usize) -> Option<ShardId> {
        if !self.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::Members) || self.random.percent(30) {
            return None;
        }
        let id = self.nodes[node].id;
        let changes = vec![MemberChange { node: id, to: Seat::Vacant }];
        let may_leave = |shard: &ShardId| {
            let descriptor = self.descriptor(*shard);
            descriptor.replica_on(id).is_some()
                && descriptor.replicas.len() > 2
                && self.may_be(&descriptor, &changes)
        };
        let shards = self.shards.iter().map(|descriptor| descriptor.shard);
        let shards: Vec<ShardId> = shards.filter(may_leave).collect();
        let shard = *shards.get(self.random.index(shards.len().max(1)))?;
        let leader = self.leader(shard).filter(|leader| *leader != node)?;
        self.ask_for_members(leader, shard, changes, false);
        Some(shard)
    }

    pub(super) fn strike_unsettled(&mut self, unsettled: Unsettled) -> Option<Act> {
        let Unsettled { node, left, at, leaves } = unsettled;
        let has_left = leaves.is_some_and(|shard| self.raft_on(node, shard).is_none());
        if self.now() < at && !has_left {
            return Some(Act::Struck(unsettled));
        }
        self.queue.after(0, Event::Undo(Fault::Disk(node)));
        let down = self.random.skewed(5 * MS) + MS;
        if left > 0 {
            return Some(self.end_unsettled(node, down, left - 1));
        }
        self.restart_with_other_cores(node, down);
        None
    }
}
