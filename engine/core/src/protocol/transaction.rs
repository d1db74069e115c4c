//! The wire form of the ops in `OpClass::Coordination` and of their replies. Many of these messages share one control
//! frame. The archived layouts are part of the protocol.
//!
//! `Prepare` and `Commit` have no message here. They are commands, and are sent as ordinary writes unless they have
//! a ticket.

use crate::error::explain;
use crate::op::{Envelope, HeldView, HolderRequest, NODE_STOPPED, Op, OpClass, QueueEntry, Reply, Transact};
use crate::protocol::codec::{busy_reason, unknown_reason};
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::transaction::Span;
use floe_shard::{
    BusyReason, Descriptor, LeaderReply, LeaderRequest, NodeId, Refusal, Route, ShardId, UnknownReason,
};
use rkyv::with::Unshare;
use rkyv::{Archive, Deserialize, Serialize};
use std::sync::Arc;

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
    /// `Transact` with a ticket.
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
    /// No supported release sends this.
    Retired(String),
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

fn result_of(reply: Reply) -> TransactionResult {
    match reply {
        Reply::Written { version } => Ok(TransactionReply::Leader(LeaderReply::Written(version))),
        Reply::Done => Ok(TransactionReply::Done),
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
            Ok(TransactionReply::Leader(LeaderReply::Written(version))) => Self::Written { version },
            Ok(TransactionReply::Leader(reply)) => Self::Leader(reply.into()),
            Ok(TransactionReply::View(view)) => Self::View(view.into()),
            Ok(TransactionReply::Snapshot(id, views)) => Self::Snapshot((id, views).into()),
            Ok(TransactionReply::Checkpoints(all)) => Self::Checkpoints(all),
            Err(failure) => failure.into_reply(),
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Busy(reason) => Self::Busy(reason as u8),
            Refusal::Merging => Self::Busy(BusyReason::MemberChange as u8),
            Refusal::NotLeader { leader } => Self::NotLeader(leader.map(|node| node.0)),
            Refusal::Overwritten => Self::NotLeader(None),
            Refusal::WrongEpoch { descriptor } => Self::WrongEpoch(descriptor.encode()),
            Refusal::NoSuchShard { shard } | Refusal::AskAnother { shard } => Self::NoSuchShard(shard.0),
            Refusal::Locked { .. } => Self::Locked,
            Refusal::Aborted => Self::Aborted,
            Refusal::Forgotten { horizon } => Self::Forgotten(horizon),
            Refusal::DeadlinePassed => Self::DeadlinePassed,
            Refusal::Unavailable { reason } => Self::Unavailable(reason),
            Refusal::Denied { reason } => Self::Denied(reason),
            Refusal::BadCommand { reason } => Self::Refused(reason),
            Refusal::Stopped => Self::Unavailable(NODE_STOPPED.into()),
            // No op of this class is rejected for these reasons.
            Refusal::OutOfRange { .. }
            | Refusal::NotAMember { .. }
            | Refusal::TooStale { .. }
            | Refusal::ViewGone
            | Refusal::BadChange { .. }
            | Refusal::SpansShards { .. } => Self::Refused(explain(&refusal)),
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
            Self::Unavailable(reason) | Self::Retired(reason) => Refusal::Unavailable { reason },
            Self::Denied(reason) => Refusal::Denied { reason },
            Self::Refused(reason) => Refusal::BadCommand { reason },
            Self::Unknown(reason) => {
                return Reply::Unknown(unknown_reason(reason).unwrap_or(UnknownReason::BadAnswer));
            }
        })
    }
}

impl TransactionMessage {
    /// Converts an envelope of `OpClass::Coordination`.
    pub(super) fn of(envelope: Envelope) -> Self {
        let (id, remaining_ns, op) = match envelope {
            Envelope::Request { id, remaining_ns, op } => (id, remaining_ns, op),
            Envelope::Response { id, reply, .. } => return Self::Reply(id, result_of(reply)),
        };
        let request = match op {
            Op::Leader(route, request) => {
                TransactionRequest::Leader((route.shard.0, route.range_epoch), request)
            }
            Op::Transact(transact, Some(queue_entry)) => {
                TransactionRequest::TransactQueued(QueuedTransact(transact, queue_entry).into())
            }
            Op::Transact(transact, None) => TransactionRequest::Transact(transact),
            Op::Snapshot { spans, backup, accepts_list } => {
                TransactionRequest::Snapshot { accepts_list, spans, backup }
            }
            Op::Holder(node, request) => TransactionRequest::Holder(node.0, request),
            other => unreachable!("an op of class {:?} in a transaction frame", other.class()),
        };
        Self::Request(id, remaining_ns, request)
    }
}

impl From<TransactionMessage> for Envelope {
    fn from(message: TransactionMessage) -> Self {
        match message {
            TransactionMessage::Request(id, remaining_ns, request) => {
                Self::Request { id, remaining_ns, op: request.into() }
            }
            TransactionMessage::Reply(id, result) => {
                Self::Response { id, class: OpClass::Coordination, reply: result.into() }
            }
        }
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
