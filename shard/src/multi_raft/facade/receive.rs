//! Handles messages from the cores of other nodes: heartbeats, Raft messages, snapshot transfers, and orders to
//! create or destroy a replica.
//!
//! A message for a replica that does not exist here is dropped, unless it is an order to create that replica.
//!
//! Invariant: a node may speak only for the replicas that it hosts (`accepts_sender`).

use super::MultiRaft;
use crate::message::activity::ActivityKind;
use crate::message::ids::{CoreAddr, ShardId};
use crate::message::peer::{Beat, GroupBeat, GroupBeatResponse, PeerBatch, PeerMessage};
use crate::multi_raft::leadership::support::{Release, SupportMessage};
use crate::state::output::Event;
use crate::state::output::{Fault, RejectedMessage};
use floe_raft::{Body, Message, Nanos, Nonsense, ReplicaId, if_planted};

impl MultiRaft {
    /// Processes everything that one core of another node sent in one turn. The caller can reuse the batch's vectors,
    /// whose contents are unspecified afterwards.
    pub fn receive(&mut self, now: Nanos, sender: CoreAddr, batch: &mut PeerBatch) {
        self.advance_clock(now);

        if let Some(heartbeat) = batch.beat.take() {
            self.receive_heartbeats(sender, heartbeat);
        }

        let responses = batch.beat_response.as_ref().map_or(&[][..], |response| &response.groups);
        for (at, &GroupBeatResponse { shard, from, to, term, read_round, stamp }) in
            responses.iter().enumerate()
        {
            self.table.prefetch(at == 0, false, |ahead| Some(responses.get(at + ahead)?.shard));
            let body = Body::HeartbeatReply { read_round, stamp };
            self.step(sender, shard, &mut Message { from, to, term, body });
        }

        for at in 0..batch.messages.len() {
            self.table.prefetch(at == 0, false, |ahead| match batch.messages.get(at + ahead)? {
                PeerMessage::Raft { shard, .. } => Some(*shard),
                _ => None,
            });
            self.receive_one(sender, &mut batch.messages[at]);
        }
    }

    /// Processes a peer's support heartbeat or response.
    pub fn receive_support(&mut self, now: Nanos, sender: CoreAddr, message: SupportMessage) {
        let now = self.advance_clock(now);
        self.leadership.on_support(sender, &message, &mut self.table);
        let Some(heartbeat) = message.heartbeat else { return };
        for Release { shard, from, to, term } in heartbeat.releases {
            if let Some(slot) = self.addressee(sender, shard, from, to) {
                self.table[slot].raft.release(now, from, term);
                self.table.touch(slot);
            }
        }
    }

    /// Expands a coalesced heartbeat into one Raft message per group.
    fn receive_heartbeats(&mut self, sender: CoreAddr, Beat { boot_epoch, groups }: Beat) {
        self.leadership.record_heard(sender, boot_epoch, &self.table);
        for (at, &GroupBeat { shard, from, to, term, commit, read_round, stamp }) in groups.iter().enumerate()
        {
            self.table.prefetch(at == 0, false, |ahead| Some(groups.get(at + ahead)?.shard));
            let body = Body::Heartbeat { commit, read_round, stamp };
            self.step(sender, shard, &mut Message { from, to, term, body });
        }
    }

    fn receive_one(&mut self, sender: CoreAddr, message: &mut PeerMessage) {
        match *message {
            PeerMessage::Raft { shard, ref mut message, .. } => self.step(sender, shard, message),
            PeerMessage::SnapshotOffer { shard, from, to, .. }
            | PeerMessage::SnapshotPull { shard, from, to, .. }
            | PeerMessage::SnapshotChunk { shard, from, to, .. } => {
                if let Some(slot) = self.addressee(sender, shard, from, to) {
                    let peer = (sender, self.leadership.supports().round_trip_ns(sender));
                    self.snapshots.on_message(slot, peer, message.clone(), &mut self.table, &mut self.outbox);
                }
            }
            PeerMessage::Placement { shard, from, to, ref descriptor } => {
                if self.accepts_sender(sender, shard, from) && descriptor.shard == shard {
                    self.on_placement(sender, from, to, (**descriptor).clone());
                }
            }
        }
    }

    /// Returns the slot of `to`, if that replica is running here and the sender may speak for `from`.
    pub(super) fn addressee(
        &mut self,
        sender: CoreAddr,
        shard: ShardId,
        from: ReplicaId,
        to: ReplicaId,
    ) -> Option<usize> {
        if !self.accepts_sender(sender, shard, from) {
            return None;
        }
        self.table.running(shard).filter(|&slot| self.table[slot].id == to)
    }

