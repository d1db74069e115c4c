//! Control requests and replies as they travel up to protocol 5: as a get of shard 0, and as its value.
//!
//! | request | range epoch | key | value of the answer |
//! |---|---|---|---|
//! | notice | 0 | empty | the text; its version is 2 if the node waits, else 1 |
//! | TLS | 0 | `floetls1` | `floetls1`, an archived `TlsStatus` |
//! | tune | 0 | `floetun1`, an archived `Tune` | `floetun1`, an archived `Result` of settings |
//! | meta | 1 | `floemet2`, an archived `MetaRequest` | `floemet2`, an archived `Result` of a `Reply` |
//!
//! A node answers a key that it doesn't know with its notice. The first release answers that there is no such shard.
//!
//! Older nodes and clients are served in this encoding. Meta requests also use it wherever they are routed like a read:
//! from a `Client`, and between cores.

use super::{ControlReply, ControlRequest, Notice, SettingStatus, Tune};
use crate::meta::{self, MetaRequest, Reply, pack_behind, unpack_behind};
use crate::tls::TlsStatus;
use bytes::Bytes;
use floe_shard::ShardId;
use floe_shard::request::{Answer, Consistency, Query, Refusal, Request, Versioned};
use rkyv::Archived;

const TLS: &[u8] = b"floetls1";
const TUNE: &[u8] = b"floetun1";
/// The range epoch of the meta shard. A read of shard 0 under epoch 0 asks a node about itself.
const META_EPOCH: u64 = 1;
/// How a meta shard's leader refuses a request of a later release. Clients of later releases look for these words.
pub(crate) const UNKNOWN_QUESTION: &str =
    "the meta shard's leader doesn't know this question: upgrade its node";

type Settings = Result<Vec<SettingStatus>, String>;

const _: () = assert!(
    size_of::<Archived<Tune>>() == 12
        && size_of::<Archived<SettingStatus>>() == 36
        && size_of::<Archived<TlsStatus>>() == 56,
    "the archived layout is the wire format"
);

/// The read that stands for a request.
pub(crate) fn encode_request(request: &ControlRequest) -> Request {
    let key = match request {
        ControlRequest::Notice | ControlRequest::Driver => Bytes::new(),
        ControlRequest::Tls => TLS.into(),
        ControlRequest::Tune(tune) => pack_behind(TUNE, tune),
        ControlRequest::Meta(meta_request) => return meta_request.request(),
    };
    let (query, consistency) = (Query::Get { key }, Consistency::ANY_AGE);
    Request::Read { shard: ShardId::META, range_epoch: 0, query, consistency }
}

/// The control request that a request to shard 0 stands for, or the answer to one that can't be read.
pub(crate) fn decode_request(request: &Request) -> Result<ControlRequest, Answer> {
    if is_question(request) {
        let unknown = || Reply::answer(&Err("the node doesn't know this question: upgrade it".into()));
        return MetaRequest::of(request).map(ControlRequest::Meta).ok_or_else(unknown);
    }
    match request {
        Request::Read { query: Query::Get { key }, .. } if key == TLS => Ok(ControlRequest::Tls),
        Request::Read { query: Query::Get { key }, .. } if key.starts_with(TUNE) => unpack_behind(TUNE, key)
            .map(ControlRequest::Tune)
            .ok_or_else(|| value(pack_behind(TUNE, &Settings::Err("the question can't be read".into())))),
        _ => Ok(ControlRequest::Notice),
    }
}

/// The answer that stands for the reply to `request`.
pub(crate) fn encode_reply(request: &ControlRequest, reply: ControlReply) -> Answer {
    let said = |Notice { waits, text }| Versioned { version: 1 + u64::from(waits), value: text.into() };
    match reply {
        ControlReply::Notice(notice) => Answer::Value(notice.map(said)),
        ControlReply::Tls(status) => {
            status.map_or(Answer::Value(None), |(it, _)| value(pack_behind(TLS, &it)))
        }
        // This encoding has no such question.
        ControlReply::Driver(_) => Answer::Value(None),
        ControlReply::Settings(settings) => value(pack_behind(TUNE, &Settings::Ok(settings))),
        ControlReply::Meta(reply) => Reply::answer(&Ok(reply)),
        ControlReply::Refused(reason) if matches!(request, ControlRequest::Tune(_)) => {
            value(pack_behind(TUNE, &Settings::Err(reason)))
        }
        ControlReply::Refused(reason) => Reply::answer(&Err(reason)),
        ControlReply::Denied(reason) => Answer::Refused(Refusal::Denied { reason }),
        ControlReply::NoMetaShard => Answer::Refused(Refusal::NoSuchShard { shard: ShardId::META }),
        ControlReply::Unanswered(reason) => Answer::Refused(Refusal::Unavailable { reason }),
    }
}

