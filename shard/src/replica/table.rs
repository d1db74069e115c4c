//! [`ReplicaTable`] owns the replicas of one core, and schedules their turns.
//!
//! Each replica is stored in a *slot*, a small index by which all other modules refer to it. A destroyed replica
//! stays in its slot, inert, until a new one reuses the slot, so a stale slot in some queue is harmless. The table
//! also holds what all replicas share: the current time, the settings, and the backpressure flags for their Raft
//! groups.
//!
//! Invariant: whatever may give a replica work must also queue it and arm its timer ([`ReplicaTable::touch`]). A turn
//! of the core steps only the queued replicas, which is why idle replicas cost no CPU time.

mod by_shard;
mod idle_sweep;
mod planted;
mod prefetch;
mod ready_queue;
mod round_robin;
mod slots;
mod timers;

pub(crate) use ready_queue::ReadyQueue;
pub(crate) use round_robin::RoundRobinCursor;

use crate::machine::{MemoryStore, StateMachine};
use crate::message::config::{BatchLimits, ShardConfig};
use crate::message::descriptor::Descriptor;
use crate::message::ids::{CoreAddr, NodeId, ShardId};
use crate::message::record::ShardState;
use crate::replica::{Interner, Lifecycle, Replica};
use crate::state::peer_cores::Peers;
use floe_raft::{Nanos, Raft, ReplicaId, Restored};
use idle_sweep::IdleSweep;
use slots::Slots;
use std::collections::BTreeSet;
use std::ops::{Index, IndexMut, RangeBounds};
use std::sync::Arc;
use timers::Timers;

/// The number of unchanged replicas that [`ReplicaTable::take_changed`] adds to the changed ones.
const UNCHANGED_PER_CALL: usize = 1024;

/// The replicas of one core, indexed by slot.
#[derive(Default)]
pub struct ReplicaTable {
    now: Nanos,
    config: ShardConfig,
    limits: BatchLimits,
    /// All replicas share this copy of `config.raft`.
    raft_config: Arc<floe_raft::Config>,
    seed: u64,
    /// How long replicas may promise leaders not to help elect anyone else. The node has durably recorded this
    /// duration.
    promise_allowed_ns: Nanos,
    /// How long the promises from before a restart may still be binding.
    promise_owed_ns: Nanos,
    /// Whether followers reject commands.
    is_full: bool,
    /// Whether leaders send less to lagging followers.
    is_under_pressure: bool,
    /// Whether the data directory is a copy, whose replicas may have forgotten votes and entries.
    is_copy: bool,

    slots: Slots,
    #[expect(clippy::vec_box, reason = "a vector has spare capacity, and replicas are large")]
    replicas: Vec<Box<Replica>>,
    /// Slots whose replicas are destroyed.
    free: Vec<usize>,
    /// The number of replicas that are [`Lifecycle::Booting`].
    booting: usize,
    /// A superset of the cores to which any replica has a route.
    partners: BTreeSet<CoreAddr>,
    /// Whether routes have changed since `partners` was computed.
    has_stale_partners: bool,
    has_new_partner: bool,
    interner: Interner,

    queue: ReadyQueue,
    timers: Timers,
    idle_sweep: IdleSweep,
    watched: BTreeSet<usize>,
    /// Replicas that reject commands because they hold too much memory.
    throttled: BTreeSet<usize>,
    /// One bit for each slot whose replica's summary may have changed.
    changed: Vec<u64>,
    /// The last slot that was reported in rotation.
    unchanged_at: usize,
}

impl Index<usize> for ReplicaTable {
    type Output = Replica;

    fn index(&self, slot: usize) -> &Replica {
        &self.replicas[slot]
    }
}

impl IndexMut<usize> for ReplicaTable {
    fn index_mut(&mut self, slot: usize) -> &mut Replica {
        &mut self.replicas[slot]
    }
}

