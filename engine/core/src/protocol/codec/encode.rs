//! Encodes messages into batch frames.
//!
//! An [`Encoder`] takes one message at a time and does not borrow it, so a core can encode straight from a
//! replica's log. It collects rows and columns, and archives them when the frame ends. Payloads are collected
//! separately, because the length of the metadata that precedes them is not known until then.

use super::archive::frame_head;
use super::wire::*;
use super::{COPY_BYTES_MAX, FRAME_BYTES_MAX, FrameKind, PROLOGUE_LEN};
use crate::error::explain;
use crate::op::{Envelope, Op, Response};
use crate::protocol::codec::{Batch, OutFrame};
use bytes::Bytes;
use floe_os::throttled;
use floe_raft::{Ack, Body, Entries, FollowerStamp, LeaderStamp, LentAppend, Mark, Membership, ReplicaId};
use floe_shard::descriptor::Descriptor;
use floe_shard::peer::{Beat, BeatResponse, PeerBatch, PeerMessage};
use floe_shard::request::{BusyReason, Consistency, Query, Rejection, Rest, ViewId};
use floe_shard::{Epoch, ShardId};
use floe_wal::Gather;
use std::time::Duration;

/// Encodes a batch, normally as one frame. A batch that exceeds [`FRAME_BYTES_MAX`] becomes several consecutive
/// frames. A single message that exceeds it is dropped, and an error is logged.
///
/// The entries of an append must be contiguous from `prev.index + 1`, and their terms must neither decrease nor
/// exceed the message's term. The receiver rejects any other terms.
pub fn encode(batch: &PeerBatch) -> OutFrame {
    let rows = batch.messages.len();
    let mut encoder = Encoder { payloads: Gather::with_expected_len(rows * ROW_BYTES), ..Encoder::default() };
    encoder.meta.messages.reserve_exact(rows);
    encoder.push_batch(batch);
    encoder.finish()
}

/// Like [`encode`], for a batch that may have envelopes.
pub fn encode_batch(batch: &Batch) -> OutFrame {
    let mut encoder = Encoder::default();
    encoder.push_batch(&batch.replicas);
    for envelope in &batch.envelopes {
        encoder.push_envelope(envelope);
    }
    encoder.finish()
}

/// Like [`encode`], but with short rows, as a core encodes for its peers.
pub fn encode_for_peer(batch: &PeerBatch) -> OutFrame {
    let mut encoder = Encoder::default();
    encoder.use_short_rows(true);
    encoder.push_batch(batch);
    encoder.finish()
}

/// The space in a frame's body that is available for messages and heartbeats.
const CAPACITY_BYTES: usize = FRAME_BYTES_MAX - PROLOGUE_LEN - ROOT_BYTES;
/// After a frame with more metadata than this, an encoder frees its columns instead of reusing them.
const KEPT_BYTES_MAX: usize = 128 << 10;
const BEAT_BYTES: usize = 120;
const BEAT_ROW_BYTES: usize = 64;
/// The maximum metadata of one entry: its kind, version and length and a term run of its own, rounded up for
/// alignment.
const ENTRY_BYTES: usize = 24;
const ITEM_BYTES: usize = 32;
/// A run of short rows costs one full-size row itself. Without the fast path, which takes only short rows, a run is
/// therefore started only once the frame has this many rows.
const FULL_ROWS_FIRST: usize = 8;

/// An upper bound on a message's encoded size.
fn message_bytes(message: &PeerMessage) -> usize {
    let extra = match message {
        PeerMessage::Raft { message, .. } => match &message.body {
            Body::Append { entries, .. } => entries_bytes(Entries::of(entries)),
            Body::InstallSnapshot { membership, .. } => {
                let lists = [
                    &membership.voters,
                    &membership.voters_outgoing,
                    &membership.learners,
                    &membership.learners_next,
                ];
                ITEM_BYTES + 8 * lists.iter().map(|list| list.len()).sum::<usize>()
            }
            _ => 0,
        },
        PeerMessage::SnapshotOffer { .. } | PeerMessage::SnapshotPull { .. } => 0,
        PeerMessage::Placement { descriptor, .. } => descriptor_bytes(descriptor),
        PeerMessage::SnapshotChunk { data, .. } => payload_bytes(data.len()),
    };
    ROW_BYTES + ITEM_BYTES + extra
}

