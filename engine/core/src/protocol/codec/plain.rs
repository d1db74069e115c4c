//! The fast path for *plain* messages: gets, writes and their successful responses. These make up most of the
//! traffic between clients and nodes.
//!
//! On the wire they are short rows of 24 bytes, or ordinary rows of 120 bytes for a request whose numbers are too
//! large. In memory they take a third of the space of an
//! [`Envelope`](crate::op::Envelope), and their keys and commands need no separate allocation.
//!
//! A transaction's get of one key is a short row too, and so is a response without a lock. Any
//! other response to it comes in a control frame, like those to the transaction's other requests.

use super::archive::frame_head;
use super::encode::wire_consistency;
use super::wire::*;
use super::{COPY_BYTES_MAX, FrameKind, HEADER_LEN, PROLOGUE_LEN};
use crate::op::{OP_BYTES, Op, Response};
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::request::{Consistency, Query, Versioned};
use floe_shard::transaction::{Access, Reads, SmallBytes, Span};
use floe_shard::{LeaderRequest, Route, ShardId};

/// A frame is closed once it reaches this size.
const FRAME_BYTES: usize = 1 << 20;
/// The maximum space that is reserved in advance for a frame's payloads.
const RESERVED_BYTES_MAX: usize = 128 << 10;
/// The size of a short request or response.
const SHORT_ROW_BYTES: usize = size_of::<ArchivedShortRequest>();

const _: () = assert!(COPY_BYTES_MAX <= u16::MAX as usize, "a payload's length must fit a short row");

/// A get without its key, or a write without its command. Those bytes are passed separately, as the request's
/// payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlainRequest {
    Get { shard: ShardId, range_epoch: u64, consistency: Consistency },
    Write { shard: ShardId },
}

impl PlainRequest {
    pub fn shard(self) -> ShardId {
        let (Self::Get { shard, .. } | Self::Write { shard }) = self;
        shard
    }

    /// Combines the request with its payload.
    pub fn with(self, payload: Bytes) -> Op {
        match self {
            Self::Get { shard, range_epoch, consistency } => {
                Op::Read { shard, range_epoch, query: Query::Get { key: payload }, consistency }
            }
            Self::Write { shard } => Op::Write { shard, command: payload },
        }
    }

    /// The [`Op::size`] of a plain request with this payload.
    pub fn size(payload: &[u8]) -> usize {
        OP_BYTES + payload.len()
    }
}

/// A transaction's get that a view may serve without a lock, apart from its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnlockedGet {
    pub route: Route,
    /// The reader's id in little-endian order. It is needed if the get takes a lock after all.
    pub(super) reader: [u8; 16],
    pub(super) accepts_decided: bool,
}

impl UnlockedGet {
    /// Returns the get and its key, if the op is such a get.
    #[inline]
    pub fn of(op: &Op) -> Option<(Self, &SmallBytes)> {
        let (route, reads) = op.as_unlocked_read()?;
        let [(Span::Key(key), _)] = &reads.spans[..] else { return None };
        let reader = reads.reader?.to_le_bytes();
        Some((Self { route, reader, accepts_decided: reads.accepts_decided }, key))
    }

    /// Combines the get with its key.
    pub fn with(self, key: SmallBytes) -> Op {
        let reads = Reads {
            reader: Some(u128::from_le_bytes(self.reader)),
            spans: vec![(Span::Key(key), Access::Read)],
            accepts_decided: self.accepts_decided,
            accepts_unlocked: true,
            ..Reads::default()
        };
        Op::Leader(self.route, LeaderRequest::ReadMany(reads.into()).into())
    }

    /// The plain get that reads the same view and needs the same permission.
    pub fn as_plain(self) -> PlainRequest {
        let Route { shard, range_epoch } = self.route;
        PlainRequest::Get { shard, range_epoch, consistency: Consistency::Linearizable }
    }
}

/// The response to a successful plain request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlainResponse {
    Written { version: u64 },
    Value(Option<Versioned>),
}

