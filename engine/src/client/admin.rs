//! [`Admin`], the administrative API.
//!
//! Most of its calls are answered by the leader of the meta shard (`cluster.rs`, `ranges.rs`). Settings belong to a
//! single node, so [`Admin::tune`] contacts that node over a separate connection.

use super::call::{WaitMode, complete};
use super::check::{self, CheckOptions, CheckReport};
use super::cluster::mismatched_response;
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
use floe_core::op::{Op, Response};
use floe_core::placement::{
    Change, ClusterStatus, Explanation, MetaRequest, MetaResponse, MoveStatus, NodeState, Policy, RangePin,
    StuckOrder,
};
use floe_core::protocol::control::{SettingStatus, Tune};
use floe_core::routing::slot::{Slot, Wait};
use floe_shard::request::MemberChange;
use floe_shard::{KeyRange, NodeId, ShardId};
use std::sync::{Arc, mpsc};

/// The administrative calls for a cluster, obtained from [`Client::admin`].
///
/// It uses its client's timeout and certificate. Over TLS, any certificate may inspect the cluster, but changes
/// require the role `admin`.
///
/// A [`Call`] can be awaited, or waited for on the calling thread with [`Call::wait`]. The `async` methods have
/// `_blocking` versions.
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
    /// Returns the administrative calls for the cluster, such as status, drain, move, split, merge, pin and tune.
    pub fn admin(&self) -> Admin {
        Admin { client: self.clone() }
    }

    /// Shorthand for [`Admin::split`].
    ///
    /// # Errors
    /// The same as for that method.
    pub async fn split(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.admin().split(key).await
    }

    /// Shorthand for [`Admin::split_blocking`].
    ///
    /// # Errors
    /// The same as for that method.
    pub fn split_blocking(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.admin().split_blocking(key)
    }

    /// A connector for contacting individual nodes of this client's cluster.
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
        match self.local.upgrade() {
            Some(local) if is_running => Ok(local),
            _ => Err(ClusterError::Stopped),
        }
    }
}

impl Admin {
    /// Returns the cluster's nodes, moves in progress, pins and policy.
    pub fn status(&self) -> Call<ClusterStatus, ClusterError> {
        self.client.ask(MetaRequest::Status, |response| match response.into_admin_result()? {
            MetaResponse::Status(status) => Ok(status),
            _ => Err(mismatched_response()),
        })
    }

    /// Lists the shards and their ranges in key order. A split or a merge appears within a few seconds.
    ///
    /// A remote client fetches the list from the nodes page by page, and blocks while it does so. If no node is
    /// connected, or none responds before the timeout, the result contains only the shards that the client already
    /// knows.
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

    /// Reports where a shard's replicas are placed, and why.
    pub fn explain(&self, shard: ShardId) -> Call<Explanation, ClusterError> {
        self.client.ask(MetaRequest::Explain(shard.0), |response| match response.into_admin_result()? {
            MetaResponse::Explanation(explanation) => Ok(explanation),
            _ => Err(mismatched_response()),
        })
    }

    /// Returns the moves that would start now under [`Balance::Full`](crate::Balance). This is a dry run.
    pub fn next_moves(&self) -> Call<Vec<MoveStatus>, ClusterError> {
        self.client.ask(MetaRequest::Plan, |response| match response.into_admin_result()? {
            MetaResponse::Plan(moves) => Ok(moves),
            _ => Err(mismatched_response()),
        })
    }

    /// Lists the moves, splits, drains and evictions that have made no progress for 30 s.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if the contacted node or the meta shard's leader runs a release without this call.
    pub fn stuck_orders(&self) -> Call<Vec<StuckOrder>, ClusterError> {
        self.client.ask(MetaRequest::Stuck, |response| match response.into_admin_result()? {
            MetaResponse::Stuck(orders) => Ok(orders),
            _ => Err(mismatched_response()),
        })
    }

    /// Replaces the cluster's policy for replication, rebalancing and splits. [`Admin::status`] returns the current
    /// one.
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

    /// Finishes an upgrade by raising the [cluster version](ClusterStatus::version) to the release that the nodes
    /// run.
    ///
    /// This cannot be undone. Before it, a node can be rolled back to its previous release, and afterwards none
    /// can. It is not an error if the cluster already has that version.
    ///
    /// # Errors
    /// The call is rejected while a node is down or runs an older release.
    pub fn finish_upgrade(&self) -> Call<(), ClusterError> {
        self.client.change(Change::FinishUpgrade)
    }

