//! Creates and destroys the replicas of a core, and informs every component that keeps state about them.
//!
//! A new replica starts in `Lifecycle::Booting` and runs once its first WAL record is durable. A removed replica
//! enters `Lifecycle::Leaving`, and its data is deleted once its tombstone is durable. `replica/members.rs` explains
//! when either is allowed.

use super::MultiRaft;
use crate::machine::{MemoryStore, StateMachine};
use crate::message::activity::ActivityKind;
use crate::message::descriptor::{Descriptor, ReplicaPlace, ReplicaRole};
use crate::message::ids::{CoreAddr, ShardId};
use crate::message::ownership::OwnershipEntry;
use crate::message::record::ShardState;
use crate::multi_raft::leadership::yield_to_first_voter;
use crate::replica::{FOUNDED_AT, OnDurable};
use crate::state::split::SavedState;
use crate::state::split_event::Half;
use crate::state::system_state::Results;
use bytes::Bytes;
use floe_raft::{Index, Mark, Nanos, ReplicaId};

/// The usual reason for destroying a replica.
pub(super) const NO_LONGER_A_MEMBER: &str = "it is no longer a member";

/// Where a replica comes from.
enum Origin {
    /// A new replica without data.
    Empty,
    /// The child of a split. Its first record is written after its first snapshot.
    Split,
    /// Found in a WAL at startup.
    Restored {
        /// That WAL is not this core's, so the replica still has to be rewritten.
        rehome: bool,
        /// The replica's snapshot, if that was in the WAL too.
        wal_snapshot: Option<Bytes>,
    },
}

impl MultiRaft {
    /// Creates this node's replica of a new, empty shard. The replica starts running once its first record is
    /// durable.
    ///
    /// # Panics
    /// If the shard already exists here, or `descriptor` has no replica on this node.
    pub fn bootstrap(&mut self, now: Nanos, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        let now = self.advance_clock(now);
        let me = self.leadership.peers.me();
        let Some(place) = descriptor.replica_on(me.node) else {
            panic!("{me}: {descriptor:?} has no replica here")
        };
        let state = ShardState::first(&descriptor, place.replica, FOUNDED_AT);
        let slot = self.add(state, descriptor, machine, Origin::Empty);
        let (replica, config) = self.table.with_config(slot);
        yield_to_first_voter(replica, now, slot, &config.raft);
    }

    /// Creates this node's initial replica of the meta shard, unless the node is not in `founders` or has ever had
    /// such a replica. Call it on the core that owns the meta shard, after that core has replayed its WAL.
    pub fn maybe_found_meta(&mut self, now: Nanos, founders: Descriptor) {
        if self.placement.may_bootstrap_meta(&founders, &self.table) {
            self.bootstrap(now, founders, Box::new(MemoryStore::new()));
        }
    }

    /// Restores a replica that was found in the WAL at startup.
    ///
    /// `machine` must hold the state at `state.flushed`, and `state.descriptor` must be the descriptor at that
    /// entry. If there is a snapshot, that is the descriptor in its header. With `rehome`, the replica first
    /// rewrites its durable state into this core's WAL, under the next home epoch.
    ///
    /// # Panics
    /// If the shard already exists here, or `state` differs from what was written.
    pub fn restore(&mut self, now: Nanos, state: ShardState, machine: Box<dyn StateMachine>, rehome: bool) {
        self.restore_with(now, state, None, machine, rehome);
    }

    /// Like [`MultiRaft::restore`], for a replica whose snapshot may have been in the WAL.
    pub fn restore_with(
        &mut self,
        now: Nanos,
        mut state: ShardState,
        wal_snapshot: Option<Bytes>,
        machine: Box<dyn StateMachine>,
        rehome: bool,
    ) {
        self.advance_clock(now);
        let descriptor =
            Descriptor::decode(&state.descriptor).unwrap_or_else(|error| panic!("{}: {error}", state.shard));
        state.home_epoch += u64::from(rehome);
        let slot = self.add(state, descriptor, machine, Origin::Restored { rehome, wal_snapshot });
        self.placement.on_restored(slot, &self.table[slot]);
    }

