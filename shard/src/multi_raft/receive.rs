//! What other nodes' cores send: heartbeats, messages of Raft groups, snapshots, orders to create or destroy a replica.
//! Each handler gets the message that it handles; one for a replica that isn't here is dropped.
//!
//! Invariant: a node is trusted with the replicas that live on it, and with no others.

use super::MultiRaft;
use super::prefetch::PREFETCHED_MAX;
use crate::ids::{CoreAddr, ShardId};
use crate::output::{Fault, RefusedMessage};
use crate::peer::{Beat, GroupBeat, GroupBeatReply, GroupQuiet, PeerBatch, PeerMessage};
use crate::snapshot::Offer;
use floe_raft::{Body, Bug, Message, Nanos, Nonsense, ReplicaId};

/// Refused messages of one turn that are reported one by one.
const REFUSED_TOLD_MAX: usize = 4;

impl MultiRaft {
    /// Takes everything that one core of another node sent in one turn. Forwarded requests and their answers are
    /// ignored: the worker has seen to them.
    pub fn receive(&mut self, now: Nanos, sender: CoreAddr, batch: PeerBatch) {
        self.advance_clock(now);
        if let Some(beat) = batch.beat {
            self.receive_heartbeats(sender, beat);
        }
        for row in batch.beat_reply.into_iter().flat_map(|reply| reply.groups) {
            let GroupBeatReply { shard, from, to, term, read_round, stamp } = row;
            let body = Body::HeartbeatReply { read_round, stamp };
            self.step(sender, shard, Message { from, to, term, body });
        }
        let mut messages = batch.messages.into_iter();
        while messages.len() > 0 {
            self.prefetch_rafts(messages.as_slice().iter().take(PREFETCHED_MAX).filter_map(|message| {
                match message {
                    PeerMessage::Raft { shard, .. } => Some(*shard),
                    _ => None,
                }
            }));
            messages.by_ref().take(PREFETCHED_MAX).for_each(|message| self.receive_one(sender, message));
        }
    }

    fn receive_heartbeats(&mut self, sender: CoreAddr, beat: Beat) {
        self.lend(|leadership, table| leadership.hear(sender, beat.boot_epoch, table));
        for GroupBeat { shard, from, to, term, commit, read_round, stamp } in beat.groups {
            let body = Body::Heartbeat { commit, read_round, stamp };
            self.step(sender, shard, Message { from, to, term, body });
        }
        for GroupQuiet { shard, from, to, term, last } in beat.quiet {
            self.step(sender, shard, Message { from, to, term, body: Body::Quiesce { last } });
            if let Some(slot) = self.running(shard) {
                self.lend(|leadership, table| leadership.on_quiesce(slot, sender, beat.boot_epoch, table));
            }
        }
    }

    fn receive_one(&mut self, sender: CoreAddr, message: PeerMessage) {
        match message {
            PeerMessage::Raft { shard, message, .. } => self.step(sender, shard, message),
            PeerMessage::DumpOffer { shard, from, to, term, generation, mark, len } => {
                if let Some(slot) = self.addressee(sender, shard, from, to) {
                    self.on_snapshot_offer(slot, sender, Offer { from, term, generation, mark, len });
                }
            }
            PeerMessage::DumpPull { shard, from, to, generation, offset, len } => {
                if let Some(slot) = self.addressee(sender, shard, from, to) {
                    self.on_snapshot_pull(slot, from, generation, offset, len);
                }
            }
            PeerMessage::DumpChunk { shard, from, to, generation, offset, data } => {
                if let Some(slot) = self.addressee(sender, shard, from, to) {
                    self.on_snapshot_chunk(slot, from, generation, offset, data);
                }
            }
            PeerMessage::Placement { shard, from, to, descriptor } => {
                if self.may_speak_for(sender, shard, from) && descriptor.shard == shard {
                    self.on_placement(sender, from, to, *descriptor);
                }
            }
            PeerMessage::Request { .. } | PeerMessage::Answer { .. } => {}
        }
    }

