//! What a replica responds: an [`ShardResponse`], and the reasons for a failure.
//!
//! A failed request is either `Rejected`, which guarantees that it had no effect, or `Unknown`, which means that it
//! may or may not take effect.
//!
//! Answers cross the wire when a request was forwarded, so a new field must be added to the codec, too.

mod rejections;

use crate::message::command::VALUE_BYTES_MAX;
use crate::message::descriptor::Descriptor;
use crate::message::ids::{NodeId, ShardId};
use crate::message::view::{QueryResult, StateView};
use bytes::Bytes;
use floe_raft::Nanos;
use std::fmt;
use std::time::Duration;

pub use crate::message::query::{Query, Row, Versioned, ViewId};

/// Identifies one request in flight on one core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Consistency {
    /// The read sees every write that was acknowledged before it began. This is the default.
    #[default]
    Linearizable,
    /// Like `Linearizable`, but served by the replica on this node (a follower read).
    ///
    /// A follower or learner asks the leader only for a read index, once for all reads of a turn. It waits until it
    /// has applied that index, and then reads its own state.
    LinearizableLocal,
    /// A bounded-staleness read from the replica on this node. It sees every write that was acknowledged at least
    /// `max` before the read began, and may miss later ones.
    ///
    /// A replica that knows it is fresh enough responds without contacting any other. Otherwise it asks the leader,
    /// as for `LinearizableLocal`. If the leader does not respond within an election timeout, the read is rejected
    /// with [`Rejection::TooStale`]. [`Consistency::ANY_AGE`] accepts a state of any age.
    Stale {
        /// The maximum staleness.
        max: Duration,
    },
}

impl Consistency {
    /// Reads whatever the replica on this node has applied, however old it is.
    pub const ANY_AGE: Self = Self::Stale { max: Duration::MAX };

    /// Whether a state that is at most `age_ns` old may be read without asking the leader. `None` means that the
    /// age is unknown.
    pub fn allows(self, age_ns: Option<Nanos>) -> bool {
        let Self::Stale { max } = self else { return false };
        max == Duration::MAX || age_ns.is_some_and(|age| Duration::from_nanos(age) <= max)
    }

    /// Whether such a read sees every write that was acknowledged before it began.
    pub const fn is_linearizable(self) -> bool {
        matches!(self, Self::Linearizable | Self::LinearizableLocal)
    }
}

/// The maximum number of membership changes in one request.
pub const MEMBER_CHANGES_MAX: usize = 16;

/// A change to one node's replica of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberChange {
    /// The node.
    pub node: NodeId,
    /// The kind of replica that the node should have.
    pub to: Seat,
}

/// The kind of replica that a node has in a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Seat {
    /// No replica. An existing one is removed, and its data is destroyed.
    Vacant = 0,
    /// A replica that receives the log but does not vote. It is either new, or a demoted voter.
    Learner = 1,
    /// A replica that votes. A new replica must join as a learner first, and is then promoted.
    Voter = 2,
}

impl Seat {
    /// Decodes a seat. Returns `None` if this release does not know the number.
    pub const fn from_u8(seat: u8) -> Option<Self> {
        match seat {
            0 => Some(Self::Vacant),
            1 => Some(Self::Learner),
            2 => Some(Self::Voter),
            _ => None,
        }
    }
}

impl ShardResponse {
    /// The size of a read's result or of a write's reply. Other answers count as 0, because they are small and
    /// their number is limited by that of the requests.
    #[inline]
    pub(crate) fn row_bytes(&self) -> usize {
        match self {
            Self::Value(Some(found)) => found.value.len(),
            Self::Rows { rows, .. } => {
                rows.iter().map(|row| row.key.len() + row.value.value.len() + size_of_val(row)).sum()
            }
            _ => 0,
        }
    }
}

impl Query {
    /// Validates the response to a scan. The rows must be within the range and in the requested order, and there
    /// must be at least one if more may follow.
    #[doc(hidden)]
    pub fn accepts(&self, rows: &[Row], rest: &Rest) -> bool {
        let Self::Scan { ref start, ref end, reverse, .. } = *self else { return false };
        let is_inside = |row: &Row| row.key >= *start && (end.is_empty() || row.key < *end);
        let in_order = |one: &Row, next: &Row| if reverse { one.key > next.key } else { one.key < next.key };
        (*rest == Rest::Nothing || !rows.is_empty())
            && rows.iter().all(is_inside)
            && rows.is_sorted_by(in_order)
    }
}

/// What follows a page of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rest {
    /// These were the last rows of the range in this shard.
    Nothing,
    /// More rows may follow. Either the row limit ended the page, or the state machine has no views.
    More,
    /// More rows follow in this state. This variant never leaves the node, which retains the state and responds
    /// with `Held` instead.
    In(StateView),
    /// More rows follow in this view, which the node retains for a while. A scan that passes the id continues in
    /// the same state.
    Held(ViewId),
}

