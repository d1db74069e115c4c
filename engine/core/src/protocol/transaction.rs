//! The wire form of the ops in `OpClass::Coordination` and of their replies. Many of these messages share one control
//! frame. The archived layouts are part of the protocol.
//!
//! `Prepare` and `Commit` have no message here. They are commands, and are sent as ordinary writes unless they have
//! a ticket.

use crate::op::{HeldView, HolderRequest, OP_BYTES, Op, QueueEntry, Reply, Transact};
use crate::protocol::codec::{busy_reason, unknown_reason};
use crate::protocol::control::ControlMessage;
use bytes::Bytes;
use floe_os::environment::len_limit;
use floe_raft::Nanos;
use floe_shard::transaction::{STEP_VERSION, Span};
use floe_shard::{
    BusyReason, CommandHead, Descriptor, LeaderReply, LeaderRequest, NodeId, Refusal, Route, ShardId,
    UnknownReason,
};
use rkyv::with::Unshare;
use rkyv::{Archive, Deserialize, Serialize};
use std::sync::Arc;

/// No more messages are added to a frame once it has this size.
const FRAME_BYTES: usize = 1 << 20;
/// The fixed overhead that is charged for a message, in addition to its keys and values.
const MESSAGE_BYTES: usize = 128;

pub const NODES_ONLY_REASON: &str = "only a node may send the steps of a commit or of a snapshot";

/// A request that belongs to a transaction or a snapshot.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum TransactionRequest {
    /// Commits a batch, with the receiving node as the coordinator.
    Transact(#[rkyv(with = Unshare)] Arc<Transact>),
    /// Takes a snapshot across shards, coordinated by the receiving node. With a backup's id, its views are saved
    /// as checkpoints. Release 0.6 has zeroed padding in place of `accepts_list`, so it neither sets nor reads it.
    Snapshot { accepts_list: bool, spans: Vec<Span>, backup: Option<u128> },
    /// A request to a shard's leader, with the shard's id and range epoch.
    Leader((u64, u64), #[rkyv(with = Unshare)] Arc<LeaderRequest>),
    /// A request about the views that this node holds.
    Holder(u64, HolderRequest),
    /// `Transact` with a ticket. Since protocol 7.
    TransactQueued(Box<QueuedTransact>),
}

/// A transaction's commit and its ticket.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct QueuedTransact(#[rkyv(with = Unshare)] pub Arc<Transact>, pub QueueEntry);

/// The reply to a successful [`TransactionRequest`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum TransactionReply {
    /// Committed, applied, or released.
    Done,
    /// The condition at this position does not hold.
    ConditionFailed(u32),
    Leader(LeaderReply),
    /// The reply to a `Resume`, if the shard's writes stayed paused throughout.
    View(HeldView),
    /// A snapshot's id, and its views in order of their keys or the address of their list.
    Snapshot(u128, Vec<HeldView>),
    /// The number of each checkpoint, and whether it is durable.
    Checkpoints(Vec<(u64, bool)>),
}

/// Why a request failed. Most variants correspond to the [`Refusal`] of the same name. The request can have had an
/// effect only in the case of `Unknown`.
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
    /// A permanent rejection.
    Refused(String),
    /// Transactions are not enabled in the cluster, so no other node would accept the request either.
    Disabled(String),
    Unknown(u8),
}

/// The result of a [`TransactionRequest`].
pub type TransactionResult = Result<TransactionReply, Failure>;

/// A request with the sender's id for it and the time until its deadline, or the result of a request.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum TransactionMessage {
    Request(u64, Nanos, TransactionRequest),
    Reply(u64, TransactionResult),
}

/// A key that a transaction has kept locked for an unusually long time.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockedKey {
    /// The locked key, or the start of a locked range.
    pub key: Bytes,
    /// The shard that owns the key.
    pub shard: u64,
    /// The shard that must respond before the lock can be released. That is the transaction's primary shard, except
    /// for a key in the primary itself, which waits for another shard of the transaction.
    pub waits_for: u64,
    /// A lower bound on how long the key has been locked.
    pub age: std::time::Duration,
}

