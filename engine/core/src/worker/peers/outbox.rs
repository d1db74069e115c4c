//! `PeerOutbox` collects a core's messages for its peers during a turn, and turns them into frames at the end of it.
//!
//! Most messages are encoded immediately, because the entries of an append are only borrowed from the log.
//! Heartbeats and election messages are kept unencoded. They go into a separate urgent frame, which overtakes the
//! others.

use super::connections::Connections;
use crate::op::{Envelope, OpClass, Response};
use crate::protocol::codec;
use crate::protocol::codec::{Encoder, OutFrame};
use crate::protocol::control::{ControlMessage, ControlRequest};
use floe_os::throttled;
use floe_raft::{Ack, LentAppend};
use floe_shard::peer::{PeerBatch, PeerMessage};
use floe_shard::{CoreAddr, Epoch, ShardId};

/// The number of empty queues that are kept in order to reuse their buffers.
const SPARE_MAX: usize = 8;

/// The queued messages, by peer.
#[derive(Default)]
pub(crate) struct PeerOutbox {
    /// Sorted by peer. It is emptied in every turn, and unlike a map keeps its allocation.
    queues: Vec<(CoreAddr, Box<PeerQueue>)>,
    #[expect(clippy::vec_box, reason = "a queue is large, and moves to `queues` and back in every turn")]
    spare: Vec<Box<PeerQueue>>,
    has_fast_path: bool,
}

/// The queued messages for one peer.
#[derive(Default)]
struct PeerQueue {
    /// Heartbeats, their responses, and election messages.
    unencoded: PeerBatch,
    /// All other messages.
    encoder: Encoder,
    /// Whether a queued response says that a request was executed, or may have been.
    reports_outcome: bool,
    /// The envelopes that travel in control frames.
    envelopes: Vec<Envelope>,
    controls: Vec<ControlMessage>,
}

impl PeerQueue {
    fn push(&mut self, message: PeerMessage) {
        if matches!(&message, PeerMessage::Raft { message, .. } if message.body.is_of_election()) {
            return self.unencoded.messages.push(message);
        }
        self.encoder.push(&message);
    }

    fn is_empty(&self) -> bool {
        self.unencoded.is_empty()
            && self.encoder.is_empty()
            && self.envelopes.is_empty()
            && self.controls.is_empty()
    }

    /// Builds the frames, and leaves the queue empty. With `is_keepalive`, it sends an empty frame as a keepalive.
    fn flush(&mut self, is_keepalive: bool, peer: CoreAddr, send: &mut impl FnMut(CoreAddr, OutFrame, bool)) {
        self.reports_outcome = false;
        if is_keepalive || !self.unencoded.is_empty() {
            send(peer, codec::encode(&std::mem::take(&mut self.unencoded)), true);
        }
        if !self.encoder.is_empty() {
            send(peer, self.encoder.finish(), false);
        }
        if self.envelopes.is_empty() && self.controls.is_empty() {
            return;
        }
        let envelopes = Envelope::into_control_messages(std::mem::take(&mut self.envelopes));
        for message in envelopes.into_iter().chain(self.controls.drain(..)) {
            match message.encode() {
                Some(frame) => send(peer, OutFrame { parts: vec![frame.into()] }, false),
                None => throttled!(
                    ERROR,
                    "dropping a control message that exceeds the frame limit",
                    peer = peer.node.0
                ),
            }
        }
    }
}

