//! The encoding of control messages up to protocol 5, which has no control frames. A request is sent as a get on
//! shard 0, and its reply as the value. This is used only with older peers and clients.
//!
//! | request | range epoch | key | value in the response |
//! |---|---|---|---|
//! | notice | 0 | empty | the text; its version is 2 if the node is waiting, and otherwise 1 |
//! | TLS | 0 | `floetls1` | `floetls1`, then an archived `CertificateInfo` |
//! | tune | 0 | `floetun1`, then an archived `Tune` | `floetun1`, then an archived `Result` of settings |
//! | meta | 1 | `floemet2`, then an archived `MetaRequest` | `floemet2`, then an archived `Result` of a `MetaReply` |
//! | bootstrap | 0 | like a notice, but between cores and with a reserved id | the name of the stage; its version is the checksum |
//! | ranges | 1 | like a meta request, with a reserved id | like a meta request |
//!
//! A farewell is a response with the id [`ALL_OTHERS`]. A node responds to an unknown key with its notice. The
//! first release responds that there is no such shard.

use crate::boot_record::BootstrapStage;
use crate::op::{MetaResult, Reply};
use crate::placement;
use crate::placement::{MetaReply, MetaRequest};
use crate::protocol::control::{
    CertificateInfo, ControlError, ControlMessage, ControlReply, ControlRequest, Notice, SettingStatus, Tune,
};
use bytes::Bytes;
use floe_shard::archive::{decode_with_magic, encode_with_magic};
use floe_shard::peer::{ALL_OTHERS, PeerMessage};
use floe_shard::request::{Answer, Consistency, Query, Refusal, Request, Versioned};
use floe_shard::{NodeId, ShardId};
use rkyv::Archived;

const TLS: &[u8] = b"floetls1";
const TUNE: &[u8] = b"floetun1";
/// The range epoch of the meta shard. A read of shard 0 with epoch 0 is a request about the node itself.
const META_EPOCH: u64 = 1;
const BOOTSTRAP_ID: u64 = u64::MAX - 1;
const RANGES_ID: u64 = u64::MAX - 3;
/// The text with which an older placement driver rejects a request of a later release.
const UNSUPPORTED: &str = "the meta shard's leader doesn't know this question: upgrade its node";
const STAGE_NAMES: [(BootstrapStage, &str); 4] = [
    (BootstrapStage::New, "new"),
    (BootstrapStage::Ready, "ready"),
    (BootstrapStage::Bootstrapped, "founded"),
    (BootstrapStage::Joined, "founded"),
];

const _: () = assert!(
    size_of::<Archived<Tune>>() == 12
        && size_of::<Archived<SettingStatus>>() == 36
        && size_of::<Archived<CertificateInfo>>() == 56,
    "the archived layout is the wire format"
);

/// Encodes a control message from the node `origin`. Returns `None` if older nodes have no equivalent.
pub fn encode(message: ControlMessage, origin: NodeId) -> Option<PeerMessage> {
    Some(match message {
        ControlMessage::Request { id, remaining_ns, request } => {
            let (id, range_epoch, key) = match request {
                ControlRequest::Notice => (id, 0, Bytes::new()),
                ControlRequest::Tls => (id, 0, TLS.into()),
                ControlRequest::Tune(tune) => (id, 0, encode_with_magic(TUNE, &tune)),
                ControlRequest::Meta(request) => (id, META_EPOCH, placement::pack(&request)),
                ControlRequest::Bootstrap => (BOOTSTRAP_ID, 0, Bytes::new()),
                ControlRequest::Ranges(after) => {
                    (RANGES_ID, META_EPOCH, placement::pack(&MetaRequest::Ranges(after)))
                }
                _ => return None,
            };
            let consistency = if range_epoch == 0 { Consistency::ANY_AGE } else { Consistency::Linearizable };
            let request =
                Request::Read { shard: ShardId::META, range_epoch, query: Query::Get { key }, consistency };
            PeerMessage::Request { id, origin, remaining_ns, request }
        }
        ControlMessage::Reply(id, reply) => PeerMessage::Answer { id, answer: encode_reply(reply) },
        ControlMessage::Farewell => {
            let (id, answer) = farewell();
            PeerMessage::Answer { id, answer }
        }
        ControlMessage::Lookup(_)
        | ControlMessage::Listing(_)
        | ControlMessage::Transactions(_)
        | ControlMessage::Repair(_) => {
            return None;
        }
    })
}

/// The id and the response that encode a farewell.
pub fn farewell() -> (u64, Answer) {
    (ALL_OTHERS, Answer::Refused(Refusal::NotLeader { leader: None }))
}

/// Decodes a message from an older node, if it encodes a control message. `is_meta` says whether an id belongs to
/// one of the receiver's meta requests.
pub fn decode(message: &PeerMessage, is_meta: impl FnOnce(u64) -> bool) -> Option<ControlMessage> {
    match *message {
        PeerMessage::Request { id, remaining_ns, ref request, .. } => {
            let request = match decode_request(request)?.ok()? {
                ControlRequest::Notice => ControlRequest::Bootstrap,
                request => request,
            };
            Some(ControlMessage::Request { id, remaining_ns, request })
        }
        PeerMessage::Answer { id: ALL_OTHERS, .. } => Some(ControlMessage::Farewell),
        PeerMessage::Answer { id, ref answer } => {
            let request = match id {
                BOOTSTRAP_ID => ControlRequest::Bootstrap,
                RANGES_ID => ControlRequest::Ranges(0),
                _ if is_meta(id) => ControlRequest::Meta(MetaRequest::Status),
                _ => return None,
            };
            Some(ControlMessage::Reply(id, decode_reply(&request, answer)))
        }
        _ => None,
    }
}