    /// Passes a message to the group's Raft state machine.
    ///
    /// `InstallSnapshot` is dropped, because peers never send it. A replica passes it to its own Raft after it has
    /// pulled a snapshot.
    pub(super) fn step(&mut self, peer: CoreAddr, shard: ShardId, message: &mut Message) {
        let is_leadership_transfer = matches!(message.body, Body::TimeoutNow);
        let is_unwanted = is_leadership_transfer && !self.leadership.accepts_transfers();
        if is_unwanted || matches!(message.body, Body::InstallSnapshot { .. }) {
            return;
        }

        let from = message.from;
        // A heartbeat reply that echoes no heartbeat is a follower calling for its leader. The former leader may
        // have to release it.
        if matches!(message.body, Body::HeartbeatReply { stamp, .. } if stamp.echo_ns == 0) {
            self.leadership.on_call(peer, shard, message, &mut self.table);
        }

        if let Some(slot) = self.table.running(shard)
            && self.accepts_sender(peer, shard, from)
        {
            // A removed replica that missed its removal eventually campaigns, which is the chance to tell it.
            if matches!(message.body, Body::PreVote { .. }) {
                self.table[slot].notify_if_removed(peer, from, &mut self.outbox);
            }
            if matches!(message.body, Body::Vote { .. }) {
                // Another replica has passed PreVote and may win. An early campaign from this one would only depose
                // it.
                self.table[slot].head_starts = 0;
            }

            let replica = &mut self.table[slot];
            replica.is_steady = false;
            if replica.awaits_repair() && replica.would_become_sole_voter(&message.body) {
                // A corrupt replica must not become the only voter (see `repair.rs`). The leader resends the append
                // as if it had been lost.
                return;
            }

            if from != replica.id {
                replica.routes.learn(from, peer, &replica.descriptor);
            }
            if matches!(message.body, Body::PreVoteReply { granted: false }) {
                self.leadership.elections.on_settled(slot);
            }

            let is_rejection = matches!(message.body, Body::AppendRejected { .. });
            let had_matched = is_rejection && self.table[slot].raft.matched(from) > 0;
            match self.step_raft(slot, peer, message) {
                Ok(has_lease_changed) if has_lease_changed => self.table.touch(slot),
                Ok(_) => self.touch_if_ready(slot),
                Err(nonsense) => {
                    self.outbox.reject(RejectedMessage { peer, shard, from, why: Fault::Nonsense(nonsense) })
                }
            }

            // A rejection has reset the match index, so the follower has lost entries that it had acknowledged.
            if had_matched && self.table[slot].raft.is_leader() && self.table[slot].raft.matched(from) == 0 {
                self.outbox.events.push(Event::EntriesLost(shard, peer));
            }
            if is_leadership_transfer && self.table[slot].raft.is_candidate() {
                self.outbox.stats.hand_overs += 1;
                let term = self.table[slot].raft.term();
                self.outbox.report(shard, term, ActivityKind::TakingOver { peer: peer.node });
            }
            if_planted!(Bug::ReleaseBeforePublish => self.leadership.release_early(&self.table[slot]));
        }
    }

    /// Steps Raft, together with the peer's support if it has any. Returns whether the lease may have changed, in
    /// which case the replica needs a turn to publish that to readers.
    fn step_raft(
        &mut self,
        slot: usize,
        mut peer: CoreAddr,
        message: &mut Message,
    ) -> Result<bool, Nonsense> {
        self.report_last_write(slot);
        let now = self.table.now();
        let replica = &mut self.table[slot];
        let supports = self.leadership.supports();
        let Some(given) = supports.given(peer) else {
            return replica.raft.step_in_place(now, message).map(|()| true);
        };
        if_planted!(Bug::SupportByRoute => peer = replica.routes.to(message.from).unwrap_or(peer));
        replica.raft.step_supported(now, message, given, supports.support(peer))
    }

    /// Whether a node may speak for a replica. It may not if the descriptor places the replica on another node,
    /// because otherwise one faulty node could vote and acknowledge on behalf of all others.
    ///
    /// A replica that is missing from the descriptor is accepted, since it may be newer than the descriptor. Raft
    /// still validates its messages.
    fn accepts_sender(&mut self, peer: CoreAddr, shard: ShardId, from: ReplicaId) -> bool {
        let placed_on = self.table.descriptor(shard).and_then(|descriptor| descriptor.node_of(from));
        let Some(node) = placed_on.filter(|&node| node != peer.node) else { return true };
        self.outbox.reject(RejectedMessage { peer, shard, from, why: Fault::ForeignReplica { node } });
        false
    }
}
