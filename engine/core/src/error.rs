//! The error types of the public API. Each kind of operation has its own type, and all of them convert into
//! `floe::Error`. Every variant says whether the operation is guaranteed not to have been applied, or whether it
//! may have been.
//!
//! `is_retryable` means the same on every type: the same call may succeed later, and repeating it cannot apply a
//! write twice. Its matches are exhaustive, so that whoever adds a variant has to make that decision.

use crate::op::Response;
use floe_shard::CommandError;
use floe_shard::request::{BusyReason, Rejection, UnknownReason};
use std::time::Duration;

const STOPPED: &str = "the node has shut down, or its core has failed: open it again, and use a new client";

/// Why a call that inspects or changes the cluster failed. It is always safe to repeat such a call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// The cluster rejected the request for the given reason. Nothing was changed.
    #[error("{0}")]
    Refused(String),
    /// The role in the client's certificate lacks the permission that the text names. Nothing was changed.
    #[error("denied: {0}")]
    Denied(String),
    /// The cluster has no meta shard yet. Nothing was changed.
    #[error("the cluster has no meta shard: {0}")]
    NoMetaShard(String),
    /// No response arrived, for the given reason. If the call asked for a change, that change may have been made.
    #[error("no response: {0}")]
    Unanswered(String),
    /// The client is embedded in a node that has shut down, or whose core has failed. If that happened during the
    /// call, a change may have been made.
    #[error("{STOPPED}")]
    Stopped,
}

impl ClusterError {
    /// Returns whether the same call may succeed later. Repeating a change to the cluster is harmless, so this is
    /// `true` for `Unanswered`.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Unanswered(_) => true,
            Self::Stopped | Self::Refused(_) | Self::Denied(_) | Self::NoMetaShard(_) => false,
        }
    }
}

/// The outcome of a write that its shard has executed: either it was applied, or one of its conditions failed.
/// [`WriteOutcome::written`] turns a failed condition into an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "a condition may have failed"]
pub enum WriteOutcome {
    /// The write was applied.
    Written {
        /// The new version of every key that was written. A key's version increases with each write to it.
        version: u64,
    },
    /// A condition did not hold, so nothing was changed.
    ConditionFailed {
        /// The position of the failed condition among the batch's conditions, starting at 0.
        condition: u32,
    },
}

impl WriteOutcome {
    /// Returns the new version of the keys that were written.
    ///
    /// # Errors
    /// Returns `ConditionFailed` if a condition did not hold. Nothing was changed in that case.
    pub fn written(self) -> Result<u64, ConditionFailed> {
        match self {
            Self::Written { version } => Ok(version),
            Self::ConditionFailed { condition } => Err(ConditionFailed { condition }),
        }
    }
}

/// The outcome of an atomic batch across shards. Unlike `WriteOutcome` it has no version, because each shard
/// assigns its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "a condition may have failed"]
pub enum CommitOutcome {
    /// The whole batch was applied.
    Committed,
    /// A condition did not hold, so nothing was changed.
    ConditionFailed {
        /// The position of one of the conditions that failed, starting at 0. Additions to counters can fail too,
        /// and are numbered after the conditions.
        condition: u32,
    },
}

impl CommitOutcome {
    /// Turns a failed condition into an error.
    ///
    /// # Errors
    /// Returns `ConditionFailed` if a condition did not hold. Nothing was changed in that case.
    pub fn committed(self) -> Result<(), ConditionFailed> {
        match self {
            Self::Committed => Ok(()),
            Self::ConditionFailed { condition } => Err(ConditionFailed { condition }),
        }
    }
}

/// Why a transaction is not known to have committed. After [`WriteError::OutcomeUnknown`] it may have committed.
/// Use `is_surely_not_done` to tell whether it is guaranteed not to have.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransactError {
    /// Something that the transaction read has changed since, or could not be validated. The transaction did not
    /// commit. Run it again from the beginning. `Transaction::conflict` returns the keys and the reason.
    #[error("conflict: data that the transaction read has changed; run it again")]
    Conflict,
    /// The transaction exceeds the limit that the text names.
    #[error("too large: {0}")]
    TooLarge(String),
    /// The transaction adds to this key, but the key's value is not a decimal integer, or the sum overflows 64
    /// bits.
    #[error("the value of key \"{}\" is not a decimal integer, or the sum overflows", crate::key_text::escape(.0))]
    NotACounter(bytes::Bytes),
    /// This key does not have the version that `Transaction::if_version` requires, or does not exist.
    #[error("key \"{}\" does not have the required version", crate::key_text::escape(.0))]
    WrongVersion(bytes::Bytes),
    /// One of the transaction's reads failed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// One of the transaction's writes is invalid, or the commit failed.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// This key exists, although `Transaction::if_absent` requires that it does not.
    #[error("key \"{}\" already exists", crate::key_text::escape(.0))]
    AlreadyExists(bytes::Bytes),
}

