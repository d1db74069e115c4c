//! [`Placement`] decides which replicas may exist on this core, and carries out membership changes on leaders.
//!
//! `replica/members.rs` describes how a shard's membership changes. After a change is applied, the leader *orders*
//! other nodes to create or destroy their replicas (`PeerMessage::Placement`). An order creates only learners,
//! because an empty replica cannot keep the promises that a voter has made. The one exception is a voter that has
//! never existed (see `split/child.rs`).
//!
//! - `moves` replaces one replica with another.
//! - `meta_bootstrap` bootstraps the meta shard, whose leader plans the moves.
//!
//! Invariant: a replica that was destroyed here never comes back. Its *tombstone* records the lowest replica id
//! that may still be created.

mod meta_bootstrap;
mod moves;

pub(crate) use meta_bootstrap::meta_founders;
pub(crate) use moves::order_move;

use crate::message::descriptor::{Descriptor, ReplicaPlace};
use crate::message::ids::{CoreAddr, ShardId};
use crate::message::ownership::Service;
use crate::message::request::{BusyReason, Rejection, ShardResponse};
use crate::replica::table::{ReplicaTable, RoundRobinCursor};
use crate::replica::{ChangeAttempt, Lifecycle, Replica, RequestedChange};
use crate::state::outbox::TurnOutbox;
use crate::state::peer_cores::Peers;
use floe_raft::ReplicaId;
use std::collections::BTreeMap;

/// How many times a restored replica asks whether it is still a member, if it may have been removed.
const MEMBERSHIP_QUERIES: u8 = 32;

/// A core's tombstones, and its replicas that may have been removed.
pub struct Placement {
    me: CoreAddr,
    /// For each shard whose replica here was destroyed, the lowest replica id that may still be created.
    tombstones: BTreeMap<ShardId, u64>,
    /// The slots of replicas that [may have been removed](Replica::may_have_missed_removal), and how many more times
    /// each will ask the other members.
    maybe_removed: BTreeMap<usize, u8>,
    maybe_removed_cursor: RoundRobinCursor,
    /// Whether the meta shard is known to have committed an entry.
    is_meta_alive: bool,
}

impl Placement {
    pub(crate) fn new(me: CoreAddr) -> Self {
        Self {
            me,
            tombstones: BTreeMap::new(),
            maybe_removed: BTreeMap::new(),
            maybe_removed_cursor: RoundRobinCursor::default(),
            is_meta_alive: false,
        }
    }

    /// Restores a tombstone from before a restart: the shard's replicas with ids below `lowest` were destroyed
    /// here, and must never be created again.
    pub fn forbid(&mut self, shard: ShardId, lowest: u64) {
        let known = self.tombstones.entry(shard).or_default();
        *known = lowest.max(*known);
    }

    pub(crate) fn tombstones(&self) -> impl Iterator<Item = (u64, u64)> {
        self.tombstones.iter().map(|(shard, lowest)| (shard.0, *lowest))
    }

    pub(crate) fn has_tombstone(&self, shard: ShardId) -> bool {
        self.tombstones.contains_key(&shard)
    }

    /// The replica that `descriptor` places on this core, if it may be created. It may not if the shard already has
    /// a replica here, or if a tombstone forbids it.
    pub(crate) fn creatable(&self, descriptor: &Descriptor, table: &ReplicaTable) -> Option<ReplicaPlace> {
        let shard = descriptor.shard;
        let place = descriptor.replica_on(self.me.node)?;
        let is_home = shard.core(table.config().cores) == self.me.core;
        let is_allowed = self.tombstones.get(&shard).is_none_or(|&lowest| place.replica.get() >= lowest);
        (is_home && table.slot(shard).is_none() && is_allowed).then_some(*place)
    }

    /// Drops the tombstone of a shard that gets a new replica. From now on, that replica's own records hold the
    /// lowest id.
    pub(crate) fn on_created(&mut self, shard: ShardId, replica: ReplicaId) {
        let lowest = self.tombstones.remove(&shard).unwrap_or(0);
        // A replica that came back would have forgotten its vote.
        assert!(
            replica.get() >= lowest,
            "{shard}: {replica} is created despite a tombstone for ids below {lowest}"
        );
    }

    pub(crate) fn on_restored(&mut self, slot: usize, replica: &Replica) {
        if replica.may_have_missed_removal() {
            self.maybe_removed.insert(slot, MEMBERSHIP_QUERIES);
        }
    }

    /// Called when the replica campaigns or gets a request. If it may have been removed, it asks the other members
    /// once more.
    pub(crate) fn on_needs_leader(&mut self, slot: usize, replica: &Replica) {
        if replica.may_have_missed_removal() {
            self.maybe_removed.entry(slot).or_insert(1);
        }
    }

    pub(crate) fn on_leaving(&mut self, slot: usize) {
        self.maybe_removed.remove(&slot);
    }

    /// Makes the replicas that may have been removed send their descriptors to the other members. It is called once
    /// per heartbeat interval.
    pub(crate) fn query_membership(&mut self, table: &ReplicaTable, outbox: &mut TurnOutbox) {
        for slot in
            self.maybe_removed_cursor.next(|from| self.maybe_removed.range(from..).map(|(&slot, _)| slot))
        {
            let Some(queries_left) = self.maybe_removed.remove(&slot) else { continue };
            let replica = &table[slot];
            if replica.lifecycle == Lifecycle::Booting {
                self.maybe_removed.insert(slot, queries_left);
            } else if replica.is_participating() && replica.may_have_missed_removal() {
                replica.broadcast_descriptor(outbox);
                if queries_left > 1 {
                    self.maybe_removed.insert(slot, queries_left - 1);
                }
            }
        }
    }

    /// Proposes a membership change. If that is not possible yet, for example because it is unknown which voters
    /// are alive, the change is retried at each heartbeat.
    pub(crate) fn request_change(
        &self,
        slot: usize,
        requested: RequestedChange,
        table: &mut ReplicaTable,
    ) -> Result<(), Rejection> {
        let now = table.now();
        let replica = &mut table[slot];
        if replica.work.requested_change.is_some() {
            return Err(Rejection::Busy(BusyReason::MemberChange));
        }

        // The members must not change while another shard is being created from them, or while a recovery holds the
        // shard.
        let must_keep_members = replica.raft.is_leader()
            && (self.awaits_meta(replica)
                || replica.is_splitting()
                || replica.system.ownership.service == Service::Held);
        let is_too_early =
            must_keep_members || matches!(replica.change_members(now, &requested)?, ChangeAttempt::TooEarly);
        // A step of a move is not stored, because the move derives it from the descriptor again before each
        // attempt.
        if is_too_early && requested.id.is_some() {
            replica.work.requested_change = Some(requested);
            table.watch(slot);
        }
        Ok(())
    }

    /// Retries the replica's waiting change, and advances its move. It is called once per heartbeat interval.
    pub(crate) fn check_changes(
        &self,
        slot: usize,
        peers: &Peers,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        if let Some(requested @ RequestedChange { id: Some(id), .. }) =
            table[slot].work.requested_change.take()
        {
            match self.request_change(slot, requested, table) {
                Ok(()) => table.touch(slot),
                Err(rejection) => outbox.answer(id, ShardResponse::Rejected(rejection)),
            }
        }
        self.advance_move(slot, peers, table);
    }
}