impl StateView {
    /// Runs a query on this state. If a scan has more pages, the answer lets it continue in the same state.
    ///
    /// # Errors
    /// As for [`crate::View::read`].
    pub fn read(&self, query: &Query) -> Result<ShardResponse, String> {
        // Unlike a scan, a get can use the SSTables' filters, and never has to sort a memtable.
        if let Some((_, key)) = query.as_get_in_view()
            && self.range.contains(key)
        {
            let rows = Vec::from_iter(self.view.get(key)?.map(|value| Row { key: key.clone(), value }));
            return Ok(ShardResponse::Rows { rows, rest: Rest::Nothing });
        }
        Ok(self.view.read(query, &self.range)?.into_answer(query, || Some(self.clone())))
    }
}

impl QueryResult {
    /// Converts the result of a custom query into its answer, and enforces the size limit.
    pub(crate) fn into_custom_answer(self) -> ShardResponse {
        match self {
            Self::Value(Some(Versioned { value, .. })) if value.len() > VALUE_BYTES_MAX => {
                let reason =
                    format!("the response has {} bytes, over the limit of {VALUE_BYTES_MAX}", value.len());
                ShardResponse::Rejected(Rejection::BadCommand { reason })
            }
            Self::Value(value) => ShardResponse::Value(value),
            Self::Rows(rows, _) => ShardResponse::Rows { rows, rest: Rest::Nothing },
        }
    }

    /// Converts the result of `query` into its answer. `state` returns the view that was read, and is called only
    /// if the scan has more pages.
    pub fn into_answer(self, query: &Query, state: impl FnOnce() -> Option<StateView>) -> ShardResponse {
        match self {
            Self::Value(value) => ShardResponse::Value(value),
            Self::Rows(rows, false) => ShardResponse::Rows { rows, rest: Rest::Nothing },
            Self::Rows(rows, true) => {
                let state = if query.allows_more_after(&rows) { state() } else { None };
                ShardResponse::Rows { rows, rest: state.map_or(Rest::More, Rest::In) }
            }
        }
    }
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardResponse {
    /// All conditions of the command held, and it was applied.
    Written {
        /// The new version of every key that the command wrote. It equals the log index until a merge, a recovery
        /// or a restore raises the shard's versions.
        version: u64,
    },
    /// A condition of the command did not hold, so the command changed nothing.
    ConditionFailed {
        /// The index of the condition, counted from 0.
        condition: u32,
    },
    /// The value of a get, or a state machine's answer to a custom query.
    ///
    /// It also carries the version and the reply of an applied command that [wants a reply](crate::CommandHead). If
    /// that reply is too long, the answer is `Written` instead.
    Value(Option<Versioned>),
    /// A scan's rows.
    Rows {
        /// The rows, in the requested order.
        rows: Vec<Row>,
        /// Whether and how the scan continues.
        rest: Rest,
    },
    /// A leadership transfer or a membership change succeeded.
    Done,
    /// A transaction's cleanup step has learned nothing about its outcome: `CheckStatus` found a part that is still
    /// staged, or `Decide` found none.
    Undecided,
    /// The request is guaranteed to have had no effect.
    Rejected(Rejection),
    /// The command may or may not have been applied, and may still be applied later.
    Unknown(UnknownReason),
}

/// The maximum size of a command's reply. A node cannot reject a write after applying it, so only this limit bounds
/// the replies that queue up for a slow client.
pub(crate) const REPLY_BYTES_MAX: usize = 8 << 10;

impl ShardResponse {
    /// Drops a command's reply from the answer if it exceeds [`REPLY_BYTES_MAX`].
    pub(crate) fn without_long_reply(self) -> Self {
        match self {
            Self::Value(Some(Versioned { version, value })) if value.len() > REPLY_BYTES_MAX => {
                Self::Written { version }
            }
            answer => answer,
        }
    }
}

/// The reason why a request was rejected. A rejected request is guaranteed to have had no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// A resource limit was reached. Retry later, at a lower rate.
    Busy(BusyReason),
    /// This node is not the shard's leader.
    NotLeader {
        /// The leader's node, if known. This is only a hint.
        leader: Option<NodeId>,
    },
    /// The caller's descriptor is out of date. Update the shard map and retry.
    WrongEpoch {
        /// The shard's current descriptor.
        descriptor: Box<Descriptor>,
    },
    /// A key is outside the shard's range.
    OutOfRange {
        /// The shard's current descriptor.
        descriptor: Box<Descriptor>,
    },
    /// This node has no replica of the shard.
    NoSuchShard {
        /// The requested shard.
        shard: ShardId,
    },
    /// The command is malformed or exceeds a limit, or the request is impossible. A retry will not succeed.
    BadCommand {
        /// What is wrong with the request.
        reason: String,
    },
    /// Another entry replaced the command in the log after a change of leader. It is safe to retry.
    Overwritten,
    /// The deadline passed before the request was started.
    DeadlinePassed,
    /// The request cannot be served here, for example because the node is shutting down, its core is fenced, or the
    /// replica is corrupt.
    Unavailable {
        /// The cause.
        reason: String,
    },
    /// The shard has no suitable replica on the node that a leadership transfer or a membership change refers to.
    NotAMember {
        /// That node.
        node: NodeId,
    },
    /// The replica may be staler than the read allows, and could not get a read index from a leader.
    TooStale {
        /// An upper bound on the replica's staleness, or `None` if it is unknown.
        age: Option<Duration>,
    },
    /// The view that the scan was reading has been released, or its node is unreachable.
    ViewGone,
    /// The membership change is not possible now, but may be later.
    BadChange {
        /// What prevents the change.
        reason: String,
    },
    /// The shard no longer knows whether an earlier attempt of this exactly-once write was applied.
    Forgotten {
        /// The shard still knows that for all writes with a higher [number](crate::Stamp::number).
        horizon: u64,
    },
    /// A split has put the batch's keys into different shards. Only the process that rerouted the batch returns
    /// this.
    SpansShards {
        /// The first key of the second shard.
        boundary: Bytes,
    },
    /// The client's certificate does not permit the request. Only the node that first received the request returns
    /// this.
    Denied {
        /// The missing permission.
        reason: String,
    },
    /// A transaction has locked a key, or a snapshot has paused writes to it. Plain calls never see this.
    Locked {
        /// If a follower rejected a read, the leader's node, where the read can wait for the lock.
        leader: Option<NodeId>,
    },
    /// The transaction can no longer commit, because a shard has already asked for its outcome. Plain calls never
    /// see this.
    Aborted,
    /// This replica leaves the request to the others, because it is corrupt, has no state yet, or is not catching
    /// up.
    AskAnother {
        /// The requested shard.
        shard: ShardId,
    },
    /// The shard cannot take this step of a merge now.
    Merging,
    /// The node in the caller's own process has stopped.
    Stopped,
}

