use super::*;
use crate::codec::{HEADER_LEN, check_body, parse_client_header};
use crate::meta::{Change, NodeInfo};
use floe_shard::ShardId;
use floe_shard::request::{Answer, Refusal};
use rkyv::util::AlignedVec;

fn tune() -> ControlRequest {
    ControlRequest::Tune(Tune { changes: vec![("leases".into(), "off".into())], is_trial: true })
}

fn exchanges() -> Vec<(ControlRequest, ControlReply)> {
    let notice = |waits| ControlReply::Notice(Some(Notice { waits, text: "why".into() }));
    let node_info = NodeInfo { store: u128::MAX, ..NodeInfo::default() };
    let join = || ControlRequest::Meta(MetaRequest::Change(Change::Join(node_info.clone(), "kind".into())));
    vec![
        (ControlRequest::Notice, notice(true)),
        (ControlRequest::Notice, notice(false)),
        (ControlRequest::Notice, ControlReply::Notice(None)),
        (ControlRequest::Tls, ControlReply::Tls(None)),
        (tune(), ControlReply::Settings(Vec::new())),
        (tune(), ControlReply::Refused("no such setting".into())),
        (tune(), ControlReply::Denied("no admin".into())),
        (join(), ControlReply::Meta(Reply::Swap(vec![node_info.clone()], None))),
        (join(), ControlReply::Refused("another kind".into())),
        (join(), ControlReply::NoMetaShard),
        (join(), ControlReply::Unanswered("no leader".into())),
    ]
}

fn aligned(bytes: &[u8]) -> AlignedVec {
    let mut body = AlignedVec::new();
    body.extend_from_slice(bytes);
    body
}

#[test]
fn messages_come_back_from_their_frames_and_damage_causes_no_panic() {
    for (request, reply) in exchanges() {
        let request = ControlMessage::Request { id: 1, remaining_ns: 2, request };
        for message in [request, ControlMessage::Reply { id: 1, reply }] {
            let frame = message.encode().unwrap();
            let (head, kind) = parse_client_header(frame[..HEADER_LEN].try_into().unwrap()).unwrap();
            let body = aligned(&frame[HEADER_LEN..]);
            assert_eq!((kind, check_body(&head, &body)), (FrameKind::Control, Ok(())));
            assert_eq!(ControlMessage::decode(&body), Ok(message));
            for at in 0..body.len() {
                assert!(ControlMessage::decode(&aligned(&body[..at])).is_err());
                let mut damaged = body.clone();
                damaged[at] ^= 0xFF;
                drop(ControlMessage::decode(&damaged));
            }
        }
    }
}

#[test]
fn requests_and_replies_come_back_from_the_older_encoding() {
    for (request, reply) in exchanges() {
        assert_eq!(legacy::decode_request(&legacy::encode_request(&request)).as_ref(), Ok(&request));
        assert_eq!(legacy::decode_reply(&request, legacy::encode_reply(&request, reply.clone())), reply);
    }
}

#[test]
fn a_node_that_knows_no_tuning_is_said_to_be_older() {
    let notice = |notice| legacy::encode_reply(&ControlRequest::Notice, ControlReply::Notice(notice));
    let first_release = Answer::Refused(Refusal::NoSuchShard { shard: ShardId::META });
    for answer in [first_release, notice(None), notice(Some(Notice { waits: true, text: "waits".into() }))] {
        let reply = legacy::decode_reply(&tune(), answer);
        assert!(matches!(&reply, ControlReply::Refused(why) if why.contains("older release")), "{reply:?}");
    }
}
