//! [`MultiRaft`]: every replica of one core, and the turns that they get.
//!
//! - *In:* `submit` takes requests, if there is room for them (`admission`), and `receive` what other cores sent.
//!   Connections, timers and finished log writes come in here. `jobs` are what state machines do that may have to
//!   wait for a disk.
//! - *A turn:* `turn` steps each replica in the `ready_queue` once and collects what all of them want done.
//! - *Replicas* come and go in `replicas`; `timers` has their deadlines, `callers` who waits for an answer.
//! - *Exactly-once writes:* `sessions` bounds their results, and has them expire.
//! - *A cluster that changes:* leaders carry out `moves`; `meta_birth` founds the shard that plans them.
//! - *Looking at them:* `status` for operators, `readable` for readers on other threads.
//!
//! The worker of a core owns one `MultiRaft`, and nobody else calls it. The rooms `group`, `leadership`, `dump` and
//! `split` bring some of its fields, and the methods that go with them.
//!
//! Invariant: whatever may give a replica something to do also puts its slot into the ready queue and
//! arms its timer ([`MultiRaft::touch`]); [`MultiRaft::collect`] looks at nothing else.

mod admission;
mod callers;
mod jobs;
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
mod timers;
mod turn;

pub use moves::{Glance, Move};
pub use readable::{LeaseSupports, Readable};
pub(crate) use ready_queue::ReadyQueue;
pub use status::{ShardStatus, Stats};

