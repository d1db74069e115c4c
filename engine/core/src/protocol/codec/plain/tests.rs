//! Tests that the fast path for plain messages is compatible with the general codec.

use super::*;
use crate::op::{Envelope, OpClass};
use crate::protocol::codec::{ClientMessage, decode_client_batch, parse_client_header};
use floe_shard::Rejection;
use rkyv::util::AlignedVec;
use std::time::Duration;

/// Appends a plain message that is derived from `id`, and returns the equivalent `Envelope`.
fn add(frames: &mut PlainFrames, id: u64) -> Envelope {
    let shard = ShardId(id + 1);
    let payload = Bytes::from(vec![id as u8; id as usize % 300]);
    let stale = Consistency::Stale { max: Duration::from_nanos(id) };
    let consistencies =
        [Consistency::Linearizable, Consistency::LinearizableLocal, Consistency::ANY_AGE, stale];
    let consistency = consistencies[id as usize % 4];
    let request = match id % 5 {
        0 => PlainRequest::Get { shard, range_epoch: 2 * id, consistency },
        1 => PlainRequest::Write { shard },
        2 => {
            frames.written(id, 3 * id);
            return Envelope::Response {
                id,
                class: OpClass::Shard,
                response: Response::Written { version: 3 * id },
            };
        }
        kind => {
            let found = (kind == 3).then_some(Versioned { version: 4 * id, value: payload });
            frames.value(id, found.as_ref().map(|row| (row.version, &row.value[..])));
            return Envelope::Response { id, class: OpClass::Shard, response: Response::Value(found) };
        }
    };
    frames.request(id, 5_000 * id, request, &payload);
    Envelope::Request { id, remaining_ns: 5_000 * id, op: request.with(payload) }
}

/// Decodes a stream of frames. Returns each frame's messages, and the total number that were decoded as plain ones.
fn decoded(mut bytes: &[u8]) -> (Vec<Vec<Envelope>>, usize) {
    let mut frames = Vec::new();
    let mut plain = 0;
    while let Some((header, rest)) = bytes.split_first_chunk() {
        let head = parse_client_header(header).unwrap().0;
        let mut body = AlignedVec::<16>::new();
        body.extend_from_slice(&rest[..head.body_len()]);
        bytes = &rest[head.body_len()..];
        crate::protocol::codec::check_body(&head, &body).unwrap();
        let batch = decode_client_batch(Bytes::from_owner(body)).unwrap();
        plain += batch.messages.iter().filter(|message| !matches!(message, ClientMessage::Other(_))).count();
        let general = |message| match message {
            ClientMessage::Request { id, remaining_ns, request, payload } => {
                let request = request.with(batch.body.slice(payload));
                Envelope::Request { id, remaining_ns, op: request }
            }
            other => other.into_envelope().unwrap(),
        };
        frames.push(batch.messages.into_iter().map(general).collect());
    }
    (frames, plain)
}

fn encoded(messages: &[Envelope]) -> Vec<u8> {
    Envelope::encode(messages.to_vec()).concat()
}

#[test]
fn each_kind_of_plain_message_round_trips() {
    for ids in [0..1, 1..2, 2..3, 3..4, 4..5, 0..400] {
        let mut frames = PlainFrames::default();
        let messages = Vec::from_iter(ids.clone().map(|id| add(&mut frames, id)));
        assert!(decoded(&frames.finish().concat()).0.concat() == messages, "{ids:?}");
    }
    assert!(PlainFrames::default().finish().is_empty());
}

#[test]
fn many_plain_messages_are_split_into_frames_in_order() {
    let mut frames = PlainFrames::default();
    let messages = Vec::from_iter((0..12_000).map(|id| add(&mut frames, id)));
    let (frames, plain) = decoded(&frames.finish().concat());
    assert_eq!((frames.len(), plain), (2, messages.len()));
    assert!(frames.concat() == messages);
}

#[test]
fn mixed_short_and_full_rows_round_trip_in_order() {
    let mut frames = PlainFrames::default();
    // The timeouts, epochs and shards of the large ids do not fit into short rows.
    let ids = (0..12_000).flat_map(|id| [id, id << (id % 22)]);
    let messages = Vec::from_iter(ids.map(|id| add(&mut frames, id)));
    let (frames, plain) = decoded(&frames.finish().concat());
    assert!(frames.len() > 1 && plain == messages.len());
    assert!(frames.concat() == messages);
}

