//! Why the placement driver rejects a request. The errors of splits, pins, merges, TTL rules and the cluster version
//! are defined next to their checks. Callers on other nodes get the message as a `ControlError::Refused`.

use super::limits::MOVE_RECORDS_MAX;
use super::limits::mebibytes;
use super::range_pin::{PinError, RangePin};
use super::ttl::TtlError;
use super::version::VersionError;
use crate::key_text::escape;
use floe_shard::KEY_BYTES_MAX;
use floe_shard::{BadDescriptor, BusyReason, CommandError, Rejection, ShardResponse};

/// Why a meta request was rejected. It had no effect on the registry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PlacementError {
    #[error("the placement driver does not handle this request")]
    Misdirected,
    /// A cancellation must name the registry's version, so that a delayed copy cannot cancel a later order.
    #[error("the meta shard's leader has just changed: cancel the order again")]
    UnversionedCancel,
    #[error("no shard {0} is known; `floe status --shards` lists them")]
    UnknownShard(u64),
    #[error("the report contains an invalid shard descriptor: {0}")]
    InvalidReport(BadDescriptor),
    /// A cluster-wide setting violates this rule.
    #[error("{0}")]
    InvalidPolicy(&'static str),
    #[error("shard {shard} can't move: {obstacle}")]
    Move { shard: u64, obstacle: MoveError },
    /// The meta shard's replica rejected a floor of row versions, for this reason.
    #[error("{0}")]
    VersionFloor(String),
    /// A new placement driver cannot load its state.
    #[error("the meta shard's rows can't be read: {0}")]
    Load(MetaShardError),
    #[error(transparent)]
    MetaShard(#[from] MetaShardError),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Split(#[from] SplitError),
    #[error(transparent)]
    Pin(#[from] PinError),
    #[error(transparent)]
    Merge(#[from] MergeError),
    #[error(transparent)]
    Ttl(#[from] TtlError),
    #[error(transparent)]
    Version(#[from] VersionError),
}

/// Why a node cannot join, report, or change its membership state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NodeError {
    #[error("there is no node {0}; `floe status` shows the cluster's nodes")]
    Unknown(u64),
    #[error("node {0} has lost its directory, or runs on an older copy of it")]
    WrongDirectory(u64),
    #[error("the cluster's state machine is \"{cluster}\", but this node's is \"{node}\"")]
    WrongMachine { cluster: String, node: String },
    #[error("the cluster has run out of node numbers")]
    NoNumberLeft,
    #[error(
        "the next node gets number {next}, but this node's certificate is for node {certified}: create the right \
         one with `floe cert node {next}`"
    )]
    WrongCertificate { next: u64, certified: u64 },
    #[error("the node's address and labels are too long")]
    InfoTooLong,
    #[error("node {0} was drained and has left the cluster; its machine can rejoin with an empty directory")]
    Gone(u64),
    #[error("node {0} is the last node that accepts replicas: add another node first")]
    LastActive(u64),
}

/// Why an operator's move cannot start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MoveError {
    #[error("its last move is still being rolled back")]
    Undoing,
    #[error("it is already being moved")]
    AlreadyMoving,
    #[error("it is being split")]
    Splitting,
    #[error("its members have just changed")]
    MembersChanged,
    #[error("{MOVE_RECORDS_MAX} moves are already in progress, which is the limit")]
    TooManyMoves,
    #[error("node {0} has no voting replica of it")]
    NotAVoter(u64),
    /// The planner objects to the target node.
    #[error("node {node} {objection}")]
    UnsuitableTarget { node: u64, objection: String },
}

/// Why the meta shard's rows cannot be read, or a write to them cannot be proposed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MetaShardError {
    /// The state machine failed, with this message.
    #[error("{0}")]
    Read(String),
    #[error("the meta shard's registry can't be read: {0}")]
    ReadRegistry(String),
    #[error("a scan returned no rows")]
    NoRows,
    #[error("a later release wrote the registry: upgrade the meta shard's leader")]
    NewerRegistry,
    #[error("a later release wrote the TTL rules: upgrade the meta shard's leader")]
    NewerTtlRules,
    #[error(transparent)]
    InvalidWrite(#[from] CommandError),
    #[error("{0}")]
    Busy(BusyReason),
    #[error("{0}")]
    Unavailable(String),
    /// The replica responded to a proposal in any other way.
    #[error("{0:?}")]
    NotProposed(Box<ShardResponse>),
}

impl From<ShardResponse> for MetaShardError {
    fn from(answer: ShardResponse) -> Self {
        match answer {
            ShardResponse::Rejected(Rejection::Busy(reason)) => Self::Busy(reason),
            ShardResponse::Rejected(Rejection::Unavailable { reason }) => Self::Unavailable(reason),
            other => Self::NotProposed(other.into()),
        }
    }
}

/// Why two shards cannot merge.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MergeError {
    #[error("the empty key is not a boundary; `floe split` lists the boundaries")]
    EmptyKey,
    #[error("the pin {pin} needs the boundary \"{}\": remove the pin first", escape(key))]
    Pinned { key: Vec<u8>, pin: Box<RangePin> },
    #[error(
        "the {side} side, shard {shard}, is too large: with its {} the merged shard would split again",
        mebibytes(*bytes)
    )]
    TooLarge { side: &'static str, shard: u64, bytes: u64 },
    #[error("the state machine of node {0} does not implement `merge`")]
    MachineCannotMerge(u64),
    /// One of the shards has rejected the merge, for this reason.
    #[error("{0}")]
    Rejected(String),
}

/// Why a split cannot be requested or cancelled.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SplitError {
    #[error("no shard can split: the state machine of node {0} does not implement `split`")]
    MachineCannotSplit(u64),
    #[error("no shard can split until node {0} has reported to the meta shard: start it, or drain it")]
    NodeNotReported(u64),
    #[error("a key of {0} bytes can't be a boundary: it must have 1 to {KEY_BYTES_MAX} bytes")]
    KeyLength(usize),
    #[error("\"{}\" is within the pin {pin}: remove that pin first", escape(key))]
    Pinned { key: Vec<u8>, pin: Box<RangePin> },
    #[error("{0} boundaries would be pending, which is too many: request fewer at a time")]
    TooManyCuts(usize),
}