    /// Gives a replica that was just restored the session table that was saved with its state.
    ///
    /// # Panics
    /// If the shard has no replica here.
    #[doc(alias = "restore_sessions")]
    pub fn restore_results(&mut self, shard: ShardId, results: Results) {
        let slot = self.table.slot(shard).expect("the replica was just restored");
        self.table[slot].set_system(results.0, false);
    }

    /// Creates the replica that a leader has ordered in an event. The replica is empty, and starts
    /// running once its first record is durable. An outdated order is ignored.
    ///
    /// This creates only learners, because an empty voter might have forgotten its earlier votes and
    /// acknowledgements.
    pub fn create(&mut self, now: Nanos, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        self.advance_clock(now);
        let place = self.placement.creatable(&descriptor, &self.table);
        if let Some(ReplicaPlace { replica, role: ReplicaRole::Learner, .. }) = place {
            self.add_empty(replica, descriptor, machine);
        }
    }

    /// Creates a voter whose node missed the split that created its shard, unless the voter exists or was
    /// destroyed. The caller must guarantee that the voter never existed in a data directory that this node has
    /// lost.
    pub fn create_missed(&mut self, now: Nanos, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        self.advance_clock(now);
        if let Some(place) = self.placement.creatable(&descriptor, &self.table)
            && descriptor.has_split()
        {
            self.add_empty(place.replica, descriptor, machine);
        }
    }

    /// Creates the replica of a split child from its part of the parent's state, unless this core has or once had a
    /// replica of that shard.
    pub fn adopt(&mut self, now: Nanos, half: Half) {
        let me = self.leadership.peers.me();
        let has_tombstone = self.placement.has_tombstone(half.shard());
        let Some((child, head_starts)) = self.splits.adopt(half, has_tombstone, &mut self.table) else {
            return;
        };

        let SavedState { mark, descriptor, machine, system } = child;
        let place = descriptor.replica_on(me.node).expect("only a member creates a split child");
        let state = ShardState::first(&descriptor, place.replica, mark);
        let machine = machine.into_inner().expect("the lock is uncontended");
        self.advance_clock(now);

        let slot = self.add(state, descriptor, machine, Origin::Split);
        let replica = &mut self.table[slot];
        replica.work.awaits_first_snapshot = true;
        replica.head_starts = head_starts;
        replica.set_system(system, true);

        // The child's state exists only in memory and in the parent's files so far. The replica runs once its first
        // snapshot, and then the record that refers to it, are durable.
        self.table.begin_boot(slot);
        self.table.watch(slot);
        self.leadership.elections.add_head_start(slot);
        self.snapshots.schedule.maybe_start_first(slot, &mut self.table, &mut self.outbox);
    }

    /// Creates an empty, held shard for a recovery. If a replica of it without a state exists here, that one is
    /// destroyed first, and a repetition of the order creates the shard.
    pub(super) fn bootstrap_held(&mut self, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        let Some(place) = self.placement.creatable(&descriptor, &self.table) else {
            return self.maybe_leave(&descriptor);
        };
        let mut state = ShardState::first(&descriptor, place.replica, FOUNDED_AT);
        let floor = descriptor.epoch.membership;
        state.entries = vec![OwnershipEntry::hold_after(FOUNDED_AT.index, floor)];
        state.hard_state.term = floor;
        self.placement.on_created(descriptor.shard, place.replica);
        self.add(state, descriptor, machine, Origin::Empty);
    }

    fn add_empty(&mut self, replica: ReplicaId, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        self.placement.on_created(descriptor.shard, replica);
        self.outbox.report(descriptor.shard, 0, ActivityKind::Created);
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
        let slot = table.insert(state, descriptor, machine, matches!(origin, Origin::Restored { .. }));
        table.refresh_routes(slot, &leadership.peers);
        leadership.on_added(slot, table);
        let needs_record = matches!(origin, Origin::Empty | Origin::Restored { rehome: true, .. });
        if let Origin::Restored { wal_snapshot, .. } = origin {
            table[slot].set_wal_snapshot(wal_snapshot);
        }
        if needs_record {
            table.begin_boot(slot);
            table[slot].write_reset(Some(OnDurable::Boot));
        }
        table.touch(slot);
        slot
    }