/// The reply to `request` that an answer stands for.
pub(crate) fn decode_reply(request: &ControlRequest, answer: Answer) -> ControlReply {
    const NO_TUNING: &str = "the node runs an older release, which can't show or change its settings while it runs: \
                             upgrade it, or change its configuration and restart it";
    let said = match &answer {
        Answer::Refused(Refusal::Denied { reason }) => return ControlReply::Denied(reason.clone()),
        Answer::Value(said) => said.as_ref(),
        _ => None,
    };
    match request {
        ControlRequest::Notice => ControlReply::Notice(said.map(|said| Notice {
            waits: said.version > 1,
            text: String::from_utf8_lossy(&said.value).into_owned(),
        })),
        ControlRequest::Tls => ControlReply::Tls(
            said.and_then(|said| Some((unpack_behind(TLS, &said.value)?, Default::default()))),
        ),
        ControlRequest::Tune(_) => said
            .and_then(|said| unpack_behind::<Settings>(TUNE, &said.value))
            .unwrap_or_else(|| Err(NO_TUNING.into()))
            .map_or_else(ControlReply::Refused, ControlReply::Settings),
        ControlRequest::Driver => ControlReply::Driver(None),
        ControlRequest::Meta(_) => decode_meta_reply(answer),
    }
}

/// The reply to a meta request that an answer stands for.
pub(crate) fn decode_meta_reply(answer: Answer) -> ControlReply {
    if let Some(reply) = Reply::of(&answer) {
        return reply.map_or_else(ControlReply::Refused, ControlReply::Meta);
    }
    match answer {
        Answer::Refused(Refusal::NoSuchShard { .. }) | Answer::Value(_) => ControlReply::NoMetaShard,
        Answer::Refused(Refusal::Unavailable { reason }) => ControlReply::Unanswered(reason),
        Answer::Refused(Refusal::Denied { reason }) => ControlReply::Denied(reason),
        Answer::Refused(Refusal::Busy(reason)) => ControlReply::Unanswered(reason.to_string()),
        _ => ControlReply::Unanswered(
            "the meta shard has no leader in reach; it needs a majority of its nodes".into(),
        ),
    }
}

fn value(value: Bytes) -> Answer {
    Answer::Value(Some(Versioned { version: 1, value }))
}

impl MetaRequest {
    /// The request that asks this.
    pub fn request(&self) -> Request {
        read_of(meta::pack(self))
    }

    /// The question that a request asks, if it is one that this build knows.
    pub fn of(request: &Request) -> Option<Self> {
        let Request::Read { query: Query::Get { key }, .. } = request else { return None };
        meta::unpack(key)
    }
}

impl Reply {
    /// The answer that carries a reply, or the reason of a refusal.
    pub fn answer(reply: &Result<Self, String>) -> Answer {
        value(meta::pack(reply))
    }

    /// What an answer carries; `None` if it is another answer.
    pub fn of(answer: &Answer) -> Option<Result<Self, String>> {
        let Answer::Value(Some(Versioned { value, .. })) = answer else { return None };
        meta::unpack(value)
    }
}

/// A linearizable read of the meta shard.
pub(crate) fn read_of(key: Bytes) -> Request {
    let (query, consistency) = (Query::Get { key }, Consistency::Linearizable);
    Request::Read { shard: ShardId::META, range_epoch: META_EPOCH, query, consistency }
}

/// Whether a request has the form of a question.
pub(crate) fn is_question(request: &Request) -> bool {
    matches!(
        request,
        Request::Read { shard: ShardId::META, range_epoch: META_EPOCH, query: Query::Get { .. }, .. }
    )
}