    /// Checks that the replicas of each shard are consistent, by comparing checksums of the voters' rows at one log
    /// index. The cluster keeps serving in the meantime.
    ///
    /// By default, a replica that differs from a majority is replaced. If no majority agrees, nothing is removed.
    /// Every node reads all its rows, and the call blocks until they are done. `progress` is called several times a
    /// second.
    ///
    /// ```no_run
    /// # let admin = floe::Client::connect(&["10.0.0.1:7401"])?.admin();
    /// let report = admin.check_blocking(&Default::default(), |so_far| eprintln!("{so_far}"))?;
    /// for finding in &report.findings {
    ///     println!("{finding}");
    /// }
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// The meta shard does not respond. A node that is down is reported as a finding, not as an error.
    pub fn check_blocking(
        &self,
        options: &CheckOptions,
        mut progress: impl FnMut(&CheckReport),
    ) -> Result<CheckReport, ClusterError> {
        check::run(&self.client, options, &mut progress)
    }

    /// Estimates the size and the row count of a range from the SSTable indexes, without scanning it.
    ///
    /// It takes one request per shard, and requires permission to read the range. The estimate is accurate to a few
    /// blocks of 4 KiB. However, overwritten rows are counted until they are compacted away, which can add up to
    /// about two thirds.
    ///
    /// ```no_run
    /// # let admin = floe::Client::connect(&["10.0.0.1:7401"])?.admin();
    /// println!("about {} orders", admin.size_of_blocking("orders/".."orders0")?.rows);
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// The errors of a read. The call is rejected for a custom state machine, and until the upgrade to 0.4 is
    /// finished.
    pub async fn size_of(&self, range: impl KeyBounds) -> Result<RangeSize, ReadError> {
        size_of(&self.client, half_open(&range), WaitMode::Async).await
    }

    /// Blocking version of [`Admin::size_of`].
    ///
    /// # Errors
    /// The same as for [`Admin::size_of`].
    pub fn size_of_blocking(&self, range: impl KeyBounds) -> Result<RangeSize, ReadError> {
        complete(size_of(&self.client, half_open(&range), WaitMode::Blocking))
    }

    /// Compacts every replica that has keys in the range, and blocks until that is done.
    ///
    /// Each such replica flushes its memtables and rewrites its SSTables in full, with the current compression setting
    /// and without deleted or overwritten rows. `progress` is called about once a second.
    ///
    /// # Errors
    /// The meta shard does not respond, or the caller lacks the role `admin`. A node that is down is listed as a
    /// failure in the report, and is not an error.
    pub fn compact_blocking(
        &self,
        range: impl KeyBounds,
        mut progress: impl FnMut(&CompactReport),
    ) -> Result<CompactReport, ClusterError> {
        half_open(&range)
            .map_or(Ok(CompactReport::default()), |range| compact::run(&self.client, range, &mut progress))
    }

    /// Decommissions a node by moving all its replicas elsewhere. The node may be dead.
    ///
    /// The call completes once the cluster has recorded the order. The node can be shut down permanently when
    /// [`Admin::status`] shows it as [`NodeState::Gone`].
    #[doc(alias = "decommission")]
    pub fn drain(&self, node: NodeId) -> Call<(), ClusterError> {
        self.client.change(Change::Drain(node.0))
    }

    /// Stops the cluster from placing replicas on a node, so that you can remove it from its shards manually with
    /// [`Admin::change_members`].
    ///
    /// Once it is a member of no shard, a node with the same id may rejoin with an empty data directory.
    #[doc(alias = "cordon")]
    pub fn bar(&self, node: NodeId) -> Call<(), ClusterError> {
        self.client.change(Change::Evict(node.0))
    }

    /// Allows replicas again on a node that is barred or still draining.
    pub fn readmit(&self, node: NodeId) -> Call<(), ClusterError> {
        self.client.change(Change::Admit(node.0))
    }

