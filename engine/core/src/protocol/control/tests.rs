//! Tests of control messages, both in their own frames and in the encoding for peers up to protocol 5.

use super::*;
use crate::compat::v5;
use crate::placement::{Change, NodeInfo};
use crate::protocol::codec::{HEADER_LEN, check_body, parse_client_header};
use floe_shard::{Answer, Consistency, NodeId, PeerMessage, Query, Refusal, Request, ShardId, Versioned};
use rkyv::util::AlignedVec;

fn tune() -> ControlRequest {
    ControlRequest::Tune(Tune { changes: vec![("leases".into(), "off".into())], is_dry_run: true })
}

type Outcome = Result<ControlReply, ControlError>;

fn exchanges() -> Vec<(ControlRequest, Outcome)> {
    let notice = |waits| Ok(ControlReply::Notice(Some(Notice { waits, text: "why".into() })));
    let node_info = NodeInfo { store: u128::MAX, ..NodeInfo::default() };
    let join = || ControlRequest::Meta(MetaRequest::Change(Change::Join(node_info.clone(), "kind".into())));
    vec![
        (ControlRequest::Notice, notice(true)),
        (ControlRequest::Notice, notice(false)),
        (ControlRequest::Notice, Ok(ControlReply::Notice(None))),
        (ControlRequest::Tls, Ok(ControlReply::Tls(None))),
        (tune(), Ok(ControlReply::Tune(Ok(Vec::new())))),
        (tune(), Ok(ControlReply::Tune(Err("no such setting".into())))),
        (tune(), Err(ControlError::Denied("no admin".into()))),
        (join(), Ok(ControlReply::Meta(MetaReply::Gossip(vec![node_info.clone()], None)))),
        (join(), Err(ControlError::Refused("another kind".into()))),
        (join(), Err(ControlError::Unsupported)),
        (join(), Err(ControlError::NoMetaShard)),
        (join(), Err(ControlError::NotLeader(Some(3)))),
        (join(), Err(ControlError::Unavailable("it stops".into()))),
        (ControlRequest::Ranges(2), Ok(ControlReply::Ranges(3, vec![vec![1]]))),
    ]
}

fn request(request: ControlRequest) -> ControlMessage {
    ControlMessage::Request { id: 1, remaining_ns: 2, request }
}

fn aligned(bytes: &[u8]) -> AlignedVec {
    let mut body = AlignedVec::new();
    body.extend_from_slice(bytes);
    body
}

#[test]
fn control_messages_round_trip_and_corruption_never_panics() {
    for (original, reply) in exchanges() {
        for message in [request(original), ControlMessage::Reply(1, reply)] {
            let frame = message.encode().unwrap();
            let (head, kind) = parse_client_header(frame[..HEADER_LEN].try_into().unwrap()).unwrap();
            let body = aligned(&frame[HEADER_LEN..]);
            assert_eq!((kind, check_body(&head, &body)), (FrameKind::Control, Ok(())));
            assert_eq!(ControlMessage::decode(&body), Ok(message));
            for at in 0..body.len() {
                assert!(ControlMessage::decode(&aligned(&body[..at])).is_err());
                let mut corrupted = body.clone();
                corrupted[at] ^= 0xFF;
                drop(ControlMessage::decode(&corrupted));
            }
        }
    }
}

#[test]
fn requests_and_replies_round_trip_in_the_protocol_5_encoding() {
    for (original, reply) in exchanges() {
        let sent = v5::encode(request(original.clone()), NodeId(1));
        let Some(PeerMessage::Request { request, .. }) = sent else { panic!("{sent:?}") };
        assert_eq!(v5::decode_request(&request), Some(Ok(original.clone())));
        assert_eq!(v5::decode_reply(&original, &v5::encode_reply(reply.clone())), reply);
    }
}

#[test]
fn bootstrap_messages_match_the_encoding_of_older_nodes() {
    let id = u64::MAX - 1;
    let query = Query::Get { key: "".into() };
    let read = Request::Read { shard: ShardId(0), range_epoch: 0, query, consistency: Consistency::ANY_AGE };
    let original = PeerMessage::Request { id, origin: NodeId(1), remaining_ns: 2, request: read };
    assert_eq!(v5::encode(request(ControlRequest::Bootstrap), NodeId(1)).as_ref(), Some(&original));
    let founding = ControlMessage::Request { id, remaining_ns: 2, request: ControlRequest::Bootstrap };
    assert_eq!(v5::decode(&original, |_| false), Some(founding));
    let reply = |stage, digest| ControlMessage::Reply(id, Ok(ControlReply::Bootstrap(stage, digest)));
    let response = PeerMessage::Answer {
        id,
        answer: Answer::Value(Some(Versioned { version: 7, value: "founded".into() })),
    };
    assert_eq!(v5::encode(reply(BootstrapStage::Joined, Some(7)), NodeId(1)).as_ref(), Some(&response));
    assert_eq!(v5::decode(&response, |_| false), Some(reply(BootstrapStage::Bootstrapped, Some(7))));
    let first_release =
        PeerMessage::Answer { id, answer: Answer::Refused(Refusal::NoSuchShard { shard: ShardId(0) }) };
    assert_eq!(v5::decode(&first_release, |_| false), Some(reply(BootstrapStage::Bootstrapped, None)));
}

#[test]
fn request_unknown_to_an_older_node_fails_as_unsupported() {
    let notice = |notice| v5::encode_reply(Ok(ControlReply::Notice(notice)));
    let first_release = Answer::Refused(Refusal::NoSuchShard { shard: ShardId::META });
    for answer in [first_release, notice(None), notice(Some(Notice { waits: true, text: "waits".into() }))] {
        assert_eq!(v5::decode_reply(&tune(), &answer), Err(ControlError::Unsupported));
    }
    assert_eq!(v5::encode(request(ControlRequest::Driver), NodeId(1)), None);
}