impl From<PlainResponse> for Response {
    fn from(answer: PlainResponse) -> Self {
        match answer {
            PlainResponse::Written { version } => Self::Written { version },
            PlainResponse::Value(value) => Self::Value(value),
        }
    }
}

/// Encodes plain requests or responses into frames, one at a time. It copies every payload, so payloads must be
/// shorter than [`COPY_BYTES_MAX`].
#[derive(Default)]
pub struct PlainFrames {
    /// The buffers of the completed frames.
    parts: Vec<Bytes>,
    /// The rows of the open frame, and the lengths of the payloads of its full-size rows.
    rows: Vec<WireMessage>,
    lens: Vec<u32>,
    payloads: Vec<u8>,
    /// The number of short rows in the open frame.
    short_rows: usize,
    /// The capacity for the next run of short rows.
    expected_rows: usize,
    /// The number of messages in all frames.
    len: usize,
}

impl PlainFrames {
    /// The number of messages added.
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Reserves space for this many more messages, with payloads of about `bytes` each.
    pub fn reserve(&mut self, messages: usize, bytes: usize) {
        let messages = messages.min(FRAME_BYTES / ROW_BYTES);
        let has_payloads = (1..COPY_BYTES_MAX).contains(&bytes);
        if has_payloads {
            self.payloads.reserve((messages * bytes.next_multiple_of(8)).min(RESERVED_BYTES_MAX));
        }
        self.expected_rows = messages;
    }

    /// Adds a client's request.
    pub fn request(&mut self, id: u64, remaining_ns: Nanos, request: PlainRequest, payload: &[u8]) {
        if let Some(row) = short_request(id, remaining_ns, request, payload) {
            return self.push_short_request(row, payload);
        }
        let request = match request {
            PlainRequest::Get { shard, range_epoch, consistency } => {
                WireRequest::Get { shard: shard.0, range_epoch, consistency: wire_consistency(consistency) }
            }
            PlainRequest::Write { shard } => WireRequest::Write { shard: shard.0 },
        };
        self.push_full(WireMessage::Request { id, unused: 0, remaining_ns, request }, Some(payload));
    }

    /// Adds a transaction's get. Returns false, and adds nothing, if it does not fit a short row.
    pub fn unlocked_get(&mut self, id: u64, remaining_ns: Nanos, get: UnlockedGet, key: &[u8]) -> bool {
        if key.len() >= COPY_BYTES_MAX {
            return false;
        }
        let Some(row) = short_request(id, remaining_ns, get.as_plain(), key) else { return false };
        let kind = ShortRequestKind::UnlockedGet { accepts_decided: get.accepts_decided };
        self.payloads.extend_from_slice(&get.reader);
        self.push_short_request(ShortRequest { kind, ..row }, key);
        true
    }

    /// Adds the response to a transaction's get that a view has served.
    pub fn unlocked_value(&mut self, id: u64, found: Option<(u64, &[u8])>, age_ns: Nanos) {
        let (version, value) = found.unwrap_or_default();
        // A lower age is always safe.
        let age_us = u32::try_from(age_ns / 1_000).unwrap_or(u32::MAX);
        let kind = match found {
            Some(_) => ShortResponseKind::UnlockedValue { len: value.len() as u16, age_us },
            None => ShortResponseKind::UnlockedNoValue { age_us },
        };
        self.push_short_answer(ShortResponse { id, version, kind }, value);
    }

    /// Adds the response to a write.
    pub fn written(&mut self, id: u64, version: u64) {
        self.push_short_answer(ShortResponse { id, version, kind: ShortResponseKind::Written }, &[]);
    }

    /// Adds the response to a get, which has found a version and a value, or nothing.
    pub fn value(&mut self, id: u64, found: Option<(u64, &[u8])>) {
        let (version, value) = found.unwrap_or_default();
        let len = value.len() as u16;
        let kind =
            if found.is_some() { ShortResponseKind::Value { len } } else { ShortResponseKind::NoValue };
        self.push_short_answer(ShortResponse { id, version, kind }, value);
    }