impl TransactError {
    /// Returns whether the transaction is guaranteed not to have committed and may succeed if it is run again.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Conflict => true,
            Self::TooLarge(_) | Self::NotACounter(_) | Self::WrongVersion(_) | Self::AlreadyExists(_) => {
                false
            }
            Self::Read(error) => error.is_retryable(),
            Self::Write(error) => error.is_retryable(),
        }
    }

    /// Returns whether the transaction is guaranteed not to have committed. This includes permanent errors, so a
    /// retry loop should call `is_retryable` instead.
    pub fn is_surely_not_done(&self) -> bool {
        !matches!(self, Self::Write(error) if !error.is_surely_not_done())
    }

    /// Converts a violated limit: limits on the transaction's size become `TooLarge`, and all others an invalid
    /// write.
    pub(crate) fn of_limit(limit: CommandError) -> Self {
        match limit {
            CommandError::TransactionTooLarge(_)
            | CommandError::ValueTooLong(_)
            | CommandError::TooManyAdditions(_)
            | CommandError::MutationTooLarge(_)
            | CommandError::TooManyRangeDeletes(_) => Self::TooLarge(limit.to_string()),
            _ => Self::Write(limit.into()),
        }
    }
}

/// A condition of a write did not hold, so nothing was changed. To try again, read the current values and build a
/// new batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("condition {condition} didn't hold, so nothing was written")]
#[non_exhaustive]
pub struct ConditionFailed {
    /// The position of the failed condition among the batch's conditions, starting at 0.
    pub condition: u32,
}

/// Why a write did not return an outcome.
///
/// Every variant guarantees that the write was not applied and never will be, with two exceptions: after
/// `OutcomeUnknown` it may have been applied, and after `ReplyTooLong` it was. A retry loop should call
/// `is_retryable`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// Not applied: the command violates a limit, for example on the length of a key.
    #[error("invalid write: {0}")]
    Invalid(#[from] CommandError),
    /// Not applied: the batch's keys belong to more than one shard. `Client::write_across` applies such a batch
    /// atomically.
    #[error(
        "the batch spans shards: split it at key \"{}\", or keep it atomic with `write_across` or `transact`",
        crate::key_text::escape(boundary)
    )]
    SpansShards {
        /// The first key of the second shard.
        boundary: bytes::Bytes,
    },
    /// Not applied: a queue or a resource is at its limit. Back off and try again.
    #[error("busy: {0}; try again later")]
    Busy(BusyReason),
    /// Not applied: the deadline passed before the write started, for example because no leader was reachable.
    #[error("the deadline passed before the write started; it was not applied")]
    TimedOut,
    /// Not applied: the command has a key outside the shard that it was sent to, perhaps because a split has
    /// separated its keys. Clients already follow splits automatically, so the same command would fail again. Send
    /// one command per shard instead.
    #[error("the command has a key outside of its shard: send one command per shard")]
    Rerouted,
    /// Not applied: the node cannot serve the request, for the given reason.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// Not applied, and retrying will not help: the state machine rejected the command, or the requested membership
    /// change is not possible.
    #[error("refused: {0}")]
    Refused(String),
    /// Not applied: the role in the client's certificate lacks the permission that the text names.
    #[error("denied: {0}")]
    Denied(String),
    /// The write may have been applied, or may still be applied later. Repeating it could apply it twice.
    #[error("the outcome is unknown ({0}): the write may have been applied, or may still be applied later")]
    OutcomeUnknown(UnknownReason),
    /// The write was applied, but the state machine's reply was larger than 8 KiB and was dropped.
    #[error("the command was applied as version {version}, but its reply is over the limit of 8 KiB")]
    ReplyTooLong {
        /// The version that the write was given. It is not necessarily the command's index in the Raft log, because
        /// versions jump ahead at merges, recoveries and restores.
        version: u64,
    },
    /// Not applied: the client is embedded in a node that has shut down, or whose core has failed.
    #[error("{STOPPED}")]
    Stopped,
}

