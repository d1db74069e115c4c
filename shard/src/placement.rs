//! [`Placement`]: which replicas belong on this core, and how leaders change that.
//!
//! `group/members.rs` says how a shard's members change. A leader tells other nodes what that means for them: it
//! *orders* it ([`PeerMessage::Placement`]). An order creates learners only, since what a voter has promised can't be
//! made anew from nothing. The one exception is a voter that has never existed (`split/child.rs`).
//!
//! - `moves`: how a leader replaces one replica by another;
//! - `meta_birth`: how the shard that plans moves is founded.
//!
//! Invariant: a replica that was destroyed here never comes back. Its *tombstone* keeps the lowest id that may come.

mod meta_birth;
mod moves;

pub(crate) use meta_birth::meta_founders;
pub use moves::Move;
pub(crate) use moves::order_move;

use crate::descriptor::{Descriptor, ReplicaPlace, ReplicaRole};
use crate::group::{Asked, AskedChange, Lifecycle, Replica};
use crate::ids::{CoreAddr, ShardId};
use crate::leadership::Peers;
use crate::outbox::Outbox;
use crate::ownership::Service;
use crate::peer::PeerMessage;
use crate::request::{Answer, BusyReason, Refusal};
use crate::table::{Lap, Table};
use floe_raft::ReplicaId;
use std::collections::{BTreeMap, BTreeSet};

/// Times that a restored replica asks whether it is a member, if it may have been removed.
const MEMBERSHIP_ASKS: u8 = 32;

/// A core's tombstones, and its replicas that may have been removed.
pub(crate) struct Placement {
    me: CoreAddr,
    /// The lowest replica that may still come, for each shard whose replica here was destroyed.
    tombstones: BTreeMap<ShardId, u64>,
    /// Shards whose replicas were destroyed since the worker last asked.
    destroyed: BTreeSet<ShardId>,
    /// Slots of [unled](Replica::is_unled) replicas, and how often each still asks the other members.
    unled: BTreeMap<usize, u8>,
    unled_lap: Lap,
    /// The meta shard is known to have committed something.
    is_meta_alive: bool,
}

impl Placement {
    pub(crate) fn new(me: CoreAddr) -> Self {
        let (tombstones, destroyed, unled, unled_lap) = Default::default();
        Self { me, tombstones, destroyed, unled, unled_lap, is_meta_alive: false }
    }

    pub(crate) fn forbid(&mut self, shard: ShardId, lowest: u64) {
        let known = self.tombstones.entry(shard).or_default();
        *known = lowest.max(*known);
    }

    pub(crate) fn tombstones(&self) -> impl Iterator<Item = (u64, u64)> {
        self.tombstones.iter().map(|(shard, lowest)| (shard.0, *lowest))
    }

    pub(crate) fn has_tombstone(&self, shard: ShardId) -> bool {
        self.tombstones.contains_key(&shard)
    }

    /// The replica that `descriptor` wants on this core, unless the shard has one here, or that one was destroyed.
    pub(crate) fn creatable(&self, descriptor: &Descriptor, table: &Table) -> Option<ReplicaPlace> {
        let (shard, place) = (descriptor.shard, descriptor.replica_on(self.me.node)?);
        let is_home = shard.core(table.config().cores) == self.me.core;
        let may_come = self.tombstones.get(&shard).is_none_or(|&lowest| place.replica.get() >= lowest);
        (is_home && table.slot(shard).is_none() && may_come).then_some(*place)
    }

    /// A creatable replica is created. Its own records name the lowest id from now on.
    pub(crate) fn on_created(&mut self, shard: ShardId) {
        self.tombstones.remove(&shard);
    }

    pub(crate) fn on_restored(&mut self, slot: usize, replica: &Replica) {
        self.unled.extend(replica.is_unled().then_some((slot, MEMBERSHIP_ASKS)));
    }

    /// The replica campaigns, or has got a request. If it is unled, it asks the other members once more.
    pub(crate) fn on_needs_leader(&mut self, slot: usize, replica: &Replica) {
        if replica.is_unled() {
            self.unled.entry(slot).or_insert(1);
        }
    }

    pub(crate) fn on_leaving(&mut self, slot: usize) {
        self.unled.remove(&slot);
    }

    pub(crate) fn on_destroyed(&mut self, shard: ShardId, replica: ReplicaId) {
        self.destroyed.insert(shard);
        self.forbid(shard, replica.get() + 1);
    }

