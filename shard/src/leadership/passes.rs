//! What support between cores means for the replicas of this core.
//!
//! A heartbeat touches no replica. When a support lapses or resumes, or a peer returns or has a new epoch, one *pass*
//! looks at all of them: tied replicas without support plan their elections, those with support follow their leaders
//! again, and leaders go on the list that they need.
//!
//! Invariant: a release is queued only in its leader's turn, or if that replica is gone. So readers have lost the lease
//! before a follower learns of it.

use super::support::Release;
use super::{Leadership, elections};
use crate::group::Replica;
use crate::ids::{CoreAddr, NodeId, ShardId};
use crate::table::Table;
use floe_raft::{Bug, Config, GrantedSupport, Message, Nanos, ReplicaId};
use std::sync::Arc;

impl Leadership {
    /// When the next pass is due.
    pub(super) fn pass_at(&self, now: Nanos, config: &Config) -> Nanos {
        if self.is_pass_due { now } else { self.supports.lapse_at(self.peers.deaf_until(), config) }
    }

    /// Lets supports lapse, and looks at all replicas. O(shards of this core).
    pub(super) fn pass(&mut self, table: &mut Table) {
        self.is_pass_due = false;
        self.spreading.on_change();
        let lapsed = self.supports.lapse(table.now(), self.peers.deaf_until(), &table.config().raft);
        for slot in 0..table.slot_count() {
            let (now, replica) = (table.now(), &mut table[slot]);
            let has_lapsed = |given| lapsed.iter().any(|it: &Arc<GrantedSupport>| Arc::ptr_eq(it, given));
            match replica.raft.tied_to().map(|(_, given)| (given.is_running(), has_lapsed(given))) {
                _ if !replica.takes_part() => {}
                None if Bug::NoSettlePass.is_planted() => {}
                None => self.list_in(slot, table),
                Some((true, _)) if replica.raft.leader().is_some() => {}
                Some((true, _)) => {
                    replica.raft.rejoin(now);
                    table.touch(slot);
                }
                Some(_) if Bug::NoLapsePass.is_planted() => {}
                Some((false, has_just_lapsed)) => elections::plan(slot, has_just_lapsed, &self.peers, table),
            }
        }
    }

    /// Notes that a leadership has begun or ended, and releases the members of one that has ended. Called in the
    /// replica's turn, before the descriptor changes and after. Returns whether a leadership has just ended.
    pub(crate) fn note_role(&mut self, slot: usize, replica: &mut Replica) -> bool {
        let leads = replica.is_leading();
        let led = std::mem::replace(&mut replica.leads, leads);
        if led != leads {
            self.leading = if leads { self.leading + 1 } else { self.leading - 1 };
            if leads {
                self.hand_overs.on_elected();
            }
            if let Some(stall) = self.stall.as_mut().filter(|_| leads) {
                stall.on_elected(slot);
            }
        }
        let owes_releases = std::mem::take(&mut replica.owes_releases);
        if leads {
            replica.led_term = replica.raft.term();
        } else if led || owes_releases {
            self.release_members(replica);
        }
        led && !leads
    }

    /// A change of members is applied: the leader releases those who are removed.
    pub(crate) fn on_members_changed(&mut self, replica: &Replica) {
        self.spreading.on_change();
        if replica.leads && !Bug::RemovedNotReleased.is_planted() {
            for removed in &replica.work.farewells {
                self.release(replica, removed.replica, removed.node);
            }
        }
    }

    pub(super) fn release_members(&mut self, leader: &Replica) {
        for (to, node) in leader.members().filter(|(id, _)| *id != leader.id) {
            self.release(leader, to, node);
        }
    }

    fn release(&mut self, leader: &Replica, to: ReplicaId, node: NodeId) {
        let (shard, from, term) = (leader.shard, leader.id, leader.led_term);
        if let Some(core) = self.peers.home(node, shard) {
            self.supports.release(core, Release { shard, from, to, term });
        }
    }

    /// A follower calls a replica here. If that doesn't lead any more, the follower has missed its release: it may not
    /// have existed then.
    pub(crate) fn on_call(&mut self, peer: CoreAddr, shard: ShardId, call: &Message, table: &mut Table) {
        match table.slot_of(shard, call.to) {
            Some(slot) if table[slot].led_term > 0 && !table[slot].leads => {
                table[slot].owes_releases = true;
                table.touch(slot);
            }
            None if shard.core(table.config().cores) == self.peers.me().core => {
                let release = Release { shard, from: call.to, to: call.from, term: call.term };
                self.supports.maybe_release(peer, release);
            }
            _ => {}
        }
    }
}
