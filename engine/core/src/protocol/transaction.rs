//! How the ops of `Lane::Coordination` and their replies travel. Many share one control frame. The archived layouts
//! are part of the protocol.
//!
//! `Prepare` and `Commit` aren't among them: they are commands, and travel as writes unless they have a ticket.

use crate::op::{HeldView, HolderRequest, Line, OP_BYTES, Op, Reply, Transact};
use crate::protocol::codec::{busy_reason, unknown_reason};
use crate::protocol::control::ControlMessage;
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::transaction::{STEP_VERSION, Span};
use floe_shard::{
    BusyReason, CommandHead, Descriptor, LeaderReply, LeaderRequest, NodeId, Refusal, Route, ShardId,
    UnknownReason,
};
use rkyv::with::Unshare;
use rkyv::{Archive, Deserialize, Serialize};
use std::sync::Arc;

/// A frame takes no further message once it has this many bytes.
const FRAME_BYTES: usize = 1 << 20;
/// What a message counts for besides its keys and values.
const MESSAGE_BYTES: usize = 128;

pub const FOR_NODES: &str = "only a node may send the steps of a commit or of a snapshot";

/// What a transaction or a snapshot asks.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum TransactionRequest {
    /// The node that is asked coordinates the commit.
    Transact(#[rkyv(with = Unshare)] Arc<Transact>),
    /// The node that is asked takes a snapshot. With a backup's id, its views become checkpoints.
    Snapshot { spans: Vec<Span>, backup: Option<u128> },
    /// For the leader of a shard, in a range epoch.
    Leader((u64, u64), #[rkyv(with = Unshare)] Arc<LeaderRequest>),
    /// For this node.
    Holder(u64, HolderRequest),
    /// `Transact` with a ticket. Since protocol 7.
    TransactInLine(Box<InLine>),
}

/// A transaction's commit and its ticket.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct InLine(#[rkyv(with = Unshare)] pub Arc<Transact>, pub Line);

/// The reply to a [`TransactionRequest`] that hasn't failed.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum TransactionReply {
    /// Committed, applied, or released.
    Done,
    /// The condition with this number doesn't hold.
    ConditionFailed(u32),
    Leader(LeaderReply),
    /// To a `Resume` whose pause was unbroken.
    View(HeldView),
    /// A snapshot's id, and its views in order of their keys.
    Snapshot(u128, Vec<HeldView>),
    /// The number of each checkpoint, and whether it is durable.
    Checkpoints(Vec<(u64, bool)>),
}

/// Why a request has no reply. Most variants stand for the [`Refusal`] of their name. Only after `Unknown` may the
/// request have had an effect.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    Busy(u8),
    NotLeader(Option<u64>),
    WrongEpoch(Bytes),
    NoSuchShard(u64),
    Locked,
    Aborted,
    Forgotten(u64),
    DeadlinePassed,
    Unavailable(String),
    Denied(String),
    /// It will never be taken.
    Refused(String),
    /// The cluster takes no transactions yet. No other node would.
    Disabled(String),
    Unknown(u8),
}

/// What comes of a [`TransactionRequest`].
pub type TransactionResult = Result<TransactionReply, Failure>;

/// A request with its sender's number for it and the time that it has left, or what came of one.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum TransactionMessage {
    Request(u64, Nanos, TransactionRequest),
    Reply(u64, TransactionResult),
}

/// A key that stays locked.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockedKey {
    /// The key, or the start of a range.
    pub key: Bytes,
    /// The shard that has it.
    pub shard: u64,
    /// The shard that must say whether the transaction has committed.
    pub waits_for: u64,
    /// For how long it has been locked, at least.
    pub age: std::time::Duration,
}

/// A key at which transactions wait for each other.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ContendedKey {
    /// The key, or the start of a range.
    pub key: Bytes,
    /// How often a request had to wait there, in the last 5 to 10 s.
    pub waits: u64,
}

