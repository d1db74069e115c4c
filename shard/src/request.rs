//! [`Request`] and [`Answer`]: what a core is asked, and what it answers. Both cross the wire when a request is
//! forwarded.
//!
//! A new field of an answer also has to be written and read by the wire codec.

use crate::command::VALUE_BYTES_MAX;
use crate::descriptor::Descriptor;
use crate::ids::{NodeId, ShardId};
use crate::machine::{QueryResult, StateView};
use bytes::Bytes;
use floe_raft::Nanos;
use std::fmt;
use std::time::Duration;

pub use crate::query::{Query, Row, Versioned, ViewId};
pub use crate::released::Request;

/// Names one request in flight at one core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Sees every write that was acknowledged before the read began. The default.
    #[default]
    Linearizable,
    /// As `Linearizable`, but read from the replica on this node: a follower or learner asks the leader only how far
    /// it must have applied, once for all reads of a turn, waits until it has, and reads its own state.
    LinearizableLocal,
    /// From the replica on this node, without asking anybody if it can: sees every write that was acknowledged `max`
    /// before the read began, and may miss later ones. A replica that doesn't know that it is fresh enough asks the
    /// leader, as for `LinearizableLocal`; without an answer within an election timeout the read is refused as
    /// [`Refusal::TooStale`]. [`Consistency::ANY_AGE`] takes whatever there is.
    Stale {
        /// How old what is read may be.
        max: Duration,
    },
}

impl Consistency {
    /// Whatever the replica on this node has applied, however old.
    pub const ANY_AGE: Self = Self::Stale { max: Duration::MAX };

    /// Whether a state of this age, at most, is fresh enough; `None` = its age isn't known.
    pub fn allows(self, age_ns: Option<Nanos>) -> bool {
        let Self::Stale { max } = self else { return false };
        max == Duration::MAX || age_ns.is_some_and(|age| Duration::from_nanos(age) <= max)
    }

    /// Whether such a read sees every write that was acknowledged before it began.
    pub const fn is_linearizable(self) -> bool {
        matches!(self, Self::Linearizable | Self::LinearizableLocal)
    }
}

/// Most changes of members in one request.
pub const MEMBER_CHANGES_MAX: usize = 16;

/// A change of one node's replica of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberChange {
    /// The node.
    pub node: NodeId,
    /// The kind of replica that it has from now on.
    pub to: Seat,
}

/// The kind of replica that a node has in a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Seat {
    /// No replica: the one there is removed, and its data destroyed.
    Vacant = 0,
    /// A replica that gets the log and doesn't vote: a new one, or a voter that is demoted.
    Learner = 1,
    /// A replica that votes: a learner that is promoted. A newcomer joins as a learner first.
    Voter = 2,
}

impl Seat {
    /// The one with this number; `None` if this version doesn't know it.
    pub const fn from_u8(seat: u8) -> Option<Self> {
        match seat {
            0 => Some(Self::Vacant),
            1 => Some(Self::Learner),
            2 => Some(Self::Voter),
            _ => None,
        }
    }
}

impl Answer {
    /// Bytes that a read has brought, or of a write's reply. Other answers count as 0: they are small, and no more than
    /// there are requests.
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
    /// Whether rows lie in the range, in the order asked for, and at least one is there if more may follow.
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

/// What follows after a page of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rest {
    /// Nothing: these were the last rows of the range in this shard.
    Nothing,
    /// More rows may follow: the limit of rows ended the page, or the state machine has no views.
    More,
    /// More rows follow in this state. Only within the node that has read it, which holds it and says `Held`.
    In(StateView),
    /// More rows follow in this view, which is held for a while. A scan that names it goes on in the same state.
    Held(ViewId),
}

impl StateView {
    /// The answer to a query. A scan that goes on does so in this state.
    ///
    /// # Errors
    /// As for [`crate::View::read`].
    pub fn read(&self, query: &Query) -> Result<Answer, String> {
        Ok(self.view.read(query, &self.range)?.into_answer(query, || Some(self.clone())))
    }
}