/// An upper bound on an envelope's encoded size.
fn envelope_bytes(envelope: &Envelope) -> usize {
    let extra = match envelope {
        Envelope::Request { op, .. } => payload_bytes(op.size()) + ITEM_BYTES,
        Envelope::Response { response, .. } => match response {
            Response::Value(Some(value)) => payload_bytes(value.value.len()),
            Response::Rows { rows, .. } => {
                rows.iter().map(|row| row.key.len() + row.value.value.len() + 2 * ITEM_BYTES).sum()
            }
            Response::Rejected(
                Rejection::WrongEpoch { descriptor } | Rejection::OutOfRange { descriptor },
            ) => descriptor_bytes(descriptor),
            Response::Rejected(
                Rejection::BadCommand { reason }
                | Rejection::Unavailable { reason }
                | Rejection::BadChange { reason }
                | Rejection::Denied { reason },
            ) => payload_bytes(reason.len()),
            Response::Rejected(rejection @ (Rejection::Stopped | Rejection::SpansShards { .. })) => {
                payload_bytes(explain(rejection).len())
            }
            _ => 0,
        },
    };
    ROW_BYTES + ITEM_BYTES + extra
}

fn payload_bytes(len: usize) -> usize {
    len + ITEM_BYTES
}

fn descriptor_bytes(Descriptor { range, replicas, .. }: &Descriptor) -> usize {
    payload_bytes(range.start.len()) + payload_bytes(range.end.len()) + ITEM_BYTES * replicas.len()
}

fn entries_bytes(entries: Entries<'_>) -> usize {
    entries.iter().map(|entry| padded(entry.data.len()) + ENTRY_BYTES).sum()
}

fn padded(len: usize) -> usize {
    len.next_multiple_of(8)
}

/// Converts a length to `u32`. `reserve` has already bounded it.
fn narrow(len: usize) -> u32 {
    u32::try_from(len).expect("bounded by FRAME_BYTES_MAX when the frame was planned")
}

/// Builds frames incrementally. When it is reused, it allocates only the buffers that are sent with a frame.
#[derive(Default)]
pub struct Encoder {
    /// The metadata and the payloads of the open frame.
    meta: WireBatch,
    payloads: Gather,
    /// An upper bound on their size.
    planned_bytes: usize,
    /// The frames that have already been completed.
    finished_frames: OutFrame,
    /// Whether the receiver is a core, and so accepts [`ShortRow`]s.
    may_shorten: bool,
    /// The number of rows that a frame must have before short rows are used.
    full_rows_first: usize,
    /// The number of short rows in the open frame.
    short_rows: usize,
    /// An empty vector for the first run of the next frame.
    spare_run: Vec<ShortRow>,
}

impl Encoder {
    /// Encodes appends and acknowledgements in their short form from now on.
    pub(crate) fn use_short_rows(&mut self, has_fast_path: bool) {
        self.may_shorten = true;
        self.full_rows_first = if has_fast_path { 0 } else { FULL_ROWS_FIRST };
    }

    /// Whether nothing was added since the last [`Encoder::finish`].
    pub(crate) fn is_empty(&self) -> bool {
        self.planned_bytes == 0 && self.finished_frames.parts.is_empty()
    }

    /// Adds a batch. At most one batch before each [`Encoder::finish`] may contain heartbeats or responses to them.
    pub(crate) fn push_batch(&mut self, batch: &PeerBatch) {
        if let Some(beat) = &batch.beat
            && self.reserve(BEAT_BYTES + beat.groups.len() * BEAT_ROW_BYTES)
        {
            self.meta.beat = Some(wire_beat(beat));
        }
        if let Some(response) = &batch.beat_response
            && self.reserve(BEAT_BYTES + response.groups.len() * BEAT_ROW_BYTES)
        {
            self.meta.beat_response = Some(wire_beat_reply(response));
        }
        for message in batch.messages.iter() {
            self.push(message);
        }
    }

