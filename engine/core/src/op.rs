//! [`Op`] and [`Reply`]: all that is routed to a shard's leader or to a node, and what comes of it.
//!
//! Clients, mailboxes, cores and gateways know only these two. Neither is released, so both may grow.
//! `protocol/ops.rs` says how they travel between processes.

mod meta;
mod transaction;

pub use floe_shard::NODE_STOPPED;
pub use meta::{ControlError, MetaResult};
pub use transaction::{HeldView, HolderRequest, Line, Transact};

use crate::placement::MetaRequest;
use bytes::Bytes;
use floe_shard::changes::{ChangesRequest, Patience};
use floe_shard::transaction::Span;
use floe_shard::{
    Answer, BusyReason, CommandHead, Consistency, LeaderReply, LeaderRequest, MemberChange, NodeId, Query,
    Refusal, Rest, Route, Row, ShardId, UnknownReason, Versioned, ViewId,
};
use std::sync::Arc;

/// What an op counts for in byte budgets, besides its keys and values.
pub const OP_BYTES: usize = 136;

/// What is asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Replicates and applies a command.
    Write { shard: ShardId, command: Bytes },
    /// Reads a key or a page. With `is_keys_only` a page loses its values before it leaves a node.
    Read { shard: ShardId, range_epoch: u64, query: Query, consistency: Consistency, is_keys_only: bool },
    /// Asks a program's own state machine.
    Query { route: Route, key: Bytes, payload: Bytes, consistency: Consistency },
    /// Hands a shard's leadership over.
    TransferLeadership { shard: ShardId, to: NodeId },
    /// Changes a shard's members.
    ChangeMembers { shard: ShardId, changes: Vec<MemberChange>, force: bool },
    /// Any other request to a shard's leader. It may be repeated, unless it has a command.
    Leader(Route, Arc<LeaderRequest>),
    /// The node that is asked coordinates this commit.
    Transact(Arc<Transact>, Option<Line>),
    /// The node that is asked takes a snapshot. With a backup's id, its views become checkpoints.
    Snapshot { spans: Vec<Span>, backup: Option<u128> },
    /// Asks a node about the views that it holds.
    Holder(NodeId, HolderRequest),
    /// Asks the placement driver, which is the meta shard's leader.
    Meta(Arc<MetaRequest>),
}

/// The queues and frames that an op and its reply take. Only [`Lane::Shard`] keeps ops in order, and sheds load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    Shard,
    Coordination,
    Meta,
}

/// What comes of an [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The command was applied, and its keys have this version.
    Written { version: u64 },
    /// The condition with this number didn't hold, so nothing was changed.
    ConditionFailed { condition: u32 },
    /// A key's value, or what a state machine says to a command or a query.
    Value(Option<Versioned>),
    /// A page of a scan.
    Rows { rows: Vec<Row>, rest: Rest },
    /// The op was carried out, and has nothing to tell.
    Done,
    /// To an [`Op::Leader`].
    Leader(Box<LeaderReply>),
    /// To a `Resume` whose pause was unbroken.
    View(Box<HeldView>),
    /// A snapshot's id, and its views in order of their keys.
    Snapshot(Box<(u128, Vec<HeldView>)>),
    /// The number of each checkpoint, and whether it is durable.
    Checkpoints(Vec<(u64, bool)>),
    /// The placement driver's last word.
    Meta(Box<MetaResult>),
    /// The op surely had no effect.
    Refused(Refusal),
    /// The op may have had an effect, or may yet have one.
    Unknown(UnknownReason),
}

/// What a step of async code has brought, or else the reply that ends the whole.
pub type Outcome<T = Reply> = Result<T, Reply>;

impl Op {
    /// The shard whose core deals with it.
    #[inline]
    pub fn shard(&self) -> ShardId {
        match self {
            Self::Write { shard, .. }
            | Self::Read { shard, .. }
            | Self::TransferLeadership { shard, .. }
            | Self::ChangeMembers { shard, .. } => *shard,
            Self::Query { route, .. } | Self::Leader(route, _) => route.shard,
            Self::Transact(..) | Self::Snapshot { .. } | Self::Holder(..) | Self::Meta(_) => ShardId::META,
        }
    }

