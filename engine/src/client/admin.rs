//! [`Admin`]: an operator's calls, apart from those that read and write.
//!
//! The leader of the meta shard answers most of them (`cluster.rs`, `ranges.rs`). Settings belong to one node, so
//! [`Admin::tune`] asks that node over a connection of its own.

use super::call::{Waiting, complete};
use super::check::{self, CheckOptions, CheckReport};
use super::cluster::misfit;
use super::compact::{self, CompactReport};
use super::remote::Connector;
use super::size::{RangeSize, size_of};
use super::{Backend, Call, Client, decide_change, decide_transfer};
use crate::error::ReadError;
use crate::error::{ClusterError, TransferError, WriteError};
use crate::node_handle::NodeHandle;
use crate::tls::Keyring;
use crate::tuning::Tuner;
use floe_core::bounds::{KeyBounds, half_open};
use floe_core::op::{NODE_STOPPED, Op, Reply};
use floe_core::placement::{
    Change, ClusterStatus, Explanation, MetaReply, MetaRequest, MoveStatus, NodeState, Policy, RangePin,
    StuckOrder,
};
use floe_core::protocol::control::{SettingStatus, Tune};
use floe_core::routing::slot::{Slot, Wait};
use floe_shard::request::MemberChange;
use floe_shard::{KeyRange, NodeId, ShardId};
use std::sync::{Arc, mpsc};

/// Administers a cluster: [`Client::admin`]. It has its client's deadline and certificate. Over TLS any certificate may
/// look, and changes need the role `admin`.
///
/// A [`Call`] is a future, and [`Call::wait`] waits for it on this thread. The `async` methods have `_blocking` twins.
///
/// ```no_run
/// use floe::{NodeId, RangePin};
///
/// let admin = floe::Client::connect(&["10.0.0.1:7401"])?.admin();
/// admin.split_blocking("users/m")?;
/// admin.pin(RangePin::prefix("accounts/").no_split()).wait()?;
/// admin.tune_blocking(NodeId(2), &[("election_timeout_max", "2s")])?;
/// admin.drain(NodeId(3)).wait()?;
/// # Ok::<(), floe::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Admin {
    pub(super) client: Client,
}

/// The parts of a node that its embedded clients need to change settings.
pub(crate) struct LocalNode {
    pub tuner: Arc<Tuner>,
    pub keyring: Option<Arc<Keyring>>,
}

impl Client {
    /// The calls that administer the cluster: status, drain, move, split, merge, pin and tune.
    pub fn admin(&self) -> Admin {
        Admin { client: self.clone() }
    }

    /// The way to single nodes of this client's cluster.
    pub(super) fn connector(&self) -> Result<Connector, ClusterError> {
        match &self.backend {
            Backend::Remote(remote) => Ok(remote.connector()),
            Backend::Node(shared) => {
                let origin = shared.cluster_state.origin();
                Ok(Connector::of_node(self.running_node(shared)?.keyring.clone()).for_origin(origin))
            }
        }
    }

    fn running_node(&self, shared: &NodeHandle) -> Result<Arc<LocalNode>, ClusterError> {
        let is_running = shared.mailboxes.iter().any(|mailbox| !mailbox.is_closed());
        let local = self.local.upgrade().filter(|_| is_running);
        local.ok_or_else(|| ClusterError::Unanswered(NODE_STOPPED.into()))
    }
}

impl Admin {
    /// The cluster's nodes, moves, pins and policy.
    pub fn status(&self) -> Call<ClusterStatus, ClusterError> {
        self.client.ask(MetaRequest::Status, |reply| match reply.into_meta()? {
            MetaReply::Status(status) => Ok(status),
            _ => Err(misfit()),
        })
    }

    /// The shards and their ranges in order of their keys. A split or a merge shows within a few seconds.
    ///
    /// A remote client asks the nodes for them, page by page, and this thread waits for that. If no node answers by the
    /// client's deadline, or none is connected, the result has only the shards that the client knows.
    pub fn shards(&self) -> Vec<(ShardId, KeyRange)> {
        if let Backend::Remote(remote) = &self.client.backend {
            remote.await_all_ranges(self.client.deadline());
        }
        let map = self.client.routing_table().map();
        map.iter()
            .filter(|shard| shard.epoch.range > 0)
            .map(|shard| (shard.shard, shard.range.clone()))
            .collect()
    }

    /// Where a shard's replicas are, and why.
    pub fn explain(&self, shard: ShardId) -> Call<Explanation, ClusterError> {
        self.client.ask(MetaRequest::Explain(shard.0), |reply| match reply.into_meta()? {
            MetaReply::Explanation(explanation) => Ok(explanation),
            _ => Err(misfit()),
        })
    }