    /// Moves a shard's replica from one node to another. The new replica catches up and becomes a voter before the
    /// old one is removed.
    ///
    /// The call completes once the cluster has recorded the order, which then survives crashes. [`Admin::explain`]
    /// shows its progress.
    ///
    /// # Errors
    /// `from` has no voter of the shard, `to` cannot take one, or another move of the shard is in progress.
    pub async fn move_replica(&self, shard: ShardId, from: NodeId, to: NodeId) -> Result<(), ClusterError> {
        let epoch = self.explain(shard).await?.epoch;
        self.client.change(Change::Move { shard: shard.0, epoch, from: from.0, to: to.0 }).await
    }

    /// Blocking version of [`Admin::move_replica`].
    ///
    /// # Errors
    /// The same as for [`Admin::move_replica`].
    pub fn move_replica_blocking(
        &self,
        shard: ShardId,
        from: NodeId,
        to: NodeId,
    ) -> Result<(), ClusterError> {
        let epoch = self.explain(shard).wait()?.epoch;
        self.client.change(Change::Move { shard: shard.0, epoch, from: from.0, to: to.0 }).wait()
    }

    /// Cancels a shard's move or split, and discards the split keys that were requested within it.
    ///
    /// The call completes once the cluster has recorded the cancellation, and the shard's leader then undoes what
    /// was started. It is not an error if the shard has no such order.
    ///
    /// The cancellation may come too late: a move is completed if its new replica already votes, and so is a split
    /// that is already in the shard's log. The cluster orders a new move or split if the shard still needs one, and
    /// so does an [`Admin::split`] call that is still waiting.
    ///
    /// # Errors
    /// The shard does not exist, or a node has to be upgraded first. Nothing is cancelled in either case.
    pub fn cancel_order(&self, shard: ShardId) -> Call<(), ClusterError> {
        self.client.change(Change::Cancel(shard.0))
    }

    /// Transfers the leadership of a shard to a node. No data is lost, whatever the outcome.
    pub fn transfer_leadership(&self, shard: ShardId, to: NodeId) -> Call<(), TransferError> {
        let started = self.client.post_checked(Op::TransferLeadership { shard, to });
        Call::new(started.map_err(TransferError::from_rejection), decide_transfer)
    }

    /// Changes the membership of a shard: adds a learner, or promotes, demotes or removes a node's replica.
    ///
    /// Several changes in one call use joint consensus, so a shard never has one voter too few while a replica is
    /// replaced. A call may contain up to [`MEMBER_CHANGES_MAX`](floe_shard::MEMBER_CHANGES_MAX) changes, each for
    /// a different node.
    ///
    /// The call completes once the change is committed. A new replica is created and catches up after that. The
    /// data of a removed replica is deleted. To replace a replica, prefer [`Admin::move_replica`], which performs
    /// all the steps automatically.
    ///
    /// # Errors
    /// Unless `force` is set, a change is rejected if the voters that are alive and caught up would not form a
    /// majority afterwards, or if a learner that has not caught up would replace a voter that has.
    ///
    /// The call fails as [`WriteError::Busy`] with
    /// [`BusyReason::MemberChange`](floe_shard::BusyReason::MemberChange) while an earlier change is unfinished.
    pub fn change_members(
        &self,
        shard: ShardId,
        changes: &[MemberChange],
        force: bool,
    ) -> Call<(), WriteError> {
        let started = self.client.post_checked(Op::ChangeMembers { shard, changes: changes.to_vec(), force });
        Call::new(started.map_err(WriteError::from_rejection), decide_change)
    }

    /// Splits a shard so that `key` becomes the first key of a new one.
    ///
    /// The call completes once the new shard has a leader, or immediately if a shard already starts at `key`. A
    /// split that the cluster has recorded continues after the timeout, and survives crashes.
    ///
    /// # Errors
    /// The key is inside a [pin](Admin::pin) that forbids splits, or the state machine does not support splitting.
    pub async fn split(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.split_all(&[key]).await
    }

    /// Blocking version of [`Admin::split`].
    ///
    /// # Errors
    /// The same as for [`Admin::split`].
    pub fn split_blocking(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.split_all_blocking(&[key])
    }

    /// Like [`Admin::split`] for several keys, which is faster than splitting at one after another.
    ///
    /// # Errors
    /// The same as for [`Admin::split`]. If one key is rejected, all are.
    pub async fn split_all(&self, keys: &[impl AsRef<[u8]>]) -> Result<(), ClusterError> {
        self.client.request_split(keys).await
    }

