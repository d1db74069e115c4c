//! [`Op`] is any request that is routed to a shard's leader or to a node, and [`Response`] is its result.
//!
//! Clients, mailboxes, cores and gateways handle requests only in this form. Between processes they travel in an
//! [`Envelope`].

mod envelope;
mod meta;
mod transaction;

pub use envelope::Envelope;
pub use meta::{ControlError, MetaResult};
pub use transaction::{
    HeldView, HolderRequest, NODES_ONLY_REASON, QueueEntry, Transact, reject_internal_step,
};

use crate::placement::MetaRequest;
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::transaction::{Page, Pages, READ_KEYS_MAX, Reads, SmallBytes, Span};
use floe_shard::watch::{ChangesRequest, WaitPolicy};
use floe_shard::{
    BusyReason, CommandHead, Consistency, LeaderRequest, LeaderResponse, MemberChange, NodeId, Query,
    QueryResult, Rejection, Rest, Route, Row, ShardId, ShardResponse, UnknownReason, Versioned, ViewId,
};
use std::sync::Arc;

/// The fixed overhead that byte budgets charge for an op, in addition to its keys and values.
pub const OP_BYTES: usize = 136;

/// A request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Replicates and applies a command.
    Write { shard: ShardId, command: Bytes },
    /// Reads a key or one page of a scan.
    Read { shard: ShardId, range_epoch: u64, query: Query, consistency: Consistency },
    /// Queries a custom state machine.
    Query { route: Route, key: Bytes, payload: Bytes, consistency: Consistency },
    /// Transfers a shard's leadership.
    TransferLeadership { shard: ShardId, to: NodeId },
    /// Changes a shard's members.
    ChangeMembers { shard: ShardId, changes: Vec<MemberChange>, force: bool },
    /// Any other request to a shard's leader. It is safe to repeat, unless it carries a command.
    Leader(Route, Arc<LeaderRequest>),
    /// Commits a batch across shards. The node that receives it acts as the coordinator.
    Transact(Arc<Transact>, Option<QueueEntry>),
    /// Takes a snapshot across shards, coordinated by the node that receives it. With a backup's id, the snapshot's
    /// views are saved as checkpoints. With `accepts_list`, the response may name a list of the views instead of
    /// containing them (`transaction/view_list.rs`).
    Snapshot { spans: Vec<Span>, backup: Option<u128>, accepts_list: bool },
    /// A request about the views that the given node holds.
    Holder(NodeId, HolderRequest),
    /// A request to the placement driver, which is the meta shard's leader.
    Meta(Arc<MetaRequest>),
}

/// The class of an op, which selects the queues and frames that it and its response use. Only [`OpClass::Shard`]
/// preserves order and sheds load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OpClass {
    /// Reads, writes, queries, leadership transfers and membership changes.
    Shard,
    /// Commits, snapshots, and the other requests to leaders and to holders of views.
    Coordination,
    /// Requests to the placement driver.
    Meta,
}

/// The result of an [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The command was applied, and its keys have this version.
    Written { version: u64 },
    /// The condition at this position did not hold, so nothing was changed.
    ConditionFailed { condition: u32 },
    /// A key's value, or a state machine's response to a command or a query.
    Value(Option<Versioned>),
    /// A page of a scan.
    Rows { rows: Vec<Row>, rest: Rest },
    /// The op succeeded and has no result.
    Done,
    /// See [`ShardResponse::Undecided`].
    Undecided,
    /// The response to an [`Op::Leader`].
    Leader(Box<LeaderResponse>),
    /// The response to a `Resume`, if the shard's writes stayed paused throughout.
    View(Box<HeldView>),
    /// A snapshot's id, and its views in order of their keys.
    Snapshot(Box<(u128, Vec<HeldView>)>),
    /// The number of each checkpoint, and whether it is durable.
    Checkpoints(Vec<(u64, bool)>),
    /// The placement driver's final response.
    Meta(Box<MetaResult>),
    /// The op is guaranteed to have had no effect.
    Rejected(Rejection),
    /// The op may have had an effect, or may still have one.
    Unknown(UnknownReason),
}

/// The result of one step in async code. The error is the response with which the whole operation ends.
pub type Outcome<T = Response> = Result<T, Response>;

impl Op {
    /// The shard that determines which core handles the op.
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
    pub fn class(&self) -> OpClass {
        match self {
            Self::Leader(..) | Self::Transact(..) | Self::Snapshot { .. } | Self::Holder(..) => {
                OpClass::Coordination
            }
            Self::Meta(_) => OpClass::Meta,
            _ => OpClass::Shard,
        }
    }

