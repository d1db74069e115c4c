//! Shorthands for the actions that scenarios and the phases of a run use most. Each passes the right parts of the
//! cluster to the owner of the action.

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::fault::{Fault, end_fault, start_faults};
use crate::operator::splits::split_at;
use crate::workload::client::{Call, ClientId};
use crate::world::disk::Crash;
use floe_raft::Nanos;
use floe_shard::{MemberChange, ShardId};

impl Cluster {
    /// Returns the true time.
    pub fn now(&self) -> Nanos {
        self.world.now()
    }

    /// Returns whether a probe's last completed call was executed, or `None` if it has no result yet.
    pub fn outcome(&self, client: ClientId) -> Option<bool> {
        self.workload.outcome(client)
    }

    /// Sends a call that a client has begun to a node.
    pub fn submit(&mut self, client: ClientId, node: usize, call: Call) {
        self.workload.submit(&mut self.world, &self.checkers, client, node, call)
    }

    /// Starts injecting faults, until [`Self::heal`] is called.
    pub fn start_faults(&mut self) {
        start_faults(&mut self.world)
    }

    /// Ends a node's process and starts it again after `downtime_ns`.
    pub fn crash_node(&mut self, node: usize, crash: Crash, downtime_ns: Nanos) {
        self.world.crash_node(&mut self.checkers, node, crash, downtime_ns)
    }

    /// Cuts the power of all nodes at once. Each one restarts after about `downtime_ns`.
    pub fn power_cut_all(&mut self, downtime_ns: Nanos) {
        self.world.power_cut_all(&mut self.checkers, downtime_ns)
    }

    /// Ends a fault.
    pub fn end_fault(&mut self, fault: &Fault) {
        end_fault(&mut self.world, &mut self.checkers, fault)
    }

    /// Ends a node's process, empties its directory, and starts it again after `downtime_ns`.
    pub fn wipe(&mut self, node: usize, downtime_ns: Nanos) {
        self.wipes.wipe(&mut self.world, &mut self.checkers, node, downtime_ns)
    }

    /// Runs the checkers on every replica.
    ///
    /// # Errors
    /// Returns the first violation that is found.
    pub fn check_all_replicas(&mut self) -> Result<(), Violation> {
        self.checkers.check_all_replicas(&mut self.world, &self.wipes, &self.merges)
    }

    /// Makes one more node join, unless a join is already in progress.
    pub fn join(&mut self) {
        self.elastic.join(&mut self.world)
    }

    /// Sends a membership change to a node, as a client would. Returns the client id of the request.
    pub fn request_membership_change(
        &mut self,
        node: usize,
        shard: ShardId,
        changes: Vec<MemberChange>,
        force: bool,
    ) -> ClientId {
        self.workload.request_membership_change(&mut self.world, &self.checkers, node, shard, changes, force)
    }

    /// Asks once for splits just before these keys, and ignores the outcome.
    pub fn split_at(&mut self, keys: &[u32]) {
        split_at(&mut self.world, &mut self.workload, keys)
    }
}
