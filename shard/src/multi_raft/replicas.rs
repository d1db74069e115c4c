//! How replicas come to this core and go. Every owner has to learn of that.

use super::MultiRaft;
use crate::descriptor::{Descriptor, ReplicaPlace, ReplicaRole};
use crate::group::{FOUNDED_AT, OnDurable};
use crate::ids::{CoreAddr, ShardId};
use crate::machine::{MemoryStore, StateMachine};
use crate::output::ShardState;
use crate::ownership::OwnershipEntry;
use crate::released::results::Results;
use crate::split::{Half, SavedState};
use floe_raft::{Index, Mark, Nanos, ReplicaId};

/// Where a replica comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Empty,
    /// Its first record follows its first snapshot.
    Split,
    /// Recovery has found it in this core's log.
    OwnLog,
    OtherLog,
}

impl MultiRaft {
    /// Creates this node's replica of a new, empty shard. The replica takes part once its first record is durable.
    ///
    /// # Panics
    /// If the shard is here already, or `descriptor` names no replica on this node.
    pub fn bootstrap(&mut self, now: Nanos, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        let (now, me) = (self.advance_clock(now), self.leadership.peers.me());
        let Some(place) = descriptor.replica_on(me.node) else {
            panic!("{me}: {descriptor:?} has no replica here")
        };
        let state = ShardState::first(&descriptor, place.replica, FOUNDED_AT);
        let slot = self.add(state, descriptor, machine, Origin::Empty);
        let (replica, config) = self.table.with_config(slot);
        replica.yield_to_first_voter(now, slot, &config.raft);
    }

    /// Founds this node's replica of the meta shard, unless the node is no founder, has a replica, or had one. Call it
    /// on the core that owns the meta shard, once that has read its log.
    pub fn maybe_found_meta(&mut self, now: Nanos, founders: Descriptor) {
        if self.placement.may_found_meta(&founders, &self.table) {
            self.bootstrap(now, founders, Box::new(MemoryStore::new()));
        }
    }

    /// Brings back a replica that recovery found. `machine` holds the state at `state.flushed`, and
    /// `state.descriptor` is the one in force there. If there is a snapshot, that is the descriptor in the snapshot's
    /// head. With `rehome` the replica first writes its whole state into this core's log, under the next home epoch.
    ///
    /// # Panics
    /// If the shard is here already, or `state` is not what was once written.
    pub fn restore(
        &mut self,
        now: Nanos,
        mut state: ShardState,
        machine: Box<dyn StateMachine>,
        rehome: bool,
    ) {
        self.advance_clock(now);
        let descriptor =
            Descriptor::decode(&state.descriptor).unwrap_or_else(|error| panic!("{}: {error}", state.shard));
        state.home_epoch += u64::from(rehome);
        let slot =
            self.add(state, descriptor, machine, if rehome { Origin::OtherLog } else { Origin::OwnLog });
        self.placement.on_restored(slot, &self.table[slot]);
    }

    /// Gives a replica that was just restored the session table that was saved with its state.
    #[doc(alias = "restore_sessions")]
    pub fn restore_results(&mut self, shard: ShardId, results: Results) {
        let slot = self.table.slot(shard).expect("the replica was just restored");
        self.table[slot].set_system(results.0, false);
    }

    /// Creates the replica that an order of its leader asks for ([`crate::Output::creates`]). The replica holds
    /// nothing, and takes part once its first record is durable. Nothing happens if the order is out of date.
    ///
    /// A voter is never created here, because it might have forgotten what it promised.
    pub fn create(&mut self, now: Nanos, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        self.advance_clock(now);
        let place = self.placement.creatable(&descriptor, &self.table);
        if let Some(ReplicaPlace { replica, role: ReplicaRole::Learner, .. }) = place {
            self.add_empty(replica, descriptor, machine);
        }
    }

    /// Creates a voter that has missed the split that made its shard, unless it exists or was destroyed. The caller
    /// vouches that the voter can't have existed in a directory that this node has lost.
    pub fn create_missed(&mut self, now: Nanos, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        self.advance_clock(now);
        if let Some(place) = self.placement.creatable(&descriptor, &self.table)
            && descriptor.has_split()
        {
            self.add_empty(place.replica, descriptor, machine);
        }
    }

    /// Makes the replica of a split child, unless this core has a replica of the child, or had one.
    pub fn adopt(&mut self, now: Nanos, half: Half) {
        let (me, had_one) = (self.leadership.peers.me(), self.placement.has_tombstone(half.shard()));
        let Some((child, head_starts)) = self.splits.adopt(half, had_one, &mut self.table) else { return };
        let SavedState { mark, descriptor, machine, system } = child;
        let place = descriptor.replica_on(me.node).expect("only a member makes a split child");
        let state = ShardState::first(&descriptor, place.replica, mark);
        let machine = machine.into_inner().expect("nobody has locked it");
        self.advance_clock(now);
        let slot = self.add(state, descriptor, machine, Origin::Split);
        let replica = &mut self.table[slot];
        (replica.work.is_unborn, replica.head_starts) = (true, head_starts);
        replica.set_system(system, true);
        self.table.begin_boot(slot);
        self.table.watch(slot);
        self.leadership.elections.add_starter(slot);
        self.snapshots.schedule.maybe_start_first(slot, &mut self.table, &mut self.outbox);
    }