    /// Adds a message.
    pub(crate) fn push(&mut self, message: &PeerMessage) {
        if self.reserve(message_bytes(message)) {
            let row = self.message(message);
            self.push_row(row);
        }
    }

    /// Adds an envelope of `OpClass::Shard`.
    pub(crate) fn push_envelope(&mut self, envelope: &Envelope) {
        if self.reserve(envelope_bytes(envelope)) {
            let row = match *envelope {
                Envelope::Request { id, remaining_ns, ref op } => {
                    WireMessage::Request { id, unused: 0, remaining_ns, request: self.request(op) }
                }
                Envelope::Response { id, ref response, .. } => {
                    WireMessage::Response { id, answer: self.answer(response) }
                }
            };
            self.meta.messages.push(row);
        }
    }

    /// Adds an append whose entries are borrowed from the log. It is encoded exactly like any other append.
    pub(crate) fn push_append(&mut self, shard: ShardId, epoch: Epoch, append: LentAppend<'_>) {
        let LentAppend { from, to, term, prev, commit, held_by_all, entries, stamp, .. } = append;
        if self.reserve(ROW_BYTES + ITEM_BYTES + entries_bytes(entries)) {
            let body = self.append(prev, commit, held_by_all, entries, stamp);
            self.push_row(raft_row(route(shard, from, to), epoch, term, body));
        }
    }

    /// Adds an acknowledgement. It is encoded exactly like the corresponding message.
    pub(crate) fn push_ack(&mut self, shard: ShardId, epoch: Epoch, ack: Ack) {
        if self.reserve(ROW_BYTES + ITEM_BYTES) {
            let body = WireBody::AppendAccepted { matched: ack.matched, stamp: follower_stamp(ack.stamp) };
            self.push_row(raft_row(route(shard, ack.from, ack.to), epoch, ack.term, body));
        }
    }

    /// Adds a row, in its short form if possible. Consecutive short rows share one full-size row.
    #[inline(always)]
    fn push_row(&mut self, row: WireMessage) {
        let rows = &mut self.meta.messages;
        let may_shorten = self.may_shorten
            && rows.len() >= self.full_rows_first
            && self.planned_bytes + ROW_BYTES <= CAPACITY_BYTES;
        if !may_shorten {
            return rows.push(row);
        }
        let Some(short) = ShortRow::of(&row) else { return rows.push(row) };
        self.short_rows += 1;
        if let Some(WireMessage::ShortRows(run)) = rows.last_mut() {
            return run.push(short);
        }
        self.begin_run(short);
    }

    fn begin_run(&mut self, first: ShortRow) {
        let mut run = std::mem::take(&mut self.spare_run);
        run.push(first);
        self.meta.messages.push(WireMessage::ShortRows(run));
        self.planned_bytes += ROW_BYTES;
        debug_assert!(
            self.planned_bytes <= CAPACITY_BYTES,
            "{} bytes overflow the frame",
            self.planned_bytes
        );
    }

    /// Returns everything that was added, as one or more frames, and leaves the encoder empty.
    pub(crate) fn finish(&mut self) -> OutFrame {
        self.end_frame();
        std::mem::take(&mut self.finished_frames)
    }

    /// Reserves space for `bytes`, and first ends the open frame if they do not fit. Returns `false` if they are
    /// too large for any frame.
    #[inline]
    fn reserve(&mut self, bytes: usize) -> bool {
        if self.planned_bytes + bytes > CAPACITY_BYTES {
            return self.reserve_in_next_frame(bytes);
        }
        self.planned_bytes += bytes;
        true
    }

    #[cold]
    fn reserve_in_next_frame(&mut self, bytes: usize) -> bool {
        if bytes > CAPACITY_BYTES {
            throttled!(ERROR, "dropping a message that exceeds the frame limit", bytes);
            return false;
        }
        self.end_frame();
        self.planned_bytes = bytes;
        true
    }

