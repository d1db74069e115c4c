//! Tests of the wire codec: round trips of random batches, corrupt frames and size limits.

use super::*;
use crate::op::{Op, OpClass, Response};
use crate::seam::OutFrame;
use bytes::Bytes;
use floe_checker::random::Random;
use floe_raft::{Body, Entry, EntryKind, FollowerStamp, LeaderStamp, Mark, Membership, Message, ReplicaId};
use floe_shard::descriptor::{Descriptor, KeyRange, ReplicaPlace, ReplicaRole};
use floe_shard::peer::{Beat, BeatResponse, GroupBeat, GroupBeatResponse, PeerBatch, PeerMessage};
use floe_shard::request::{
    BusyReason, Consistency, MemberChange, Query, Rejection, Rest, Row, Seat, UnknownReason, Versioned,
    ViewId,
};
use floe_shard::{Epoch, NodeId, Route, ShardId};
use rkyv::util::AlignedVec;
use std::assert_matches;
use std::time::Duration;

/// A generator of random message batches.
struct BatchGenerator(Random);

impl BatchGenerator {
    fn new(seed: u64) -> Self {
        Self(Random::new(seed))
    }
    fn next(&mut self) -> u64 {
        self.0.next_u64()
    }
    fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }
    /// Returns a number that is often very small or close to `u64::MAX`.
    fn number(&mut self) -> u64 {
        match self.below(4) {
            0 => self.below(10),
            1 => u64::MAX - self.below(3),
            _ => self.next(),
        }
    }
    fn flag(&mut self) -> bool {
        self.below(2) == 1
    }
    fn bytes(&mut self) -> Bytes {
        let len = match self.below(12) {
            0 => 0,
            1 => COPY_BYTES_MAX as u64 - 1 + self.below(3),
            2 => 10_000 + self.below(9),
            _ => self.below(200),
        };
        (0..len).map(|_| self.next() as u8).collect()
    }
    fn text(&mut self) -> String {
        (0..self.below(20)).map(|_| ['a', 'é', '冰', ' '][self.below(4) as usize]).collect()
    }
    fn id(&mut self) -> ReplicaId {
        ReplicaId::new(self.number().max(1)).unwrap()
    }
    fn shard(&mut self) -> ShardId {
        ShardId(self.number())
    }
    fn node(&mut self) -> NodeId {
        NodeId(self.number())
    }
    fn mark(&mut self) -> Mark {
        Mark::new(self.number(), self.number())
    }
    fn epoch(&mut self) -> Epoch {
        Epoch { range: self.number(), membership: self.number() }
    }
    fn leader_stamp(&mut self) -> LeaderStamp {
        LeaderStamp { sent_at_ns: self.number(), echo: self.number() }
    }
    fn follower_stamp(&mut self) -> FollowerStamp {
        FollowerStamp { echo_ns: self.number(), promise_ns: self.number(), stamp: self.number() }
    }
    fn ids(&mut self) -> Vec<ReplicaId> {
        (0..self.below(4)).map(|_| self.id()).collect()
    }

    fn append(&mut self, term: u64) -> Body {
        let prev = Mark::new(self.below(term + 1), self.below(1 << 40));
        let mut at = prev.term;
        let entries = (0..self.below(8)).map(|n| {
            at += self.below(term - at + 1);
            Entry {
                mark: Mark::new(at, prev.index + 1 + n),
                kind: EntryKind::from_u8(self.below(4) as u8).unwrap(),
                version: self.next() as u8,
                data: self.bytes(),
            }
        });
        let entries = entries.collect();
        let commit = self.number();
        let held_by_all = self.number();
        Body::Append { prev, commit, held_by_all, entries, stamp: self.leader_stamp() }
    }

    fn body(&mut self, term: u64) -> Body {
        match self.below(16) {
            0 => Body::PreVote { last: self.mark() },
            1 => Body::PreVoteReply { granted: self.flag() },
            2 => Body::Vote { last: self.mark(), transfer: self.flag() },
            3 => Body::VoteReply { granted: self.flag() },
            4 => Body::AppendAccepted { matched: self.number(), stamp: self.follower_stamp() },
            5 => Body::AppendRejected { prev: self.mark(), hint: self.mark(), stamp: self.follower_stamp() },
            6 => Body::Heartbeat {
                commit: self.number(),
                read_round: self.number(),
                stamp: self.leader_stamp(),
            },
            7 => Body::HeartbeatReply { read_round: self.number(), stamp: self.follower_stamp() },
            8 => Body::TimeoutNow,
            9 => Body::ReadIndex { context: self.number() },
            10 => Body::ReadIndexReply { context: self.number(), index: self.number() },
            11 => Body::InstallSnapshot {
                mark: self.mark(),
                membership: Membership {
                    voters: self.ids(),
                    voters_outgoing: self.ids(),
                    learners: self.ids(),
                    learners_next: self.ids(),
                    auto_leave: self.flag(),
                },
                stamp: self.leader_stamp(),
            },
            13 => Body::AppendFull { matched: self.number(), stamp: self.follower_stamp() },
            12 => Body::ReadIndexRejected { context: self.number() },
            _ => self.append(term),
        }
    }

    fn request(&mut self) -> Op {
        let consistency = match self.below(4) {
            0 => Consistency::Linearizable,
            1 => Consistency::LinearizableLocal,
            2 => Consistency::ANY_AGE,
            _ => Consistency::Stale { max: Duration::from_nanos(self.number().min(u64::MAX - 1)) },
        };
        let shard = self.shard();
        let range_epoch = self.number();
        match self.below(6) {
            0 => Op::Write { shard, command: self.bytes() },
            5 => Op::Query {
                route: Route { shard, range_epoch },
                key: self.bytes(),
                payload: self.bytes(),
                consistency,
            },
            1 => Op::Read { shard, range_epoch, query: Query::Get { key: self.bytes() }, consistency },
            2 => Op::Read {
                shard,
                range_epoch,
                query: Query::Scan {
                    start: self.bytes(),
                    end: self.bytes(),
                    limit: self.next() as u32,
                    bytes_max: self.next() as u32,
                    reverse: self.flag(),
                    view: self.flag().then(|| self.view()),
                },
                consistency,
            },
            3 => {
                let one = |this: &mut Self| MemberChange {
                    node: this.node(),
                    to: Seat::from_u8(this.below(3) as u8).unwrap(),
                };
                let count = self.below(4);
                let changes = (0..count).map(|_| one(self)).collect();
                Op::ChangeMembers { shard, changes, force: self.flag() }
            }
            _ => Op::TransferLeadership { shard, to: self.node() },
        }
    }

    fn view(&mut self) -> ViewId {
        ViewId { node: self.node(), number: self.number().max(1) }
    }

    fn descriptor(&mut self) -> Box<Descriptor> {
        let mut id = 0;
        let count = 1 + self.below(6);
        // The first replica votes in both halves of a joint configuration, so the membership is valid whatever roles
        // the others get.
        let place = |at: u64| {
            id += 1 + self.below(1 << 20);
            let role = if at == 0 { 0 } else { self.below(5) as u8 };
            let replica = ReplicaId::new(id).unwrap();
            let role = ReplicaRole::from_u8(role).unwrap();
            ReplicaPlace { replica, node: self.node(), role }
        };
        let replicas = (0..count).map(place).collect();
        Box::new(Descriptor {
            shard: self.shard(),
            range: KeyRange { start: self.bytes(), end: self.bytes() },
            epoch: self.epoch(),
            replicas,
            next_replica_id: self.number(),
            feature_level: self.next() as u32,
        })
    }

    fn versioned(&mut self) -> Versioned {
        Versioned { version: self.number(), value: self.bytes() }
    }

    fn answer(&mut self) -> Response {
        let rejection = match self.below(23) {
            0 => return Response::Written { version: self.number() },
            1 => return Response::ConditionFailed { condition: self.next() as u32 },
            2 => return Response::Value(None),
            3 => return Response::Value(Some(self.versioned())),
            4 => {
                let row = |this: &mut Self| Row { key: this.bytes(), value: this.versioned() };
                let rows = (0..self.below(9)).map(|_| row(self)).collect();
                let rest = match self.below(3) {
                    0 => Rest::Nothing,
                    1 => Rest::More,
                    _ => Rest::Held(self.view()),
                };
                return Response::Rows { rows, rest };
            }
            5 => return Response::Done,
            6 => {
                use UnknownReason as U;
                let all =
                    [U::DeadlinePassed, U::Disconnected, U::LeadershipLost, U::ShuttingDown, U::BadAnswer];
                return Response::Unknown(all[self.below(5) as usize]);
            }
            7 => {
                use BusyReason as B;
                let all = [
                    B::Requests,
                    B::UncommittedBytes,
                    B::DiskFull,
                    B::Transfer,
                    B::Transport,
                    B::MemberChange,
                    B::WriteBuffer,
                    B::Views,
                    B::LogMemory,
                    B::LogSpace,
                ];
                Rejection::Busy(all[self.below(10) as usize])
            }
            8 => Rejection::NotLeader { leader: None },
            9 => Rejection::NotLeader { leader: Some(self.node()) },
            10 => Rejection::WrongEpoch { descriptor: self.descriptor() },
            11 => Rejection::OutOfRange { descriptor: self.descriptor() },
            12 => Rejection::NoSuchShard { shard: self.shard() },
            13 => Rejection::BadCommand { reason: self.text() },
            14 => Rejection::Overwritten,
            15 => Rejection::DeadlinePassed,
            16 => Rejection::Unavailable { reason: self.text() },
            20 => Rejection::ViewGone,
            21 => Rejection::Denied { reason: self.text() },
            17 => Rejection::BadChange { reason: self.text() },
            18 => Rejection::TooStale { age: None },
            19 => Rejection::TooStale { age: Some(Duration::from_nanos(self.number().min(u64::MAX - 1))) },
            _ => Rejection::NotAMember { node: self.node() },
        };
        Response::Rejected(rejection)
    }

    fn envelope(&mut self) -> Envelope {
        let id = self.number();
        if self.below(3) == 0 {
            Envelope::Request { id, remaining_ns: self.number(), op: self.request() }
        } else {
            Envelope::Response { id, class: OpClass::Shard, response: self.answer() }
        }
    }

    fn batch_with_envelopes(&mut self) -> Batch {
        Batch { replicas: self.batch(), envelopes: (0..self.below(6)).map(|_| self.envelope()).collect() }
    }

    fn message(&mut self) -> PeerMessage {
        let shard = self.shard();
        let from = self.id();
        let to = self.id();
        let generation = self.number();
        let term = self.number();
        match self.below(10) {
            9 => PeerMessage::Placement { shard, from, to, descriptor: self.descriptor() },
            0 => {
                let mark = self.mark();
                let len = self.number();
                PeerMessage::SnapshotOffer { shard, from, to, term, generation, mark, len }
            }
            1 => {
                let offset = self.number();
                let len = self.next() as u32;
                PeerMessage::SnapshotPull { shard, from, to, generation, offset, len }
            }
            2 => {
                let offset = self.number();
                let data = self.bytes();
                PeerMessage::SnapshotChunk { shard, from, to, generation, offset, data }
            }
            _ => {
                let term = self.below(1 << 50);
                let message = Message { from, to, term, body: self.body(term) };
                PeerMessage::Raft { shard, epoch: self.epoch(), message }
            }
        }
    }

    /// Returns a number that is usually small. Occasionally it is the largest that fits into `bits` bits, or the
    /// smallest that does not.
    fn around(&mut self, bits: u32) -> u64 {
        match self.below(40) {
            0 => 1 << bits,
            1 => (1 << bits) - 1,
            _ => 1 + self.below(9),
        }
    }

    /// Returns an append or an acknowledgement, as Raft groups send them under load. Most fit the codec's short form.
    fn steady_message(&mut self) -> PeerMessage {
        let term = self.around(32);
        let index = self.below(1 << 40);
        let body = if self.flag() {
            let prev = Mark::new(term - u64::from(self.below(20) == 0), index);
            let entry = |n| Entry {
                mark: Mark::new(term, index + n),
                kind: EntryKind::Command,
                version: 1,
                data: "put".into(),
            };
            let commit = index + self.around(31);
            let held_by_all = index.saturating_sub(self.around(31) + 1);
            Body::Append {
                prev,
                commit,
                held_by_all,
                entries: (1..=self.below(3)).map(entry).collect(),
                stamp: self.leader_stamp(),
            }
        } else {
            Body::AppendAccepted {
                matched: index,
                stamp: FollowerStamp { promise_ns: self.around(32), ..self.follower_stamp() },
            }
        };
        let [from, to] = [(); 2].map(|()| ReplicaId::new(self.around(16)).unwrap());
        let epoch = Epoch { range: self.around(32), membership: self.around(32) };
        PeerMessage::Raft {
            shard: ShardId(self.around(32)),
            epoch,
            message: Message { from, to, term, body },
        }
    }

    fn busy_batch(&mut self) -> PeerBatch {
        let mut batch = self.batch();
        batch
            .messages
            .extend((0..60).map(|at| if at == 30 { self.message() } else { self.steady_message() }));
        batch
    }

    fn beat(&mut self) -> Beat {
        let group = |this: &mut Self| GroupBeat {
            shard: this.shard(),
            from: this.id(),
            to: this.id(),
            term: this.number(),
            commit: this.number(),
            read_round: this.number(),
            stamp: this.leader_stamp(),
        };
        let groups = (0..self.below(5)).map(|_| group(self)).collect();
        Beat { boot_epoch: self.number(), groups }
    }

    fn beat_response(&mut self) -> BeatResponse {
        let group = |this: &mut Self| GroupBeatResponse {
            shard: this.shard(),
            from: this.id(),
            to: this.id(),
            term: this.number(),
            read_round: this.number(),
            stamp: this.follower_stamp(),
        };
        let groups = (0..self.below(5)).map(|_| group(self)).collect();
        BeatResponse { boot_epoch: self.number(), groups }
    }

    fn batch(&mut self) -> PeerBatch {
        PeerBatch {
            beat: self.flag().then(|| self.beat()),
            beat_response: self.flag().then(|| self.beat_response()),
            messages: (0..self.below(12)).map(|_| self.message()).collect(),
        }
    }
}

