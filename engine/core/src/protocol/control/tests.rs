//! Tests of control messages.

use super::*;
use crate::placement::{Change, NodeInfo};
use crate::protocol::codec::{HEADER_LEN, check_body, parse_client_header};
use rkyv::util::AlignedVec;

fn tune() -> ControlRequest {
    ControlRequest::Tune(Tune { changes: vec![("leases".into(), "off".into())], is_dry_run: true })
}

type Outcome = Result<ControlResponse, ControlError>;

fn exchanges() -> Vec<(ControlRequest, Outcome)> {
    let notice = |waits| Ok(ControlResponse::Notice(Some(Notice { waits, text: "why".into() })));
    let node_info = NodeInfo { store: u128::MAX, ..NodeInfo::default() };
    let join = || ControlRequest::Meta(MetaRequest::Change(Change::Join(node_info.clone(), "kind".into())));
    vec![
        (ControlRequest::Notice, notice(true)),
        (ControlRequest::Notice, notice(false)),
        (ControlRequest::Notice, Ok(ControlResponse::Notice(None))),
        (ControlRequest::Tls, Ok(ControlResponse::Tls(None))),
        (tune(), Ok(ControlResponse::Tune(Ok(Vec::new())))),
        (tune(), Ok(ControlResponse::Tune(Err("no such setting".into())))),
        (tune(), Err(ControlError::Denied("no admin".into()))),
        (join(), Ok(ControlResponse::Meta(MetaResponse::Gossip(vec![node_info.clone()], None)))),
        (join(), Err(ControlError::Refused("another kind".into()))),
        (join(), Err(ControlError::Unsupported)),
        (join(), Err(ControlError::NoMetaShard)),
        (join(), Err(ControlError::NotLeader(Some(3)))),
        (join(), Err(ControlError::Unavailable("it stops".into()))),
        (ControlRequest::Ranges(2), Ok(ControlResponse::Ranges(3, vec![vec![1]]))),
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
    for (original, response) in exchanges() {
        for message in [request(original), ControlMessage::Response(1, response)] {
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