    /// Starts the replica, whose first record is now durable. A split child announces itself to its other members.
    pub(super) fn finish_boot(&mut self, slot: usize) {
        self.table.finish_boot(slot);
        if self.splits.is_new_child(self.table[slot].shard) {
            self.table[slot].broadcast_descriptor(&mut self.outbox);
            self.leadership.maybe_use_head_start(slot, &self.table);
        }
    }

    /// Handles a `Placement` message. It is either an order from a leader, or a query from a replica that has no
    /// leader.
    pub(super) fn on_placement(
        &mut self,
        peer: CoreAddr,
        from: ReplicaId,
        to: ReplicaId,
        descriptor: Descriptor,
    ) {
        let Some(slot) = self.table.running(descriptor.shard) else {
            match self.placement.creatable(&descriptor, &self.table) {
                // A missing voter may be created only if it missed a split, which the worker has to verify.
                Some(place) if place.role != ReplicaRole::Learner => {
                    self.splits.on_missed(descriptor, place.replica == to)
                }
                Some(place) if place.replica == to => self.outbox.create_replica(descriptor),
                _ => {}
            }
            return;
        };

        // The sender's descriptor is out of date, so it may not know that it was removed.
        if descriptor.epoch.membership < self.table[slot].descriptor.epoch.membership {
            return self.table[slot].notify_if_removed(peer, from, &mut self.outbox);
        }

        // One more replica of a split child exists, so a campaign may reach a majority now.
        if self.splits.is_new_child(descriptor.shard) {
            self.leadership.maybe_use_head_start(slot, &self.table);
        }

        // An order for another replica id on this node counts as well, because that replica is meant to replace
        // this one.
        self.maybe_leave(&descriptor);
    }

    /// Destroys the shard's local replica if `descriptor` shows that it was removed. `descriptor` must be one that
    /// some replica has applied.
    pub fn maybe_leave(&mut self, descriptor: &Descriptor) {
        let Some(slot) = self.table.running(descriptor.shard) else { return };
        let replica = &self.table[slot];
        let is_newer = descriptor.epoch.membership > replica.descriptor.epoch.membership;
        // A former leader first applies the committed entries that its callers are waiting for, and will be told
        // about its removal again. If it cannot apply them, it must not wait: nobody repairs a removed replica.
        let can_apply = !replica.awaits_repair() && !replica.has_failed_fetch();
        let owes_answers =
            can_apply && replica.proposals.len() > 0 && replica.applied.index < replica.raft.commit();
        if is_newer
            && descriptor.has_removed(replica.id)
            && !owes_answers
            && !replica.incoming.is_installing()
        {
            self.leave(slot, NO_LONGER_A_MEMBER);
        }
    }

    /// Starts destroying the replica: writes its tombstone and fails its pending requests.
    pub(super) fn leave(&mut self, slot: usize, reason: &'static str) {
        let replica = &self.table[slot];
        self.outbox.report(replica.shard, replica.raft.term(), ActivityKind::Removed { reason });
        self.placement.on_leaving(slot);
        self.snapshots.on_leaving(slot, &mut self.table, &mut self.outbox);
        self.table[slot].begin_leave();
        let now = self.table.now();
        self.table[slot].fail_requests(now, &mut self.outbox);
        self.table[slot].advance_merge(now, &mut self.outbox);
        self.table.touch(slot);
    }

    /// Deletes the replica's data and frees its slot, now that the tombstone is durable.
    pub(super) fn finish_leave(&mut self, slot: usize) {
        let replica = &mut self.table[slot];
        self.placement.forbid(replica.shard, replica.id.get() + 1);
        self.outbox.events.push(crate::state::output::Event::Destroyed(replica.shard));
        self.splits.on_progress(replica.shard, Index::MAX);
        let generation = std::mem::take(&mut replica.base.generation);
        if generation > 0 {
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