fn flatten(frame: &OutFrame) -> Vec<u8> {
    frame.parts.concat()
}

/// Decodes the bytes of one connection as a driver does.
fn receive(mut wire: &[u8]) -> Result<Vec<Batch>, CodecError> {
    let mut batches = Vec::new();
    while !wire.is_empty() {
        let header = wire.first_chunk().ok_or(CodecError::Inconsistent("test: truncated header"))?;
        let head = parse_header(header)?;
        let Some(body) = wire[HEADER_LEN..].get(..head.body_len()) else {
            return Err(CodecError::Inconsistent("test: truncated body"));
        };
        batches.push(decode_body(&head, body)?);
        wire = &wire[HEADER_LEN + head.body_len()..];
    }
    Ok(batches)
}

fn aligned(body: &[u8]) -> Bytes {
    let mut aligned = AlignedVec::<16>::with_capacity(body.len());
    aligned.extend_from_slice(body);
    Bytes::from_owner(aligned)
}

fn decode_body(head: &FrameHead, body: &[u8]) -> Result<Batch, CodecError> {
    check_body(head, body)?;
    decode(aligned(body))
}

#[test]
fn random_batches_round_trip() {
    for seed in 1..=1500 {
        let mut generator = BatchGenerator::new(seed);
        let batch = generator.batch_with_envelopes();
        let frame = encode_batch(&batch);
        let wire = flatten(&frame);
        assert_eq!(wire.len(), frame.len(), "seed {seed}");
        assert_eq!(receive(&wire), Ok(vec![batch]), "seed {seed}");
    }
}