    pub(crate) fn take_destroyed(&mut self) -> BTreeSet<ShardId> {
        std::mem::take(&mut self.destroyed)
    }

    /// Once per heartbeat: replicas that may have been removed show their descriptors to the other members.
    pub(crate) fn ask_members(&mut self, table: &Table, outbox: &mut Outbox) {
        for slot in self.unled_lap.next(|from| self.unled.range(from..).map(|(&slot, _)| slot)) {
            let (Some(left), replica) = (self.unled.remove(&slot), &table[slot]) else { continue };
            if replica.lifecycle == Lifecycle::Booting {
                self.unled.insert(slot, left);
            } else if replica.takes_part() && replica.is_unled() {
                replica.show_descriptor(outbox);
                self.unled.extend((left > 1).then(|| (slot, left - 1)));
            }
        }
    }

    /// Proposes a change of the members. If it isn't known yet which voters are alive, the change waits until it is.
    pub(crate) fn ask_change(
        &self,
        slot: usize,
        asked: AskedChange,
        table: &mut Table,
    ) -> Result<(), Refusal> {
        let (now, replica) = (table.now(), &mut table[slot]);
        if replica.work.asked_change.is_some() {
            return Err(Refusal::Busy(BusyReason::MemberChange));
        }
        let founds_a_shard = replica.raft.is_leader()
            && (self.awaits_meta(replica)
                || replica.is_splitting()
                || replica.system.ownership.service == Service::Held);
        let is_too_early = founds_a_shard || matches!(replica.change_members(now, &asked)?, Asked::TooEarly);
        // A move looks at the descriptor anew before each try.
        if is_too_early && asked.id.is_some() {
            replica.work.asked_change = Some(asked);
            table.watch(slot);
        }
        Ok(())
    }

    /// Once per heartbeat: retries the replica's waiting change, and advances its move.
    pub(crate) fn check_changes(&self, slot: usize, peers: &Peers, table: &mut Table, outbox: &mut Outbox) {
        if let Some(asked @ AskedChange { id: Some(id), .. }) = table[slot].work.asked_change.take() {
            match self.ask_change(slot, asked, table) {
                Ok(()) => table.touch(slot),
                Err(refusal) => outbox.answer(id, Answer::Refused(refusal)),
            }
        }
        self.advance_move(slot, peers, table);
    }
}

impl Replica {
    fn placement(&self, to: ReplicaId) -> PeerMessage {
        let descriptor = Box::new(self.descriptor.clone());
        PeerMessage::Placement { shard: self.shard, from: self.id, to, descriptor }
    }

    pub(crate) fn show_descriptor(&self, outbox: &mut Outbox) {
        self.routes.iter().for_each(|&(_, addr)| outbox.send(Some(addr), self.placement(self.id)));
    }

    /// Tells `from` that it was removed, if it was. It has asked for votes, or whether it is a member.
    pub(crate) fn tell_removed(&self, addr: CoreAddr, from: ReplicaId, outbox: &mut Outbox) {
        if self.descriptor.has_removed(from) {
            outbox.send(Some(addr), self.placement(from));
        }
    }

    /// For each leader that a list serves: orders what its descriptor asks of other nodes.
    pub(crate) fn order_placements(&mut self, peers: &Peers, outbox: &mut Outbox) {
        for &ReplicaPlace { replica, role, .. } in &*self.descriptor.replicas {
            if (role == ReplicaRole::Learner || self.descriptor.has_split()) && self.raft.is_unheard(replica)
            {
                outbox.send(self.routes.to(replica), self.placement(replica));
            }
        }
        for at in 0..self.work.farewells.len() {
            if let Some(addr) = peers.route(self.work.farewells[at].node, self.shard) {
                outbox.send(Some(addr), self.placement(self.work.farewells[at].replica));
                self.work.farewells[at].left -= 1;
            }
        }
        if !self.work.farewells.is_empty() {
            self.work.farewells.retain(|farewell| farewell.left > 0);
        }
    }

    /// Whether a removed replica that can be reached is still to be told. The leader stays on a list for that,
    /// or nobody would tell a replica that has no timer.
    pub(crate) fn owes_farewell(&self, peers: &Peers) -> bool {
        self.work.farewells.iter().any(|gone| peers.route(gone.node, self.shard).is_some())
    }
}