impl QueryResult {
    /// The answer to a query of a machine's own.
    pub(crate) fn into_own_answer(self) -> Answer {
        match self {
            Self::Value(Some(Versioned { value, .. })) if value.len() > VALUE_BYTES_MAX => {
                let reason =
                    format!("the answer has {} bytes, over the limit of {VALUE_BYTES_MAX}", value.len());
                Answer::Refused(Refusal::BadCommand { reason })
            }
            Self::Value(value) => Answer::Value(value),
            Self::Rows(rows, _) => Answer::Rows { rows, rest: Rest::Nothing },
        }
    }

    /// The answer to the query. `state` is what it was read from, if a scan can go on in it.
    pub fn into_answer(self, query: &Query, state: impl FnOnce() -> Option<StateView>) -> Answer {
        match self {
            Self::Value(value) => Answer::Value(value),
            Self::Rows(rows, false) => Answer::Rows { rows, rest: Rest::Nothing },
            Self::Rows(rows, true) => {
                let state = if query.goes_on_after(&rows) { state() } else { None };
                Answer::Rows { rows, rest: state.map_or(Rest::More, Rest::In) }
            }
        }
    }
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The command was applied and all of its conditions held; its index is the new version of every
    /// key that it wrote.
    Written {
        /// The command's version. That is its log index, until a merge or a recovery raises the versions.
        version: u64,
    },
    /// A condition of the command didn't hold: it changed nothing.
    ConditionFailed {
        /// Which condition, counted from 0.
        condition: u32,
    },
    /// A get's value, or a state machine's answer to a query of its own. Also the version and the reply of a command
    /// that was written and [wants a reply](crate::CommandHead); if that reply is too long, the answer is `Written`.
    Value(Option<Versioned>),
    /// A scan's rows.
    Rows {
        /// In the order asked for.
        rows: Vec<Row>,
        /// What follows.
        rest: Rest,
    },
    /// A leadership transfer or a change of members was done.
    Done,
    /// The request surely had no effect.
    Refused(Refusal),
    /// It isn't known whether the command has been, or will be, applied.
    Unknown(UnknownReason),
}

/// Most bytes of a command's reply. A node can't refuse a write after it has applied it, so only this limit bounds the
/// replies that wait for a slow client.
pub(crate) const REPLY_BYTES_MAX: usize = 8 << 10;

impl Answer {
    /// The answer to a command, without its reply if that is over [`REPLY_BYTES_MAX`].
    pub(crate) fn without_long_reply(self) -> Self {
        match self {
            Self::Value(Some(Versioned { version, value })) if value.len() > REPLY_BYTES_MAX => {
                Self::Written { version }
            }
            answer => answer,
        }
    }
}

/// Why a request surely had no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// A bound is reached; which one. Try again later, slower.
    Busy(BusyReason),
    /// This node doesn't lead the shard; the node that does, if known.
    NotLeader {
        /// A hint.
        leader: Option<NodeId>,
    },
    /// The caller's descriptor is stale; the current one.
    WrongEpoch {
        /// The shard's descriptor now.
        descriptor: Box<Descriptor>,
    },
    /// A key lies outside of the shard's range; the shard's descriptor.
    OutOfRange {
        /// The shard's descriptor now.
        descriptor: Box<Descriptor>,
    },
    /// This node has no replica of the shard.
    NoSuchShard {
        /// The shard asked for.
        shard: ShardId,
    },
    /// The bytes are not a command, or one over a limit; or the request asks for what can't be. It won't ever be taken.
    BadCommand {
        /// What is wrong with them.
        reason: String,
    },
    /// Another command took its place in the log after a change of leader.
    Overwritten,
    /// The deadline passed before anything was begun.
    DeadlinePassed,
    /// The node is shutting down or its core is fenced.
    Unavailable {
        /// Why.
        reason: String,
    },
    /// The shard has no replica on the node that should lead it.
    NotAMember {
        /// That node.
        node: NodeId,
    },
    /// The replica may be older than the read allows, and no leader told it more.
    TooStale {
        /// How old it is at most; `None` = nothing is known.
        age: Option<Duration>,
    },
    /// The view that the scan goes on in isn't held any more, or its node is gone.
    ViewGone,
    /// The change isn't one that the shard's members can make now; they may later.
    BadChange {
        /// What is wrong with it.
        reason: String,
    },
    /// The shard doesn't know any more whether an earlier copy of this write was executed.
    Forgotten {
        /// The shard knows that of all writes with a higher [number](crate::Stamp::number).
        horizon: u64,
    },
    /// A split has parted the batch's keys. Only the process that has rerouted the batch says this.
    SpansShards {
        /// First key of the second shard.
        boundary: Bytes,
    },
    /// The client's certificate doesn't allow the request. Only the node where it came in says this.
    Denied {
        /// What is missing.
        reason: String,
    },
    /// A transaction has locked a key, or a snapshot has paused it. No plain call gets to see this.
    Locked {
        /// Where a read can wait for the lock, if a follower has refused it.
        leader: Option<NodeId>,
    },
    /// The transaction can't commit any more, because a shard has asked for its fate. No plain call gets to see this.
    Aborted,
    /// The replica here leaves the request to the others: it is damaged, has no state yet, or doesn't catch up.
    #[doc(hidden)]
    AskAnother { shard: ShardId },
    /// The shard can't take this step of a merge now.
    #[doc(hidden)]
    Merging,
    /// The cluster doesn't take this kind of request yet. No other node would.
    #[doc(hidden)]
    Disabled { reason: String },
    /// The node in the caller's own process has stopped.
    #[doc(hidden)]
    Stopped,
}

