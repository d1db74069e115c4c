//! [`MultiRaft`]: every replica of one core, and the turns that they get.
//!
//! - *In:* `submit` takes requests, if there is room for them (`admission`), and `receive` what other cores sent.
//!   Connections, timers and finished log writes come in here. `jobs` are what state machines do that may have to
//!   wait for a disk.
//! - *A turn:* `turn` steps each replica in the `ready_queue` once and collects what all of them want done.
//! - *Replicas* come and go in `replicas`; `timers` has their deadlines, `callers` who waits for an answer.
//! - *Who leads* is for its [`Leadership`] to say. `leaders` passes calls on to that, and lends it the `table`.
//! - *Exactly-once writes:* `sessions` bounds their results, and has them expire.
//! - *A cluster that changes:* leaders carry out `moves`; `meta_birth` founds the shard that plans them.
//! - *Looking at them:* `status` for operators, `readable` for readers on other threads.
//! - *The simulator* hinders single replicas by `faults`.
//!
//! The worker of a core owns one `MultiRaft`, and nobody else calls it. The modules `group`, `dump` and `split`
//! bring some of its fields, and the methods that go with them.
//!
//! Invariant: whatever may give a replica something to do also puts its slot into the ready queue and
//! arms its timer ([`MultiRaft::touch`]); [`MultiRaft::collect`] looks at nothing else.

mod admission;
mod callers;
mod faults;
mod jobs;
mod lap;
mod leaders;
mod meta_birth;
mod moves;
mod next_output;
mod prefetch;
mod readable;
mod ready_queue;
mod receive;
mod replicas;
mod sessions;
mod slots;
mod status;
mod submit;
mod table;
mod timers;
mod turn;

pub(crate) use lap::Lap;
pub use moves::{Glance, Move};
pub use readable::{LeaseSupports, Readable};
pub(crate) use ready_queue::ReadyQueue;
pub use status::{ShardStatus, Stats};
pub(crate) use table::Table;

use crate::config::{BatchLimits, ShardConfig};
use crate::group::{Interner, Lifecycle, OnDurable, Replica};
use crate::ids::{CoreAddr, NodeId, ShardId};
use crate::leadership::Leadership;
use crate::leadership::support::Boot;
use crate::output::PersistToken;
use crate::snapshot::Snapshots;
use crate::split::Splits;
use admission::Admission;
use callers::Callers;
use floe_raft::{Nanos, Ready, ReplicaId, WriteId};
use jobs::Jobs;
use next_output::NextOutput;
use prefetch::PREFETCHED_MAX;
use sessions::Sessions;
use slots::Slots;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use timers::Timers;

/// All replicas of one core. Every method is a step of a pure state machine; `now` is monotonic and never goes
/// back (an older one counts as the newest seen).
pub struct MultiRaft {
    pub(crate) me: CoreAddr,
    pub(crate) config: ShardConfig,
    pub(crate) limits: BatchLimits,
    /// All replicas share this copy of `config.raft`.
    raft_config: Arc<floe_raft::Config>,
    pub(crate) boot_epoch: u64,
    seed: u64,
    pub(crate) now: Nanos,
    pub(crate) stats: Stats,

    // Replicas.
    pub(crate) slots: Slots,
    #[expect(clippy::vec_box, reason = "a vector grows by its half, and replicas are large")]
    pub(crate) replicas: Vec<Box<Replica>>,
    /// Slots whose replicas are gone. The next replicas get them.
    pub(crate) free: Vec<usize>,
    /// How many replicas are [`Lifecycle::Booting`].
    pub(crate) booting: usize,
    /// The lowest replica that may still come, for each shard whose replica here was destroyed.
    pub(crate) lowest: BTreeMap<ShardId, u64>,
    pub(crate) interner: Interner,

    // Turns.
    pub(crate) queue: ReadyQueue,
    pub(crate) timers: Timers,
    /// Reused by each replica's step.
    pub(crate) ready: Ready,
    /// Followers that need no turn, but owe their leaders an acknowledgement.
    acking: Vec<usize>,
    /// Bytes of the entries that this turn has applied.
    pub(crate) applied_bytes: usize,
    pub(crate) next_output: NextOutput,
    pub(crate) changed: moves::Changed,

    // Requests.
    pub(crate) callers: Callers,
    pub(crate) admission: Admission,
    pub(crate) jobs: Jobs,
    sessions: Sessions,
    /// The next ReadIndex round gets this context. No two replicas use the same, nor do two boots.
    pub(crate) read_context_next: u64,

    // Leadership.
    pub(crate) leadership: Leadership,
    /// Slots whose replicas may have been removed without knowing it, and how often each still asks the other
    /// members: see [`MultiRaft::ask_members`].
    pub(crate) unled: BTreeMap<usize, u8>,
    unled_lap: Lap,
    /// See [`MultiRaft::note_meta_alive`].
    is_meta_alive: bool,
    /// See [`MultiRaft::take_destroyed`].
    destroyed: BTreeSet<ShardId>,
    /// For how long replicas may promise leaders not to help elect anyone else. That much is durable.
    pub(crate) promise_allowed_ns: Nanos,
    /// For how long promises of an earlier boot may bind.
    promise_owed_ns: Nanos,