    #[inline]
    fn push_short_request(&mut self, row: ShortRequest, payload: &[u8]) {
        match self.rows.last_mut() {
            Some(WireMessage::ShortRequests(run)) => run.push(row),
            _ => self.begin_run(WireMessage::ShortRequests, row),
        }
        self.short_rows += 1;
        self.end_message(payload);
    }

    #[inline]
    fn push_short_answer(&mut self, row: ShortResponse, payload: &[u8]) {
        match self.rows.last_mut() {
            Some(WireMessage::ShortResponses(run)) => run.push(row),
            _ => self.begin_run(WireMessage::ShortResponses, row),
        }
        self.short_rows += 1;
        self.end_message(payload);
    }

    /// Adds the full-size row that holds a run of short ones.
    fn begin_run<T>(&mut self, full_row: fn(Vec<T>) -> WireMessage, first: T) {
        let mut run = Vec::with_capacity(std::mem::take(&mut self.expected_rows));
        run.push(first);
        self.rows.push(full_row(run));
    }

    fn push_full(&mut self, row: WireMessage, payload: Option<&[u8]>) {
        self.rows.push(row);
        if let Some(payload) = payload {
            self.lens.push(payload.len() as u32);
        }
        self.end_message(payload.unwrap_or_default());
    }

    /// Adds the payload for the last row, and closes the frame if it is full.
    #[inline]
    fn end_message(&mut self, payload: &[u8]) {
        assert!(payload.len() < COPY_BYTES_MAX, "a payload of {} bytes is too long to copy", payload.len());
        self.len += 1;
        self.payloads.extend_from_slice(payload);
        self.payloads.resize(self.payloads.len().next_multiple_of(8), 0);
        if self.rows_bytes() + self.payloads.len() >= FRAME_BYTES {
            self.end_frame();
        }
    }

    fn rows_bytes(&self) -> usize {
        self.rows.len() * ROW_BYTES + self.short_rows * SHORT_ROW_BYTES
    }

    /// Returns the buffers of all frames, to be written back to back.
    pub fn finish(mut self) -> Vec<Bytes> {
        self.end_frame();
        self.parts
    }

    fn end_frame(&mut self) {
        if self.rows.is_empty() {
            return;
        }
        let capacity = HEADER_LEN + PROLOGUE_LEN + self.rows_bytes() + 4 * self.lens.len() + 8 + ROOT_BYTES;
        let messages = std::mem::take(&mut self.rows);
        let lens = std::mem::take(&mut self.lens);
        self.short_rows = 0;
        let meta = WireBatch { messages, lens, ..WireBatch::default() };
        let payloads = &mut self.payloads;
        let head = frame_head(FrameKind::Batch, &meta, capacity, payloads.len() as u32, |digest| {
            digest.update(payloads)
        });
        self.parts.push(head.into());
        if !payloads.is_empty() {
            self.parts.push(std::mem::take(payloads).into());
        }
    }
}

/// Returns the short row for a request, if its values fit.
#[inline]
fn short_request(
    id: u64,
    remaining_ns: Nanos,
    request: PlainRequest,
    payload: &[u8],
) -> Option<ShortRequest> {
    if request.shard() == ShardId::META {
        return None;
    }
    let (kind, range_epoch) = match request {
        PlainRequest::Write { .. } => (ShortRequestKind::Write, 0),
        PlainRequest::Get { consistency, range_epoch, .. } => match consistency {
            Consistency::Linearizable => (ShortRequestKind::LinearizableGet, range_epoch),
            Consistency::LinearizableLocal => (ShortRequestKind::LinearizableLocalGet, range_epoch),
            Consistency::ANY_AGE => (ShortRequestKind::AnyAgeGet, range_epoch),
            Consistency::Stale { .. } => return None,
        },
    };
    Some(ShortRequest {
        id,
        shard: request.shard().0.try_into().ok()?,
        range_epoch: range_epoch.try_into().ok()?,
        remaining_us: (remaining_ns / 1_000).try_into().ok()?,
        len: payload.len().try_into().ok()?,
        kind,
    })
}

#[cfg(test)]
mod tests;