    fn end_frame(&mut self) {
        let meta = &self.meta;
        let rows =
            meta.messages.len() * ROW_BYTES + self.short_rows * size_of::<ArchivedShortRow>() + ROOT_BYTES;
        let columns = meta.lens.len() * 8 + meta.run_terms.len() * 12 + meta.entry_kinds.len() * 2;
        let capacity = rows + columns + 256 + self.payloads.copied_len().min(COPY_BYTES_MAX);
        let payload_len = narrow(meta.lens.iter().map(|&len| padded(len as usize)).sum());
        let head = frame_head(FrameKind::Batch, meta, capacity, payload_len, |digest| {
            self.payloads.for_each_slice(|slice| digest.update(slice))
        });

        if head.len() > KEPT_BYTES_MAX {
            self.meta = WireBatch::default();
        } else {
            if let Some(WireMessage::ShortRows(run)) = self.meta.messages.first_mut() {
                run.clear();
                self.spare_run = std::mem::take(run);
            }
            self.meta.clear();
        }
        self.payloads.drain_into_parts(head, &mut self.finished_frames.parts);
        self.planned_bytes = 0;
        self.short_rows = 0;
    }

    /// Adds a payload. A large one is shared instead of being copied.
    #[inline]
    fn push_payload(&mut self, bytes: &Bytes) {
        self.meta.lens.push(narrow(bytes.len()));
        self.payloads.put_payload(bytes, COPY_BYTES_MAX);
    }

    fn with_text(&mut self, text: &str, row: WireResponse) -> WireResponse {
        self.meta.lens.push(narrow(text.len()));
        self.payloads.put(text.as_bytes());
        self.payloads.pad(text.len());
        row
    }

    fn message(&mut self, message: &PeerMessage) -> WireMessage {
        match message {
            PeerMessage::Raft { shard, epoch, message } => raft_row(
                route(*shard, message.from, message.to),
                *epoch,
                message.term,
                self.body(&message.body),
            ),
            PeerMessage::SnapshotOffer { shard, from, to, term, generation, mark, len } => {
                WireMessage::SnapshotOffer {
                    route: route(*shard, *from, *to),
                    term: *term,
                    generation: *generation,
                    mark: wire_mark(*mark),
                    len: *len,
                }
            }
            PeerMessage::SnapshotPull { shard, from, to, generation, offset, len } => {
                WireMessage::SnapshotPull {
                    route: route(*shard, *from, *to),
                    generation: *generation,
                    offset: *offset,
                    len: *len,
                }
            }
            PeerMessage::SnapshotChunk { shard, from, to, generation, offset, data } => {
                self.push_payload(data);
                WireMessage::SnapshotChunk {
                    route: route(*shard, *from, *to),
                    generation: *generation,
                    offset: *offset,
                }
            }
            PeerMessage::Placement { shard, from, to, descriptor } => WireMessage::Placement {
                route: route(*shard, *from, *to),
                descriptor: self.descriptor(descriptor),
            },
        }
    }

