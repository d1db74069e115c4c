//! Errors of the public API: one type per kind of operation. Each variant says whether the operation surely didn't
//! happen or may have. All of them convert into `Error`.
//!
//! `is_retryable` means the same on every type: the same call may succeed later, and making it again can't apply a
//! write twice. Its matches are exhaustive, so a new variant forces that decision.
//!
//! Released programs expect `Unavailable` of a stopped node. So here, and nowhere else, that is known by its text.

use crate::op::{NODE_STOPPED, Reply};
use floe_shard::CommandError;
use floe_shard::request::{BusyReason, Refusal, UnknownReason};
use std::time::Duration;

/// Why a call about the cluster has no result. Each such call may be made again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// Surely not done: the cluster refuses.
    #[error("{0}")]
    Refused(String),
    /// Surely not done: the role of the client's certificate lacks what the text names.
    #[error("denied: {0}")]
    Denied(String),
    /// Surely not done: the cluster can't change yet.
    #[error("the cluster has no meta shard: {0}")]
    NoMetaShard(String),
    /// A change may have been made.
    #[error("no answer: {0}")]
    Unanswered(String),
}

impl ClusterError {
    /// Whether the same call may succeed later. Making a change of the cluster twice does no harm.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Unanswered(reason) => !reason.ends_with(NODE_STOPPED),
            Self::Refused(_) | Self::Denied(_) | Self::NoMetaShard(_) => false,
        }
    }
}

/// The outcome of a write that was decided. [`WriteOutcome::written`] turns a failed condition into an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write was applied.
    Written {
        /// New version of every key that was written. A key's version grows with each write to it.
        version: u64,
    },
    /// A condition didn't hold, so nothing was changed.
    ConditionFailed {
        /// The condition's number, counted from 0.
        condition: u32,
    },
}

impl WriteOutcome {
    /// The new version of the keys that were written.
    ///
    /// # Errors
    /// A condition didn't hold, so nothing was changed.
    pub fn written(self) -> Result<u64, ConditionFailed> {
        match self {
            Self::Written { version } => Ok(version),
            Self::ConditionFailed { condition } => Err(ConditionFailed { condition }),
        }
    }
}

/// The outcome of a batch across shards. Its keys get different versions, so it has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "a condition may have failed"]
pub enum CommitOutcome {
    /// All of the batch is applied.
    Committed,
    /// Nothing was changed.
    ConditionFailed {
        /// One of the conditions that didn't hold, counted from 0. Additions are numbered on behind them.
        condition: u32,
    },
}

impl CommitOutcome {
    /// Turns a failed condition into an error.
    ///
    /// # Errors
    /// A condition didn't hold, so nothing was changed.
    pub fn committed(self) -> Result<(), ConditionFailed> {
        match self {
            Self::Committed => Ok(()),
            Self::ConditionFailed { condition } => Err(ConditionFailed { condition }),
        }
    }
}

/// Why a transaction is not known to have committed. Only a [`WriteError::OutcomeUnknown`] leaves that open.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransactError {
    /// Something that it has read has changed, or that shard has split or changed its leader. Begin again.
    #[error("conflict: something that the transaction has read has changed; run it again")]
    Conflict,
    /// It breaks the limit that the text names.
    #[error("too large: {0}")]
    TooLarge(String),
    /// It adds to this key, whose value is no whole number in decimal. Or the sum overflows 64 bits.
    #[error("key \"{}\" holds no whole number in decimal, or the sum overflows", crate::key_text::escape(.0))]
    NotACounter(bytes::Bytes),
    /// A read has failed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A write is invalid, or the commit has failed.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl TransactError {
    /// Whether the same transaction may succeed later, and surely hasn't committed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Conflict => true,
            Self::TooLarge(_) | Self::NotACounter(_) => false,
            Self::Read(error) => error.is_retryable(),
            Self::Write(error) => error.is_retryable(),
        }
    }

    /// Whether the transaction surely hasn't committed.
    pub fn is_surely_not_done(&self) -> bool {
        !matches!(self, Self::Write(error) if !error.is_surely_not_done())
    }

    pub(crate) fn of_limit(limit: CommandError) -> Self {
        match limit {
            CommandError::TransactionTooLarge(_)
            | CommandError::ValueTooLong(_)
            | CommandError::TooManyAdditions(_)
            | CommandError::TooManyRangeDeletes(_) => Self::TooLarge(limit.to_string()),
            _ => Self::Write(limit.into()),
        }
    }
}

/// A condition of a write didn't hold, so nothing was changed. Read again, and build a new batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("condition {condition} didn't hold, so nothing was written")]
#[non_exhaustive]
pub struct ConditionFailed {
    /// The condition's number, counted from 0.
    pub condition: u32,
}

