//! What support between cores means for the replicas of this core.
//!
//! A heartbeat touches no replica. When a support lapses or resumes, or a peer returns or has a new epoch, one *pass*
//! looks at all of them: tied replicas without support plan their elections, those with support follow their leaders
//! again, and leaders go on the list that they need.
//!
//! Invariant: a release is queued only in its leader's turn, or if that replica is gone. So readers have lost the lease
//! before a follower learns of it.

use super::support::{Release, SupportMessage};
use crate::ids::{CoreAddr, NodeId, ShardId};
use crate::multi_raft::MultiRaft;
use floe_raft::{Bug, Given, Message, Nanos, ReplicaId, Term};
use std::sync::Arc;

/// How liveness stands on a core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Liveness {
    /// How often the support for a peer has lapsed.
    pub lapses: u64,
    /// How many epochs of peers' support were seen.
    pub epochs: u64,
    /// Length of the retry list.
    pub retrying: usize,
    /// Length of the settle list.
    pub settling: usize,
}

impl MultiRaft {
    /// [`MultiRaft::peer_up`] for a core that takes part in support. The caller must carry its messages, by
    /// [`MultiRaft::take_support`] and [`MultiRaft::receive_support`].
    #[doc(hidden)]
    pub fn supporting_peer_up(&mut self, now: Nanos, peer: CoreAddr, cores: u16) {
        self.peer_up(now, peer.node, cores);
        self.older.forget(peer.node);
        self.supports.connect(peer, self.now);
    }

    /// Hands out heartbeats and answers. Call it after [`MultiRaft::collect`], once the turn's views are published.
    #[doc(hidden)]
    pub fn take_support(&mut self, send: impl FnMut(CoreAddr, SupportMessage)) {
        self.supports.take_messages(self.now, !self.wedged, &self.config.raft, send);
    }

    /// Takes a peer's heartbeat or answer.
    #[doc(hidden)]
    pub fn receive_support(&mut self, now: Nanos, sender: CoreAddr, message: SupportMessage) {
        self.advance_clock(now);
        let SupportMessage { boot, heartbeat, answer } = message;
        self.hear(sender, boot.epoch);
        if let Some(answer) = answer {
            self.is_pass_due |= self.supports.on_answer(self.now, (sender, boot), answer, &self.config.raft);
        }
        let Some(heartbeat) = heartbeat else { return };
        let (allowed, config) = (self.promise_allowed_ns, &self.config.raft);
        self.is_pass_due |= self.supports.on_heartbeat(self.now, (sender, boot), &heartbeat, allowed, config);
        for Release { shard, from, to, term } in heartbeat.releases {
            if let Some(slot) = self.addressee(sender, shard, from, to) {
                self.replicas[slot].raft.release(self.now, from, term);
                self.touch(slot);
            }
        }
    }

    /// How liveness stands.
    #[doc(hidden)]
    pub fn liveness(&self) -> Liveness {
        let ((lapses, epochs), (retrying, settling)) = (self.supports.counts(), self.lists.lengths());
        Liveness { lapses, epochs, retrying, settling }
    }

    /// When the next pass is due.
    pub(crate) fn pass_at(&self) -> Nanos {
        if self.is_pass_due { self.now } else { self.supports.lapse_at(self.deaf_until, &self.config.raft) }
    }

    /// Lets supports lapse, and looks at all replicas. O(shards of this core).
    pub(crate) fn pass(&mut self) {
        self.is_pass_due = false;
        self.leaderships.on_change();
        let lapsed = self.supports.lapse(self.now, self.deaf_until, &self.config.raft);
        for slot in 0..self.replicas.len() {
            let replica = &mut self.replicas[slot];
            let has_lapsed = |given| lapsed.iter().any(|it: &Arc<Given>| Arc::ptr_eq(it, given));
            match replica.raft.tied_to().map(|(_, given)| (given.is_running(), has_lapsed(given))) {
                _ if !replica.takes_part() => {}
                None if Bug::NoSettlePass.is_planted() => {}
                None => self.list(slot),
                Some((true, _)) if replica.raft.leader().is_some() => {}
                Some((true, _)) => {
                    replica.raft.rejoin(self.now);
                    self.touch(slot);
                }
                Some(_) if Bug::NoLapsePass.is_planted() => {}
                Some((false, has_just_lapsed)) => self.plan_election(slot, has_just_lapsed),
            }
        }
    }

    /// Notes that a leadership has begun or ended, and releases the members of one that has ended. Called in the
    /// replica's turn, before the descriptor changes and after.
    pub(crate) fn note_tenure(&mut self, slot: usize) {
        let replica = &mut self.replicas[slot];
        let leads = replica.takes_part() && replica.raft.is_leader();
        if std::mem::replace(&mut replica.leads, leads) != leads {
            self.leading = if leads { self.leading + 1 } else { self.leading - 1 };
            replica.owes_releases |= !leads;
            if !leads {
                self.end_outgoing(slot);
            } else if let Some(stall) = &mut self.stall {
                stall.on_elected(slot);
            }
        }
        let replica = &mut self.replicas[slot];
        let (owes_releases, term) = (std::mem::take(&mut replica.owes_releases), replica.led_term);
        if leads {
            replica.led_term = replica.raft.term();
        } else if owes_releases {
            self.release_members(slot, term);
        }
    }

    fn release_members(&mut self, slot: usize, term: Term) {
        let replica = &self.replicas[slot];
        for (to, node) in Vec::from_iter(replica.members().filter(|(id, _)| *id != replica.id)) {
            self.release(slot, to, node, term);
        }
    }

    /// A planted bug releases the followers of a leader that has stepped down, and doesn't wait for its turn.
    pub(crate) fn release_early(&mut self, slot: usize) {
        let replica = &self.replicas[slot];
        if Bug::ReleaseBeforePublish.is_planted() && replica.leads && !replica.raft.is_leader() {
            self.release_members(slot, replica.led_term);
        }
    }

    /// A change of members is applied: the leader releases those who are removed.
    pub(crate) fn release_removed(&mut self, slot: usize) {
        let replica = &self.replicas[slot];
        if replica.leads && !Bug::RemovedNotReleased.is_planted() {
            let term = replica.led_term;
            for (to, node) in Vec::from_iter(replica.work.farewells.iter().map(|it| (it.replica, it.node))) {
                self.release(slot, to, node, term);
            }
        }
    }

    fn release(&mut self, slot: usize, to: ReplicaId, node: NodeId, term: Term) {
        let (shard, from) = (self.replicas[slot].shard, self.replicas[slot].id);
        if let Some(core) = self.peers.home(node, shard) {
            self.supports.release(core, Release { shard, from, to, term });
        }
    }

    /// A follower calls a replica here. If that doesn't lead any more, the follower has missed its release: it may not
    /// have existed then.
    pub(crate) fn on_call(&mut self, peer: CoreAddr, shard: ShardId, call: &Message) {
        match self.slot_of(shard, call.to) {
            Some(slot) if self.replicas[slot].led_term > 0 && !self.replicas[slot].leads => {
                self.replicas[slot].owes_releases = true;
                self.touch(slot);
            }
            None if shard.core(self.config.cores) == self.me.core => {
                let release = Release { shard, from: call.to, to: call.from, term: call.term };
                self.supports.maybe_release(peer, release);
            }
            _ => {}
        }
    }
}