    fn body(&mut self, body: &Body) -> WireBody {
        match body {
            Body::PreVote { last } => WireBody::PreVote { last: wire_mark(*last) },
            Body::PreVoteReply { granted } => WireBody::PreVoteReply { granted: *granted },
            Body::Vote { last, transfer } => WireBody::Vote { last: wire_mark(*last), transfer: *transfer },
            Body::VoteReply { granted } => WireBody::VoteReply { granted: *granted },
            Body::Append { prev, commit, held_by_all, entries, stamp } => {
                self.append(*prev, *commit, *held_by_all, Entries::of(entries), *stamp)
            }
            Body::AppendAccepted { matched, stamp } => {
                WireBody::AppendAccepted { matched: *matched, stamp: follower_stamp(*stamp) }
            }
            Body::AppendRejected { prev, hint, stamp } => WireBody::AppendRejected {
                prev: wire_mark(*prev),
                hint: wire_mark(*hint),
                stamp: follower_stamp(*stamp),
            },
            Body::Heartbeat { commit, read_round, stamp } => {
                WireBody::Heartbeat { commit: *commit, read_round: *read_round, stamp: leader_stamp(*stamp) }
            }
            Body::HeartbeatReply { read_round, stamp } => {
                WireBody::HeartbeatReply { read_round: *read_round, stamp: follower_stamp(*stamp) }
            }
            Body::TimeoutNow => WireBody::TimeoutNow,
            Body::ReadIndex { context } => WireBody::ReadIndex { context: *context },
            Body::ReadIndexReply { context, index } => {
                WireBody::ReadIndexReply { context: *context, index: *index }
            }
            Body::AppendFull { matched, stamp } => {
                WireBody::AppendFull { matched: *matched, stamp: follower_stamp(*stamp) }
            }
            Body::ReadIndexRejected { context } => WireBody::ReadIndexRejected { context: *context },
            Body::InstallSnapshot { mark, membership, stamp } => WireBody::InstallSnapshot {
                mark: wire_mark(*mark),
                lists: self.membership(membership),
                auto_leave: membership.auto_leave,
                stamp: leader_stamp(*stamp),
            },
        }
    }

    #[inline(always)]
    fn append(
        &mut self,
        prev: Mark,
        commit: u64,
        held_by_all: u64,
        entries: Entries<'_>,
        stamp: LeaderStamp,
    ) -> WireBody {
        let mut runs = 0;
        let mut term = None;
        for (entry, index) in entries.iter().zip(prev.index.wrapping_add(1)..) {
            debug_assert_eq!(entry.mark.index, index, "entries of an append are contiguous");
            let meta = &mut self.meta;
            if term != Some(entry.mark.term) {
                term = Some(entry.mark.term);
                meta.run_terms.push(entry.mark.term);
                meta.run_counts.push(0);
                runs += 1;
            }
            if let Some(count) = meta.run_counts.last_mut() {
                *count += 1;
            }
            meta.entry_kinds.push(entry.kind as u8);
            meta.entry_versions.push(entry.version);
            self.push_payload(&entry.data);
        }
        let prev = wire_mark(prev);
        let entries = narrow(entries.len());
        let stamp = leader_stamp(stamp);
        WireBody::Append { prev, commit, held_by_all, entries, runs, stamp }
    }

    fn membership(&mut self, membership: &Membership) -> [u32; 4] {
        [&membership.voters, &membership.voters_outgoing, &membership.learners, &membership.learners_next]
            .map(|list| {
                self.meta.members.extend(list.iter().map(|id| id.get()));
                narrow(list.len())
            })
    }

    fn request(&mut self, op: &Op) -> WireRequest {
        match op {
            Op::Write { shard, command } => {
                self.push_payload(command);
                WireRequest::Write { shard: shard.0 }
            }
            Op::Read { shard, range_epoch, query, consistency } => {
                let shard = shard.0;
                let range_epoch = *range_epoch;
                let consistency = wire_consistency(*consistency);
                match query {
                    Query::Get { key } => {
                        self.push_payload(key);
                        WireRequest::Get { shard, range_epoch, consistency }
                    }
                    Query::Scan { start, end, limit, bytes_max, reverse, view } => {
                        self.push_payload(start);
                        self.push_payload(end);
                        WireRequest::Scan {
                            shard,
                            range_epoch,
                            consistency,
                            limit: *limit,
                            bytes_max: *bytes_max,
                            reverse: *reverse,
                            view: wire_view(*view),
                        }
                    }
                }
            }
            Op::TransferLeadership { shard, to } => {
                WireRequest::TransferLeadership { shard: shard.0, to: to.0 }
            }
            Op::ChangeMembers { shard, changes, force } => {
                let numbers = changes.iter().flat_map(|change| [change.node.0, change.to as u64]);
                self.meta.members.extend(numbers);
                WireRequest::ChangeMembers { shard: shard.0, changes: narrow(changes.len()), force: *force }
            }
            Op::Query { route, key, payload, consistency } => {
                self.push_payload(key);
                self.push_payload(payload);
                let consistency = wire_consistency(*consistency);
                WireRequest::Query { shard: route.shard.0, range_epoch: route.range_epoch, consistency }
            }
            Op::Leader(..) | Op::Transact(..) | Op::Snapshot { .. } | Op::Holder(..) | Op::Meta(_) => {
                unreachable!("an op of class {:?} in a batch frame", op.class())
            }
        }
    }