    #[inline]
    pub fn lane(&self) -> Lane {
        match self {
            Self::Leader(..) | Self::Transact(..) | Self::Snapshot { .. } | Self::Holder(..) => {
                Lane::Coordination
            }
            Self::Meta(_) => Lane::Meta,
            _ => Lane::Shard,
        }
    }

    /// Whether a second copy could have an effect of its own.
    #[inline]
    pub fn changes_something(&self) -> bool {
        match self {
            Self::Write { .. }
            | Self::TransferLeadership { .. }
            | Self::ChangeMembers { .. }
            | Self::Transact(..) => true,
            Self::Leader(..) => self.command().is_some(),
            Self::Read { .. }
            | Self::Query { .. }
            | Self::Snapshot { .. }
            | Self::Holder(..)
            | Self::Meta(_) => false,
        }
    }

    /// What it has a leader propose.
    #[inline]
    pub fn command(&self) -> Option<&Bytes> {
        match self {
            Self::Write { command, .. } => Some(command),
            Self::Leader(_, request) if let LeaderRequest::Propose(_, command) = &**request => Some(command),
            _ => None,
        }
    }

    /// How fresh its reply must be, if it is a read or a query.
    #[inline]
    pub fn consistency(&self) -> Option<Consistency> {
        match self {
            Self::Read { consistency, .. } | Self::Query { consistency, .. } => Some(*consistency),
            _ => None,
        }
    }

    /// Whether it is a read or a query.
    #[inline]
    pub fn is_read(&self) -> bool {
        self.consistency().is_some()
    }

    /// Whether it frees a lock, a pause or frozen keys. No backpressure refuses it then.
    #[inline]
    pub fn frees(&self) -> bool {
        matches!(self, Self::Leader(_, request) if request.frees())
    }

    /// Whether it is a poll that may wait for long. Those have a bound of their own, and count in no other.
    #[inline]
    pub fn parks(&self) -> bool {
        matches!(self, Self::Leader(_, it) if matches!(**it, LeaderRequest::Changes(ChangesRequest::Poll { patience: Patience::Write, .. })))
    }

    /// Whether it is of a watch or of expiry.
    pub fn needs_finished_upgrade(&self) -> bool {
        match self {
            Self::Leader(_, request) => matches!(**request, LeaderRequest::Changes(_)),
            Self::Meta(request) => matches!(**request, MetaRequest::Ttls | MetaRequest::SetTtl(..)),
            _ => false,
        }
    }

    /// The view that a scan goes on in. The node that holds it serves the op, whoever leads.
    #[inline]
    pub fn view(&self) -> Option<ViewId> {
        if let Self::Read { query: Query::Scan { view, .. }, .. } = self { *view } else { None }
    }

    /// What it counts for in byte budgets.
    #[inline]
    pub fn size(&self) -> usize {
        OP_BYTES
            + match self {
                Self::Write { command: bytes, .. } | Self::Read { query: Query::Get { key: bytes }, .. } => {
                    bytes.len()
                }
                Self::Read { query: Query::Scan { start, end, .. }, .. } => start.len() + end.len(),
                Self::Query { key, payload, .. } => key.len() + payload.len(),
                Self::ChangeMembers { changes, .. } => size_of_val(&changes[..]),
                Self::Leader(_, request) => transaction::size_of_leader_request(request),
                Self::Transact(transact, _) => transact.batch.size() + transact.primary.len(),
                Self::Snapshot { spans, .. } => spans.iter().map(Span::size).sum(),
                Self::Holder(_, HolderRequest::DropCheckpoints(_, Some(all))) => size_of_val(&all[..]),
                Self::Holder(_, HolderRequest::Share(_, all)) => {
                    all.iter().map(|it| 32 + size_of_val(&it.1[..])).sum()
                }
                Self::TransferLeadership { .. } | Self::Holder(..) | Self::Meta(_) => 0,
            }
    }

