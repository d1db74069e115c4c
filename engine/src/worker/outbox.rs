//! What a core has for its peers, until the end of the turn makes frames of it.

use crate::codec::{self, OutFrame};
use crate::control::{ControlMessage, legacy};
use crate::worker::connections::Connections;
use floe_shard::peer::{PeerBatch, PeerMessage};
use floe_shard::{Answer, CoreAddr, NodeId};
use std::collections::BTreeMap;

/// The messages that wait, by peer.
#[derive(Default)]
pub(crate) struct Outbox(BTreeMap<CoreAddr, (PeerBatch, Vec<ControlMessage>)>);

impl Outbox {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn send(&mut self, peer: CoreAddr, message: PeerMessage) {
        self.0.entry(peer).or_default().0.messages.push(message);
    }

    pub(crate) fn send_control(&mut self, peer: CoreAddr, message: ControlMessage) {
        self.0.entry(peer).or_default().1.push(message);
    }

    /// Adds a batch. Even an empty one makes a frame if the peer is owed a sign of life.
    pub(crate) fn send_batch(&mut self, peer: CoreAddr, mut batch: PeerBatch) {
        let (into, _) = self.0.entry(peer).or_default();
        assert!(into.beat.is_none() || batch.beat.is_none(), "one heartbeat per peer and turn");
        assert!(
            into.beat_reply.is_none() || batch.beat_reply.is_none(),
            "one heartbeat reply per peer and turn"
        );
        into.beat = into.beat.take().or(batch.beat);
        into.beat_reply = into.beat_reply.take().or(batch.beat_reply);
        match into.messages.is_empty() {
            true => into.messages = batch.messages,
            false => into.messages.append(&mut batch.messages),
        }
    }

    /// Drops everything for a peer.
    pub(crate) fn forget(&mut self, peer: CoreAddr) {
        self.0.remove(&peer);
    }

    /// Drops a farewell that hasn't left yet.
    pub(crate) fn withdraw_farewell(&mut self, peer: CoreAddr) {
        if let Some((_, controls)) = self.0.get_mut(&peer) {
            controls.retain(|message| *message != ControlMessage::Farewell);
        }
    }

    /// Makes the frames: one per peer, a second one for messages that must not wait behind the rest, and one per
    /// control message. `send` is told whether a frame is of the second kind.
    pub(crate) fn flush(
        &mut self,
        me: NodeId,
        connections: &mut Connections,
        mut send: impl FnMut(CoreAddr, OutFrame, bool),
    ) {
        for (peer, (mut batch, mut controls)) in std::mem::take(&mut self.0) {
            let is_silent = batch.is_empty() && controls.is_empty();
            if !connections.is_up(peer) || is_silent && !connections.is_owed(peer) {
                continue;
            }
            connections.said(peer);
            // The driver may drop the frame with these answers. The farewell would then say that they were refusals.
            if controls.contains(&ControlMessage::Farewell) && batch.messages.iter().any(tells_an_outcome) {
                controls.retain(|message| *message != ControlMessage::Farewell);
                self.send_control(peer, ControlMessage::Farewell);
            }
            if !connections.has_control_frames(peer) {
                batch.messages.extend(controls.drain(..).filter_map(|message| legacy::encode(message, me)));
            }
            let urgent = batch.take_urgent();
            if !urgent.is_empty() || is_silent {
                send(peer, codec::encode(&urgent), true);
            }
            if !batch.is_empty() {
                send(peer, codec::encode(&batch), false);
            }
            for message in controls {
                match message.encode() {
                    Some(frame) => send(peer, OutFrame { parts: vec![frame.into()] }, false),
                    None => {
                        tracing::error!(%peer, "a control message doesn't fit into a frame, and is dropped")
                    }
                }
            }
        }
    }
}

fn tells_an_outcome(message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::Answer { answer, .. } if !matches!(answer, Answer::Refused(_)))
}