    pub(crate) splits: Splits,

    // Snapshots.
    pub(crate) snapshots: Snapshots,
    /// Slots that each heartbeat looks after. Their replicas send or receive a snapshot, hand over their leadership, or
    /// have a change of members that waits.
    pub(crate) watched: BTreeSet<usize>,
}

impl MultiRaft {
    /// A core without replicas. `boot_epoch` is higher than that of every earlier boot of this node;
    /// `seed` feeds the randomized election timeouts.
    ///
    /// # Panics
    /// If `config` isn't valid or `me` is no core of this node.
    pub fn new(me: CoreAddr, config: ShardConfig, boot_epoch: u64, seed: u64) -> Self {
        if let Err(error) = config.validate() {
            panic!("{me}: {error}");
        }
        Self {
            me,
            leadership: Leadership::new(me, config.cores, Boot { epoch: boot_epoch, nonce: seed }),
            interner: Interner::new(),
            read_context_next: boot_epoch << 40,
            raft_config: Arc::new(config.raft.clone()),
            config,
            limits: BatchLimits::default(),
            boot_epoch,
            seed,
            now: 0,
            slots: Slots::default(),
            replicas: Vec::new(),
            free: Vec::new(),
            booting: 0,
            lowest: BTreeMap::new(),
            queue: ReadyQueue::default(),
            acking: Vec::new(),
            applied_bytes: 0,
            timers: Timers::default(),
            callers: Callers::default(),
            unled: BTreeMap::new(),
            unled_lap: Lap::default(),
            watched: BTreeSet::new(),
            splits: Splits::default(),
            snapshots: Snapshots::default(),
            jobs: Jobs::default(),
            sessions: Sessions::default(),
            next_output: NextOutput::default(),
            changed: moves::Changed::default(),
            admission: Admission::default(),
            is_meta_alive: false,
            destroyed: BTreeSet::new(),
            promise_allowed_ns: 0,
            promise_owed_ns: 0,
            ready: Ready::default(),
            stats: Stats::default(),
        }
    }

