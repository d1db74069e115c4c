//! Decodes a batch between a client and a node. It is validated like any other batch, but gets, writes and their
//! responses are decoded into their compact form (`codec/plain.rs`).

use super::{Columns, Result, consistency_of, take};
use crate::op::{Envelope, OpClass};
use crate::protocol::codec::CodecError;
use crate::protocol::codec::plain::{PlainRequest, PlainResponse, UnlockedGet};
use crate::protocol::codec::wire::*;
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::request::{Consistency, Versioned};
use floe_shard::{Route, ShardId};
use std::ops::Range;

/// A batch from or to a client. It should contain only requests or only responses, which the receiver must check.
pub struct ClientBatch {
    /// The frame's body.
    pub body: Bytes,
    pub messages: Vec<ClientMessage>,
}

/// A message of a [`ClientBatch`].
#[derive(Debug)]
pub enum ClientMessage {
    /// A plain request. `payload` is the position of its key or command in the body.
    Request {
        id: u64,
        remaining_ns: Nanos,
        request: PlainRequest,
        payload: Range<usize>,
    },
    Response {
        id: u64,
        answer: PlainResponse,
    },
    /// A transaction's get. `key` is a position in the body.
    UnlockedGet {
        id: u64,
        remaining_ns: Nanos,
        get: UnlockedGet,
        key: Range<usize>,
    },
    /// The response to an `UnlockedGet` that a view has served.
    UnlockedResponse {
        id: u64,
        row: Option<Versioned>,
        age_ns: Nanos,
    },
    Other(Box<Envelope>),
}

impl ClientMessage {
    /// Converts to an envelope. Returns `None` for a plain request, whose payload is still in the body, and for
    /// the messages of transactions.
    pub fn into_envelope(self) -> Option<Envelope> {
        match self {
            Self::Request { .. } | Self::UnlockedGet { .. } | Self::UnlockedResponse { .. } => None,
            Self::Response { id, answer } => {
                Some(Envelope::Response { id, class: OpClass::Shard, response: answer.into() })
            }
            Self::Other(message) => Some(*message),
        }
    }
}

/// Decodes a body whose checksum has been verified.
///
/// # Errors
/// The body is invalid, and its connection should be closed.
pub fn decode_client_batch(body: Bytes) -> Result<ClientBatch> {
    let mut columns = Columns::of(&body)?;
    let meta = columns.meta;
    let mut messages = Vec::with_capacity(meta.messages.len());
    for row in meta.messages.iter() {
        match row {
            ArchivedWireMessage::ShortRequests(run) => {
                messages.reserve(run.len());
                for row in run.iter() {
                    messages.push(columns.short_request(row)?);
                }
            }
            ArchivedWireMessage::ShortResponses(run) => {
                messages.reserve(run.len());
                for row in run.iter() {
                    messages.push(columns.short_answer(row)?);
                }
            }
            row => messages.push(columns.client_message(row)?),
        }
    }
    columns.check_fully_consumed()?;
    if meta.beat.is_some() || meta.beat_response.is_some() {
        return Err(CodecError::Inconsistent("only cores exchange heartbeats"));
    }
    Ok(ClientBatch { body, messages })
}

