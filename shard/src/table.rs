//! [`Table`]: the replicas of one core, and the order in which they get their turns.
//!
//! A replica lives in a *slot*, a small number by which all other modules name it. A destroyed replica stays in its
//! slot, inert, until a new one takes that over. So a stale slot in some queue is harmless. The table also has what all
//! replicas share: the time, the settings, and the backpressure that their Raft groups obey.
//!
//! Invariant: whatever may give a replica something to do also queues it and arms its timer ([`Table::touch`]). A turn
//! of the core looks at no other replica.

mod lap;
mod planted;
mod prefetch;
mod ready_queue;
mod slots;
mod timers;

pub(crate) use lap::Lap;
pub(crate) use ready_queue::ReadyQueue;

use crate::config::{BatchLimits, ShardConfig};
use crate::descriptor::Descriptor;
use crate::group::{Interner, Lifecycle, Replica};
use crate::ids::{CoreAddr, ShardId};
use crate::leadership::Peers;
use crate::machine::{MemoryStore, StateMachine};
use crate::output::ShardState;
use floe_raft::{Nanos, Raft, ReplicaId, Restored};
use slots::Slots;
use std::collections::BTreeSet;
use std::ops::{Index, IndexMut, RangeBounds};
use std::sync::Arc;
use timers::Timers;

/// Replicas that [`Table::take_changed`] adds to those that have changed.
const UNCHANGED_PER_LOOK: usize = 1024;

/// The replicas of one core. `table[slot]` is one of them.
#[derive(Default)]
pub(crate) struct Table {
    now: Nanos,
    config: ShardConfig,
    limits: BatchLimits,
    /// All replicas share this copy of `config.raft`.
    raft_config: Arc<floe_raft::Config>,
    seed: u64,
    /// For how long replicas may promise leaders not to help elect anyone else. That much is durable.
    promise_allowed_ns: Nanos,
    /// For how long promises of an earlier boot may bind.
    promise_owed_ns: Nanos,
    /// Followers take no commands.
    is_full: bool,
    /// Leaders send less to followers that lag.
    is_pressed: bool,

    slots: Slots,
    #[expect(clippy::vec_box, reason = "a vector has spare capacity, and replicas are large")]
    replicas: Vec<Box<Replica>>,
    /// Slots whose replicas are destroyed.
    free: Vec<usize>,
    /// How many replicas are [`Lifecycle::Booting`].
    booting: usize,
    /// At least the cores to which a replica has a route.
    partners: BTreeSet<CoreAddr>,
    /// Routes have changed since those were counted.
    has_stale_partners: bool,
    has_new_partner: bool,
    interner: Interner,

    queue: ReadyQueue,
    timers: Timers,
    watched: BTreeSet<usize>,
    /// Replicas that take no commands, because they hold too much memory.
    throttled: BTreeSet<usize>,
    /// One bit for each slot whose replica's summary may have changed.
    changed: Vec<u64>,
    /// The last slot that was reported without a change.
    unchanged_at: usize,
}

impl Index<usize> for Table {
    type Output = Replica;

    fn index(&self, slot: usize) -> &Replica {
        &self.replicas[slot]
    }
}

impl IndexMut<usize> for Table {
    fn index_mut(&mut self, slot: usize) -> &mut Replica {
        &mut self.replicas[slot]
    }
}

impl Table {
    pub(crate) fn new(config: ShardConfig, seed: u64) -> Self {
        Self { raft_config: Arc::new(config.raft.clone()), config, seed, ..Self::default() }
    }

    // --- what all replicas share

    pub(crate) fn now(&self) -> Nanos {
        self.now
    }

    pub(crate) fn advance_clock(&mut self, now: Nanos) {
        self.now = self.now.max(now);
    }

    pub(crate) fn config(&self) -> &ShardConfig {
        &self.config
    }

    pub(crate) fn limits(&self) -> BatchLimits {
        self.limits
    }

    pub(crate) fn tune(&mut self, config: ShardConfig, limits: BatchLimits) {
        self.raft_config = Arc::new(config.raft.clone());
        (self.config, self.limits) = (config, limits);
        for slot in 0..self.replicas.len() {
            let raft = &mut self.replicas[slot].raft;
            raft.set_config(self.now, Arc::clone(&self.raft_config));
            raft.set_append_entries_max(limits.append_entries_max);
            // The replica's turn also tells readers of a lease that has become shorter.
            self.touch(slot);
        }
    }

    pub(crate) fn promise_allowed_ns(&self) -> Nanos {
        self.promise_allowed_ns
    }

    pub(crate) fn owe_promises(&mut self, ns: Nanos) {
        self.promise_owed_ns = ns;
    }

    pub(crate) fn allow_promises(&mut self, ns: Nanos) {
        self.promise_allowed_ns = ns;
        self.replicas.iter_mut().for_each(|replica| replica.raft.allow_promises(ns));
    }

