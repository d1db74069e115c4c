//! The wire form of the ops in `OpClass::Coordination` and of their responses. Many of these messages share one control
//! frame. The archived layouts are part of the protocol.
//!
//! `Prepare` and `Commit` have no message here. They are commands, and are sent as ordinary writes unless they have
//! a ticket.

use crate::error::explain;
use crate::op::{Envelope, HeldView, HolderRequest, Op, OpClass, QueueEntry, Response, Transact};
use crate::protocol::codec::{busy_reason, unknown_reason};
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::transaction::Span;
use floe_shard::{
    BusyReason, Descriptor, LeaderRequest, LeaderResponse, NodeId, Rejection, Route, ShardId, UnknownReason,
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

/// The response to a successful [`TransactionRequest`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum TransactionResponse {
    /// Committed, applied, or released.
    Done,
    /// The condition at this position does not hold. For a cleanup, which has no conditions, it means `Undecided`.
    ConditionFailed(u32),
    Leader(LeaderResponse),
    /// The response to a `Resume`, if the shard's writes stayed paused throughout.
    View(HeldView),
    /// A snapshot's id, and its views in order of their keys or the address of their list.
    Snapshot(u128, Vec<HeldView>),
    /// The number of each checkpoint, and whether it is durable.
    Checkpoints(Vec<(u64, bool)>),
}

/// Why a request failed. Most variants correspond to the [`Rejection`] of the same name. The request can have had an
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
pub type TransactionResult = Result<TransactionResponse, Failure>;

/// A request with the sender's id for it and the time until its deadline, or the result of a request.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum TransactionMessage {
    Request(u64, Nanos, TransactionRequest),
    Response(u64, TransactionResult),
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

fn result_of(response: Response) -> TransactionResult {
    match response {
        Response::Written { version } => Ok(TransactionResponse::Leader(LeaderResponse::Written(version))),
        Response::Done => Ok(TransactionResponse::Done),
        Response::ConditionFailed { condition } => Ok(TransactionResponse::ConditionFailed(condition)),
        Response::Undecided => Ok(TransactionResponse::ConditionFailed(0)),
        Response::Leader(response) => Ok(TransactionResponse::Leader(*response)),
        Response::View(view) => Ok(TransactionResponse::View(*view)),
        Response::Snapshot(snapshot) => Ok(TransactionResponse::Snapshot(snapshot.0, snapshot.1)),
        Response::Checkpoints(all) => Ok(TransactionResponse::Checkpoints(all)),
        Response::Rejected(rejection) => Err(rejection.into()),
        Response::Unknown(reason) => Err(Failure::Unknown(reason as u8)),
        Response::Value(_) | Response::Rows { .. } | Response::Meta(_) => result_of(Response::MISMATCHED),
    }
}

impl Response {
    /// Finishes decoding a peer's response, for which the op must be known.
    pub(crate) fn decoded_for(self, op: &Op) -> Self {
        match (self, op) {
            (Self::ConditionFailed { .. }, Op::Leader(_, request))
                if matches!(**request, LeaderRequest::Cleanup(_)) =>
            {
                Self::Undecided
            }
            (response, _) => response,
        }
    }
}

impl From<TransactionResult> for Response {
    fn from(result: TransactionResult) -> Self {
        match result {
            Ok(TransactionResponse::Done) => Self::Done,
            Ok(TransactionResponse::ConditionFailed(condition)) => Self::ConditionFailed { condition },
            Ok(TransactionResponse::Leader(LeaderResponse::Written(version))) => Self::Written { version },
            Ok(TransactionResponse::Leader(response)) => Self::Leader(response.into()),
            Ok(TransactionResponse::View(view)) => Self::View(view.into()),
            Ok(TransactionResponse::Snapshot(id, views)) => Self::Snapshot((id, views).into()),
            Ok(TransactionResponse::Checkpoints(all)) => Self::Checkpoints(all),
            Err(failure) => failure.into_response(),
        }
    }
}

impl From<Rejection> for Failure {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Busy(reason) => Self::Busy(reason as u8),
            Rejection::Merging => Self::Busy(BusyReason::MemberChange as u8),
            Rejection::NotLeader { leader } => Self::NotLeader(leader.map(|node| node.0)),
            Rejection::Overwritten => Self::NotLeader(None),
            Rejection::WrongEpoch { descriptor } => Self::WrongEpoch(descriptor.encode()),
            Rejection::NoSuchShard { shard } | Rejection::AskAnother { shard } => Self::NoSuchShard(shard.0),
            Rejection::Locked { .. } => Self::Locked,
            Rejection::Aborted => Self::Aborted,
            Rejection::Forgotten { horizon } => Self::Forgotten(horizon),
            Rejection::DeadlinePassed => Self::DeadlinePassed,
            Rejection::Unavailable { reason } => Self::Unavailable(reason),
            Rejection::Denied { reason } => Self::Denied(reason),
            Rejection::BadCommand { reason } => Self::Refused(reason),
            Rejection::Stopped => Self::Unavailable(explain(&rejection)),
            // No op of this class is rejected for these reasons.
            Rejection::OutOfRange { .. }
            | Rejection::NotAMember { .. }
            | Rejection::TooStale { .. }
            | Rejection::ViewGone
            | Rejection::BadChange { .. }
            | Rejection::SpansShards { .. } => Self::Refused(explain(&rejection)),
        }
    }
}

impl Failure {
    fn into_response(self) -> Response {
        Response::Rejected(match self {
            Self::Busy(reason) => Rejection::Busy(busy_reason(reason).unwrap_or(BusyReason::Requests)),
            Self::NotLeader(leader) => Rejection::NotLeader { leader: leader.map(NodeId) },
            Self::WrongEpoch(descriptor) => match Descriptor::decode(&descriptor) {
                Ok(descriptor) => Rejection::WrongEpoch { descriptor: Box::new(descriptor) },
                Err(_) => return Response::Unknown(UnknownReason::BadAnswer),
            },
            Self::NoSuchShard(shard) => Rejection::NoSuchShard { shard: ShardId(shard) },
            Self::Locked => Rejection::Locked { leader: None },
            Self::Aborted => Rejection::Aborted,
            Self::Forgotten(horizon) => Rejection::Forgotten { horizon },
            Self::DeadlinePassed => Rejection::DeadlinePassed,
            Self::Unavailable(reason) | Self::Retired(reason) => Rejection::Unavailable { reason },
            Self::Denied(reason) => Rejection::Denied { reason },
            Self::Refused(reason) => Rejection::BadCommand { reason },
            Self::Unknown(reason) => {
                return Response::Unknown(unknown_reason(reason).unwrap_or(UnknownReason::BadAnswer));
            }
        })
    }
}

impl TransactionMessage {
    /// Converts an envelope of `OpClass::Coordination`.
    pub(super) fn of(envelope: Envelope) -> Self {
        let (id, remaining_ns, op) = match envelope {
            Envelope::Request { id, remaining_ns, op } => (id, remaining_ns, op),
            Envelope::Response { id, response, .. } => return Self::Response(id, result_of(response)),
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
            TransactionMessage::Response(id, result) => {
                Self::Response { id, class: OpClass::Coordination, response: result.into() }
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