/// Which bound made a request be refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum BusyReason {
    /// The core's mailbox or request table is full.
    Requests = 0,
    /// The shard has too many uncommitted bytes.
    UncommittedBytes = 1,
    /// The log's disk is full.
    DiskFull = 2,
    /// Leadership of the shard is being handed over.
    Transfer = 3,
    /// The connection to the leader is full.
    Transport = 4,
    /// An earlier change of the shard's members, or the leader's first entry, isn't committed yet.
    MemberChange = 5,
    /// Memory for what isn't flushed yet is used up. Machines flush as fast as the disk takes it.
    WriteBuffer = 6,
    /// Too many scans that take more than a page are under way.
    Views = 7,
    /// Memory for the logs of this core's shards is used up: they are saved as fast as the disk takes them.
    /// An exactly-once write also gets this when the memory for results is used up, until sessions expire. So
    /// does a transaction when the memory for locks is.
    LogMemory = 8,
    /// The log takes four times the disk space that it should (`wal.bytes_max`). Shards are saved meanwhile, so that
    /// it can be cut.
    LogSpace = 9,
}

impl fmt::Display for BusyReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Requests => "too many requests are under way",
            Self::UncommittedBytes => "too much of the shard waits to be replicated",
            Self::DiskFull => "the disk of the node that leads the shard is full; free some space",
            Self::Transfer => "the shard's leadership is being handed over",
            Self::Transport => "too much waits to be sent",
            Self::MemberChange => "another change of the shard's members is under way",
            Self::WriteBuffer => "the write buffer is full until more of it is in tables",
            Self::Views => "too many scans hold views of the shards' state",
            Self::LogMemory => "the memory for logs, locks or results of exactly-once writes is full",
            Self::LogSpace => "the log takes too much disk space until shards were flushed",
        })
    }
}

/// Why an outcome isn't known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum UnknownReason {
    /// The deadline passed while the command was under way.
    DeadlinePassed = 0,
    /// The connection to the node that executes it broke.
    Disconnected = 1,
    /// The replica that was asked lost its leadership with the command in its log.
    LeadershipLost = 2,
    /// The node shut down with the command under way.
    ShuttingDown = 3,
    /// The node that executes it answered with something that is no answer to it.
    BadAnswer = 4,
}

impl fmt::Display for UnknownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DeadlinePassed => "the deadline passed while it was under way",
            Self::Disconnected => "the connection to the node that does it broke",
            Self::LeadershipLost => "the leader was replaced meanwhile",
            Self::ShuttingDown => "the node stopped meanwhile",
            Self::BadAnswer => "the node's answer made no sense",
        })
    }
}