    /// [`Raft::set_full`] for all replicas, present and future. O(replicas) if that is a change.
    pub(crate) fn set_full(&mut self, is_full: bool) {
        if std::mem::replace(&mut self.is_full, is_full) != is_full {
            for (slot, replica) in self.replicas.iter_mut().enumerate() {
                replica.raft.set_full(is_full || self.throttled.contains(&slot));
                if is_full && replica.has_follower_reads() {
                    self.queue.push(slot);
                }
            }
        }
    }

    /// Says whether one replica takes no commands, whatever the others do.
    pub(crate) fn set_throttled(&mut self, slot: usize, is_throttled: bool) {
        _ = if is_throttled { self.throttled.insert(slot) } else { self.throttled.remove(&slot) };
        self.replicas[slot].raft.set_full(self.is_full || is_throttled);
    }

    #[inline]
    pub(crate) fn is_throttled(&self, slot: usize) -> bool {
        self.throttled.contains(&slot)
    }

    pub(crate) fn takes_commands(&self, slot: usize) -> bool {
        !self.is_full && !self.is_throttled(slot)
    }

    pub(crate) fn throttled(&self) -> BTreeSet<usize> {
        self.throttled.clone()
    }

    /// The same for [`Raft::set_pressed`].
    pub(crate) fn set_pressed(&mut self, is_pressed: bool) {
        if std::mem::replace(&mut self.is_pressed, is_pressed) != is_pressed {
            for (_, slot) in self.slots.range(..) {
                self.replicas[slot].raft.set_pressed(is_pressed);
                self.queue.push(slot);
            }
        }
    }

    // --- finding replicas

    /// How many replicas are here.
    pub(crate) fn len(&self) -> usize {
        self.replicas.len() - self.free.len()
    }

    /// How many slots there are, free ones included.
    pub(crate) fn slot_count(&self) -> usize {
        self.replicas.len()
    }

    pub(crate) fn slot(&self, shard: ShardId) -> Option<usize> {
        self.slots.get(shard)
    }

    /// The slot of this very replica; `None` = it was destroyed.
    pub(crate) fn slot_of(&self, shard: ShardId, replica: ReplicaId) -> Option<usize> {
        self.slot(shard).filter(|&slot| self[slot].id == replica)
    }

    /// The slot of a replica that takes part.
    pub(crate) fn running(&self, shard: ShardId) -> Option<usize> {
        self.slot(shard).filter(|&slot| self[slot].takes_part())
    }

    /// The slot of a replica that leads, and serves this range epoch.
    pub(crate) fn leading(&self, shard: ShardId, range_epoch: u64) -> Option<usize> {
        self.slot(shard).filter(|&slot| self[slot].is_leading() && self[slot].serves(range_epoch))
    }

    pub(crate) fn get(&self, shard: ShardId) -> Option<&Replica> {
        self.slot(shard).map(|slot| &self[slot])
    }

    /// The replicas of these shards with their slots, in order of shard.
    pub(crate) fn range(&self, shards: impl RangeBounds<ShardId>) -> impl Iterator<Item = (usize, &Replica)> {
        self.slots.range(shards).map(|(_, slot)| (slot, &self[slot]))
    }