#[test]
fn transaction_gets_and_their_responses_round_trip_between_plain_messages() {
    let route = Route { shard: ShardId(3), range_epoch: 4 };
    let get = UnlockedGet { route, reader: *b"0123456789abcdef", accepts_decided: true };
    let op = get.with("key".into());
    assert_eq!(UnlockedGet::of(&op), Some((get, &"key".into())));

    let mut frames = PlainFrames::default();
    assert!(frames.unlocked_get(1, 5_000, get, b"key"));
    assert!(!frames.unlocked_get(2, 5_000, get, &[0; COPY_BYTES_MAX]), "the key is too long");
    assert!(!frames.unlocked_get(2, Nanos::MAX, get, b"key"), "the timeout is too long");
    frames.unlocked_value(3, Some((9, b"value")), 1_999);
    frames.unlocked_value(4, None, Nanos::MAX);
    frames.value(5, Some((9, b"plain")));
    let mut body = AlignedVec::<16>::new();
    body.extend_from_slice(&frames.finish().concat()[HEADER_LEN..]);
    let batch = decode_client_batch(Bytes::from_owner(body)).unwrap();
    let [
        ClientMessage::UnlockedGet { id: 1, remaining_ns: 5_000, get: decoded, key },
        ClientMessage::UnlockedResponse { id: 3, row: Some(row), age_ns: 1_000 },
        ClientMessage::UnlockedResponse { id: 4, row: None, age_ns: 4_294_967_295_000 },
        ClientMessage::Response { id: 5, answer: PlainResponse::Value(Some(plain)) },
    ] = &batch.messages[..]
    else {
        panic!("{:?}", batch.messages)
    };
    assert_eq!(decoded.with(batch.body[key.clone()].into()), op);
    assert_eq!((row.version, &row.value[..], &plain.value[..]), (9, &b"value"[..], &b"plain"[..]));
}

#[test]
fn small_write_and_its_response_take_24_bytes_each() {
    let mut frames = PlainFrames::default();
    for id in 0..1000 {
        frames.request(id, 999, PlainRequest::Write { shard: ShardId(1) }, b"");
    }
    for id in 0..1000 {
        frames.written(id, id);
    }
    assert_eq!(frames.finish().concat().len() / 2000, 24);
}

#[test]
fn short_request_for_the_meta_shard_is_neither_sent_nor_accepted() {
    let mut frames = PlainFrames::default();
    frames.request(1, 0, PlainRequest::Write { shard: ShardId::META }, b"control");
    assert_eq!(decoded(&frames.finish().concat()).1, 0);

    let row = short_request(1, 0, PlainRequest::Write { shard: ShardId(1) }, b"").unwrap();
    let messages = vec![WireMessage::ShortRequests(vec![ShortRequest { shard: 0, ..row }])];
    let frame = frame_head(FrameKind::Batch, &WireBatch { messages, ..WireBatch::default() }, 0, 0, |_| {});
    let mut body = AlignedVec::<16>::new();
    body.extend_from_slice(&frame[HEADER_LEN..]);
    let error = decode_client_batch(Bytes::from_owner(body)).map(drop).unwrap_err();
    assert!(error.to_string().contains("meta shard"), "{error}");
}

#[test]
fn general_messages_round_trip_between_plain_ones() {
    let mut messages = Vec::from_iter((0..20).map(|id| add(&mut PlainFrames::default(), id)));
    let refused = Response::Rejected(Rejection::Unavailable { reason: "why".into() });
    messages.insert(3, Envelope::Response { id: 30, class: OpClass::Shard, response: refused });
    let get = PlainRequest::Get { shard: ShardId::META, range_epoch: 1, consistency: Consistency::ANY_AGE };
    let request = get.with("control".into());
    messages.insert(9, Envelope::Request { id: 31, remaining_ns: 1, op: request });
    assert_eq!(decoded(&encoded(&messages)), (vec![messages], 20));
}
