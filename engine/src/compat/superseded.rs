//! Methods of [`Client`] that have moved to [`Admin`], and remain here for compatibility.

#[cfg(doc)]
use crate::client::Admin;
use crate::client::{Call, Client};
use crate::error::{ClusterError, TransferError, WriteError};
use floe_core::placement::{ClusterStatus, Explanation, MoveStatus, Policy, RangePin, StuckOrder};
use floe_shard::request::MemberChange;
use floe_shard::{KeyRange, NodeId, ShardId};

/// # Superseded by `Admin`
///
/// These methods continue to work, but new code should use [`Client::admin`].
#[allow(clippy::missing_errors_doc, reason = "each successor lists them")]
impl Client {
    /// Superseded by [`Admin::status`].
    pub fn cluster(&self) -> Call<ClusterStatus, ClusterError> {
        self.admin().status()
    }

    /// Superseded by [`Admin::explain`].
    pub fn explain(&self, shard: ShardId) -> Call<Explanation, ClusterError> {
        self.admin().explain(shard)
    }

    /// Superseded by [`Admin::next_moves`].
    pub fn next_moves(&self) -> Call<Vec<MoveStatus>, ClusterError> {
        self.admin().next_moves()
    }

    /// Superseded by [`Admin::stuck_orders`].
    pub fn stuck_orders(&self) -> Call<Vec<StuckOrder>, ClusterError> {
        self.admin().stuck_orders()
    }

    /// Superseded by [`Admin::set_policy`].
    pub fn set_policy(&self, policy: Policy) -> Call<(), ClusterError> {
        self.admin().set_policy(policy)
    }

    /// Superseded by [`Admin::drain`].
    pub fn drain(&self, node: NodeId) -> Call<(), ClusterError> {
        self.admin().drain(node)
    }

    /// Superseded by [`Admin::bar`].
    pub fn bar(&self, node: NodeId) -> Call<(), ClusterError> {
        self.admin().bar(node)
    }

    /// Superseded by [`Admin::readmit`].
    pub fn readmit(&self, node: NodeId) -> Call<(), ClusterError> {
        self.admin().readmit(node)
    }

    /// Superseded by [`Admin::move_replica`].
    pub async fn move_replica(&self, shard: ShardId, from: NodeId, to: NodeId) -> Result<(), ClusterError> {
        self.admin().move_replica(shard, from, to).await
    }

    /// Superseded by [`Admin::move_replica_blocking`].
    pub fn move_replica_blocking(
        &self,
        shard: ShardId,
        from: NodeId,
        to: NodeId,
    ) -> Result<(), ClusterError> {
        self.admin().move_replica_blocking(shard, from, to)
    }

    /// Superseded by [`Admin::cancel_order`].
    pub fn cancel_order(&self, shard: ShardId) -> Call<(), ClusterError> {
        self.admin().cancel_order(shard)
    }

    /// Superseded by [`Admin::transfer_leadership`].
    pub fn transfer_leadership(&self, shard: ShardId, to: NodeId) -> Call<(), TransferError> {
        self.admin().transfer_leadership(shard, to)
    }

    /// Superseded by [`Admin::transfer_leadership`] with [`Call::wait`].
    pub fn transfer_leadership_blocking(&self, shard: ShardId, to: NodeId) -> Result<(), TransferError> {
        self.admin().transfer_leadership(shard, to).wait()
    }

    /// Superseded by [`Admin::change_members`].
    pub fn change_members(
        &self,
        shard: ShardId,
        changes: &[MemberChange],
        force: bool,
    ) -> Call<(), WriteError> {
        self.admin().change_members(shard, changes, force)
    }

    /// Superseded by [`Admin::change_members`] with [`Call::wait`].
    pub fn change_members_blocking(
        &self,
        shard: ShardId,
        changes: &[MemberChange],
        force: bool,
    ) -> Result<(), WriteError> {
        self.admin().change_members(shard, changes, force).wait()
    }

    /// Superseded by [`Admin::shards`].
    pub fn shards(&self) -> Vec<(ShardId, KeyRange)> {
        self.admin().shards()
    }

    /// Superseded by [`Admin::split`].
    pub async fn split(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.admin().split(key).await
    }

    /// Superseded by [`Admin::split_blocking`].
    pub fn split_blocking(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.admin().split_blocking(key)
    }

    /// Superseded by [`Admin::split_all`].
    pub async fn split_all(&self, keys: &[impl AsRef<[u8]>]) -> Result<(), ClusterError> {
        self.admin().split_all(keys).await
    }

    /// Superseded by [`Admin::split_all_blocking`].
    pub fn split_all_blocking(&self, keys: &[impl AsRef<[u8]>]) -> Result<(), ClusterError> {
        self.admin().split_all_blocking(keys)
    }

    /// Superseded by [`Admin::pin`].
    pub fn pin(&self, pin: RangePin) -> Call<(), ClusterError> {
        self.admin().pin(pin)
    }

    /// Superseded by [`Admin::unpin`].
    pub fn unpin(&self, start: impl AsRef<[u8]>) -> Call<(), ClusterError> {
        self.admin().unpin(start)
    }

    /// Superseded by [`Admin::enable_transactions`].
    pub fn enable_transactions(&self) -> Call<(), ClusterError> {
        self.admin().enable_transactions()
    }
}