/// The resource limit that caused a request to be rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum BusyReason {
    /// The core's mailbox or request table is full.
    Requests = 0,
    /// The shard has too many uncommitted bytes.
    UncommittedBytes = 1,
    /// The WAL's disk is full.
    DiskFull = 2,
    /// A leadership transfer of the shard is in progress.
    Transfer = 3,
    /// The send queue of the connection to the leader is full, or the node's memory for remote clients is.
    Transport = 4,
    /// An earlier membership change, or the new leader's first entry, is not committed yet.
    MemberChange = 5,
    /// The memory for unflushed data is exhausted. State machines are flushing as fast as the disk allows. With
    /// the memory store, the node has no room for more rows until some are deleted.
    WriteBuffer = 6,
    /// Too many scans of more than one page are in progress.
    Views = 7,
    /// The memory for the Raft logs of this core is exhausted. Shards are being saved as fast as the disk allows.
    ///
    /// An exactly-once write also gets this when the memory for session results is exhausted, until sessions
    /// expire. A transaction gets it when the memory for locks is exhausted.
    LogMemory = 8,
    /// The WAL takes more than four times its target size (`wal.bytes_max`). Shards are being saved so that it can
    /// be truncated.
    LogSpace = 9,
}

impl fmt::Display for BusyReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Requests => "too many requests are in flight",
            Self::UncommittedBytes => "too many of the shard's writes are waiting to be replicated",
            Self::DiskFull => "the disk of the node that leads the shard is full; free some space",
            Self::Transfer => "the shard's leadership is being transferred",
            Self::Transport => "too much data is waiting to be sent",
            Self::MemberChange => "another membership change of the shard is in progress",
            Self::WriteBuffer => {
                "the write buffer is full until more of it is flushed, or the memory store is full"
            }
            Self::Views => "too many scans hold views of the shards' state",
            Self::LogMemory => "the memory for logs, locks or results of exactly-once writes is full",
            Self::LogSpace => "the WAL is too large and cannot be truncated until shards are flushed",
        })
    }
}

/// The reason why the outcome of a command is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum UnknownReason {
    /// The deadline passed while the command was in flight.
    DeadlinePassed = 0,
    /// The connection to the node executing the command was lost.
    Disconnected = 1,
    /// The replica lost its leadership while the command was in its log.
    LeadershipLost = 2,
    /// The node shut down while the command was in flight.
    ShuttingDown = 3,
    /// The node executing the command sent a response that does not match the request.
    BadAnswer = 4,
}

impl fmt::Display for UnknownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DeadlinePassed => "the deadline passed while the request was in flight",
            Self::Disconnected => "lost the connection to the node executing the request",
            Self::LeadershipLost => "the leader changed while the request was in flight",
            Self::ShuttingDown => "the node stopped while the request was in flight",
            Self::BadAnswer => "the node's response does not match the request",
        })
    }
}