/// What a node keeps on its disk for a backup that isn't finished.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeldCheckpoints {
    /// How many checkpoints there are. Each is the state of one shard.
    pub count: u64,
    /// The time since the backup asked for them, or since the node started. A backup that runs asks every few seconds.
    pub unused_for: std::time::Duration,
    /// When the node drops them, unless the backup goes on.
    pub dropped_in: std::time::Duration,
}

impl From<TransactionRequest> for Op {
    fn from(request: TransactionRequest) -> Self {
        match request {
            TransactionRequest::Transact(transact) => Self::Transact(transact, None),
            TransactionRequest::TransactInLine(both) => Self::Transact(both.0, Some(both.1)),
            TransactionRequest::Snapshot { spans, backup } => Self::Snapshot { spans, backup },
            TransactionRequest::Leader((shard, range_epoch), request) => {
                Self::Leader(Route { shard: ShardId(shard), range_epoch }, request)
            }
            TransactionRequest::Holder(node, request) => Self::Holder(NodeId(node), request),
        }
    }
}

impl TransactionReply {
    /// Bytes of its rows or lists; 0 if it has none.
    pub fn size(&self) -> usize {
        match self {
            Self::Leader(reply) => reply.row_bytes(),
            Self::View(view) => view.span.size(),
            Self::Snapshot(_, views) => views.iter().map(|view| 32 + view.span.size()).sum(),
            Self::Checkpoints(all) => size_of_val(&all[..]),
            Self::Done | Self::ConditionFailed(_) => 0,
        }
    }
}

pub(super) fn result_of(reply: Reply) -> TransactionResult {
    match reply {
        Reply::Written { .. } | Reply::Done => Ok(TransactionReply::Done),
        Reply::ConditionFailed { condition } => Ok(TransactionReply::ConditionFailed(condition)),
        Reply::Leader(reply) => Ok(TransactionReply::Leader(*reply)),
        Reply::View(view) => Ok(TransactionReply::View(*view)),
        Reply::Snapshot(snapshot) => Ok(TransactionReply::Snapshot(snapshot.0, snapshot.1)),
        Reply::Checkpoints(all) => Ok(TransactionReply::Checkpoints(all)),
        Reply::Refused(refusal) => Err(refusal.into()),
        Reply::Unknown(reason) => Err(Failure::Unknown(reason as u8)),
        Reply::Value(_) | Reply::Rows { .. } | Reply::Meta(_) => result_of(Reply::MISFIT),
    }
}

impl From<TransactionResult> for Reply {
    fn from(result: TransactionResult) -> Self {
        match result {
            Ok(TransactionReply::Done) => Self::Done,
            Ok(TransactionReply::ConditionFailed(condition)) => Self::ConditionFailed { condition },
            Ok(TransactionReply::Leader(reply)) => Self::Leader(reply.into()),
            Ok(TransactionReply::View(view)) => Self::View(view.into()),
            Ok(TransactionReply::Snapshot(id, views)) => Self::Snapshot((id, views).into()),
            Ok(TransactionReply::Checkpoints(all)) => Self::Checkpoints(all),
            Err(failure) => failure.into_reply(),
        }
    }
}

/// Refuses a client's command that is a step of a commit. With one, it could abort a part of another's transaction.
pub fn refuse_step(command: &[u8]) -> Result<(), Refusal> {
    match CommandHead::version_of(command) {
        STEP_VERSION.. => Err(Refusal::BadCommand { reason: FOR_NODES.into() }),
        _ => Ok(()),
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Busy(reason) => Self::Busy(reason as u8),
            Refusal::Disabled { reason } => Self::Disabled(reason),
            Refusal::NotLeader { leader } => Self::NotLeader(leader.map(|node| node.0)),
            Refusal::Overwritten => Self::NotLeader(None),
            Refusal::WrongEpoch { descriptor } => Self::WrongEpoch(descriptor.encode()),
            Refusal::NoSuchShard { shard } => Self::NoSuchShard(shard.0),
            Refusal::Locked { .. } => Self::Locked,
            Refusal::Aborted => Self::Aborted,
            Refusal::Forgotten { horizon } => Self::Forgotten(horizon),
            Refusal::DeadlinePassed => Self::DeadlinePassed,
            Refusal::Unavailable { reason } => Self::Unavailable(reason),
            Refusal::Denied { reason } => Self::Denied(reason),
            Refusal::BadCommand { reason } => Self::Refused(reason),
            other => Self::Refused(format!("{other:?}")),
        }
    }
}

