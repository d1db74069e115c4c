//! Errors of the public API: one enum per kind of operation, each variant saying whether the
//! operation surely didn't happen or may have.

use floe_raft::ConfigError;
use floe_shard::CommandError;
use floe_shard::request::{BusyReason, Refusal, UnknownReason};
use std::path::PathBuf;
use std::time::Duration;

/// Why a node can't be opened. Nothing is left running, and nothing that matters was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// A setting breaks its bound.
    #[error("configuration: {0}")]
    Config(#[from] ConfigError),
    /// The data directory can't be made or used.
    #[error("data directory {}: {source}; `dir` must name a directory in which this process may write", dir.display())]
    Dir {
        /// The directory.
        dir: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// Another process has the directory open.
    #[error("data directory {} is in use by {holder}; stop that process, or choose another `dir`", dir.display())]
    Locked {
        /// The directory.
        dir: PathBuf,
        /// The process that holds the lock, if the lock file names it.
        holder: String,
    },
    /// The listening port can't be taken.
    #[error("can't listen on {address}: {source}; {}", what_to_do(source))]
    Listen {
        /// The address.
        address: String,
        /// What the system said.
        source: std::io::Error,
    },
    /// The kernel refuses io_uring, or there is too little locked memory.
    #[error(transparent)]
    Uring(#[from] crate::driver::probe::ProbeError),
    /// A thread could not be started.
    #[error("can't start a core: {0}")]
    Spawn(std::io::Error),
    /// The node has an empty directory, and no cluster has taken it in.
    #[error("can't join the cluster: {0}")]
    Join(String),
    /// The files for TLS can't be used.
    #[error("TLS: {0}")]
    Tls(#[from] crate::tls::TlsError),
    /// A core could not recover. The text names the file and says what to do.
    #[error("{0}")]
    Start(#[from] crate::seam::Failure),
}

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

/// The outcome of a write that was decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write was applied.
    Written {
        /// New version of every key that was written: the log index of the write within its shard.
        version: u64,
    },
    /// A condition didn't hold, so nothing was changed.
    ConditionFailed {
        /// The condition's number, counted from 0.
        condition: u32,
    },
}

/// Why a write is not known to be done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// Surely not done: the command breaks a limit.
    #[error("invalid write: {0}")]
    Invalid(#[from] CommandError),
    /// Surely not done: the keys belong to several shards; split the batch at the boundary.
    #[error("the batch spans shards: split it at key \"{}\"", crate::key_text::escape(boundary))]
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
}

impl WriteError {
    /// Whether the write surely didn't happen: then it can be tried again, and won't be done twice.
    pub fn is_surely_not_done(&self) -> bool {
        !matches!(self, Self::OutcomeUnknown(_))
    }

    pub(crate) fn from_refusal(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Busy(reason) => Self::Busy(reason),
            Refusal::DeadlinePassed => Self::TimedOut,
            Refusal::Denied { reason } => Self::Denied(reason),
            Refusal::WrongEpoch { .. } | Refusal::OutOfRange { .. } => Self::Rerouted,
            Refusal::SpansShards { boundary } => Self::SpansShards { boundary },
            other if is_final(&other) => Self::Refused(explain(&other)),
            other => Self::Unavailable(explain(&other)),
        }
    }
}

/// Why a read has no result. A read changes nothing, so it can always be tried again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The key is empty or too long.
    #[error("invalid read: {0}")]
    Invalid(#[from] CommandError),
    /// A bound is reached. Try again later, slower.
    #[error("busy: {0}; try again later")]
    Busy(BusyReason),
    /// The deadline passed. A scan of many rows may need more time than one deadline; [`Pages`](crate::Pages) have a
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
    /// full. To go on in a new view, ask [`Pages`](crate::Pages) for the next page again.
    #[error("the view that the scan reads is gone; the rows that follow are from a newer one")]
    SnapshotGone,
    /// Trying again won't help: the role of the client's certificate lacks what the text names.
    #[error("denied: {0}")]
    Denied(String),
    /// The node can't serve.
    #[error("unavailable: {0}")]
    Unavailable(String),
}

impl ReadError {
    /// The error for an answer whose outcome is unknown.
    pub(crate) fn from_unknown(reason: UnknownReason) -> Self {
        match reason {
            UnknownReason::DeadlinePassed => Self::TimedOut,
            UnknownReason::Disconnected => Self::Unavailable("the connection broke".into()),
            UnknownReason::LeadershipLost => Self::Unavailable("the leader was replaced".into()),
            UnknownReason::ShuttingDown => Self::Unavailable("the node is shutting down".into()),
            UnknownReason::BadAnswer => Self::Unavailable("the answer doesn't fit the request".into()),
        }
    }

    pub(crate) fn from_refusal(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Busy(reason) => Self::Busy(reason),
            Refusal::DeadlinePassed => Self::TimedOut,
            Refusal::Denied { reason } => Self::Denied(reason),
            Refusal::TooStale { age } => Self::TooStale(age),
            Refusal::ViewGone => Self::SnapshotGone,
            Refusal::WrongEpoch { .. } | Refusal::OutOfRange { .. } => Self::Rerouted,
            other => Self::Unavailable(explain(&other)),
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
    pub(crate) fn from_refusal(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Busy(reason) => Self::Busy(reason),
            Refusal::DeadlinePassed => Self::TimedOut,
            Refusal::Denied { reason } => Self::Denied(reason),
            other if is_final(&other) => Self::Refused(explain(&other)),
            other => Self::Unavailable(explain(&other)),
        }
    }
}

/// Whether the same request would be refused again, however long one waits.
fn is_final(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::BadCommand { .. } | Refusal::NotAMember { .. })
}

fn explain(refusal: &Refusal) -> String {
    match refusal {
        Refusal::NotLeader { leader: Some(leader) } => format!("node {leader} leads the shard"),
        Refusal::NotLeader { leader: None } => "no leader of the shard is known".into(),
        Refusal::NoSuchShard { shard } => format!("no replica of shard {shard} in reach"),
        Refusal::Overwritten => "a change of leader dropped the request".into(),
        Refusal::Unavailable { reason } | Refusal::BadCommand { reason } => reason.clone(),
        Refusal::BadChange { reason } => format!("the members can't be changed so: {reason}"),
        Refusal::NotAMember { node } => format!("node {node} has no replica of the shard"),
        other => format!("{other:?}"),
    }
}

fn what_to_do(source: &std::io::Error) -> &'static str {
    match source.kind() {
        std::io::ErrorKind::AddrInUse => {
            "stop the process that serves there, or give this node another address in `members` (`floe local`: another --port)"
        }
        _ => "check this node's address in `members`",
    }
}

fn describe_age(age: &Option<Duration>) -> String {
    match age {
        Some(age) => format!("up to {} ms old", age.as_millis()),
        None => "of unknown age".into(),
    }
}
