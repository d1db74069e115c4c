//! The messages of a consistency check, in which all replicas of a shard compute a checksum of their rows at the
//! same log entry. `client/check.rs` shows the sequence. The archived layouts are part of the protocol.

use rkyv::{Archive, Deserialize, Serialize};

/// The maximum number of shards in one check.
pub const SHARDS_MAX: usize = 64;

/// A step of a check. Each step is safe to repeat.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum CheckStep {
    /// Tells the node to retain the states of these shards when it applies the check's log entries.
    Begin(Vec<u64>),
    /// Tells the node to propose those entries in the shards that it leads, unless it has already applied them.
    Propose,
    /// Tells the node to checksum about this many more bytes of the retained states.
    Sum(u64),
    /// Ends the check, with a verdict for each of the node's replicas.
    End(Vec<(u64, Verdict)>),
}

/// The result of a check for one replica. The texts are for the operator.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The replica belongs to a majority that agrees.
    Agrees,
    /// The replica differs from a majority, and must be replaced.
    Replace(String),
    /// The replica differs from others, but is not replaced.
    Differs(String),
}

/// A node's progress in a check.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckResponse {
    /// The number of bytes read in this step.
    pub bytes: u64,
    /// The replicas whose checksums are complete.
    pub sums: Vec<ReplicaSum>,
}

/// A replica's contents at the log entry of a check.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSum {
    /// The shard.
    pub shard: u64,
    /// The entry's index.
    pub index: u64,
    /// The nodes of the shard's voters at that entry.
    pub voters: Vec<u64>,
    /// The rows.
    pub contents: Contents,
}

/// A summary of a replica's rows.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Contents {
    /// The number of rows, and a CRC-64 over the state hash and every key, version and value.
    Rows(u64, u64),
    /// The rows are corrupt, for this reason.
    Unreadable(String),
    /// The rows cannot be compared, because the state machine does not expose them or reading them failed with an
    /// I/O error.
    Opaque,
}