    /// Whether executing the op a second time could have an additional effect.
    #[inline]
    pub fn has_side_effects(&self) -> bool {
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

    /// The command that the op asks a leader to propose, if any.
    #[inline]
    pub fn command(&self) -> Option<&Bytes> {
        match self {
            Self::Write { command, .. } => Some(command),
            Self::Leader(_, request) if let LeaderRequest::Propose(_, command) = &**request => Some(command),
            _ => None,
        }
    }

    /// The required consistency, if the op is a read or a query.
    #[inline]
    pub fn consistency(&self) -> Option<Consistency> {
        match self {
            Self::Read { consistency, .. } | Self::Query { consistency, .. } => Some(*consistency),
            _ => None,
        }
    }

    /// Whether the op is a scan whose values are dropped before they leave the node.
    #[inline]
    pub fn is_keys_only(&self) -> bool {
        matches!(self, Self::Read { query, .. } if query.is_keys_only())
    }

    /// Whether it is a read or a query.
    #[inline]
    pub fn is_read(&self) -> bool {
        self.consistency().is_some()
    }

    /// Returns the route and the keys if the op is a transaction's read that a view may serve without a lock.
    #[inline]
    pub fn as_unlocked_read(&self) -> Option<(Route, &Reads)> {
        let Self::Leader(route, request) = self else { return None };
        let LeaderRequest::ReadMany(reads) = &**request else { return None };
        // Only the leader can leave the claims of a ticket, or reject a malformed request.
        let is_eligible = reads.accepts_unlocked
            && reads.ticket.is_none()
            && !reads.is_keys_only
            && (1..=READ_KEYS_MAX).contains(&reads.spans.len())
            && reads.spans.iter().all(|(span, _)| matches!(span, Span::Key(_)));
        is_eligible.then_some((*route, reads))
    }

    /// Returns the view and the key if the op may be a snapshot's get.
    #[inline]
    pub fn as_snapshot_get(&self) -> Option<(ViewId, &Bytes)> {
        let Self::Read { query, .. } = self else { return None };
        query.as_get_in_view()
    }

    /// Whether the op releases a lock, a pause or the keys of a frozen shard. Such ops are exempt from
    /// backpressure.
    #[inline]
    pub fn releases_locks(&self) -> bool {
        matches!(self, Self::Leader(_, request) if request.releases_resources())
    }

    /// Whether the op is a long poll of a watch. Long polls have their own limit and do not count against any
    /// other.
    #[inline]
    pub fn is_long_poll(&self) -> bool {
        let Self::Leader(_, request) = self else { return false };
        matches!(
            **request,
            LeaderRequest::Changes(ChangesRequest::Poll { wait_policy: WaitPolicy::Write, .. })
        )
    }

    /// The view in which a scan continues. The node that holds the view serves the op, even if it is not the
    /// leader.
    #[inline]
    pub fn view(&self) -> Option<ViewId> {
        if let Self::Read { query: Query::Scan { view, .. }, .. } = self { *view } else { None }
    }

    /// The size that byte budgets charge for the op.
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
                    all.iter().map(|(_, numbers)| 32 + size_of_val(&numbers[..])).sum()
                }
                Self::TransferLeadership { .. } | Self::Holder(..) | Self::Meta(_) => 0,
            }
    }

    /// Whether a correct node could have given this response to the op. For example, a faulty node might return rows
    /// that would make a scan skip keys or never end. Outside `OpClass::Shard` the check is loose, because the senders
    /// of those ops validate their responses themselves.
    pub fn accepts(&self, response: &Response) -> bool {
        match (self, response) {
            (_, Response::Rejected(_) | Response::Unknown(_))
            | (Self::Write { .. }, Response::Written { .. } | Response::ConditionFailed { .. })
            | (Self::Read { query: Query::Get { .. }, .. }, Response::Value(_))
            | (Self::Query { .. }, Response::Value(Some(_)))
            | (Self::TransferLeadership { .. } | Self::ChangeMembers { .. }, Response::Done) => true,
            (Self::Write { command, .. }, Response::Value(Some(_))) => {
                CommandHead::split(command).is_some_and(|(head, _)| head.wants_reply)
            }
            (Self::Read { query, .. }, Response::Rows { rows, rest }) => query.accepts(rows, rest),
            (Self::Leader(..) | Self::Transact(..), Response::Written { .. }) => self.has_side_effects(),
            (_, Response::Written { .. } | Response::Value(_) | Response::Rows { .. }) => false,
            _ => self.class() != OpClass::Shard,
        }
    }
}