/// A key on which transactions are waiting for each other.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ContendedKey {
    /// The key, or the start of a range.
    pub key: Bytes,
    /// How often a request had to wait for it in the last 5 to 10 s.
    pub waits: u64,
}

/// The checkpoints that a node keeps on disk for an unfinished backup.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeldCheckpoints {
    /// The number of checkpoints. Each is the state of one shard.
    pub count: u64,
    /// The time since the backup last asked for them, or since the node started. A running backup asks every few
    /// seconds.
    pub unused_for: std::time::Duration,
    /// The time until the node drops them, unless the backup continues.
    pub dropped_in: std::time::Duration,
}

impl From<TransactionRequest> for Op {
    fn from(request: TransactionRequest) -> Self {
        match request {
            TransactionRequest::Transact(transact) => Self::Transact(transact, None),
            TransactionRequest::TransactQueued(both) => Self::Transact(both.0, Some(both.1)),
            TransactionRequest::Snapshot { accepts_list, spans, backup } => {
                Self::Snapshot { spans, backup, accepts_list }
            }
            TransactionRequest::Leader((shard, range_epoch), request) => {
                Self::Leader(Route { shard: ShardId(shard), range_epoch }, request)
            }
            TransactionRequest::Holder(node, request) => Self::Holder(NodeId(node), request),
        }
    }
}

impl TransactionReply {
    /// The size of the reply's rows or lists, or 0 if it has none.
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
        Reply::Value(_) | Reply::Rows { .. } | Reply::Meta(_) => result_of(Reply::MISMATCHED),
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

/// Rejects a client's command if it is an internal step of a commit. Otherwise a client could abort a part of
/// someone else's transaction.
pub fn reject_internal_step(command: &[u8]) -> Result<(), Refusal> {
    match CommandHead::version_of(command) {
        STEP_VERSION.. => Err(Refusal::BadCommand { reason: NODES_ONLY_REASON.into() }),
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
    /// The size that byte budgets charge for the message.
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Request(_, _, request) => MESSAGE_BYTES + Op::from(request.clone()).size() - OP_BYTES,
            Self::Reply(_, Err(Failure::WrongEpoch(descriptor))) => MESSAGE_BYTES + descriptor.len(),
            Self::Reply(_, reply) => MESSAGE_BYTES + reply.as_ref().map_or(0, TransactionReply::size),
        }
    }

    /// Groups messages so that each group fits into a frame.
    pub fn group(messages: Vec<Self>) -> impl Iterator<Item = ControlMessage> {
        let mut messages = messages.into_iter();
        std::iter::from_fn(move || {
            let mut bytes = 0;
            let is_last = |message: &Self| {
                bytes += message.size();
                bytes >= len_limit(FRAME_BYTES)
            };
            let count = messages.as_slice().iter().position(is_last).map_or(messages.len(), |at| at + 1);
            (count > 0).then(|| ControlMessage::Transactions(messages.by_ref().take(count).collect()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rkyv::rancor::Error;

    /// The first variants of [`TransactionRequest`], which determine its size, as release 0.6 has them.
    #[derive(Archive, Serialize, Deserialize, Debug, PartialEq, Eq)]
    enum ReleasedRequest {
        Transact(#[rkyv(with = Unshare)] Arc<Transact>),
        Snapshot { spans: Vec<Span>, backup: Option<u128> },
        Leader((u64, u64), #[rkyv(with = Unshare)] Arc<LeaderRequest>),
        Holder(u64, HolderRequest),
    }

    #[test]
    fn flag_of_a_snapshot_request_takes_the_place_of_padding() {
        let spans = vec![Span::Range("a".into(), "z".into())];
        let released = ReleasedRequest::Snapshot { spans: spans.clone(), backup: Some(7) };
        let encode = |accepts_list| {
            let request =
                TransactionRequest::Snapshot { accepts_list, spans: spans.clone(), backup: Some(7) };
            rkyv::to_bytes::<Error>(&request).unwrap()
        };
        assert_eq!(encode(false)[..], rkyv::to_bytes::<Error>(&released).unwrap()[..]);
        assert_eq!(rkyv::from_bytes::<ReleasedRequest, Error>(&encode(true)).unwrap(), released);
    }
}