    fn answer(&mut self, response: &Response) -> WireResponse {
        match response {
            Response::Written { version } => WireResponse::Written { version: *version },
            Response::ConditionFailed { condition } => {
                WireResponse::ConditionFailed { condition: *condition }
            }
            Response::Value(None) => WireResponse::NoValue,
            Response::Value(Some(value)) => {
                self.push_payload(&value.value);
                WireResponse::Value { version: value.version }
            }
            Response::Rows { rows, rest } => {
                for row in rows {
                    self.push_payload(&row.key);
                    self.push_payload(&row.value.value);
                    self.meta.row_versions.push(row.value.version);
                }
                let view = match rest {
                    Rest::Held(view) => Some(*view),
                    Rest::Nothing | Rest::More | Rest::In(_) => None,
                };
                let more = *rest != Rest::Nothing;
                WireResponse::Rows { rows: narrow(rows.len()), more, view: wire_view(view) }
            }
            Response::Done => WireResponse::Done,
            Response::Rejected(rejection) => self.rejection(rejection),
            Response::Unknown(reason) => WireResponse::Unknown { reason: *reason as u8 },
            Response::Undecided
            | Response::Leader(_)
            | Response::View(_)
            | Response::Snapshot(_)
            | Response::Checkpoints(_)
            | Response::Meta(_) => self.answer(&Response::MISMATCHED),
        }
    }

    fn rejection(&mut self, rejection: &Rejection) -> WireResponse {
        match rejection {
            Rejection::Busy(reason) => WireResponse::Busy { reason: *reason as u8 },
            Rejection::NotLeader { leader } => WireResponse::NotLeader { leader: leader.map(|node| node.0) },
            Rejection::WrongEpoch { descriptor } => {
                WireResponse::WrongEpoch { descriptor: self.descriptor(descriptor) }
            }
            Rejection::OutOfRange { descriptor } => {
                WireResponse::OutOfRange { descriptor: self.descriptor(descriptor) }
            }
            Rejection::NoSuchShard { shard } | Rejection::AskAnother { shard } => {
                WireResponse::NoSuchShard { shard: shard.0 }
            }
            Rejection::BadCommand { reason } => self.with_text(reason, WireResponse::BadCommand),
            Rejection::Overwritten => WireResponse::Overwritten,
            Rejection::DeadlinePassed => WireResponse::DeadlinePassed,
            Rejection::Unavailable { reason } => self.with_text(reason, WireResponse::Unavailable),
            Rejection::NotAMember { node } => WireResponse::NotAMember { node: node.0 },
            Rejection::TooStale { age } => {
                WireResponse::TooStale { age_ns: age.map_or(u64::MAX, narrow_duration) }
            }
            Rejection::Forgotten { horizon } => WireResponse::Forgotten { horizon: *horizon },
            Rejection::Denied { reason } => self.with_text(reason, WireResponse::Denied),
            Rejection::Locked { leader } => WireResponse::Locked { leader: leader.map(|node| node.0) },
            Rejection::Aborted => WireResponse::Aborted,
            Rejection::ViewGone => WireResponse::ViewGone,
            Rejection::BadChange { reason } => self.with_text(reason, WireResponse::BadChange),
            Rejection::Merging => WireResponse::Busy { reason: BusyReason::MemberChange as u8 },
            Rejection::Stopped | Rejection::SpansShards { .. } => {
                self.with_text(&explain(rejection), WireResponse::Unavailable)
            }
        }
    }