    /// Blocking version of [`Admin::split_all`].
    ///
    /// # Errors
    /// The same as for [`Admin::split_all`].
    pub fn split_all_blocking(&self, keys: &[impl AsRef<[u8]>]) -> Result<(), ClusterError> {
        self.client.request_split(keys).wait()
    }

    /// Merges the shard that starts at `key` into the shard before it.
    ///
    /// The call completes immediately if no shard starts there. Requests to the right-hand shard wait briefly
    /// during the merge.
    ///
    /// # Errors
    /// The right-hand shard is larger than 8 MiB, the merged shard would be split again, a [pin](Admin::pin) needs
    /// the boundary, or the state machine does not support merging. After a timeout the merge may still happen.
    pub async fn merge(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.client.request_merge(key.as_ref()).await
    }

    /// Blocking version of [`Admin::merge`].
    ///
    /// # Errors
    /// The same as for [`Admin::merge`].
    pub fn merge_blocking(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.client.request_merge(key.as_ref()).wait()
    }

    /// Sets the placement and split rules for a key range, replacing any earlier pin on the same range. Both ends
    /// of the range become shard boundaries.
    ///
    /// The call completes once the cluster has recorded the pin, and the necessary splits and moves follow.
    /// [`Admin::status`] lists the pins.
    ///
    /// ```no_run
    /// # let admin = floe::Client::connect(&["10.0.0.1:7401"])?.admin();
    /// admin.pin(floe::RangePin::prefix("accounts/").no_split().replication(5)).wait()?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    pub fn pin(&self, pin: RangePin) -> Call<(), ClusterError> {
        self.client.change(Change::Pin(pin))
    }

    /// Removes the pin that starts at `start`, if there is one. Its shard boundaries remain.
    pub fn unpin(&self, start: impl AsRef<[u8]>) -> Call<(), ClusterError> {
        self.client.change(Change::Unpin(start.as_ref().to_vec()))
    }

    /// Changes settings of one running node, like [`Engine::tune`](crate::Engine::tune), and returns all its
    /// settings afterwards.
    ///
    /// Either all of `changes` are applied or none is, and they last until the node stops. With no changes, the
    /// call only reads the settings.
    ///
    /// # Errors
    /// The cluster has no such node, the node rejects a change, or it does not respond. Over TLS, an embedded
    /// client is denied for any node but its own, because a node's certificate lacks the role `admin`.
    pub async fn tune(
        &self,
        node: NodeId,
        changes: &[(&str, &str)],
    ) -> Result<Vec<SettingStatus>, ClusterError> {
        self.tune_node(node, changes, WaitMode::Async).await
    }

    /// Blocking version of [`Admin::tune`].
    ///
    /// # Errors
    /// The same as for [`Admin::tune`].
    pub fn tune_blocking(
        &self,
        node: NodeId,
        changes: &[(&str, &str)],
    ) -> Result<Vec<SettingStatus>, ClusterError> {
        complete(self.tune_node(node, changes, WaitMode::Blocking))
    }

    async fn tune_node(
        &self,
        node: NodeId,
        changes: &[(&str, &str)],
        wait_mode: WaitMode,
    ) -> Result<Vec<SettingStatus>, ClusterError> {
        let changes = changes.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        let tune = Tune { changes, is_dry_run: false };
        if let Backend::Node(shared) = &self.client.backend
            && node == shared.node
        {
            let tuned = self.client.running_node(shared)?.tuner.serve(&tune);
            return tuned.map_err(|error| ClusterError::Refused(error.to_string()));
        }

        let connector = self.client.connector()?;
        let status = self.status().outcome(wait_mode).await?;
        let found = status.node(node.0).filter(|found| found.state != NodeState::Gone);
        let found =
            found.ok_or_else(|| ClusterError::Refused(format!("the cluster has no node {}", node.0)))?;
        let address = found.address.clone();
        let timeout = self.client.timeout;
        let ask = move || connector.for_node(node).tune_node(&address, tune, timeout);
        match wait_mode {
            WaitMode::Blocking => ask(),
            WaitMode::Async => self.on_own_thread(ask).await,
        }
    }

    /// Runs blocking work on a new thread, so that the executor's thread never blocks on a socket.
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
            slot.answer(Response::Done);
        });
        spawned.map_err(|error| ClusterError::Unanswered(format!("can't start a thread: {error}")))?;
        done.await;
        outcome.try_recv().expect("the outcome is sent before the slot is answered")
    }
}