impl PeerOutbox {
    pub(crate) fn new(has_fast_path: bool) -> Self {
        Self { has_fast_path, ..Self::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    #[inline]
    fn queue_for(&mut self, peer: CoreAddr) -> &mut PeerQueue {
        let at = match self.find(peer) {
            Ok(at) => at,
            Err(at) => self.insert_queue(peer, at),
        };
        &mut self.queues[at].1
    }

    #[inline]
    fn find(&self, peer: CoreAddr) -> Result<usize, usize> {
        self.queues.binary_search_by_key(&peer, |(peer, _)| *peer)
    }

    /// Inserts an empty queue for a peer at position `at`, and returns that position.
    #[inline(never)]
    fn insert_queue(&mut self, peer: CoreAddr, at: usize) -> usize {
        let mut queue = self.spare.pop().unwrap_or_default();
        debug_assert!(queue.is_empty(), "a reused queue would send another peer's messages to {peer:?}");
        queue.encoder.use_short_rows(self.has_fast_path);
        self.queues.insert(at, (peer, queue));
        at
    }

    pub(crate) fn send(&mut self, peer: CoreAddr, message: PeerMessage) {
        self.queue_for(peer).push(message);
    }

    pub(crate) fn send_append(
        &mut self,
        peer: CoreAddr,
        shard: ShardId,
        epoch: Epoch,
        append: LentAppend<'_>,
    ) {
        self.queue_for(peer).encoder.push_append(shard, epoch, append);
    }

    pub(crate) fn send_ack(&mut self, peer: CoreAddr, shard: ShardId, epoch: Epoch, ack: Ack) {
        self.queue_for(peer).encoder.push_ack(shard, epoch, ack);
    }

    pub(crate) fn send_control(&mut self, peer: CoreAddr, message: ControlMessage) {
        self.queue_for(peer).controls.push(message);
    }

    /// Sends a request without an id. The sender repeats it as needed, and recognizes the response by its kind.
    pub(crate) fn poll(&mut self, peer: CoreAddr, request: ControlRequest) {
        self.send_control(peer, ControlMessage::Request { id: 0, remaining_ns: 0, request });
    }

    /// Sends an op or a response.
    pub(crate) fn send_envelope(&mut self, peer: CoreAddr, envelope: Envelope) {
        let queue = self.queue_for(peer);
        queue.reports_outcome |= matches!(&envelope, Envelope::Response { response, .. } if !matches!(response, Response::Rejected(_)));
        if envelope.class() == OpClass::Shard {
            queue.encoder.push_envelope(&envelope);
        } else {
            queue.envelopes.push(envelope);
        }
    }

    /// Adds a batch. Even an empty one produces a frame if the peer needs a keepalive.
    pub(crate) fn send_batch(&mut self, peer: CoreAddr, batch: PeerBatch) {
        let queue = self.queue_for(peer);
        let into = &mut queue.unencoded;
        assert!(into.beat.is_none() || batch.beat.is_none(), "one heartbeat per peer and turn");
        assert!(
            into.beat_response.is_none() || batch.beat_response.is_none(),
            "one heartbeat reply per peer and turn"
        );
        into.beat = into.beat.take().or(batch.beat);
        into.beat_response = into.beat_response.take().or(batch.beat_response);
        for message in batch.messages {
            queue.push(message);
        }
    }

    /// Drops everything for a peer.
    pub(crate) fn forget(&mut self, peer: CoreAddr) {
        self.queues.retain(|(other, _)| *other != peer);
    }

    /// Drops a farewell that has not been sent yet.
    pub(crate) fn withdraw_farewell(&mut self, peer: CoreAddr) {
        if let Ok(at) = self.find(peer) {
            self.queues[at].1.controls.retain(|message| *message != ControlMessage::Farewell);
        }
    }

    /// Builds the frames for each peer: one urgent frame, one for the other batched messages, and one per control
    /// message. The last argument of `send` says whether a frame is urgent.
    pub(crate) fn flush(
        &mut self,
        connections: &mut Connections,
        mut send: impl FnMut(CoreAddr, OutFrame, bool),
    ) {
        let mut deferred_farewells = Vec::new();
        for (peer, mut queue) in self.queues.drain(..) {
            let is_keepalive = queue.is_empty();
            if !connections.is_up(peer) || is_keepalive && !connections.needs_keepalive(peer) {
                continue;
            }

            connections.record_sent(peer);
            // The driver may still drop the frame with these responses, and the farewell would then tell the peer
            // that the requests were rejected. Defer it by one turn, so that it can be withdrawn in that case.
            if queue.reports_outcome && queue.controls.contains(&ControlMessage::Farewell) {
                queue.controls.retain(|message| *message != ControlMessage::Farewell);
                deferred_farewells.push(peer);
            }

            queue.flush(is_keepalive, peer, &mut send);
            if self.spare.len() < SPARE_MAX {
                self.spare.push(queue);
            }
        }
        for peer in deferred_farewells {
            self.send_control(peer, ControlMessage::Farewell);
        }
    }
}