#[test]
fn short_rows_round_trip_and_save_space() {
    let mut saved = 0;
    for seed in 1..=300 {
        let batch = BatchGenerator::new(seed).busy_batch();
        let wire = flatten(&encode_for_peer(&batch));
        saved += encode(&batch).len() as i64 - wire.len() as i64;
        assert_eq!(decode(aligned(&wire[HEADER_LEN..])).unwrap().replicas, batch, "seed {seed}");
    }
    assert!(saved > 300 * 1000, "short rows saved only {saved} bytes");
}

#[test]
fn reused_encoder_produces_the_same_bytes_as_a_new_one() {
    let mut encoder = Encoder::default();
    for seed in 1..=300 {
        let batch = BatchGenerator::new(seed).batch();
        encoder.push_batch(&batch);
        assert_eq!(encoder.is_empty(), batch.is_empty(), "seed {seed}");
        assert_eq!(flatten(&encoder.finish()), flatten(&encode(&batch)), "seed {seed}");
    }
}

#[test]
fn payloads_are_aligned_and_big_ones_are_not_copied() {
    let big = Bytes::from(vec![7; COPY_BYTES_MAX]);
    let from = ReplicaId::new(1).unwrap();
    let chunk = |data: &Bytes| PeerMessage::SnapshotChunk {
        shard: ShardId(1),
        from,
        to: from,
        generation: 1,
        offset: 0,
        data: data.clone(),
    };
    let small = Bytes::from_static(b"abc");
    let messages = vec![chunk(&small), chunk(&big), chunk(&small)];
    let batch = PeerBatch { messages, ..PeerBatch::default() };
    let frame = encode(&batch);
    assert_eq!(frame.parts.len(), 3);
    assert_eq!(frame.parts[1].as_ptr(), big.as_ptr());
    for message in &receive(&flatten(&frame)).unwrap()[0].replicas.messages {
        let PeerMessage::SnapshotChunk { data, .. } = message else { panic!("{message:?}") };
        assert!((data.as_ptr() as usize).is_multiple_of(8));
    }
}