    /// Replaces the settings. Promises that were given go on binding, and longer ones also need
    /// [`MultiRaft::allow_promises`]. Quiet groups stay quiet. O(shards of this core).
    ///
    /// # Panics
    /// If the settings aren't valid, or change `cores` or `dump_chunk_bytes`.
    pub fn tune(&mut self, now: Nanos, config: ShardConfig, limits: BatchLimits) {
        let me = self.me;
        if let Err(error) = config.validate() {
            panic!("{me}: {error}");
        }
        assert!(limits.append_entries_max > 0 && limits.turn_replicas_max > 0, "{me}: {limits:?}");
        let fixed = |config: &ShardConfig| (config.cores, config.dump_chunk_bytes);
        assert_eq!(fixed(&config), fixed(&self.config), "{me}: routes and transfers rest on these");
        if (&config, limits) == (&self.config, self.limits) {
            return;
        }
        self.advance_clock(now);
        self.leadership.advance_heartbeat(self.now.saturating_add(config.raft.heartbeat_interval_ns));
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

    // --- leases

    /// An earlier boot of this node may have promised leaders not to help elect anyone else for `ns`. Replicas that
    /// are restored from now on keep that promise, counted from when they are restored.
    pub fn owe_promises(&mut self, ns: Nanos) {
        self.promise_owed_ns = ns;
    }

    /// Promises of up to `ns` are durable: the next boot will be told by [`MultiRaft::owe_promises`]. Before this is
    /// called no promise is given, and nobody has a lease by this core's help.
    pub fn allow_promises(&mut self, ns: Nanos) {
        self.promise_allowed_ns = ns;
        self.replicas.iter_mut().for_each(|replica| replica.raft.allow_promises(ns));
    }

    // --- peers

    /// A node is connected. Its number of cores says on which of them a replica lives.
    pub fn peer_up(&mut self, now: Nanos, node: NodeId, cores: u16) {
        self.advance_clock(now);
        self.leadership.on_peer_up(self.now, node, cores);
        for slot in 0..self.replicas.len() {
            if self.replicas[slot].has_member_on(node) {
                self.replicas[slot].refresh_routes(self.leadership.peers(), &mut self.interner);
            }
        }
    }

    /// The connection to one core of a node is gone. O(shards of this core).
    pub fn peer_down(&mut self, now: Nanos, peer: CoreAddr) {
        self.advance_clock(now);
        for slot in 0..self.replicas.len() {
            let replica = &self.replicas[slot];
            let gone = replica.routes.iter().find(|(_, addr)| *addr == peer);
            let raft = &replica.raft;
            let lags = |id| raft.is_leader() && !raft.is_quiet() && raft.matched(id) < raft.last_mark().index;
            // Only what is in flight can be lost.
            if let Some(&(id, _)) = gone.filter(|(id, _)| lags(*id) || replica.has_business()) {
                self.replicas[slot].raft.report_unreachable(id);
                self.end_transfers_with(slot, id);
                self.touch(slot);
            }
        }
        self.leadership.on_peer_down(peer);
        for replica in &mut self.replicas {
            if replica.routes.iter().any(|(_, addr)| *addr == peer) {
                replica.routes = replica.routes.iter().copied().filter(|(_, addr)| *addr != peer).collect();
                self.interner.share(replica);
            }
        }
    }

    // --- time

    /// Fires everything that is due.
    pub fn tick(&mut self, now: Nanos) {
        self.advance_clock(now);
        self.lend(Leadership::fire_timers);
        if self.leadership.is_heartbeat_due(self.now) {
            self.heartbeat();
        }
        self.lend(Leadership::hold_elections);
        self.expire_sessions();
    }

    /// An interval has passed. A core that has given up leading does no more than send its heartbeats.
    fn heartbeat(&mut self) {
        self.lend(Leadership::heartbeat);
        if self.leadership.is_wedged() {
            return;
        }
        self.ask_members();
        self.lend(Leadership::place_leaders);
        self.look_after_watched();
        self.lend(Leadership::look_after_standstills);
        self.relieve_logs();
        self.queue.shrink();
        self.timers.shrink();
    }

    /// When [`MultiRaft::tick`] is to be called at the latest.
    pub fn deadline(&self) -> Nanos {
        if self.leadership.may_hold_election(&self.config) {
            return self.now;
        }
        self.timers
            .next()
            .min(self.sessions.deadline())
            .min(self.leadership.deadline(self.now, &self.config.raft))
    }

    // --- durability

    /// These writes, and everything before them, are durable.
    pub fn persisted(&mut self, tokens: &[PersistToken]) {
        for (at, token) in tokens.iter().enumerate() {
            if at.is_multiple_of(PREFETCHED_MAX) {
                self.prefetch_rafts(tokens[at..].iter().map(|token| token.shard));
            }
            let Some(&slot) = self.slots.get(&token.shard) else { continue };
            if Replica::is_own(token.write) {
                self.own_persisted(slot, token.write);
                self.touch(slot);
            } else {
                self.raft_persisted(slot, token.write);
            }
        }
    }

    fn raft_persisted(&mut self, slot: usize, write: WriteId) {
        let replica = &mut self.replicas[slot];
        replica.raft.persisted(write);
        if replica.install.as_ref().is_some_and(|install| install.write <= write) {
            self.finish_install(slot);
        } else if replica.raft.owes_only_ack() && !replica.work.is_there() {
            return self.acking.push(slot);
        }
        self.touch_if_ready(slot);
    }

    fn own_persisted(&mut self, slot: usize, write: WriteId) {
        while let Some((_, what)) =
            self.replicas[slot].work.own_writes.pop_front_if(|(waiting, _)| *waiting <= write)
        {
            match what {
                OnDurable::Boot => {
                    self.replicas[slot].lifecycle = Lifecycle::Running;
                    self.booting -= 1;
                    self.greet_siblings(slot);
                }
                OnDurable::Remove(generation) => self.remove_snapshot(slot, generation),
                OnDurable::Leave => self.finish_leave(slot),
            }
        }
    }

    /// Whether the log of this core holds every replica. A replica that came from another log is first written into
    /// this one, and the turns after a start do that for a limited number of replicas each.
    pub fn is_settled(&self) -> bool {
        self.booting == 0
    }

    // --- operators and harnesses

    /// Makes the replica here campaign now. It never bypasses leader stickiness.
    pub fn campaign(&mut self, now: Nanos, shard: ShardId) {
        self.advance_clock(now);
        if let Some(&slot) = self.slots.get(&shard)
            && self.replicas[slot].takes_part()
        {
            self.replicas[slot].raft.campaign(self.now);
            self.touch(slot);
        }
    }

    // --- inside

    /// Takes the time. If the core had no turn for a while, what its peers sent meanwhile is read in its next turns.
    /// Until then their silence means nothing.
    pub(crate) fn advance_clock(&mut self, now: Nanos) {
        let patience = self.config.raft.heartbeat_interval_ns;
        if now.saturating_sub(self.now) > patience {
            self.leadership.on_deaf(now.saturating_add(patience));
        }
        self.now = self.now.max(now);
    }

    /// The replica may have something to do, and its deadline may have moved.
    pub(crate) fn touch(&mut self, slot: usize) {
        self.queue.push(slot);
        self.timers.arm(slot, self.replicas[slot].timer_at());
    }

    /// [`MultiRaft::touch`] after an input for Raft alone. A leader that has nothing to do for it gets no turn.
    pub(crate) fn touch_if_ready(&mut self, slot: usize) {
        if self.replicas[slot].needs_turn() { self.touch(slot) } else { self.list(slot) }
    }

    /// The slot of this very replica; `None` = it was destroyed.
    pub(crate) fn slot_of(&self, shard: ShardId, replica: ReplicaId) -> Option<usize> {
        self.slots.get(&shard).copied().filter(|&slot| self.replicas[slot].id == replica)
    }

    /// The slot of a replica that takes part.
    pub(crate) fn running(&self, shard: ShardId) -> Option<usize> {
        self.slots.get(&shard).copied().filter(|&slot| self.replicas[slot].takes_part())
    }
}
