//! The messages that compare replicas. Their archived layouts are part of protocol 7. `client/check.rs` draws their
//! order.

use rkyv::{Archive, Deserialize, Serialize};

/// Shards in one check.
pub const SHARDS_MAX: usize = 64;

/// A step of a check. Each may be repeated.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum CheckStep {
    /// The node is to keep the states of these shards when it applies the check's entries.
    Begin(Vec<u64>),
    /// It is to propose those entries, where it leads and none has come yet.
    Propose,
    /// It is to read about so many more bytes of the states.
    Sum(u64),
    /// The check is over, with these verdicts on the node's replicas.
    End(Vec<(u64, Verdict)>),
}

/// What a check has found of one replica. The texts are for the operator.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is one of a majority that agrees.
    Agrees,
    /// It differs from a majority, and is to be replaced.
    Replace(String),
    /// It differs from others, and stays.
    Differs(String),
}

/// How far a node is with a check.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckReply {
    /// Bytes that this step has read.
    pub bytes: u64,
    /// The replicas that are done.
    pub sums: Vec<ReplicaSum>,
}

/// What a replica holds at the entry of a check.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSum {
    /// The shard.
    pub shard: u64,
    /// The entry's index.
    pub index: u64,
    /// The nodes of the shard's voters there.
    pub voters: Vec<u64>,
    /// The rows.
    pub contents: Contents,
}

/// A replica's rows, in short.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Contents {
    /// Their number, and a CRC-64 of the state hash and of each key, version and value.
    Rows(u64, u64),
    /// They are corrupt, for this reason.
    Unreadable(String),
    /// They can't be compared: the state machine has no views of rows, or reading them failed with an I/O error.
    Opaque,
}