    /// Founds a shard for a recovery. A replica of it without a state has to leave first, and the order is repeated.
    pub(super) fn found_held(&mut self, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        let Some(place) = self.placement.creatable(&descriptor, &self.table) else {
            return self.maybe_leave(&descriptor);
        };
        let (mut state, floor) =
            (ShardState::first(&descriptor, place.replica, FOUNDED_AT), descriptor.epoch.membership);
        (state.entries, state.hard_state.term) =
            (vec![OwnershipEntry::hold_after(FOUNDED_AT.index, floor)], floor);
        self.placement.on_created(descriptor.shard);
        self.add(state, descriptor, machine, Origin::Empty);
    }

    fn add_empty(&mut self, replica: ReplicaId, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        self.placement.on_created(descriptor.shard);
        self.add(ShardState::first(&descriptor, replica, Mark::ZERO), descriptor, machine, Origin::Empty);
    }

    fn add(
        &mut self,
        state: ShardState,
        descriptor: Descriptor,
        machine: Box<dyn StateMachine>,
        origin: Origin,
    ) -> usize {
        let Self { table, leadership, .. } = self;
        self.splits.on_descriptor(&descriptor);
        let slot =
            table.insert(state, descriptor, machine, matches!(origin, Origin::OwnLog | Origin::OtherLog));
        table.refresh_routes(slot, &leadership.peers);
        leadership.on_added(slot, table);
        if matches!(origin, Origin::Empty | Origin::OtherLog) {
            table.begin_boot(slot);
            table[slot].write_reset(Some(OnDurable::Boot));
        }
        table.touch(slot);
        slot
    }

    /// The replica's first record is durable. A split child greets its siblings.
    pub(super) fn finish_boot(&mut self, slot: usize) {
        self.table.finish_boot(slot);
        if self.splits.is_new_child(self.table[slot].shard) {
            self.table[slot].show_descriptor(&mut self.outbox);
            self.leadership.maybe_start_ahead(slot, &self.table);
        }
    }

    /// A leader says who the members are, or a replica without a leader asks.
    pub(super) fn on_placement(
        &mut self,
        peer: CoreAddr,
        from: ReplicaId,
        to: ReplicaId,
        descriptor: Descriptor,
    ) {
        let Some(slot) = self.table.running(descriptor.shard) else {
            match self.placement.creatable(&descriptor, &self.table) {
                Some(place) if place.role != ReplicaRole::Learner => {
                    self.splits.on_missed(descriptor, place.replica == to)
                }
                Some(place) if place.replica == to => self.outbox.create_replica(descriptor),
                _ => {}
            }
            return;
        };
        if self.table[slot].raft.is_leader() {
            // The asker knows no leader. If it is a learner, no campaign of it will wake a quiet one.
            self.leadership.wake_by(slot, from, &mut self.table);
        }
        if descriptor.epoch.membership < self.table[slot].descriptor.epoch.membership {
            return self.table[slot].tell_removed(peer, from, &mut self.outbox);
        }
        // One more replica of a split child is there, so a campaign may find a majority now.
        if self.splits.is_new_child(descriptor.shard) {
            self.leadership.maybe_start_ahead(slot, &self.table);
        }
        // An order for another replica of this node counts, too: that one is to come in this one's place.
        self.maybe_leave(&descriptor);
    }

    /// Destroys the shard's replica here, if this descriptor has removed it. Some replica must have applied the
    /// descriptor.
    pub fn maybe_leave(&mut self, descriptor: &Descriptor) {
        let Some(slot) = self.table.running(descriptor.shard) else { return };
        let replica = &self.table[slot];
        let is_newer = descriptor.epoch.membership > replica.descriptor.epoch.membership;
        // A former leader first applies what its callers wait for. It will be told again.
        let owes_answers = replica.proposals.len() > 0 && replica.applied.index < replica.raft.commit();
        if is_newer
            && descriptor.has_removed(replica.id)
            && !owes_answers
            && !replica.incoming.is_installing()
        {
            self.leave(slot);
        }
    }

    /// Begins to destroy the replica.
    pub(super) fn leave(&mut self, slot: usize) {
        self.placement.on_leaving(slot);
        self.leadership.older.on_awake(slot);
        self.snapshots.on_leaving(slot, &mut self.table, &mut self.outbox);
        self.table[slot].begin_leave();
        let now = self.table.now();
        self.table[slot].fail_requests(now, &mut self.outbox);
        self.table[slot].advance_merge(now, &mut self.outbox);
        self.table.touch(slot);
    }

    /// The tombstone is durable.
    pub(super) fn finish_leave(&mut self, slot: usize) {
        let replica = &mut self.table[slot];
        self.placement.on_destroyed(replica.shard, replica.id);
        self.splits.on_progress(replica.shard, Index::MAX);
        if let generation @ 1.. = std::mem::take(&mut replica.base.generation) {
            self.outbox.remove_snapshot(replica.shard, replica.id, generation);
        }
        self.snapshots.log_budget.forget(replica);
        self.sessions.forget(slot);
        self.repairs.forget(slot);
        self.transactions.forget(slot);
        self.table.remove(slot);
        self.recorders.count(slot, &self.table);
    }
}