/// Why a write is not known to be done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// Surely not done: the command breaks a limit.
    #[error("invalid write: {0}")]
    Invalid(#[from] CommandError),
    /// Surely not done: the keys belong to several shards; `Client::write_across` takes
    /// such a batch.
    #[error(
        "the batch spans shards: split it at key \"{}\", or keep it atomic with `write_across` or `transact`",
        crate::key_text::escape(boundary)
    )]
    SpansShards {
        /// First key of the second shard.
        boundary: bytes::Bytes,
    },
    /// Surely not done: a bound is reached. Try again later, slower.
    #[error("busy: {0}; try again later")]
    Busy(BusyReason),
    /// Surely not done: the deadline passed before anything was begun (no leader in reach, say).
    #[error("the deadline passed; the write was not begun")]
    TimedOut,
    /// Surely not done: a command has a key outside of the shard that it was sent to. A split may have parted its keys.
    /// Clients follow splits by themselves, so the same command fails again: send one command per shard.
    #[error("the command has a key outside of its shard: send one command per shard")]
    Rerouted,
    /// Surely not done: the node can't serve.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// Surely not done, and trying the same again won't help: the state machine refuses the command, or this change of
    /// members isn't possible.
    #[error("refused: {0}")]
    Refused(String),
    /// Surely not done: the role of the client's certificate lacks what the text names.
    #[error("denied: {0}")]
    Denied(String),
    /// Not known: the write may have been done, or may yet be.
    #[error("the outcome is unknown ({0}): the write may have been done, or may yet be")]
    OutcomeUnknown(UnknownReason),
    /// Surely done, but the state machine's reply had more than 8 KiB and was dropped.
    #[error("the command was applied as version {version}, but its reply is over the limit of 8 KiB")]
    ReplyTooLong {
        /// The command's index in its shard's log.
        version: u64,
    },
}

impl WriteError {
    /// Whether the same write may succeed later, and surely wasn't done. A retry loop asks this.
    ///
    /// It is `false` for an unknown outcome, because a retry could apply the write twice. It is also `false` for an
    /// embedded client whose node has stopped. An outage can last, so bound the loop all the same.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Busy(_) | Self::TimedOut => true,
            Self::Unavailable(reason) => reason != NODE_STOPPED,
            Self::Invalid(_)
            | Self::SpansShards { .. }
            | Self::Rerouted
            | Self::Refused(_)
            | Self::Denied(_)
            | Self::OutcomeUnknown(_)
            | Self::ReplyTooLong { .. } => false,
        }
    }

    /// Whether the write surely didn't happen. That includes permanent errors, so a retry loop should ask
    /// [`WriteError::is_retryable`] instead.
    pub fn is_surely_not_done(&self) -> bool {
        !matches!(self, Self::OutcomeUnknown(_) | Self::ReplyTooLong { .. })
    }
}

/// Why a read has no result. A read changes nothing, so trying it again does no harm.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The key is empty or too long.
    #[error("invalid read: {0}")]
    Invalid(#[from] CommandError),
    /// A bound is reached. Try again later, slower.
    #[error("busy: {0}; try again later")]
    Busy(BusyReason),
    /// The deadline passed. A scan of many rows may need more time than one deadline; `Pages` have a
    /// deadline for each page.
    #[error("the deadline passed")]
    TimedOut,
    /// The key lies outside of the shard that was asked. Clients follow splits by themselves, so a node is faulty.
    #[error("a node says that the key lies outside of its shard: that node is faulty")]
    Rerouted,
    /// The replica here may be older than the read allows. The value is its greatest possible age; `None` = not known.
    /// Try another node, or allow a greater age.
    #[error("too stale: the replica here is {}", describe_age(.0))]
    TooStale(Option<Duration>),
    /// The view that a scan reads is gone: it was held for 30 s, its node stopped, or that node's write buffer is
    /// full. To go on in a new view, ask `Pages` for the next page again.
    #[error("the view that the scan reads is gone; the rows that follow are from a newer one")]
    SnapshotGone,
    /// Trying again won't help: the role of the client's certificate lacks what the text names.
    #[error("denied: {0}")]
    Denied(String),
    /// The node can't serve.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// Trying again won't help: the state machine refuses the read.
    #[error("refused: {0}")]
    Refused(String),
}

impl ReadError {
    /// Whether the same read may succeed later. It is `false` for an embedded client whose node has stopped.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Busy(_) | Self::TimedOut | Self::TooStale(_) | Self::SnapshotGone => true,
            Self::Unavailable(reason) => reason != NODE_STOPPED,
            Self::Invalid(_) | Self::Rerouted | Self::Denied(_) | Self::Refused(_) => false,
        }
    }

    /// The error for an answer whose outcome is unknown.
    #[doc(hidden)]
    pub fn from_unknown(reason: UnknownReason) -> Self {
        match reason {
            UnknownReason::DeadlinePassed => Self::TimedOut,
            UnknownReason::Disconnected => Self::Unavailable("the connection broke".into()),
            UnknownReason::LeadershipLost => Self::Unavailable("the leader was replaced".into()),
            UnknownReason::ShuttingDown => Self::Unavailable("the node is shutting down".into()),
            UnknownReason::BadAnswer => Self::Unavailable("the answer doesn't fit the request".into()),
        }
    }
}

