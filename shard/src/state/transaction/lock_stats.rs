//! What a core reports about the locks of its replicas. `multi_raft/transaction.rs` collects it.

use crate::message::ids::ShardId;
use bytes::Bytes;
use floe_raft::Nanos;

/// A prepared part that has exceeded its time to live.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverdueLock {
    /// The shard that has the part.
    pub shard: ShardId,
    /// One of its keys.
    pub key: Bytes,
    /// The transaction's primary key. The shard that owns it has to report the outcome.
    pub primary: Bytes,
    /// How long the replica has had the part.
    pub age_ns: Nanos,
}

/// Lock statistics for one core.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockStats {
    /// The number of prepared parts in the shards that this core leads.
    pub parts: usize,
    /// The size of the parts and records of all its replicas.
    pub table_bytes: usize,
    /// The size of the optimistic locks and claims.
    pub optimistic_bytes: usize,
    /// The age of the oldest part in a shard that this core leads.
    pub oldest_ns: Nanos,
    /// For up to 16 of those shards, the oldest part, if it is overdue.
    pub overdue: Vec<OverdueLock>,
}