    pub(crate) fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.slots.range(..).map(|(shard, _)| shard)
    }

    pub(crate) fn with_config(&mut self, slot: usize) -> (&mut Replica, &ShardConfig) {
        (&mut self.replicas[slot], &self.config)
    }

    // --- replicas come and go

    /// Builds a replica, and returns its slot. A restored one keeps the promises of an earlier boot.
    pub(crate) fn insert(
        &mut self,
        mut state: ShardState,
        descriptor: Descriptor,
        machine: Box<dyn StateMachine>,
        is_restored: bool,
    ) -> usize {
        let shard = state.shard;
        assert!(descriptor.shard == shard, "{shard} with the descriptor of {}", descriptor.shard);
        assert!(self.slot(shard).is_none(), "{shard} is here already");
        let restored = Restored {
            hard_state: state.hard_state,
            snapshot: state.flushed,
            membership: descriptor.membership(),
            entries: std::mem::take(&mut state.entries),
            applied: state.flushed.index,
        };
        let seed = self.seed ^ shard.0.rotate_left(17);
        let mut raft = Raft::new(state.replica, Arc::clone(&self.raft_config), restored, self.now, seed);
        raft.set_append_entries_max(self.limits.append_entries_max);
        raft.allow_promises(self.promise_allowed_ns);
        if is_restored {
            raft.owe_promise(self.now, self.promise_owed_ns);
        }
        raft.set_full(self.is_full);
        raft.set_pressed(self.is_pressed);
        let replica = Box::new(Replica::new(&state, descriptor, raft, machine));
        let slot = self.free.pop().unwrap_or(self.replicas.len());
        match self.replicas.get_mut(slot) {
            Some(destroyed) => *destroyed = replica,
            None => self.replicas.push(replica),
        }
        self.slots.insert(shard, slot);
        slot
    }

    /// The replica waits for its first record to be durable.
    pub(crate) fn begin_boot(&mut self, slot: usize) {
        self[slot].lifecycle = Lifecycle::Booting;
        self.booting += 1;
    }

    pub(crate) fn finish_boot(&mut self, slot: usize) {
        self[slot].lifecycle = Lifecycle::Running;
        self.booting -= 1;
    }

    pub(crate) fn is_any_booting(&self) -> bool {
        self.booting > 0
    }

    /// Destroys the replica's state, and frees its slot.
    pub(crate) fn remove(&mut self, slot: usize) {
        self.slots.remove(self[slot].shard);
        self[slot].machine.destroy();
        (self[slot].machine, self[slot].system) = (Box::new(MemoryStore::new()), Default::default());
        self.throttled.remove(&slot);
        self.has_stale_partners = true;
        self.free.push(slot);
    }

    /// To be called when the replica's members, or the cores that can be reached, have changed.
    pub(crate) fn refresh_routes(&mut self, slot: usize, peers: &Peers) {
        self.replicas[slot].refresh_routes(peers);
        self.interner.share(&mut self.replicas[slot]);
        for (_, core) in self.replicas[slot].routes.iter() {
            self.has_new_partner |= self.partners.insert(*core);
        }
        self.has_stale_partners = true;
    }

    /// The cores with which this one shares a group, if a new one is among them.
    pub(crate) fn take_new_partners(&mut self) -> Option<&BTreeSet<CoreAddr>> {
        std::mem::take(&mut self.has_new_partner).then_some(&self.partners)
    }

    /// The cores with which this one shares a group. O(replicas) if routes have changed.
    pub(crate) fn count_partners(&mut self) -> &BTreeSet<CoreAddr> {
        if std::mem::take(&mut self.has_stale_partners) {
            let mut partners = BTreeSet::new();
            partners
                .extend(self.range(..).flat_map(|(_, replica)| replica.routes.iter().map(|(_, core)| *core)));
            self.partners = partners;
        }
        &self.partners
    }

    pub(crate) fn drop_routes_to(&mut self, peer: CoreAddr) {
        for replica in self.replicas.iter_mut().filter(|replica| replica.routes.member_at(peer).is_some()) {
            replica.routes.forget(peer);
            self.interner.share(replica);
        }
    }

    // --- turns and timers

    /// The replica may have something to do, and its deadline may have moved.
    pub(crate) fn touch(&mut self, slot: usize) {
        self.enqueue(slot);
        self.arm(slot);
    }

    pub(crate) fn enqueue(&mut self, slot: usize) {
        self.queue.push(slot);
    }

    pub(crate) fn arm(&mut self, slot: usize) {
        self.timers.arm(slot, self.replicas[slot].timer_at());
    }

    /// The replicas that wait for a turn.
    pub(crate) fn queue(&self) -> &ReadyQueue {
        &self.queue
    }

    /// The replica whose turn has come.
    pub(crate) fn pop_ready(&mut self) -> Option<usize> {
        self.queue.pop().inspect(|&slot| self.note_changed(slot))
    }

    /// No replica's timer runs out before this.
    pub(crate) fn deadline(&self) -> Nanos {
        self.timers.next()
    }

    /// The next replica whose timer may have run out. It has none then, until it is armed again.
    pub(crate) fn pop_timer(&mut self) -> Option<usize> {
        self.timers.pop_due(self.now)
    }

    /// The replica has slow work under way, which the next heartbeat checks: see [`Replica::needs_watching`].
    pub(crate) fn watch(&mut self, slot: usize) {
        self.watched.insert(slot);
    }

    pub(crate) fn take_watched(&mut self) -> BTreeSet<usize> {
        std::mem::take(&mut self.watched)
    }

    /// The replica's summary may have changed. O(1).
    pub(crate) fn note_changed(&mut self, slot: usize) {
        if slot / 64 >= self.changed.len() {
            self.changed.resize(slot / 64 + 1, 0);
        }
        self.changed[slot / 64] |= 1 << (slot % 64);
    }

    /// The shards that were noted since the last call, and the next [`UNCHANGED_PER_LOOK`] in rotation.
    pub(crate) fn take_changed(&mut self) -> Vec<ShardId> {
        for _ in 0..UNCHANGED_PER_LOOK.min(self.replicas.len()) {
            self.unchanged_at = (self.unchanged_at + 1) % self.replicas.len();
            self.note_changed(self.unchanged_at);
        }
        let words = std::mem::take(&mut self.changed).into_iter().enumerate().filter(|(_, word)| *word != 0);
        let bits = |word: u64| (0..64).filter(move |bit| (word >> bit) & 1 == 1);
        let slots = words.flat_map(|(at, word)| bits(word).map(move |bit| 64 * at + bit));
        slots.map(|slot| self[slot].shard).collect()
    }

    /// Gives back memory that a burst has left unused.
    pub(crate) fn shrink(&mut self) {
        self.queue.shrink();
        self.timers.shrink();
    }
}