#[test]
fn decoding_rejects_every_bit_flip_and_truncation() {
    for seed in [3, 14, 159] {
        let mut generator = BatchGenerator::new(seed);
        let messages = (0..3).map(|_| generator.message()).collect();
        let batch = PeerBatch { beat: Some(generator.beat()), beat_response: None, messages };
        let wire = flatten(&encode(&batch));
        for cut in 1..wire.len() {
            assert!(receive(&wire[..cut]).is_err(), "seed {seed} cut at {cut}");
        }
        for bit in 0..(wire.len() * 8).min(40_000) {
            let mut corrupted = wire.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(receive(&corrupted).is_err(), "seed {seed} bit {bit}");
        }
    }
}

/// The checksum does not protect against a peer that sends garbage with a matching checksum.
#[test]
fn decoding_garbage_with_a_valid_checksum_never_panics() {
    for seed in 1..=400 {
        let mut generator = BatchGenerator::new(seed);
        let wire = flatten(&if seed <= 300 {
            encode_batch(&generator.batch_with_envelopes())
        } else {
            encode_for_peer(&generator.busy_batch())
        });
        let body = &wire[HEADER_LEN..];
        let meta = u32_at(body, 0) as usize + PROLOGUE_LEN;
        for _ in 0..200 {
            let mut corrupted = body.to_vec();
            for _ in 0..=generator.below(3) {
                let at = generator.below(meta as u64) as usize;
                corrupted[at] = [0, 1, 0xFF, generator.next() as u8][generator.below(4) as usize];
            }
            corrupted.truncate(corrupted.len() - (generator.below(8) == 0) as usize * 8);
            let _ = decode(aligned(&corrupted));
        }
        let noise: Vec<u8> = (0..generator.below(400)).map(|_| generator.next() as u8).collect();
        assert!(decode(aligned(&noise)).is_err());
    }
}