/// Why a leadership is not known to have moved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// The leadership stays where it is: another transfer of the shard runs, the target didn't catch up in time, or a
    /// bound is reached. Try again later.
    #[error("busy: {0}; try again later")]
    Busy(BusyReason),
    /// The leadership stays where it is: the deadline passed before anything was begun (no leader in reach, say).
    #[error("the deadline passed; the transfer was not begun")]
    TimedOut,
    /// The node can't serve. The leadership stays where it is, or has gone elsewhere.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The leadership stays where it is, and trying the same again won't help: the target has no replica of the shard,
    /// say.
    #[error("refused: {0}")]
    Refused(String),
    /// The leadership stays where it is: the role of the client's certificate lacks what the text names.
    #[error("denied: {0}")]
    Denied(String),
    /// Not known: leadership may have moved, or may yet. Asking again is harmless.
    #[error("the outcome is unknown ({0}): leadership may have moved, or may yet")]
    OutcomeUnknown(UnknownReason),
}

impl TransferError {
    /// Whether the same call may succeed later. Transferring a leadership twice does no harm.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Busy(_) | Self::TimedOut | Self::OutcomeUnknown(_) => true,
            Self::Unavailable(reason) => reason != NODE_STOPPED,
            Self::Refused(_) | Self::Denied(_) => false,
        }
    }
}

/// Gives an error its `from_refusal`: these arms, and those that all errors share.
macro_rules! from_refusal {
    ($error:ty: $($refusal:pat => $own:expr,)*) => {
        impl $error {
            #[doc(hidden)]
            pub fn from_refusal(refusal: Refusal) -> Self {
                match refusal {
                    $($refusal => $own,)*
                    Refusal::Busy(reason) => Self::Busy(reason),
                    Refusal::DeadlinePassed => Self::TimedOut,
                    Refusal::Denied { reason } => Self::Denied(reason),
                    Refusal::BadCommand { reason } => Self::Refused(reason),
                    other => Self::Unavailable(explain(&other)),
                }
            }
        }
    };
}

from_refusal! { WriteError:
    Refusal::WrongEpoch { .. } | Refusal::OutOfRange { .. } => Self::Rerouted,
    Refusal::SpansShards { boundary } => Self::SpansShards { boundary },
    lasting @ Refusal::NotAMember { .. } => Self::Refused(explain(&lasting)),
}
from_refusal! { ReadError:
    Refusal::WrongEpoch { .. } | Refusal::OutOfRange { .. } => Self::Rerouted,
    Refusal::TooStale { age } => Self::TooStale(age),
    Refusal::ViewGone => Self::SnapshotGone,
}
from_refusal! { TransferError:
    lasting @ Refusal::NotAMember { .. } => Self::Refused(explain(&lasting)),
}

fn explain(refusal: &Refusal) -> String {
    match refusal {
        Refusal::NotLeader { leader: Some(leader) } => format!("node {leader} leads the shard"),
        Refusal::NotLeader { leader: None } => "no leader of the shard is known".into(),
        Refusal::NoSuchShard { shard } => format!("no replica of shard {shard} in reach"),
        Refusal::Overwritten => "a change of leader dropped the request".into(),
        Refusal::Stopped => NODE_STOPPED.into(),
        Refusal::Unavailable { reason } | Refusal::Disabled { reason } => reason.clone(),
        Refusal::BadChange { reason } => format!("the members can't be changed so: {reason}"),
        Refusal::NotAMember { node } => format!("node {node} has no replica of the shard"),
        other => format!("{other:?}"),
    }
}

fn describe_age(age: &Option<Duration>) -> String {
    match age {
        Some(age) => format!("up to {} ms old", age.as_millis()),
        None => "of unknown age".into(),
    }
}

/// Why a read has no result.
pub fn read_failure(answer: Reply) -> ReadError {
    failure(answer, ReadError::from_refusal, ReadError::from_unknown)
}

/// The error for an answer of another kind than the call expects.
pub fn failure<E>(answer: Reply, refused: fn(Refusal) -> E, unknown: fn(UnknownReason) -> E) -> E {
    match answer {
        Reply::Refused(refusal) => refused(refusal),
        Reply::Unknown(reason) => unknown(reason),
        // Peers' answers are checked where they come in. One that gets here all the same must not panic a caller's
        // thread.
        _ => unknown(UnknownReason::BadAnswer),
    }
}