/// Decodes a client's control request. Returns `None` if it is an ordinary request to a shard.
pub fn decode_request(request: &Request) -> Option<Result<ControlRequest, ControlError>> {
    if request.shard() != ShardId::META {
        return None;
    }
    let decoded = match request {
        Request::Read { range_epoch: META_EPOCH, query: Query::Get { key }, .. } => placement::unpack(key)
            .map(|request| match request {
                MetaRequest::Ranges(after) => ControlRequest::Ranges(after),
                request => ControlRequest::Meta(request),
            }),
        Request::Read { query: Query::Get { key }, .. } if key == TLS => Some(ControlRequest::Tls),
        Request::Read { query: Query::Get { key }, .. } if key.starts_with(TUNE) => {
            decode_with_magic(TUNE, key).map(ControlRequest::Tune)
        }
        _ => Some(ControlRequest::Notice),
    };
    Some(decoded.ok_or(ControlError::Unsupported))
}

/// Encodes a reply as the response to a get.
pub fn encode_reply(reply: Result<ControlReply, ControlError>) -> Answer {
    let value = |version, value| Answer::Value(Some(Versioned { version, value }));
    let meta = |reply: Result<MetaReply, String>| value(1, placement::pack(&reply));
    match reply {
        Ok(ControlReply::Notice(Some(Notice { waits, text }))) => value(1 + u64::from(waits), text.into()),
        Ok(ControlReply::Tls(Some((status, _)))) => value(1, encode_with_magic(TLS, &status)),
        Ok(ControlReply::Tune(settings)) => value(1, encode_with_magic(TUNE, &settings)),
        Ok(ControlReply::Meta(reply)) => meta(Ok(reply)),
        Ok(ControlReply::Bootstrap(stage, digest)) => {
            let name = STAGE_NAMES.iter().find(|(known, _)| *known == stage).map_or("", |(_, name)| name);
            value(digest.unwrap_or(0), name.into())
        }
        Ok(ControlReply::Ranges(total, descriptors)) => meta(Ok(MetaReply::Ranges(total, descriptors))),
        Ok(_) => Answer::Value(None),
        Err(ControlError::Refused(reason)) => meta(Err(reason)),
        Err(ControlError::Unsupported) => meta(Err(UNSUPPORTED.into())),
        Err(ControlError::Denied(reason)) => Answer::Refused(Refusal::Denied { reason }),
        Err(ControlError::Unanswered(reason)) => Answer::Refused(Refusal::Unavailable { reason }),
        Err(error) => Answer::Refused(match MetaResult::Err(error).into() {
            Reply::Refused(refusal) => refusal,
            _ => Refusal::DeadlinePassed,
        }),
    }
}

/// Decodes the response to a request. Only the variant of `request` matters, not its contents.
pub fn decode_reply(request: &ControlRequest, answer: &Answer) -> Result<ControlReply, ControlError> {
    let found = match (request, answer) {
        (_, Answer::Value(found)) => found.as_ref(),
        (ControlRequest::Bootstrap, Answer::Refused(Refusal::NoSuchShard { .. })) => {
            // The first release bootstraps the cluster at its first start.
            return Ok(ControlReply::Bootstrap(BootstrapStage::Bootstrapped, None));
        }
        (ControlRequest::Meta(_), _) | (_, Answer::Refused(Refusal::Denied { .. })) => {
            return Reply::from(answer.clone()).into_meta().map(ControlReply::Meta);
        }
        _ => None,
    };
    let value = found.map_or(&[][..], |found| &found.value);
    let reply = match request {
        ControlRequest::Notice => Some(ControlReply::Notice(found.map(|found| Notice {
            waits: found.version > 1,
            text: String::from_utf8_lossy(value).into_owned(),
        }))),
        ControlRequest::Tls => {
            Some(ControlReply::Tls(decode_with_magic(TLS, value).zip(Some(Default::default()))))
        }
        ControlRequest::Tune(_) => decode_with_magic(TUNE, value).map(ControlReply::Tune),
        ControlRequest::Bootstrap => {
            let stage = STAGE_NAMES.iter().find(|(_, name)| name.as_bytes() == value);
            stage.map(|(stage, _)| ControlReply::Bootstrap(*stage, found.map(|found| found.version)))
        }
        ControlRequest::Ranges(_) => match placement::unpack::<Result<MetaReply, String>>(value) {
            Some(Ok(MetaReply::Ranges(total, descriptors))) => Some(ControlReply::Ranges(total, descriptors)),
            _ => None,
        },
        ControlRequest::Meta(_) => match placement::unpack::<Result<MetaReply, String>>(value) {
            Some(Err(reason)) if reason != UNSUPPORTED => return Err(ControlError::Refused(reason)),
            Some(reply) => reply.ok().map(ControlReply::Meta),
            None => return Err(ControlError::NoMetaShard),
        },
        _ => None,
    };
    reply.ok_or(ControlError::Unsupported)
}
