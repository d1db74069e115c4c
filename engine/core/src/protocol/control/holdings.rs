//! What a node reports about the locks and the backup views that it holds.

use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

/// A key that a transaction has kept locked for an unusually long time.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockedKey {
    /// The locked key, or the start of a locked range.
    pub key: Bytes,
    /// The shard that owns the key.
    pub shard: u64,
    /// The shard that must respond before the lock can be released. That is the transaction's primary shard, except
    /// for a key in the primary itself, which waits for another shard of the transaction.
    pub waits_for: u64,
    /// A lower bound on how long the key has been locked.
    pub age: std::time::Duration,
}

/// A key on which transactions are waiting for each other.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ContendedKey {
    /// The key, or the start of a range.
    pub key: Bytes,
    /// How often a request had to wait for it in the last 5 to 10 s.
    pub waits: u64,
}

/// The checkpoints that a node keeps on disk for an unfinished backup.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeldCheckpoints {
    /// The number of checkpoints. Each is the state of one shard.
    pub count: u64,
    /// The time since the backup last asked for them, or since the node started. A running backup asks every few
    /// seconds.
    pub unused_for: std::time::Duration,
    /// The time until the node drops them, unless the backup continues.
    pub dropped_in: std::time::Duration,
}