impl Failure {
    fn into_reply(self) -> Reply {
        Reply::Refused(match self {
            Self::Busy(reason) => Refusal::Busy(busy_reason(reason).unwrap_or(BusyReason::Requests)),
            Self::NotLeader(leader) => Refusal::NotLeader { leader: leader.map(NodeId) },
            Self::WrongEpoch(descriptor) => match Descriptor::decode(&descriptor) {
                Ok(descriptor) => Refusal::WrongEpoch { descriptor: Box::new(descriptor) },
                Err(_) => return Reply::Unknown(UnknownReason::BadAnswer),
            },
            Self::NoSuchShard(shard) => Refusal::NoSuchShard { shard: ShardId(shard) },
            Self::Locked => Refusal::Locked { leader: None },
            Self::Aborted => Refusal::Aborted,
            Self::Forgotten(horizon) => Refusal::Forgotten { horizon },
            Self::DeadlinePassed => Refusal::DeadlinePassed,
            Self::Disabled(reason) => Refusal::Disabled { reason },
            Self::Unavailable(reason) => Refusal::Unavailable { reason },
            Self::Denied(reason) => Refusal::Denied { reason },
            Self::Refused(reason) => Refusal::BadCommand { reason },
            Self::Unknown(reason) => {
                return Reply::Unknown(unknown_reason(reason).unwrap_or(UnknownReason::BadAnswer));
            }
        })
    }
}

impl TransactionMessage {
    /// What it counts for in byte budgets.
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Request(_, _, request) => MESSAGE_BYTES + Op::from(request.clone()).size() - OP_BYTES,
            Self::Reply(_, Err(Failure::WrongEpoch(descriptor))) => MESSAGE_BYTES + descriptor.len(),
            Self::Reply(_, reply) => MESSAGE_BYTES + reply.as_ref().map_or(0, TransactionReply::size),
        }
    }

    /// Groups messages so that each group fits a frame.
    pub fn group(messages: Vec<Self>) -> impl Iterator<Item = ControlMessage> {
        let mut messages = messages.into_iter();
        std::iter::from_fn(move || {
            let mut bytes = 0;
            let is_last = |message: &Self| {
                bytes += message.size();
                bytes >= FRAME_BYTES
            };
            let count = messages.as_slice().iter().position(is_last).map_or(messages.len(), |at| at + 1);
            (count > 0).then(|| ControlMessage::Transactions(messages.by_ref().take(count).collect()))
        })
    }
}

impl Op {
    /// What release 0.3 is asked instead; `None` = it knows nothing of the kind. It has no tickets, and answers only
    /// the first of several reads.
    pub fn for_0_3(&self) -> Option<Self> {
        Some(match self {
            Self::Leader(route, request) if let LeaderRequest::ReadMany(reads) = &**request => {
                let (reader, span) = (reads.reader.unwrap_or(0), reads.spans.first()?.0.clone());
                let read = LeaderRequest::Read {
                    reader,
                    lock: None,
                    span,
                    limit: reads.limit,
                    reverse: reads.reverse,
                };
                Self::Leader(*route, read.into())
            }
            Self::Leader(_, request) if request.is_of_0_4() => return None,
            Self::Holder(_, HolderRequest::Renew(_) | HolderRequest::Share(..)) => return None,
            Self::Transact(transact, _) if transact.batch.is_of_0_4() => return None,
            Self::Transact(transact, _) => Self::Transact(transact.clone(), None),
            other => other.clone(),
        })
    }
}
