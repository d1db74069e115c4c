//! Converts an [`Op`] and its [`Reply`] to and from the messages on the wire. Each [`OpClass`] has its own kind of
//! message, and all three layouts are part of the protocol.
//!
//! The layout of a scan has no field for "keys only", so that is encoded in the lowest byte of `bytes_max`.

use super::control::{ControlMessage, ControlReply, ControlRequest};
use super::transaction::{QueuedTransact, TransactionMessage, TransactionRequest, result_of};
use crate::op::{Op, OpClass, Reply};
use floe_raft::Nanos;
use floe_shard::{Answer, NodeId, PeerMessage, Query, Request, Route};

/// An op or a reply, converted to the message for its kind of frame.
#[allow(clippy::large_enum_variant, reason = "a message is destructured immediately")]
pub enum Message {
    Batch(PeerMessage),
    Transaction(TransactionMessage),
    Control(ControlMessage),
}

impl Message {
    /// Converts an op. `id` is the sender's id for it, and `origin` is the node that received it from the client.
    /// The message shares the op's keys, commands and batches, so the sender can cheaply keep the op for a retry.
    pub fn of_op(id: u64, origin: NodeId, remaining_ns: Nanos, op: &Op) -> Self {
        let batch = |request| Self::Batch(PeerMessage::Request { id, origin, remaining_ns, request });
        let transaction = |request| Self::Transaction(TransactionMessage::Request(id, remaining_ns, request));
        match op.clone() {
            Op::Write { shard, command } => batch(Request::Write { shard, command }),
            Op::Read { shard, range_epoch, mut query, consistency, is_keys_only } => {
                if is_keys_only {
                    query.set_keys_only();
                }
                batch(Request::Read { shard, range_epoch, query, consistency })
            }
            Op::Query { route: Route { shard, range_epoch }, key, payload, consistency } => {
                batch(Request::Read { shard, range_epoch, query: Query::custom(key, payload), consistency })
            }
            Op::TransferLeadership { shard, to } => batch(Request::TransferLeadership { shard, to }),
            Op::ChangeMembers { shard, changes, force } => {
                batch(Request::ChangeMembers { shard, changes, force })
            }
            Op::Leader(route, request) => {
                transaction(TransactionRequest::Leader((route.shard.0, route.range_epoch), request))
            }
            Op::Transact(transact, Some(queue_entry)) => {
                transaction(TransactionRequest::TransactQueued(QueuedTransact(transact, queue_entry).into()))
            }
            Op::Transact(transact, None) => transaction(TransactionRequest::Transact(transact)),
            Op::Snapshot { spans, backup, accepts_list } => {
                transaction(TransactionRequest::Snapshot { accepts_list, spans, backup })
            }
            Op::Holder(node, request) => transaction(TransactionRequest::Holder(node.0, request)),
            Op::Meta(request) => {
                let request = ControlRequest::Meta((*request).clone());
                Self::Control(ControlMessage::Request { id, remaining_ns, request })
            }
        }
    }

    /// Converts the reply to the op with this id and class.
    pub fn of_reply(id: u64, class: OpClass, mut reply: Reply) -> Self {
        if let Reply::Refused(refusal) = &mut reply {
            refusal.make_released();
        }
        match class {
            OpClass::Shard => Self::Batch(PeerMessage::Answer { id, answer: answer_of(reply) }),
            OpClass::Coordination => Self::Transaction(TransactionMessage::Reply(id, result_of(reply))),
            OpClass::Meta => {
                Self::Control(ControlMessage::Reply(id, reply.into_meta().map(ControlReply::Meta)))
            }
        }
    }
}

impl From<Request> for Op {
    fn from(request: Request) -> Self {
        match request {
            Request::Write { shard, command } => Self::Write { shard, command },
            Request::Read { shard, range_epoch, query, consistency } => {
                if let Some((key, payload)) = query.as_custom() {
                    let route = Route { shard, range_epoch };
                    return Self::Query { route, key: key.clone(), payload: payload.clone(), consistency };
                }
                let is_keys_only = query.is_keys_only();
                Self::Read { shard, range_epoch, query, consistency, is_keys_only }
            }
            Request::TransferLeadership { shard, to } => Self::TransferLeadership { shard, to },
            Request::ChangeMembers { shard, changes, force } => Self::ChangeMembers { shard, changes, force },
        }
    }
}

fn answer_of(reply: Reply) -> Answer {
    match reply {
        Reply::Written { version } => Answer::Written { version },
        Reply::ConditionFailed { condition } => Answer::ConditionFailed { condition },
        Reply::Value(value) => Answer::Value(value),
        Reply::Rows { rows, rest } => Answer::Rows { rows, rest },
        Reply::Done => Answer::Done,
        Reply::Refused(refusal) => Answer::Refused(refusal),
        Reply::Unknown(reason) => Answer::Unknown(reason),
        Reply::Leader(_) | Reply::View(_) | Reply::Snapshot(_) | Reply::Checkpoints(_) | Reply::Meta(_) => {
            answer_of(Reply::MISMATCHED)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::op::MetaResult;
    use floe_shard::{Consistency, Refusal, ShardId};

    fn sent(op: &Op) -> Request {
        let Message::Batch(PeerMessage::Request { request, .. }) = Message::of_op(1, NodeId(1), 0, op) else {
            panic!("{op:?} was not sent in a batch")
        };
        request
    }

    #[test]
    fn keys_only_scan_uses_a_marker_in_bytes_max() {
        for (is_keys_only, on_the_wire) in [(false, 0x1FF), (true, 0x1A5)] {
            let scan = |bytes_max| {
                let query = Query::Scan {
                    start: "a".into(),
                    end: "b".into(),
                    limit: 0,
                    bytes_max,
                    reverse: false,
                    view: None,
                };
                Op::Read {
                    shard: ShardId(1),
                    range_epoch: 1,
                    query,
                    consistency: Consistency::ANY_AGE,
                    is_keys_only,
                }
            };
            assert_eq!(Op::from(sent(&scan(0x1FF))), scan(on_the_wire));
        }
    }

    #[test]
    fn ask_another_is_sent_as_no_such_shard() {
        for class in [OpClass::Shard, OpClass::Coordination, OpClass::Meta] {
            let shard = ShardId::META;
            let arrived: Reply =
                match Message::of_reply(1, class, Reply::Refused(Refusal::AskAnother { shard })) {
                    Message::Batch(PeerMessage::Answer { answer, .. }) => answer.into(),
                    Message::Transaction(TransactionMessage::Reply(_, result)) => result.into(),
                    Message::Control(ControlMessage::Reply(_, Err(error))) => MetaResult::Err(error).into(),
                    _ => panic!("the reply of class {class:?} is not a rejection"),
                };
            assert_eq!(arrived, Reply::Refused(Refusal::NoSuchShard { shard }), "{class:?}");
        }
    }

    #[test]
    fn custom_query_round_trips_and_accepts_only_a_value() {
        let route = Route { shard: ShardId(1), range_epoch: 2 };
        let query =
            Op::Query { route, key: "k".into(), payload: "p".into(), consistency: Consistency::ANY_AGE };
        assert_eq!(Op::from(sent(&query)), query);
        assert!(!query.accepts(&Reply::Done) && !query.accepts(&Reply::Value(None)));
    }
}