use crate::config::{BatchLimits, ShardConfig};
use crate::dump::Dumps;
use crate::group::{Interner, Lifecycle, OnDurable, Replica};
use crate::ids::{CoreAddr, NodeId, ShardId};
use crate::leadership::support::Boot;
use crate::leadership::{Behind, Elections, Leaderships, Lists, Older, Pauses, Peers, Stall, Supports};
use crate::output::PersistToken;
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
    pub(crate) peers: Peers,
    /// No peer counts as silent before this time: see [`MultiRaft::advance_clock`].
    pub(crate) deaf_until: Nanos,
    /// When the next beat is due.
    pub(crate) beat_at: Nanos,
    pub(crate) supports: Supports,
    /// The next tick looks at all replicas: see `leadership/passes.rs`.
    pub(crate) is_pass_due: bool,
    pub(crate) lists: Lists,
    pub(crate) pauses: Pauses,
    pub(crate) elections: Elections,
    pub(crate) leaderships: Leaderships,
    pub(crate) older: Older,
    /// How many replicas lead.
    pub(crate) leading: usize,
    /// Slots whose replicas may have been removed without knowing it, and how often each still asks the other
    /// members: see [`MultiRaft::ask_members`].
    pub(crate) unled: BTreeMap<usize, u8>,
    /// Slots whose replicas have something to apply, or take no part: see `leadership/standstill.rs`.
    pub(crate) behind: BTreeMap<usize, Behind>,
    /// Is there while the log's disk doesn't answer.
    pub(crate) stall: Option<Stall>,
    /// The core has given up leading: see [`MultiRaft::set_wedged`].
    pub(crate) wedged: bool,
    /// See [`MultiRaft::note_meta_alive`].
    is_meta_alive: bool,
    /// See [`MultiRaft::take_destroyed`].
    destroyed: BTreeSet<ShardId>,
    /// For how long replicas may promise leaders not to help elect anyone else. That much is durable.
    pub(crate) promise_allowed_ns: Nanos,
    /// For how long promises of an earlier boot may bind.
    promise_owed_ns: Nanos,

    pub(crate) splits: Splits,

    // Dumps.
    pub(crate) dumps: Dumps,
    /// Slots that each beat looks after. Their replicas send or receive a dump, hand over their leadership, or have a
    /// change of members that waits.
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
            peers: Peers::new(me, config.cores),
            interner: Interner::new(),
            read_context_next: boot_epoch << 40,
            raft_config: Arc::new(config.raft.clone()),
            config,
            limits: BatchLimits::default(),
            boot_epoch,
            seed,
            now: 0,
            deaf_until: 0,
            slots: Slots::default(),
            replicas: Vec::new(),
            free: Vec::new(),
            booting: 0,
            lowest: BTreeMap::new(),
            queue: ReadyQueue::default(),
            acking: Vec::new(),
            applied_bytes: 0,
            timers: Timers::default(),
            elections: Elections::default(),
            leaderships: Leaderships::default(),
            callers: Callers::default(),
            older: Older::default(),
            leading: 0,
            unled: BTreeMap::new(),
            behind: BTreeMap::new(),
            beat_at: 0,
            supports: Supports::new(Boot { epoch: boot_epoch, nonce: seed }),
            is_pass_due: false,
            lists: Lists::default(),
            pauses: Pauses::default(),
            stall: None,
            watched: BTreeSet::new(),
            splits: Splits::default(),
            dumps: Dumps::default(),
            jobs: Jobs::default(),
            sessions: Sessions::default(),
            next_output: NextOutput::default(),
            changed: moves::Changed::default(),
            admission: Admission::default(),
            wedged: false,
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
        self.beat_at = self.beat_at.min(self.now.saturating_add(config.raft.heartbeat_interval_ns));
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
        self.peers.up(node, cores);
        self.older.note(node);
        self.is_pass_due = true;
        self.leaderships.on_unrest(self.now);
        for slot in 0..self.replicas.len() {
            if self.replicas[slot].has_member_on(node) {
                self.replicas[slot].refresh_routes(&self.peers, &mut self.interner);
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
        self.peers.down(peer);
        self.supports.disconnect(peer);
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
        if self.now >= self.silence_at() {
            self.wake_orphans();
        }
        if self.now >= self.pass_at() {
            self.pass();
        }
        while let Some(slot) = self.timers.pop_due(self.now) {
            if self.timer_at(slot) <= self.now {
                self.vouch(slot);
            }
            match self.timer_at(slot) {
                later if later > self.now => self.timers.arm(slot, later),
                _ => self.elections.on_due(slot),
            }
        }
        if self.now >= self.beat_at {
            self.beat();
        }
        self.hold_elections();
        self.expire_sessions();
    }

    /// When [`MultiRaft::tick`] is to be called at the latest.
    pub fn deadline(&self) -> Nanos {
        if self.may_hold_election() {
            return self.now;
        }
        self.timers
            .next()
            .min(self.beat_at)
            .min(self.silence_at())
            .min(self.sessions.deadline())
            .min(self.pass_at())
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
                OnDurable::Remove(generation) => self.remove_dump(slot, generation),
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

    /// The core's log can't be made durable for the time being (it is *wedged*), or can again. Meanwhile the core
    /// doesn't beat, its replicas don't campaign, and its leaders step down, so that others can take over; sole
    /// voters go on leading ([`Raft::set_wedged`](floe_raft::Raft::set_wedged)). Proposals go on waiting: a
    /// replica learns their outcome as a follower, once its disk answers. O(shards of this core).
    pub fn set_wedged(&mut self, now: Nanos, wedged: bool) {
        self.advance_clock(now);
        self.wedged = wedged;
        for slot in 0..self.replicas.len() {
            self.set_slot_wedged(slot, wedged || self.is_benched(slot));
        }
    }

    pub(crate) fn set_slot_wedged(&mut self, slot: usize, wedged: bool) {
        let replica = &mut self.replicas[slot];
        replica.raft.set_wedged(self.now, wedged || replica.lacks_its_half());
        self.touch(slot);
    }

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
            self.deaf_until = now.saturating_add(patience);
        }
        self.now = self.now.max(now);
    }

    /// The replica may have something to do, and its deadline may have moved.
    pub(crate) fn touch(&mut self, slot: usize) {
        self.queue.push(slot);
        self.timers.arm(slot, self.timer_at(slot));
    }

    /// [`MultiRaft::touch`] after an input for Raft alone. A leader that has nothing to do for it gets no turn.
    pub(crate) fn touch_if_ready(&mut self, slot: usize) {
        let replica = &self.replicas[slot];
        if replica.leads && replica.raft.is_leader() && !replica.raft.has_ready() {
            self.list(slot);
        } else {
            self.touch(slot);
        }
    }

    /// When the replica's timer runs out. A leader has none: the lists look after it.
    pub(crate) fn timer_at(&self, slot: usize) -> Nanos {
        let replica = &self.replicas[slot];
        if replica.takes_part() && !replica.raft.is_leader() { replica.raft.deadline() } else { Nanos::MAX }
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