    /// The moves that would begin now under [`Balance::Full`](crate::Balance). Changes nothing.
    pub fn next_moves(&self) -> Call<Vec<MoveStatus>, ClusterError> {
        self.client.ask(MetaRequest::Plan, |reply| match reply.into_meta()? {
            MetaReply::Plan(moves) => Ok(moves),
            _ => Err(misfit()),
        })
    }

    /// The moves, splits, drains and evictions that have made no progress for 30 s.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if the node that is asked, or the meta shard's leader, runs an earlier release.
    pub fn stuck_orders(&self) -> Call<Vec<StuckOrder>, ClusterError> {
        self.client.ask(MetaRequest::Stuck, |reply| match reply.into_meta()? {
            MetaReply::Stuck(orders) => Ok(orders),
            _ => Err(misfit()),
        })
    }

    /// Replaces the cluster's policy for replication, rebalancing and splits. [`Admin::status`] has the current one.
    ///
    /// ```no_run
    /// # let admin = floe::Client::connect(&["10.0.0.1:7401"])?.admin();
    /// let mut policy = admin.status().wait()?.policy;
    /// policy.balance = floe::Balance::RepairOnly;
    /// admin.set_policy(policy).wait()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn set_policy(&self, policy: Policy) -> Call<(), ClusterError> {
        self.client.change(Change::Policy(policy))
    }

    /// Ends an upgrade: raises the [cluster's version](ClusterStatus::version) to the nodes' release. Until then a node
    /// can go back to its former release, and afterwards none can. It is refused while a node is down, or runs an older
    /// release. A cluster that has the version already is no error.
    pub fn finish_upgrade(&self) -> Call<(), ClusterError> {
        self.client.change(Change::FinishUpgrade)
    }

    /// Raises the cluster's version to 0.3 only, which allows transactions, batches across shards, snapshots and
    /// backups. A new cluster needs no such call. It is refused while a node may run an older release. Afterwards such
    /// nodes are refused, for good. See also [`Admin::finish_upgrade`].
    pub fn enable_transactions(&self) -> Call<(), ClusterError> {
        self.client.change(Change::EnableTransactions(true))
    }

    /// Compares the rows of each shard's voters at one log index, in a running cluster. A replica that differs from a
    /// majority is replaced. Without a majority nothing is removed. Each node reads all its rows, and this thread waits
    /// for that. `progress` is called several times a second.
    ///
    /// ```no_run
    /// # let admin = floe::Client::connect(&["10.0.0.1:7401"])?.admin();
    /// let report = admin.check_blocking(&Default::default(), |so_far| eprintln!("{so_far}"))?;
    /// report.findings.iter().for_each(|finding| println!("{finding}"));
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// The upgrade to release 0.4 isn't finished, or the meta shard doesn't answer. A node that is down is a finding.
    pub fn check_blocking(
        &self,
        options: &CheckOptions,
        mut progress: impl FnMut(&CheckReport),
    ) -> Result<CheckReport, ClusterError> {
        check::run(&self.client, options, &mut progress)
    }

    /// Estimates the bytes and the rows of a range from the tables' indexes, without a scan. It takes one request per
    /// shard, and the right to read the range.
    ///
    /// The estimate is exact to a few blocks of 4 KiB. A row that was overwritten counts again until its tables are
    /// merged, which adds up to about two thirds.
    ///
    /// ```no_run
    /// # let admin = floe::Client::connect(&["10.0.0.1:7401"])?.admin();
    /// println!("about {} orders", admin.size_of_blocking("orders/".."orders0")?.rows);
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// Those of a read. It is refused with a state machine of one's own, and until the upgrade to 0.4 is finished.
    pub async fn size_of(&self, range: impl KeyBounds) -> Result<RangeSize, ReadError> {
        size_of(&self.client, half_open(&range), Waiting::Async).await
    }

    /// [`Admin::size_of`], waiting on this thread.
    ///
    /// # Errors
    /// As [`Admin::size_of`].
    pub fn size_of_blocking(&self, range: impl KeyBounds) -> Result<RangeSize, ReadError> {
        complete(size_of(&self.client, half_open(&range), Waiting::Blocking))
    }

    /// Merges the tables of each replica that has keys of the range, and waits for that on this thread. Whole shards
    /// are written anew, with today's compression and without what was deleted or overwritten. `progress` is called
    /// about once a second.
    ///
    /// # Errors
    /// The meta shard doesn't answer, or the caller is no admin. A node that is down is a failure in the report.
    pub fn compact_blocking(
        &self,
        range: impl KeyBounds,
        mut progress: impl FnMut(&CompactReport),
    ) -> Result<CompactReport, ClusterError> {
        half_open(&range)
            .map_or(Ok(CompactReport::default()), |range| compact::run(&self.client, range, &mut progress))
    }

    /// Moves all replicas off a node, which may be dead. Done once the cluster has recorded the order. The node may be
    /// switched off for good when [`Admin::status`] shows it as [`NodeState::Gone`].
    #[doc(alias = "decommission")]
    pub fn drain(&self, node: NodeId) -> Call<(), ClusterError> {
        self.client.change(Change::Drain(node.0))
    }

    /// Keeps the cluster from giving a node replicas, while the caller takes it out of its shards with
    /// [`Admin::change_members`]. Once it is in none, its number may come back with an empty directory.
    #[doc(alias = "cordon")]
    pub fn bar(&self, node: NodeId) -> Call<(), ClusterError> {
        self.client.change(Change::Evict(node.0))
    }

    /// Lets a node that is barred, or still draining, have replicas again.
    pub fn readmit(&self, node: NodeId) -> Call<(), ClusterError> {
        self.client.change(Change::Admit(node.0))
    }

    /// Moves a shard's replica to another node. The new replica has caught up and votes before the old one goes. Done
    /// once the cluster has recorded the order, which then survives crashes. [`Admin::explain`] shows its progress.
    ///
    /// # Errors
    /// `from` has no voter of the shard, `to` can't take one, or another move of the shard is under way.
    pub async fn move_replica(&self, shard: ShardId, from: NodeId, to: NodeId) -> Result<(), ClusterError> {
        let epoch = self.explain(shard).await?.epoch;
        self.client.change(Change::Move { shard: shard.0, epoch, from: from.0, to: to.0 }).await
    }

    /// [`Admin::move_replica`] on this thread.
    ///
    /// # Errors
    /// As [`Admin::move_replica`].
    pub fn move_replica_blocking(
        &self,
        shard: ShardId,
        from: NodeId,
        to: NodeId,
    ) -> Result<(), ClusterError> {
        let epoch = self.explain(shard).wait()?.epoch;
        self.client.change(Change::Move { shard: shard.0, epoch, from: from.0, to: to.0 }).wait()
    }

    /// Cancels the shard's move or split, and drops the boundaries that were asked for within it. A shard without such
    /// an order is no error. Done once the cluster has noted that. The shard's leader then undoes what was begun.
    ///
    /// It may be too late: a move whose new replica votes is finished, and so is a split that is in the shard's log.
    /// The cluster orders a new move or split if the shard still needs one, and so does an [`Admin::split`] that still
    /// waits.
    ///
    /// # Errors
    /// There is no such shard, or a node has to be upgraded first. Nothing is cancelled then.
    pub fn cancel_order(&self, shard: ShardId) -> Call<(), ClusterError> {
        self.client.change(Change::Cancel(shard.0))
    }

    /// Hands the leadership of a shard to a node. No data is lost, whatever the outcome.
    pub fn transfer_leadership(&self, shard: ShardId, to: NodeId) -> Call<(), TransferError> {
        let started = self.client.post_checked(Op::TransferLeadership { shard, to });
        Call::new(started.map_err(TransferError::from_refusal), decide_transfer)
    }

    /// Changes the members of a shard: adds a learner, or promotes, demotes or removes a node's replica. Several
    /// changes at once go through a joint configuration, so a shard is never a voter short while a replica is replaced.
    /// At most [`MEMBER_CHANGES_MAX`](floe_shard::MEMBER_CHANGES_MAX) changes, about different nodes.
    ///
    /// Done once the change is committed. A new replica is created and catches up after that. The data of a removed
    /// replica is destroyed.
    ///
    /// Unless `force` is set, a change is refused if the voters that are alive and have caught up would be no majority
    /// after it, or if a learner that hasn't caught up would replace a voter that has. [`Admin::move_replica`] takes
    /// all steps of such a replacement by itself.
    ///
    /// Fails as [`WriteError::Busy`] with [`BusyReason::MemberChange`](floe_shard::BusyReason::MemberChange) if an
    /// earlier change isn't finished.
    pub fn change_members(
        &self,
        shard: ShardId,
        changes: &[MemberChange],
        force: bool,
    ) -> Call<(), WriteError> {
        let started = self.client.post_checked(Op::ChangeMembers { shard, changes: changes.to_vec(), force });
        Call::new(started.map_err(WriteError::from_refusal), decide_change)
    }

    /// Makes `key` the first key of a shard. Done once that shard has a leader, and at once if there is one already.
    /// A split that the cluster has recorded goes on after the deadline, and survives crashes.
    ///
    /// # Errors
    /// The key lies within a [pin](Admin::pin) that forbids splits, or the state machine can't split.
    pub async fn split(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.split_all(&[key]).await
    }

    /// [`Admin::split`] on this thread.
    ///
    /// # Errors
    /// As [`Admin::split`].
    pub fn split_blocking(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.split_all_blocking(&[key])
    }

    /// [`Admin::split`] at several keys, which is faster than one after another.
    ///
    /// # Errors
    /// As [`Admin::split`]. If one key is refused, all are.
    pub async fn split_all(&self, keys: &[impl AsRef<[u8]>]) -> Result<(), ClusterError> {
        self.client.ask_to_split(keys).await
    }

    /// [`Admin::split_all`] on this thread.
    ///
    /// # Errors
    /// As [`Admin::split_all`].
    pub fn split_all_blocking(&self, keys: &[impl AsRef<[u8]>]) -> Result<(), ClusterError> {
        self.client.ask_to_split(keys).wait()
    }

    /// Removes the boundary at `key`: the shard that begins there becomes a part of the one before it. Done at once if
    /// there is no such boundary. Callers of the right shard wait for a moment.
    ///
    /// # Errors
    /// The right shard has more than 8 MiB, the merged one would split again, a [pin](Admin::pin) needs the boundary,
    /// or the state machine can't merge. After the deadline the merge may still happen.
    pub async fn merge(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.client.ask_to_merge(key.as_ref()).await
    }

    /// [`Admin::merge`] on this thread.
    ///
    /// # Errors
    /// As [`Admin::merge`].
    pub fn merge_blocking(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.client.ask_to_merge(key.as_ref()).wait()
    }

    /// Sets rules for a range, in place of those that the same range had. Both of its ends become boundaries of shards.
    /// Done once the cluster has recorded the pin; splits and moves follow. [`Admin::status`] lists the pins.
    ///
    /// ```no_run
    /// # let admin = floe::Client::connect(&["10.0.0.1:7401"])?.admin();
    /// admin.pin(floe::RangePin::prefix("accounts/").no_split().replication(5)).wait()?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    pub fn pin(&self, pin: RangePin) -> Call<(), ClusterError> {
        self.client.change(Change::Pin(pin))
    }

    /// Removes the pin that begins at `start`, if there is one. Its boundaries stay.
    pub fn unpin(&self, start: impl AsRef<[u8]>) -> Call<(), ClusterError> {
        self.client.change(Change::Unpin(start.as_ref().to_vec()))
    }

    /// Changes settings of one running node, as [`Engine::tune`](crate::Engine::tune) does: all of `changes` or none,
    /// until the node stops. Returns all its settings afterwards. With no changes it only reads them.
    ///
    /// # Errors
    /// The cluster has no such node, the node refuses a change, or it doesn't answer. Over TLS an embedded client is
    /// denied for other nodes than its own, because a node's certificate lacks the role `admin`.
    pub async fn tune(
        &self,
        node: NodeId,
        changes: &[(&str, &str)],
    ) -> Result<Vec<SettingStatus>, ClusterError> {
        self.tune_node(node, changes, Waiting::Async).await
    }

    /// [`Admin::tune`] on this thread.
    ///
    /// # Errors
    /// As [`Admin::tune`].
    pub fn tune_blocking(
        &self,
        node: NodeId,
        changes: &[(&str, &str)],
    ) -> Result<Vec<SettingStatus>, ClusterError> {
        complete(self.tune_node(node, changes, Waiting::Blocking))
    }

    async fn tune_node(
        &self,
        node: NodeId,
        changes: &[(&str, &str)],
        waiting: Waiting,
    ) -> Result<Vec<SettingStatus>, ClusterError> {
        let changes = changes.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        let tune = Tune { changes, is_trial: false };
        if let Backend::Node(shared) = &self.client.backend
            && node == shared.node
        {
            return self.client.running_node(shared)?.tuner.serve(&tune).map_err(ClusterError::Refused);
        }
        let connector = self.client.connector()?;
        let status = self.status().outcome(waiting).await?;
        let found = status.node(node.0).filter(|found| found.state != NodeState::Gone);
        let found =
            found.ok_or_else(|| ClusterError::Refused(format!("the cluster has no node {}", node.0)))?;
        let (address, timeout) = (found.address.clone(), self.client.timeout);
        let ask = move || connector.for_node(node).tune_node(&address, tune, timeout);
        match waiting {
            Waiting::Blocking => ask(),
            Waiting::Async => self.on_own_thread(ask).await,
        }
    }

    /// Runs blocking work on a new thread, so that the executor's thread never waits for a socket.
    async fn on_own_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ClusterError> + Send + 'static,
    ) -> Result<T, ClusterError> {
        let (sender, outcome) = mpsc::channel();
        let done = Wait { slot: Slot::new(), deadline: self.client.deadline() };
        let slot = done.slot.clone();
        let spawned = std::thread::Builder::new().name("floe-admin".into()).spawn(move || {
            // The caller may have dropped its future.
            _ = sender.send(work());
            slot.answer(Reply::Done);
        });
        spawned.map_err(|error| ClusterError::Unanswered(format!("can't start a thread: {error}")))?;
        done.await;
        outcome.try_recv().expect("it was sent before the slot was answered")
    }
}
