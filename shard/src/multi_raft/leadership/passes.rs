//! Applies changes in the support between cores to the replicas of this core.
//!
//! An ordinary heartbeat touches no replica. When a support lapses or resumes, or a peer returns or starts a new
//! epoch, one *pass* visits all replicas. Tied replicas without support schedule their campaigns, those with
//! support follow their leaders again, and leaders join the list that they need.
//!
//! This file also queues *releases*, which tell followers that their leader has stepped down although its core is
//! still supported.
//!
//! Invariant: a release is queued only during its leader's turn, or if that replica no longer exists. Readers have
//! therefore lost the lease before any follower learns that it may vote again.

use super::support::Release;
use super::{Leadership, elections};
use crate::message::ids::{CoreAddr, NodeId, ShardId};
use crate::replica::Replica;
use crate::replica::table::ReplicaTable;
use floe_raft::{Config, GrantedSupport, Message, Nanos, ReplicaId, if_planted};
use std::sync::Arc;

impl Leadership {
    /// Returns when the next pass is due.
    pub(super) fn pass_at(&self, now: Nanos, config: &Config) -> Nanos {
        if self.is_pass_due { now } else { self.supports.lapse_at(self.peers.deaf_until(), config) }
    }

    /// Ends the supports that have expired, and then visits all replicas. O(shards of this core).
    pub(super) fn pass(&mut self, table: &mut ReplicaTable) {
        self.is_pass_due = false;
        let lapsed = self.supports.lapse(table.now(), self.peers.deaf_until(), &table.config().raft);

        for slot in 0..table.slot_count() {
            if table[slot].is_participating() {
                self.visit_in_pass(slot, &lapsed, table);
            }
        }
    }

    /// Updates one running replica. `lapsed` has the supports that this pass has just ended.
    fn visit_in_pass(&mut self, slot: usize, lapsed: &[Arc<GrantedSupport>], table: &mut ReplicaTable) {
        let now = table.now();
        let replica = &mut table[slot];
        let Some((_, given)) = replica.raft.tied_to() else {
            // Not tied. A leader may have followers to confirm or to catch up.
            if_planted!(Bug::NoSettlePass => return);
            return self.update_lists_in_tick(slot, table);
        };

        if !given.is_running() {
            // The support has lapsed, so the leader may be dead.
            if_planted!(Bug::NoLapsePass => return);
            let has_just_lapsed = lapsed.iter().any(|support| Arc::ptr_eq(support, given));
            elections::schedule_ranked_campaign(slot, has_just_lapsed, &self.peers, table);
        } else if replica.raft.leader().is_none() {
            // The replica forgot its leader during a lapse, and the support is running again.
            replica.raft.rejoin(now);
            table.touch(slot);
        }
    }

    /// Records that the replica has become a leader or has stopped being one, and in the latter case releases its
    /// members. It is called in the replica's turn, both before and after its descriptor changes. Returns whether a
    /// leadership has just ended.
    pub(crate) fn record_role(&mut self, slot: usize, replica: &mut Replica) -> bool {
        let leads = replica.is_leading();
        let led = std::mem::replace(&mut replica.leads, leads);
        if leads && !led {
            self.leading += 1;
            self.transfers.on_elected();
            if let Some(stall) = &mut self.stall {
                stall.on_elected(slot);
            }
        } else if led && !leads {
            self.leading -= 1;
        }
        debug_assert!(!leads || self.leading > 0, "{} leads, but no leader is counted", replica.shard);

        let owes_releases = std::mem::take(&mut replica.owes_releases);
        // A release must name the term that was led. By the time it is sent, the replica may be in a later one.
        if leads {
            replica.led_term = replica.raft.term();
        } else if led || owes_releases {
            self.release_members(replica);
        }
        led && !leads
    }

    /// Handles an applied membership change: a leader releases the removed replicas.
    pub(crate) fn on_members_changed(&mut self, replica: &Replica) {
        if replica.leads {
            if_planted!(Bug::RemovedNotReleased => return);
            for removed in &replica.work.removal_notices {
                self.release(replica, removed.replica, removed.node);
            }
        }
    }

    pub(super) fn release_members(&mut self, leader: &Replica) {
        debug_assert!(
            !leader.is_leading(),
            "{}: releasing the followers of term {} while leading",
            leader.shard,
            leader.led_term
        );
        for (to, node) in leader.members().filter(|(id, _)| *id != leader.id) {
            self.release(leader, to, node);
        }
    }

    fn release(&mut self, leader: &Replica, to: ReplicaId, node: NodeId) {
        let shard = leader.shard;
        let from = leader.id;
        let term = leader.led_term;
        if let Some(core) = self.peers.home(node, shard) {
            self.supports.release(core, Release { shard, from, to, term });
        }
    }

    /// Handles a follower's *call*, an unsolicited response to the replica that it is tied to. If that replica no
    /// longer leads, the follower has missed its release, for example because it did not exist yet, so the release
    /// is sent again.
    pub(crate) fn on_call(
        &mut self,
        peer: CoreAddr,
        shard: ShardId,
        call: &Message,
        table: &mut ReplicaTable,
    ) {
        match table.slot_of(shard, call.to) {
            // The release waits for the replica's turn, as the module's invariant requires.
            Some(slot) if table[slot].led_term > 0 && !table[slot].leads => {
                table[slot].owes_releases = true;
                table.touch(slot);
            }
            // The shard belongs to this core, but the replica is gone, so it has no lease to protect.
            None if shard.core(table.config().cores) == self.peers.me().core => {
                let release = Release { shard, from: call.to, to: call.from, term: call.term };
                self.supports.maybe_release(peer, release);
            }
            _ => {}
        }
    }
}