impl ReplicaTable {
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
        self.config = config;
        self.limits = limits;
        for slot in 0..self.replicas.len() {
            let raft = &mut self.replicas[slot].raft;
            raft.set_config(self.now, Arc::clone(&self.raft_config));
            raft.set_append_entries_max(limits.append_entries_max);
            // The turn also tells readers on other threads if the lease has become shorter.
            self.touch(slot);
        }
    }

    pub(crate) fn promise_allowed_ns(&self) -> Nanos {
        self.promise_allowed_ns
    }

    /// Declares that, before its restart, this node may have promised leaders not to help elect anyone else for
    /// `ns`. Replicas that are restored after this call keep that promise, counted from the time of their restore.
    pub fn owe_promises(&mut self, ns: Nanos) {
        self.promise_owed_ns = ns;
    }

    /// Declares that the node has durably recorded a promise duration of `ns`, so that its next start will pass it
    /// to [`Self::owe_promises`]. Until this is called, the core gives no promises and contributes to no
    /// leader's lease.
    pub fn allow_promises(&mut self, ns: Nanos) {
        self.promise_allowed_ns = ns;
        for replica in &mut self.replicas {
            replica.raft.allow_promises(ns);
        }
    }

    /// Declares whether the data directory is a copy. While it is, restored replicas are
    /// [unconfirmed](Raft::mark_unconfirmed). So are new voters, which may have existed after the copy was taken.
    pub fn set_copy(&mut self, is_copy: bool) {
        self.is_copy = is_copy;
    }

    /// Returns the nodes that unconfirmed replicas wait for. Returns `None` once all replicas are confirmed, and none
    /// is about to create another by splitting. It takes O(replicas).
    pub fn awaited_nodes(&self) -> Option<BTreeSet<NodeId>> {
        let mut awaited = None::<BTreeSet<_>>;
        for (_, replica) in self.range(..) {
            if replica.raft.is_unconfirmed() || replica.is_splitting() {
                let voters = replica.raft.awaited_voters();
                let members = replica.members().filter(|(id, _)| voters.contains(id));
                awaited.get_or_insert_default().extend(members.map(|(_, node)| node));
            }
        }
        awaited
    }

    /// Calls [`Raft::set_full`] on all current and future replicas. A change takes O(replicas).
    pub(crate) fn set_full(&mut self, is_full: bool) {
        if std::mem::replace(&mut self.is_full, is_full) != is_full {
            for (slot, replica) in self.replicas.iter_mut().enumerate() {
                replica.raft.set_full(is_full || self.throttled.contains(&slot));
                if is_full && replica.has_follower_reads() {
                    replica.is_steady = false;
                    self.queue.push(slot);
                }
            }
        }
    }

    /// Makes one replica reject or accept commands, independently of the others.
    pub(crate) fn set_throttled(&mut self, slot: usize, is_throttled: bool) {
        if is_throttled {
            self.throttled.insert(slot);
        } else {
            self.throttled.remove(&slot);
        }
        self.replicas[slot].raft.set_full(self.is_full || is_throttled);
    }

    #[inline]
    pub(crate) fn is_throttled(&self, slot: usize) -> bool {
        self.throttled.contains(&slot)
    }

    pub(crate) fn accepts_commands(&self, slot: usize) -> bool {
        !self.is_full && !self.is_throttled(slot)
    }

    pub(crate) fn throttled(&self) -> BTreeSet<usize> {
        self.throttled.clone()
    }

    /// Calls [`Raft::set_pressed`] on all current and future replicas.
    pub(crate) fn set_pressed(&mut self, is_under_pressure: bool) {
        if std::mem::replace(&mut self.is_under_pressure, is_under_pressure) != is_under_pressure {
            for (_, slot) in self.slots.range(..) {
                self.replicas[slot].raft.set_pressed(is_under_pressure);
                self.queue.push(slot);
            }
        }
    }

    // --- finding replicas

    /// The number of replicas on this core.
    pub fn len(&self) -> usize {
        self.replicas.len() - self.free.len()
    }

    /// The number of slots, including free ones.
    pub(crate) fn slot_count(&self) -> usize {
        self.replicas.len()
    }

    #[inline]
    pub(crate) fn slot(&self, shard: ShardId) -> Option<usize> {
        self.slots.get(shard)
    }

    /// The slot of exactly this replica, or `None` if it was destroyed.
    pub(crate) fn slot_of(&self, shard: ShardId, replica: ReplicaId) -> Option<usize> {
        self.slot(shard).filter(|&slot| self[slot].id == replica)
    }

    /// The slot of the shard's replica, if that is running.
    pub(crate) fn running(&self, shard: ShardId) -> Option<usize> {
        self.slot(shard).filter(|&slot| self[slot].is_participating())
    }

    /// The slot of the shard's replica, if that is the leader and serves this range epoch.
    pub(crate) fn leading(&self, shard: ShardId, range_epoch: u64) -> Option<usize> {
        self.slot(shard).filter(|&slot| self[slot].is_leading() && self[slot].serves(range_epoch))
    }

    pub(crate) fn get(&self, shard: ShardId) -> Option<&Replica> {
        self.slot(shard).map(|slot| &self[slot])
    }

    /// The replicas of these shards with their slots, in order of shard id.
    pub(crate) fn range(&self, shards: impl RangeBounds<ShardId>) -> impl Iterator<Item = (usize, &Replica)> {
        self.slots.range(shards).map(|(_, slot)| (slot, &self[slot]))
    }

    /// The shards that have a replica on this core, in order of id.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.slots.range(..).map(|(shard, _)| shard)
    }

    pub(crate) fn with_config(&mut self, slot: usize) -> (&mut Replica, &ShardConfig) {
        (&mut self.replicas[slot], &self.config)
    }

    // --- adding and removing replicas

    /// Builds a replica and returns its slot. A restored replica keeps the lease promises from before the restart.
    pub(crate) fn insert(
        &mut self,
        mut state: ShardState,
        descriptor: Descriptor,
        machine: Box<dyn StateMachine>,
        is_restored: bool,
    ) -> usize {
        let shard = state.shard;
        assert!(descriptor.shard == shard, "{shard} with the descriptor of {}", descriptor.shard);
        assert!(self.slot(shard).is_none(), "{shard} already exists on this core");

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
        if self.is_copy && (is_restored || raft.membership().is_voter(state.replica)) {
            raft.mark_unconfirmed();
        }
        raft.set_full(self.is_full);
        raft.set_pressed(self.is_under_pressure);

        let replica = Box::new(Replica::new(&state, descriptor, raft, machine));
        let slot = self.free.pop().unwrap_or(self.replicas.len());
        match self.replicas.get_mut(slot) {
            Some(destroyed) => *destroyed = replica,
            None => self.replicas.push(replica),
        }
        self.slots.insert(shard, slot);
        slot
    }

    /// Marks the replica as waiting for its first record to become durable.
    pub(crate) fn begin_boot(&mut self, slot: usize) {
        debug_assert!(
            self[slot].lifecycle != Lifecycle::Booting,
            "{} would be counted twice",
            self[slot].shard
        );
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
        debug_assert!(
            !self[slot].is_participating(),
            "{} is destroyed while it is running",
            self[slot].shard
        );
        debug_assert_eq!(self.slot(self[slot].shard), Some(slot), "{} is destroyed twice", self[slot].shard);
        self.slots.remove(self[slot].shard);
        self[slot].machine.destroy();
        self[slot].machine = Box::new(MemoryStore::new());
        self[slot].system = Default::default();
        self.throttled.remove(&slot);
        self.has_stale_partners = true;
        self.free.push(slot);
    }

    /// Recomputes the replica's routes. Call it when its members or the set of connected cores have changed.
    pub(crate) fn refresh_routes(&mut self, slot: usize, peers: &Peers) {
        self.replicas[slot].refresh_routes(peers);
        self.interner.share(&mut self.replicas[slot]);
        for (_, core) in self.replicas[slot].routes.iter() {
            self.has_new_partner |= self.partners.insert(*core);
        }
        self.has_stale_partners = true;
    }

    /// The cores with which this one shares a group, if any of them is new since the last call.
    pub(crate) fn take_new_partners(&mut self) -> Option<&BTreeSet<CoreAddr>> {
        std::mem::take(&mut self.has_new_partner).then_some(&self.partners)
    }

    /// The cores with which this one shares a group. It takes O(replicas) if routes have changed.
    pub(crate) fn refresh_partners(&mut self) -> &BTreeSet<CoreAddr> {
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

    /// Queues the replica for a turn and arms its timer, because it may have work and its deadline may have moved.
    pub(crate) fn touch(&mut self, slot: usize) {
        self.enqueue(slot);
        self.arm(slot);
    }

    /// Queues the replica for a turn on the general path, which finds out what it has to do.
    pub(crate) fn enqueue(&mut self, slot: usize) {
        self.replicas[slot].is_steady = false;
        self.queue.push(slot);
    }

    /// Like [`ReplicaTable::touch`], after an input that concerned only Raft. The replica may stay on the fast path.
    #[inline]
    pub(crate) fn touch_raft(&mut self, slot: usize) {
        self.queue.push(slot);
        if !self.replicas[slot].raft.is_leader() {
            self.arm(slot);
        }
    }

    pub(crate) fn arm(&mut self, slot: usize) {
        self.timers.arm(slot, self.replicas[slot].timer_at());
    }

    /// The replicas that wait for a turn.
    pub(crate) fn queue(&self) -> &ReadyQueue {
        &self.queue
    }

    /// Takes the next replica from the ready queue.
    pub(crate) fn pop_ready(&mut self) -> Option<usize> {
        let slot = self.queue.pop()?;
        self.record_changed(slot);
        Some(slot)
    }

    /// A lower bound on the deadlines of all replicas.
    pub(crate) fn deadline(&self) -> Nanos {
        self.timers.next()
    }

    /// Takes the next replica whose timer may have expired. It has no timer until it is armed again.
    pub(crate) fn pop_timer(&mut self) -> Option<usize> {
        self.timers.pop_due(self.now)
    }

    /// Has the next heartbeat check the replica's slow work in progress. See [`Replica::needs_heartbeat_check`].
    pub(crate) fn watch(&mut self, slot: usize) {
        self.watched.insert(slot);
    }

    pub(crate) fn take_watched(&mut self) -> BTreeSet<usize> {
        std::mem::take(&mut self.watched)
    }

    /// Records that the replica's summary may have changed. It takes O(1).
    #[inline]
    pub(crate) fn record_changed(&mut self, slot: usize) {
        if slot / 64 >= self.changed.len() {
            self.changed.resize(slot / 64 + 1, 0);
        }
        self.changed[slot / 64] |= 1 << (slot % 64);
    }

    /// Returns the shards whose [summaries](crate::MultiRaft::glance) may have changed since the last call. An
    /// unchanged replica costs only one bit to check.
    ///
    /// A summary can also change without a turn, for example when a compaction changes the size or the leader falls
    /// silent. Each call therefore adds the next 1,024 replicas in rotation, whether or not they have changed.
    pub fn take_changed(&mut self) -> Vec<ShardId> {
        for _ in 0..UNCHANGED_PER_CALL.min(self.replicas.len()) {
            self.unchanged_at = (self.unchanged_at + 1) % self.replicas.len();
            self.record_changed(self.unchanged_at);
        }
        let words = std::mem::take(&mut self.changed).into_iter().enumerate().filter(|(_, word)| *word != 0);
        let bits = |word: u64| (0..64).filter(move |bit| (word >> bit) & 1 == 1);
        let slots = words.flat_map(|(at, word)| bits(word).map(move |bit| 64 * at + bit));
        slots.map(|slot| self[slot].shard).collect()
    }

    /// Shrinks the replica later, unless it is used again by then.
    pub(crate) fn shrink_later(&mut self, slot: usize) {
        self.idle_sweep.add(self.now, slot, &mut self.replicas[slot]);
    }

    /// Frees memory that a burst has left unused.
    pub(crate) fn shrink(&mut self) {
        self.idle_sweep.run(self.now, &mut self.replicas);
        self.queue.shrink();
        self.timers.shrink();
        self.slots.shrink();
        trim_capacity(&mut self.replicas);
    }

    /// Whether a core was heard recently enough not to count as silent.
    pub(crate) fn is_responsive(&self, core: CoreAddr, peers: &Peers) -> bool {
        self.now() < peers.silent_at(peers.heard_at(core), &self.config().raft)
    }
}

/// Frees most of a vector's spare capacity. An eighth stays, so that further growth still takes amortized constant
/// time.
fn trim_capacity<T>(items: &mut Vec<T>) {
    items.shrink_to(items.len() + items.len() / 8);
}
