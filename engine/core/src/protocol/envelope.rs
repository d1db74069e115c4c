//! Puts [`Envelope`]s into frames.
//!
//! The op's class decides which kind of frame carries both. Only this module and the codec know that, and the types in
//! which the frames store them.
//!
//! | class | frame | stored as |
//! |---|---|---|
//! | `Shard` | batch | a row (`codec/wire.rs`) |
//! | `Coordination` | control, shared by many | a `TransactionMessage` (`transaction.rs`) |
//! | `Meta` | control | a `ControlRequest` or a `ControlResponse` |

use super::codec::Encoder;
use super::control::{ControlMessage, ControlRequest, ControlResponse};
use super::transaction::TransactionMessage;
use crate::op::{Envelope, Op, OpClass, Response};
use bytes::Bytes;
use floe_os::environment::len_limit;
use floe_os::throttled;
use floe_shard::Rejection;

/// No more envelopes are added to a control frame once it has this size.
const FRAME_BYTES: usize = 1 << 20;
/// The fixed size of an envelope, in addition to its keys and values.
const ENVELOPE_BYTES: usize = 128;

impl Envelope {
    /// Roughly what the envelope adds to a control frame.
    fn size(&self) -> usize {
        match self {
            Self::Request { op, .. } => op.size(),
            Self::Response { response: Response::Rejected(Rejection::WrongEpoch { descriptor }), .. } => {
                ENVELOPE_BYTES + descriptor.range.start.len() + descriptor.range.end.len()
            }
            Self::Response { response, .. } => ENVELOPE_BYTES + response.row_bytes(),
        }
    }

    /// Encodes envelopes of any classes, and returns buffers to be written back to back. Those of one class stay in
    /// order.
    pub fn encode(mut envelopes: Vec<Self>) -> Vec<Bytes> {
        let mut encoder = Encoder::default();
        for envelope in envelopes.extract_if(.., |envelope| envelope.class() == OpClass::Shard) {
            encoder.push_envelope(&envelope);
        }
        let mut parts = if encoder.is_empty() { Vec::new() } else { encoder.finish().parts };
        for message in Self::into_control_messages(envelopes) {
            match message.encode() {
                Some(frame) => parts.push(frame.into()),
                None => throttled!(ERROR, "dropping a control message that exceeds the frame limit"),
            }
        }
        parts
    }

    /// Groups envelopes that are not of `OpClass::Shard` into messages, each of which fits a frame.
    pub(crate) fn into_control_messages(envelopes: Vec<Self>) -> Vec<ControlMessage> {
        let mut messages = Vec::new();
        let mut group = Vec::with_capacity(envelopes.len());
        let mut group_bytes = 0;
        for envelope in envelopes {
            match envelope {
                Self::Request { id, remaining_ns, op: Op::Meta(request) } => {
                    let request = ControlRequest::Meta((*request).clone());
                    messages.push(ControlMessage::Request { id, remaining_ns, request });
                }
                Self::Response { id, class: OpClass::Meta, response } => {
                    messages
                        .push(ControlMessage::Response(id, response.into_meta().map(ControlResponse::Meta)));
                }
                envelope => {
                    group_bytes += envelope.size();
                    group.push(TransactionMessage::of(envelope));
                    if group_bytes >= len_limit(FRAME_BYTES) {
                        messages.push(ControlMessage::Transactions(std::mem::take(&mut group)));
                        group_bytes = 0;
                    }
                }
            }
        }
        if !group.is_empty() {
            messages.push(ControlMessage::Transactions(group));
        }
        messages
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::op::MetaResult;
    use crate::protocol::codec::{self, FrameKind, HEADER_LEN};
    use floe_shard::{BusyReason, Consistency, NodeId, Query, Route, ShardId};
    use rkyv::util::AlignedVec;

    /// Returns what the other end of a connection gets.
    fn deliver(envelope: Envelope) -> Envelope {
        let frame = Envelope::encode(vec![envelope]).concat();
        let mut body = AlignedVec::<16>::new();
        body.extend_from_slice(&frame[HEADER_LEN..]);
        if codec::parse_header(frame.first_chunk().unwrap()).unwrap().kind() == FrameKind::Batch {
            return codec::decode(Bytes::from_owner(body)).unwrap().envelopes.remove(0);
        }
        match ControlMessage::decode(&body).unwrap() {
            ControlMessage::Transactions(mut messages) => messages.remove(0).into(),
            ControlMessage::Response(id, Err(error)) => {
                Envelope::Response { id, class: OpClass::Meta, response: MetaResult::Err(error).into() }
            }
            other => panic!("{other:?}"),
        }
    }

    fn response(class: OpClass, response: Response) -> Envelope {
        Envelope::Response { id: 1, class, response }
    }

    fn request(op: Op) -> Envelope {
        Envelope::Request { id: 1, remaining_ns: 0, op }
    }

    #[test]
    fn keys_only_scan_uses_a_marker_in_bytes_max() {
        let mut query = Query::Scan {
            start: "a".into(),
            end: "b".into(),
            limit: 0,
            bytes_max: 0x1FF,
            reverse: false,
            view: None,
        };
        query.set_keys_only();
        std::assert_matches!(query, Query::Scan { bytes_max: 0x1A5, .. });
        let scan =
            request(Op::Read { shard: ShardId(1), range_epoch: 1, query, consistency: Consistency::ANY_AGE });
        assert_eq!(deliver(scan.clone()), scan);
    }

    #[test]
    fn ask_another_is_sent_as_no_such_shard() {
        let shard = ShardId::META;
        for class in [OpClass::Shard, OpClass::Coordination, OpClass::Meta] {
            let arrived = deliver(response(class, Response::Rejected(Rejection::AskAnother { shard })));
            assert_eq!(arrived, response(class, Response::Rejected(Rejection::NoSuchShard { shard })));
        }
    }

    #[test]
    fn version_and_busy_merge_arrive_in_both_kinds_of_frame() {
        for class in [OpClass::Shard, OpClass::Coordination] {
            let written = response(class, Response::Written { version: 7 });
            assert_eq!(deliver(written.clone()), written);
            let merging = response(class, Response::Rejected(Rejection::Merging));
            assert_eq!(deliver(merging), response(class, Response::busy(BusyReason::MemberChange)));
        }
    }

    #[test]
    fn rejection_without_an_encoding_arrives_as_a_sentence() {
        let sent =
            response(OpClass::Coordination, Response::Rejected(Rejection::NotAMember { node: NodeId(3) }));
        let arrived = Response::bad_command("node 3 has no replica of the shard".into());
        assert_eq!(deliver(sent), response(OpClass::Coordination, arrived));
    }

    #[test]
    fn custom_query_round_trips_and_accepts_only_a_value() {
        let route = Route { shard: ShardId(1), range_epoch: 2 };
        let query =
            Op::Query { route, key: "k".into(), payload: "p".into(), consistency: Consistency::ANY_AGE };
        assert_eq!(deliver(request(query.clone())), request(query.clone()));
        assert!(!query.accepts(&Response::Done) && !query.accepts(&Response::Value(None)));
    }
}