    /// Whether a working node could give this reply. A faulty one may send rows that would make a scan jump or never
    /// end. The senders of the other lanes' ops check their replies themselves.
    pub fn accepts(&self, reply: &Reply) -> bool {
        match (self, reply) {
            (_, Reply::Refused(_) | Reply::Unknown(_))
            | (Self::Write { .. }, Reply::Written { .. } | Reply::ConditionFailed { .. })
            | (Self::Read { query: Query::Get { .. }, .. }, Reply::Value(_))
            | (Self::Query { .. }, Reply::Value(Some(_)))
            | (Self::TransferLeadership { .. } | Self::ChangeMembers { .. }, Reply::Done) => true,
            (Self::Write { command, .. }, Reply::Value(Some(_))) => {
                CommandHead::split(command).is_some_and(|(head, _)| head.wants_reply)
            }
            (Self::Read { query, .. }, Reply::Rows { rows, rest }) => query.accepts(rows, rest),
            (_, Reply::Written { .. } | Reply::Value(_) | Reply::Rows { .. }) => false,
            _ => self.lane() != Lane::Shard,
        }
    }
}

impl Reply {
    /// Stands for a reply of another kind than its op has.
    pub const MISFIT: Self = Self::Unknown(UnknownReason::BadAnswer);

    pub fn busy(reason: BusyReason) -> Self {
        Self::Refused(Refusal::Busy(reason))
    }

    /// The op will never be taken.
    pub fn bad(reason: String) -> Self {
        Self::Refused(Refusal::BadCommand { reason })
    }

    /// An error if the op was refused or its effect is unknown. A write that was applied is merely done.
    pub fn outcome(self) -> Outcome {
        match self {
            Self::Refused(_) | Self::Unknown(_) => Err(self),
            Self::Written { .. } => Ok(Self::Done),
            reply => Ok(reply),
        }
    }

    /// What a leader has replied.
    pub fn of_leader(self) -> Outcome<LeaderReply> {
        if let Self::Leader(reply) = self.outcome()? { Ok(*reply) } else { Err(Self::MISFIT) }
    }

    /// Whether the op has missed the shard's leader, and may find it in a moment.
    pub fn is_of_routing(&self) -> bool {
        matches!(
            self,
            Self::Refused(
                Refusal::NotLeader { .. } | Refusal::WrongEpoch { .. } | Refusal::NoSuchShard { .. }
            )
        )
    }

    /// Bytes of its rows or lists. Other replies count as 0: they are small, and no more than there are ops.
    #[inline]
    pub fn row_bytes(&self) -> usize {
        match self {
            Self::Value(Some(found)) => found.value.len(),
            Self::Rows { rows, .. } => {
                rows.iter().map(|row| row.key.len() + row.value.value.len() + size_of_val(row)).sum()
            }
            Self::Leader(reply) => reply.row_bytes(),
            Self::Snapshot(snapshot) => snapshot.1.iter().map(|view| 32 + view.span.size()).sum(),
            Self::Checkpoints(all) => size_of_val(&all[..]),
            _ => 0,
        }
    }

    /// Empties the values of a page.
    pub fn drop_values(&mut self) {
        if let Self::Rows { rows, .. } = self {
            rows.iter_mut().for_each(|row| row.value.value = Bytes::new());
        }
    }
}

impl From<Outcome> for Reply {
    fn from(outcome: Outcome) -> Self {
        outcome.unwrap_or_else(|reply| reply)
    }
}

impl From<Answer> for Reply {
    #[inline]
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Written { version } => Self::Written { version },
            Answer::ConditionFailed { condition } => Self::ConditionFailed { condition },
            Answer::Value(value) => Self::Value(value),
            Answer::Rows { rows, rest } => Self::Rows { rows, rest },
            Answer::Done => Self::Done,
            Answer::Refused(refusal) => Self::Refused(refusal),
            Answer::Unknown(reason) => Self::Unknown(reason),
        }
    }
}