    /// The slot of `to`, if that replica takes part here and the sender may speak for `from`.
    pub(crate) fn addressee(
        &mut self,
        sender: CoreAddr,
        shard: ShardId,
        from: ReplicaId,
        to: ReplicaId,
    ) -> Option<usize> {
        let may_speak = self.may_speak_for(sender, shard, from);
        self.running(shard).filter(|&slot| may_speak && self.replicas[slot].id == to)
    }

    /// Hands a message to the group's Raft. `InstallSnapshot` is none that a peer sends: a replica tells its own Raft
    /// of a snapshot that it has pulled.
    fn step(&mut self, peer: CoreAddr, shard: ShardId, message: Message) {
        let is_hand_over = matches!(message.body, Body::TimeoutNow);
        let is_unwanted = is_hand_over && !self.leadership.takes_hand_overs();
        if is_unwanted || matches!(message.body, Body::InstallSnapshot { .. }) {
            return;
        }
        let from = message.from;
        if matches!(message.body, Body::HeartbeatReply { stamp, .. } if stamp.echo_ns == 0) {
            self.lend(|leadership, table| leadership.on_call(peer, shard, &message, table));
        }
        if let Some(slot) = self.running(shard)
            && self.may_speak_for(peer, shard, from)
        {
            if matches!(message.body, Body::PreVote { .. }) {
                self.tell_removed(slot, peer, from);
            }
            if matches!(message.body, Body::Vote { .. }) {
                // Another replica campaigns. It has asked first (PreVote) and may win, and a head start of this one
                // would only depose it.
                self.replicas[slot].head_starts = 0;
            }
            self.replicas[slot].learn_route(from, peer);
            self.wake_by(slot, from);
            if matches!(message.body, Body::PreVoteReply { granted: false }) {
                self.leadership.on_campaign_over(slot);
            }
            match self.step_raft(slot, peer, message) {
                Ok(true) => self.touch(slot),
                Ok(false) => self.touch_if_ready(slot),
                Err(nonsense) => {
                    self.refuse(RefusedMessage { peer, shard, from, why: Fault::Nonsense(nonsense) })
                }
            }
            self.stats.hand_overs += u64::from(is_hand_over && self.replicas[slot].raft.is_candidate());
            self.leadership.release_early(&self.replicas[slot]);
        }
    }

    /// Returns whether the lease may have changed, so that readers must be told in a turn.
    fn step_raft(&mut self, slot: usize, peer: CoreAddr, message: Message) -> Result<bool, Nonsense> {
        let (replica, supports) = (&mut self.replicas[slot], self.leadership.supports());
        let Some(given) = supports.given(peer) else {
            return replica.raft.step(self.now, message).map(|()| true);
        };
        let route = Bug::SupportByRoute.is_planted().then(|| replica.route(message.from)).flatten();
        replica.raft.step_supported(self.now, message, given, supports.support(route.unwrap_or(peer)))
    }

    /// Whether a node may speak for a replica: not if the descriptor places that on another node. Otherwise one
    /// faulty node could vote and acknowledge in the name of all others. A replica that isn't in the descriptor may
    /// be newer than it; Raft judges what it says.
    fn may_speak_for(&mut self, peer: CoreAddr, shard: ShardId, from: ReplicaId) -> bool {
        let placed_on = self.descriptor(shard).and_then(|descriptor| descriptor.node_of(from));
        let Some(node) = placed_on.filter(|&node| node != peer.node) else { return true };
        self.refuse(RefusedMessage { peer, shard, from, why: Fault::ForeignReplica { node } });
        false
    }

    /// Counts a message that no working peer sends. The first few of each turn are reported.
    pub(crate) fn refuse(&mut self, refused: RefusedMessage) {
        self.stats.messages_refused += 1;
        if self.next_output.refused.len() < REFUSED_TOLD_MAX {
            self.next_output.refused.push(refused);
        }
    }
}