impl WriteError {
    /// Returns whether the write is guaranteed not to have been applied and may succeed later. This is the check
    /// that a retry loop needs.
    ///
    /// It is `false` for an unknown outcome, because a retry could apply the write twice. An outage can last a long
    /// time, so a retry loop should still have a limit.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Busy(_) | Self::TimedOut | Self::Unavailable(_) => true,
            Self::Stopped
            | Self::Invalid(_)
            | Self::SpansShards { .. }
            | Self::Rerouted
            | Self::Refused(_)
            | Self::Denied(_)
            | Self::OutcomeUnknown(_)
            | Self::ReplyTooLong { .. } => false,
        }
    }

    /// Returns whether the write is guaranteed not to have been applied. This includes permanent errors, so a retry
    /// loop should call [`WriteError::is_retryable`] instead.
    pub fn is_surely_not_done(&self) -> bool {
        !matches!(self, Self::OutcomeUnknown(_) | Self::ReplyTooLong { .. })
    }
}

/// Why a read failed. A read changes nothing, so it is always safe to repeat. `is_retryable` says whether that can
/// help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The key is empty or too long.
    #[error("invalid read: {0}")]
    Invalid(#[from] CommandError),
    /// A queue or a resource is at its limit. Back off and try again.
    #[error("busy: {0}; try again later")]
    Busy(BusyReason),
    /// The deadline passed. If a scan has too many rows to finish within one deadline, use `Pages`, which gives
    /// each page its own deadline.
    #[error("the deadline passed")]
    TimedOut,
    /// A node reported that the key is outside the shard that was asked. Clients follow splits automatically, so
    /// this means that the node is faulty.
    #[error("a node reports that the key is outside its shard: that node is faulty")]
    Rerouted,
    /// The local replica may be staler than the read allows. The value is an upper bound on its staleness, or
    /// `None` if no bound is known. Try another node, or allow more staleness.
    #[error("too stale: the local replica is {}", describe_age(.0))]
    TooStale(Option<Duration>),
    /// The view (the point-in-time state of one shard) that a scan was reading has been released, because it was
    /// held for 30 s, its node stopped, or that node's write buffer filled up. Start the scan again. The `Pages` of a
    /// client that reads per shard continue in a newer view instead.
    #[error("the view that was being read has been released")]
    SnapshotGone,
    /// The role in the client's certificate lacks the permission that the text names. Retrying will not help.
    #[error("denied: {0}")]
    Denied(String),
    /// The node cannot serve the request, for the given reason.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The state machine rejected the read. Retrying will not help.
    #[error("refused: {0}")]
    Refused(String),
    /// The client is embedded in a node that has shut down, or whose core has failed.
    #[error("{STOPPED}")]
    Stopped,
}

impl ReadError {
    /// Returns whether the same read may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Busy(_)
            | Self::TimedOut
            | Self::TooStale(_)
            | Self::SnapshotGone
            | Self::Unavailable(_) => true,
            Self::Stopped | Self::Invalid(_) | Self::Rerouted | Self::Denied(_) | Self::Refused(_) => false,
        }
    }

    /// Converts an unknown outcome. A read has no effect to be in doubt about, so this is a timeout or
    /// `Unavailable`.
    #[doc(hidden)]
    pub fn from_unknown(reason: UnknownReason) -> Self {
        match reason {
            UnknownReason::DeadlinePassed => Self::TimedOut,
            UnknownReason::Disconnected => Self::Unavailable("the connection was lost".into()),
            UnknownReason::LeadershipLost => Self::Unavailable("the leader changed".into()),
            UnknownReason::ShuttingDown => Self::Unavailable("the node is shutting down".into()),
            UnknownReason::BadAnswer => Self::Unavailable("the response does not match the request".into()),
        }
    }
}

/// Why a leadership transfer is not known to have succeeded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// The leader is unchanged: another transfer of this shard is in progress, the target did not catch up in time,
    /// or a queue is at its limit. Try again later.
    #[error("busy: {0}; try again later")]
    Busy(BusyReason),
    /// The leader is unchanged: the deadline passed before the transfer started, for example because no leader was
    /// reachable.
    #[error("the deadline passed before the transfer started")]
    TimedOut,
    /// The node cannot serve the request. The leader is unchanged, or a node other than the target now leads.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The leader is unchanged, and retrying will not help, for example because the target has no replica of the
    /// shard.
    #[error("refused: {0}")]
    Refused(String),
    /// The leader is unchanged: the role in the client's certificate lacks the permission that the text names.
    #[error("denied: {0}")]
    Denied(String),
    /// Leadership may have moved, or may still move. It is safe to ask again.
    #[error("the outcome is unknown ({0}): leadership may have moved, or may still move")]
    OutcomeUnknown(UnknownReason),
    /// The leader is unchanged: the client is embedded in a node that has shut down, or whose core has failed.
    #[error("{STOPPED}")]
    Stopped,
}