impl Columns<'_> {
    #[inline]
    fn short_request(&mut self, row: &ArchivedShortRequest) -> Result<ClientMessage> {
        let shard = ShardId(row.shard.to_native().into());
        // The gateway's fast path must never see the meta shard (see `plain_request`).
        if shard == ShardId::META {
            return Err(CodecError::Inconsistent("a short request is for the meta shard"));
        }
        let range_epoch = row.range_epoch.to_native().into();
        let id = row.id.to_native();
        let remaining_ns = Nanos::from(row.remaining_us.to_native()) * 1_000;
        let len = row.len.to_native().into();
        let get = |consistency| PlainRequest::Get { shard, range_epoch, consistency };
        let request = match row.kind {
            ArchivedShortRequestKind::Write => PlainRequest::Write { shard },
            ArchivedShortRequestKind::LinearizableGet => get(Consistency::Linearizable),
            ArchivedShortRequestKind::LinearizableLocalGet => get(Consistency::LinearizableLocal),
            ArchivedShortRequestKind::AnyAgeGet => get(Consistency::ANY_AGE),
            ArchivedShortRequestKind::UnlockedGet { accepts_decided } => {
                let mut reader = [0; 16];
                let position = self.payload_range(reader.len())?;
                reader.copy_from_slice(&self.body[position]);
                let get = UnlockedGet { route: Route { shard, range_epoch }, reader, accepts_decided };
                return Ok(ClientMessage::UnlockedGet {
                    id,
                    remaining_ns,
                    get,
                    key: self.payload_range(len)?,
                });
            }
        };
        Ok(ClientMessage::Request { id, remaining_ns, request, payload: self.payload_range(len)? })
    }

    #[inline]
    fn short_answer(&mut self, row: &ArchivedShortResponse) -> Result<ClientMessage> {
        let id = row.id.to_native();
        let version = row.version.to_native();
        let unlocked = |row, age_us: u32| ClientMessage::UnlockedResponse {
            id,
            row,
            age_ns: Nanos::from(age_us) * 1_000,
        };
        let answer = match row.kind {
            ArchivedShortResponseKind::Written => PlainResponse::Written { version },
            ArchivedShortResponseKind::NoValue => PlainResponse::Value(None),
            ArchivedShortResponseKind::Value { len } => {
                let value = self.slice(len.to_native().into())?;
                PlainResponse::Value(Some(Versioned { version, value }))
            }
            ArchivedShortResponseKind::UnlockedNoValue { age_us } => {
                return Ok(unlocked(None, age_us.to_native()));
            }
            ArchivedShortResponseKind::UnlockedValue { len, age_us } => {
                let value = self.slice(len.to_native().into())?;
                return Ok(unlocked(Some(Versioned { version, value }), age_us.to_native()));
            }
        };
        Ok(ClientMessage::Response { id, answer })
    }

    #[inline]
    fn client_message(&mut self, row: &ArchivedWireMessage) -> Result<ClientMessage> {
        match row {
            ArchivedWireMessage::Request { id, remaining_ns, request, .. } => {
                if let Some(request) = plain_request(request) {
                    let len = take(&self.meta.lens, &mut self.len_at, 1)?[0].to_native();
                    let id = id.to_native();
                    let remaining_ns = remaining_ns.to_native();
                    let payload = self.payload_range(len as usize)?;
                    return Ok(ClientMessage::Request { id, remaining_ns, request, payload });
                }
            }
            ArchivedWireMessage::Response { id, answer } => {
                if let Some(answer) = self.plain_answer(answer)? {
                    return Ok(ClientMessage::Response { id: id.to_native(), answer });
                }
            }
            _ => {}
        }
        let envelope = self
            .envelope(row)?
            .ok_or(CodecError::Inconsistent("only cores exchange the messages of replicas"))?;
        Ok(ClientMessage::Other(Box::new(envelope)))
    }

    #[inline]
    fn plain_answer(&mut self, answer: &ArchivedWireResponse) -> Result<Option<PlainResponse>> {
        Ok(Some(match answer {
            ArchivedWireResponse::Written { version } => {
                PlainResponse::Written { version: version.to_native() }
            }
            ArchivedWireResponse::NoValue => PlainResponse::Value(None),
            ArchivedWireResponse::Value { version } => {
                PlainResponse::Value(Some(Versioned { version: version.to_native(), value: self.payload()? }))
            }
            _ => return Ok(None),
        }))
    }
}

/// Returns the plain form of a request, if it has one. Requests to the meta shard never do, because only
/// the general path rejects them.
fn plain_request(request: &ArchivedWireRequest) -> Option<PlainRequest> {
    let request = match request {
        ArchivedWireRequest::Write { shard } => PlainRequest::Write { shard: ShardId(shard.to_native()) },
        ArchivedWireRequest::Get { shard, range_epoch, consistency } => PlainRequest::Get {
            shard: ShardId(shard.to_native()),
            range_epoch: range_epoch.to_native(),
            consistency: consistency_of(consistency),
        },
        _ => return None,
    };
    (request.shard() != ShardId::META).then_some(request)
}
