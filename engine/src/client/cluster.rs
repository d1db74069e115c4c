//! Calls that look at the cluster and change it. The leader of the meta shard answers them.

use super::{Backend, Call, Client};
use crate::access::change;
use crate::access::mailbox::{Slot, Wait};
use crate::control::{ControlError, MetaResult};
use crate::error::ClusterError;
use crate::meta::{Change, ClusterStatus, Explanation, MetaRequest, MoveStatus, Policy, Reply, StuckOrder};

use floe_shard::{NodeId, ShardId};

impl Client {
    /// How the cluster stands: its nodes, its moves and its settings. [`Call::wait`] waits for it on this thread.
    pub fn cluster(&self) -> Call<ClusterStatus, ClusterError> {
        self.ask(MetaRequest::Status, |reply| match reply? {
            Reply::Status(status) => Ok(status),
            _ => Err(misfit()),
        })
    }

    /// The moves, splits, drains and evictions that have made no progress for 30 s.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if the node that is asked, or the meta shard's leader, runs an earlier release.
    pub fn stuck_orders(&self) -> Call<Vec<StuckOrder>, ClusterError> {
        self.ask(MetaRequest::Stuck, |reply| match reply? {
            Reply::Stuck(orders) => Ok(orders),
            _ => Err(misfit()),
        })
    }

    /// Where a shard is, and why.
    pub fn explain(&self, shard: ShardId) -> Call<Explanation, ClusterError> {
        self.ask(MetaRequest::Explain(shard.0), |reply| match reply? {
            Reply::Explanation(explanation) => Ok(explanation),
            _ => Err(misfit()),
        })
    }

    /// The moves that would begin now under [`Balance::Full`](crate::Balance). Changes nothing.
    pub fn next_moves(&self) -> Call<Vec<MoveStatus>, ClusterError> {
        self.ask(MetaRequest::Plan, |reply| match reply? {
            Reply::Plan(moves) => Ok(moves),
            _ => Err(misfit()),
        })
    }

    /// Replaces the settings of the cluster.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let mut policy = client.cluster().wait()?.policy;
    /// policy.balance = floe::Balance::RepairOnly;
    /// client.set_policy(policy).wait()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn set_policy(&self, policy: Policy) -> Call<(), ClusterError> {
        self.change(Change::Policy(policy))
    }

    /// Has a shard's replica move to another node. The new replica is fed, has caught up and votes before the old one
    /// goes. Done once the cluster has noted the move, which then outlasts crashes. [`Client::explain`] shows how far
    /// it is.
    ///
    /// # Errors
    /// `from` has no voter of the shard, `to` can't take one, or another move of the shard is under way.
    pub async fn move_replica(&self, shard: ShardId, from: NodeId, to: NodeId) -> Result<(), ClusterError> {
        let epoch = self.explain(shard).await?.epoch;
        self.change(Change::Move { shard: shard.0, epoch, from: from.0, to: to.0 }).await
    }

    /// [`Client::move_replica`] on this thread.
    ///
    /// # Errors
    /// As there.
    pub fn move_replica_blocking(
        &self,
        shard: ShardId,
        from: NodeId,
        to: NodeId,
    ) -> Result<(), ClusterError> {
        let epoch = self.explain(shard).wait()?.epoch;
        self.change(Change::Move { shard: shard.0, epoch, from: from.0, to: to.0 }).wait()
    }

    /// Cancels the shard's move or split, and drops the boundaries that were asked for within it. A shard without such
    /// an order is no error. Done once the cluster has noted that. The shard's leader then undoes what was begun.
    ///
    /// It may be too late: a move whose new replica votes is finished, and so is a split that is in the shard's log.
    /// The cluster orders a new move or split if the shard still needs one, and so does a [`Client::split`] that still
    /// waits.
    ///
    /// # Errors
    /// There is no such shard, or a node has to be upgraded first. Nothing is cancelled then.
    pub fn cancel_order(&self, shard: ShardId) -> Call<(), ClusterError> {
        self.change(Change::Cancel(shard.0))
    }

    /// Has all replicas move away from a node, which may be dead. Done once the cluster has noted that. The node may be
    /// switched off for good when [`Client::cluster`] shows it as [`NodeState::Gone`](crate::NodeState).
    pub fn drain(&self, node: NodeId) -> Call<(), ClusterError> {
        self.change(Change::Drain(node.0))
    }

    /// Keeps the cluster from giving a node replicas, while the caller takes it out of its shards with
    /// [`Client::change_members`]. Once it is in none, its number may come back with an empty directory.
    pub fn bar(&self, node: NodeId) -> Call<(), ClusterError> {
        self.change(Change::Evict(node.0))
    }

    /// Lets a node have replicas again that is barred, or still draining.
    pub fn readmit(&self, node: NodeId) -> Call<(), ClusterError> {
        self.change(Change::Admit(node.0))
    }

    pub(super) fn change(&self, change: Change) -> Call<(), ClusterError> {
        self.ask(MetaRequest::ChangeAt(None, change), |reply| Ok(reply.map(drop)?))
    }

    pub(super) fn ask<T>(
        &self,
        request: MetaRequest,
        decide: fn(MetaResult) -> Result<T, ClusterError>,
    ) -> Call<T, ClusterError> {
        let (slot, deadline) = (Slot::new(), self.deadline());
        match &self.backend {
            Backend::Node(shared) => change::ask(shared, request, deadline, slot.clone()),
            Backend::Remote(remote) => change::ask(remote, request, deadline, slot.clone()),
        }
        Call::asking(Wait { slot, deadline }, decide)
    }
}

#[doc(hidden)]
impl From<ControlError> for ClusterError {
    fn from(error: ControlError) -> Self {
        match error {
            ControlError::Refused(reason) => Self::Refused(reason),
            ControlError::Denied(reason) => Self::Denied(reason),
            ControlError::Unsupported => {
                Self::Refused("the meta shard's leader doesn't know this question: upgrade its node".into())
            }
            ControlError::NoMetaShard => {
                Self::NoMetaShard("a node runs an older release; upgrade all nodes".into())
            }
            ControlError::NotLeader(_) => Self::Unanswered(ControlError::NO_LEADER.into()),
            ControlError::Unavailable(reason) | ControlError::Unanswered(reason) => Self::Unanswered(reason),
        }
    }
}

pub(super) fn misfit() -> ClusterError {
    ClusterError::Unanswered("the answer doesn't fit the question".into())
}