impl TransferError {
    /// Returns whether the same call may succeed later. Repeating a leadership transfer is harmless, so this is
    /// `true` for an unknown outcome as well.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Busy(_) | Self::TimedOut | Self::OutcomeUnknown(_) | Self::Unavailable(_) => true,
            Self::Stopped | Self::Refused(_) | Self::Denied(_) => false,
        }
    }
}

/// Implements `from_rejection` for an error type, from the given match arms followed by the arms that all types
/// share.
macro_rules! from_rejection {
    ($error:ty: $($rejection:pat => $own:expr,)*) => {
        impl $error {
            #[doc(hidden)]
            pub fn from_rejection(rejection: Rejection) -> Self {
                match rejection {
                    $($rejection => $own,)*
                    Rejection::Busy(reason) => Self::Busy(reason),
                    Rejection::DeadlinePassed => Self::TimedOut,
                    Rejection::Stopped => Self::Stopped,
                    Rejection::Denied { reason } => Self::Denied(reason),
                    Rejection::BadCommand { reason } => Self::Refused(reason),
                    other => Self::Unavailable(explain(&other)),
                }
            }
        }
    };
}

from_rejection! { WriteError:
    Rejection::WrongEpoch { .. } | Rejection::OutOfRange { .. } => Self::Rerouted,
    Rejection::SpansShards { boundary } => Self::SpansShards { boundary },
    permanent @ Rejection::NotAMember { .. } => Self::Refused(explain(&permanent)),
}
from_rejection! { ReadError:
    Rejection::WrongEpoch { .. } | Rejection::OutOfRange { .. } => Self::Rerouted,
    Rejection::TooStale { age } => Self::TooStale(age),
    Rejection::ViewGone => Self::SnapshotGone,
}
from_rejection! { TransferError:
    permanent @ Rejection::NotAMember { .. } => Self::Refused(explain(&permanent)),
}

/// Describes a rejection for which the error type has no dedicated variant.
pub(crate) fn explain(rejection: &Rejection) -> String {
    match rejection {
        Rejection::NotLeader { leader: Some(leader) } => format!("node {leader} leads the shard"),
        Rejection::NotLeader { leader: None } => "the shard has no known leader".into(),
        Rejection::NoSuchShard { shard } | Rejection::AskAnother { shard } => {
            format!("no replica of shard {shard} is reachable")
        }
        Rejection::Overwritten => "the request was dropped by a leader change".into(),
        Rejection::Stopped => "the node has shut down".into(),
        Rejection::Unavailable { reason }
        | Rejection::BadCommand { reason }
        | Rejection::Denied { reason } => reason.clone(),
        Rejection::BadChange { reason } => format!("invalid membership change: {reason}"),
        Rejection::NotAMember { node } => format!("node {} has no replica of the shard", node.0),
        Rejection::Busy(reason) => reason.to_string(),
        Rejection::Merging => "the shard is being merged".into(),
        Rejection::WrongEpoch { descriptor } | Rejection::OutOfRange { descriptor } => {
            format!("shard {} no longer has these keys", descriptor.shard)
        }
        Rejection::SpansShards { .. } => "a split has put the keys into different shards".into(),
        Rejection::DeadlinePassed => "the deadline passed".into(),
        Rejection::TooStale { age } => format!("the replica is {}", describe_age(age)),
        Rejection::ViewGone => "the view was released".into(),
        Rejection::Forgotten { .. } => "the shard no longer knows the outcome of an earlier attempt".into(),
        Rejection::Locked { .. } => "a transaction has locked a key".into(),
        Rejection::Aborted => "the transaction was aborted".into(),
    }
}

fn describe_age(age: &Option<Duration>) -> String {
    match age {
        Some(age) => format!("up to {} ms old", age.as_millis()),
        None => "of unknown age".into(),
    }
}

/// Converts the response to a failed read into its error.
pub fn read_failure(answer: Response) -> ReadError {
    failure(answer, ReadError::from_rejection, ReadError::from_unknown)
}

/// Converts a response that is not the kind the caller expected into an error.
pub fn failure<E>(answer: Response, refused: fn(Rejection) -> E, unknown: fn(UnknownReason) -> E) -> E {
    match answer {
        Response::Rejected(rejection) => refused(rejection),
        Response::Unknown(reason) => unknown(reason),
        // Responses from peers are validated on arrival. If a mismatched one gets here anyway, it must not panic
        // the caller's thread.
        _ => unknown(UnknownReason::BadAnswer),
    }
}