#[test]
fn header_with_an_oversized_body_length_is_rejected() {
    let mut header = [0; HEADER_LEN];
    write_header(&mut header, FrameKind::Batch as u8, u32::MAX - 7, u32::MAX - 7, 0);
    assert_matches!(parse_header(&header), Err(CodecError::TooLong(_)));
    write_header(&mut header, FrameKind::Batch as u8, 8, FRAME_BYTES_MAX as u32 - 16, 0);
    assert_eq!(parse_header(&header).unwrap().body_len(), FRAME_BYTES_MAX);
}

#[test]
fn oversized_batch_is_split_into_several_frames() {
    let from = ReplicaId::new(9).unwrap();
    let data = Bytes::from(vec![1; 5 << 20]);
    let chunk = |offset| PeerMessage::SnapshotChunk {
        shard: ShardId(2),
        from,
        to: from,
        generation: 3,
        offset,
        data: data.clone(),
    };
    let mut generator = BatchGenerator::new(77);
    let messages: Vec<_> = (0..11).map(chunk).collect();
    let batch = PeerBatch { beat: Some(generator.beat()), beat_response: None, messages };
    let got = Vec::from_iter(receive(&flatten(&encode(&batch))).unwrap().into_iter().map(|got| got.replicas));
    assert_eq!(got.len(), 3);
    assert_eq!(got[0].beat, batch.beat);
    assert!(got[1..].iter().all(|batch| batch.beat.is_none()));
    let messages: Vec<_> = got.into_iter().flat_map(|batch| batch.messages).collect();
    assert_eq!(messages, batch.messages);
}