    fn descriptor(&mut self, descriptor: &Descriptor) -> WireDescriptor {
        self.push_payload(&descriptor.range.start);
        self.push_payload(&descriptor.range.end);
        for place in &*descriptor.replicas {
            self.meta.place_replicas.push(place.replica.get());
            self.meta.place_nodes.push(place.node.0);
            self.meta.place_roles.push(place.role as u8);
        }
        WireDescriptor {
            shard: descriptor.shard.0,
            epoch_range: descriptor.epoch.range,
            epoch_membership: descriptor.epoch.membership,
            next_replica_id: descriptor.next_replica_id,
            feature_level: descriptor.feature_level,
            places: narrow(descriptor.replicas.len()),
        }
    }
}

#[inline]
fn raft_row(route: WireRoute, epoch: Epoch, term: u64, body: WireBody) -> WireMessage {
    WireMessage::Raft { route, epoch_range: epoch.range, epoch_membership: epoch.membership, term, body }
}

#[inline]
fn route(shard: ShardId, from: ReplicaId, to: ReplicaId) -> WireRoute {
    WireRoute { shard: shard.0, from: from.get(), to: to.get() }
}

fn wire_mark(mark: Mark) -> WireMark {
    WireMark { term: mark.term, index: mark.index }
}

fn wire_view(view: Option<ViewId>) -> WireView {
    let (node, number) = view.map_or((0, 0), |view| (view.node.0, view.number));
    WireView { node, number }
}

pub(super) fn wire_consistency(consistency: Consistency) -> WireConsistency {
    match consistency {
        Consistency::Linearizable => WireConsistency::Linearizable,
        Consistency::LinearizableLocal => WireConsistency::LinearizableLocal,
        Consistency::ANY_AGE => WireConsistency::Stale { max_ns: u64::MAX },
        Consistency::Stale { max } => WireConsistency::Stale { max_ns: narrow_duration(max) },
    }
}

/// The duration in nanoseconds, capped at `u64::MAX - 1` (584 years) because `u64::MAX` has a special meaning.
fn narrow_duration(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).map_or(u64::MAX - 1, |ns| ns.min(u64::MAX - 1))
}

fn leader_stamp(stamp: LeaderStamp) -> WireLeaderStamp {
    WireLeaderStamp { sent_at_ns: stamp.sent_at_ns, echo: stamp.echo }
}

fn follower_stamp(stamp: FollowerStamp) -> WireFollowerStamp {
    WireFollowerStamp { echo_ns: stamp.echo_ns, promise_ns: stamp.promise_ns, stamp: stamp.stamp }
}

fn wire_beat(beat: &Beat) -> WireBeat {
    let rows = &beat.groups;
    WireBeat {
        boot_epoch: beat.boot_epoch,
        shards: rows.iter().map(|row| row.shard.0).collect(),
        from: rows.iter().map(|row| row.from.get()).collect(),
        to: rows.iter().map(|row| row.to.get()).collect(),
        terms: rows.iter().map(|row| row.term).collect(),
        commits: rows.iter().map(|row| row.commit).collect(),
        read_rounds: rows.iter().map(|row| row.read_round).collect(),
        sent_at_ns: rows.iter().map(|row| row.stamp.sent_at_ns).collect(),
        echoes: rows.iter().map(|row| row.stamp.echo).collect(),
        retired: WireRetired::default(),
    }
}

fn wire_beat_reply(response: &BeatResponse) -> WireBeatResponse {
    let rows = &response.groups;
    WireBeatResponse {
        boot_epoch: response.boot_epoch,
        shards: rows.iter().map(|row| row.shard.0).collect(),
        from: rows.iter().map(|row| row.from.get()).collect(),
        to: rows.iter().map(|row| row.to.get()).collect(),
        terms: rows.iter().map(|row| row.term).collect(),
        read_rounds: rows.iter().map(|row| row.read_round).collect(),
        echo_ns: rows.iter().map(|row| row.stamp.echo_ns).collect(),
        promise_ns: rows.iter().map(|row| row.stamp.promise_ns).collect(),
        stamps: rows.iter().map(|row| row.stamp.stamp).collect(),
    }
}