impl Response {
    /// Replaces a response whose kind does not match its op.
    pub const MISMATCHED: Self = Self::Unknown(UnknownReason::BadAnswer);

    pub fn busy(reason: BusyReason) -> Self {
        Self::Rejected(Rejection::Busy(reason))
    }

    /// The response to a transaction's read that a view has served. The pages have no lock.
    pub fn unlocked_pages(pages: Vec<Page>, age_ns: Nanos) -> Self {
        Self::Leader(LeaderResponse::Pages(Pages { age_ns, ..Pages::without_age(pages) }).into())
    }

    /// Like [`Response::unlocked_pages`], for one key.
    pub fn unlocked_row(key: SmallBytes, row: Option<Versioned>, age_ns: Nanos) -> Self {
        Self::unlocked_pages(vec![Page::new(Span::Key(key), false, QueryResult::Value(row))], age_ns)
    }

    /// A permanent rejection: repeating the op will not help.
    pub fn bad_command(reason: String) -> Self {
        Self::Rejected(Rejection::BadCommand { reason })
    }

    /// Returns an error if the op was rejected or its outcome is unknown. `Written` becomes `Done`, so the version
    /// is dropped.
    pub fn outcome(self) -> Outcome {
        match self {
            Self::Rejected(_) | Self::Unknown(_) => Err(self),
            Self::Written { .. } => Ok(Self::Done),
            response => Ok(response),
        }
    }

    /// The version at which a command was applied, if the response has it.
    pub fn version(&self) -> Option<u64> {
        if let Self::Written { version } = self { Some(*version) } else { None }
    }

    /// Whether a command was applied or a batch has committed.
    pub fn is_written(&self) -> bool {
        *self == Self::Done || self.version().is_some()
    }

    /// Like [`Response::outcome`], but `Written` keeps its version, which the keys of a commit's appends contain.
    pub(crate) fn outcome_with_version(self) -> Outcome {
        if self.version().is_some() { Ok(self) } else { self.outcome() }
    }

    /// Extracts the response to an `Op::Leader`.
    pub fn into_leader_response(self) -> Outcome<LeaderResponse> {
        if let Self::Leader(response) = self.outcome()? { Ok(*response) } else { Err(Self::MISMATCHED) }
    }

    /// Whether the op failed to reach the shard's leader, so that a retry may succeed shortly.
    pub fn is_routing_failure(&self) -> bool {
        matches!(
            self,
            Self::Rejected(
                Rejection::NotLeader { .. } | Rejection::WrongEpoch { .. } | Rejection::NoSuchShard { .. }
            )
        )
    }

    /// The size of the response's rows or lists. Other responses count as 0, because they are small and their number is
    /// bounded by the number of ops.
    #[inline]
    pub fn row_bytes(&self) -> usize {
        match self {
            Self::Value(Some(found)) => found.value.len(),
            Self::Rows { rows, .. } => {
                rows.iter().map(|row| row.key.len() + row.value.value.len() + size_of_val(row)).sum()
            }
            Self::Leader(response) => response.row_bytes(),
            Self::Snapshot(snapshot) => snapshot.1.iter().map(|view| 32 + view.span.size()).sum(),
            Self::Checkpoints(all) => size_of_val(&all[..]),
            _ => 0,
        }
    }

    /// Empties the values of a page.
    pub fn drop_values(&mut self) {
        if let Self::Rows { rows, .. } = self {
            for row in rows.iter_mut() {
                row.value.value = Bytes::new();
            }
        }
    }
}

impl From<Outcome> for Response {
    fn from(outcome: Outcome) -> Self {
        outcome.unwrap_or_else(|response| response)
    }
}

impl From<ShardResponse> for Response {
    #[inline]
    fn from(answer: ShardResponse) -> Self {
        match answer {
            ShardResponse::Written { version } => Self::Written { version },
            ShardResponse::ConditionFailed { condition } => Self::ConditionFailed { condition },
            ShardResponse::Value(value) => Self::Value(value),
            ShardResponse::Rows { rows, rest } => Self::Rows { rows, rest },
            ShardResponse::Done => Self::Done,
            ShardResponse::Undecided => Self::Undecided,
            ShardResponse::Rejected(rejection) => Self::Rejected(rejection),
            ShardResponse::Unknown(reason) => Self::Unknown(reason),
        }
    }
}
