//! Quiet groups: nothing is said in them, and somebody watches that their leaders live.
//!
//! A group in which nothing was written or read for [`ShardConfig::quiet_after_ns`](crate::ShardConfig) goes quiet:
//! no timer, no message and no turn is spent on it. A group that was only woken, or has only elected, goes quiet as
//! soon as nothing is left to say. So where ten thousand groups elect, those that are done make room for the others;
//! if all of them went on to beat, the beats would come later than followers wait.
//!
//! What is left is the one beat per pair of cores and interval. A quiet follower trusts its leader as long as beats
//! come *from that leader's core, with the boot epoch under which the group went quiet*.
//!
//! - A new boot epoch of a core wakes all quiet groups that were led from there: the new process has forgotten what
//!   it led.
//! - Silence of a core for a minimum election timeout wakes them, too. Each replica then counts a random timeout of
//!   its own from the last beat on. So after a node's death the elections are spread as if each group had had a
//!   timer.
//! - A peer that comes back, with a new boot epoch or after a silence, wakes the quiet groups that are led here and
//!   have a replica there: that replica waits for a leader.
//!
//! Invariant: a quiet replica that takes part is counted in [`Quiet`], under the core that it depends on. A leader
//! depends on its own core. Whatever is counted there is quiet, at the latest after its next turn.

use crate::group::Replica;
use crate::ids::{CoreAddr, ShardId};
use crate::multi_raft::MultiRaft;
use floe_raft::{Nanos, Planted, ReplicaId, is_planted};
use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::Arc;

/// How many replicas are quiet, by the core that leads them; never 0. [`Replica::quiet_on`] says which they are.
#[derive(Default)]
pub(crate) struct Quiet(BTreeMap<CoreAddr, usize>);

impl Quiet {
    fn add(&mut self, on: CoreAddr) {
        *self.0.entry(on).or_default() += 1;
    }

    fn remove(&mut self, on: CoreAddr) {
        let count = self.0.get_mut(&on).unwrap_or_else(|| panic!("no quiet replica is counted on {on}"));
        *count -= 1;
        if *count == 0 {
            self.0.remove(&on);
        }
    }

    /// How many quiet replicas are led from `core`.
    pub(crate) fn led_from(&self, core: CoreAddr) -> usize {
        self.0.get(&core).copied().unwrap_or(0)
    }

    /// How many replicas are quiet. O(peers).
    pub(crate) fn len(&self) -> usize {
        self.0.values().sum()
    }
}

impl MultiRaft {
    /// A core of another node has said that it lives, and under which boot epoch.
    pub(crate) fn hear(&mut self, core: CoreAddr, boot_epoch: u64) {
        let before = self.peers.heard(core, boot_epoch, self.now);
        let is_new_boot = before.is_none_or(|before| before.boot_epoch != boot_epoch);
        let is_back = is_new_boot || before.is_some_and(|before| self.is_silent(before.heard_at));
        if let (true, Some(before)) = (is_new_boot, before)
            && !is_planted(Planted::LeaderRestartIgnored)
        {
            self.wake_led_from(core, before.heard_at);
        }
        if is_back {
            self.leaderships.on_unrest(self.now);
            self.wake_for(core);
        }
    }

    /// A part of a long frame has come in from a core of another node. That core lives, and what it says to its
    /// groups may have to wait for the rest of the frame.
    pub fn on_arriving(&mut self, now: Nanos, core: CoreAddr) {
        self.advance_clock(now);
        self.peers.arriving(core, self.now);
    }

    pub(crate) fn is_silent(&self, heard_at: Nanos) -> bool {
        self.now >= self.silent_at(heard_at)
    }

    /// A core that was heard at `heard_at` counts as silent from this time on. If this core had no turn meanwhile,
    /// what the other one sent still has to be read, so it gets longer; but not without end, or a core that seldom
    /// has a turn would never notice a peer's death.
    fn silent_at(&self, heard_at: Nanos) -> Nanos {
        let floe_raft::Config { election_timeout_min_ns: least, election_timeout_max_ns: most, .. } =
            self.config.raft;
        heard_at
            .saturating_add(least)
            .max(self.deaf_until.min(heard_at.saturating_add(floe_raft::LATE_MAX * most)))
    }

    /// A timer of the replica has run out. That doesn't mean yet that its leader is dead
    /// ([`floe_raft::Raft::vouch`]). The leader's word may be late, and as long as the leader's core lives it isn't
    /// lost:
    /// - This core had no turn for a while, so what was sent meanwhile still has to be read.
    /// - More replicas are awake here than one turn steps, as after a restart.
    /// - A long frame is coming in from the leader's core.
    /// - The replica has just been woken and has called its leader, on whose core thousands may be awake.
    ///
    /// Nobody vouches for a leader whose node has a new process: that has forgotten what the old one led.
    pub(crate) fn vouch(&mut self, slot: usize) {
        let is_crowded = self.slots.len() - self.quiet.len() > self.limits.turn_replicas_max;
        let Self { replicas, peers, config, now, deaf_until, .. } = self;
        let replica = &mut replicas[slot];
        let is_late = is_crowded || replica.raft.has_called_leader();
        let led_at =
            replica.raft.leader_heard_at().filter(|_| !replica.raft.is_leader()).unwrap_or(Nanos::MAX);
        let not_before = deaf_until.saturating_sub(config.raft.election_timeout_min_ns);
        let routes = Arc::clone(&replica.routes);
        replica.raft.vouch(*now, |id| match routes.iter().find(|(other, _)| *other == id) {
            Some((_, core)) if peers.booted_at(*core) > led_at => 0,
            Some((_, core)) if is_late => peers.heard_at(*core).max(not_before),
            Some((_, core)) => peers.arriving_at(*core).max(not_before),
            None => 0,
        });
    }

    /// The first of the cores that quiet replicas depend on counts as silent from this time on. O(peers).
    pub(crate) fn silence_at(&self) -> Nanos {
        let cores = self.quiet.0.keys().filter(|core| **core != self.me);
        cores.map(|core| self.silent_at(self.peers.heard_at(*core))).min().unwrap_or(Nanos::MAX)
    }

    /// Wakes the groups that are led from silent cores.
    pub(crate) fn wake_orphans(&mut self) {
        let me = self.me;
        let cores: Vec<_> = self.quiet.0.keys().copied().filter(|core| *core != me).collect();
        for core in cores {
            let heard_at = self.peers.heard_at(core);
            if self.is_silent(heard_at) {
                self.wake_led_from(core, heard_at);
            }
        }
    }

    /// Wakes the groups that are led from `core`. O(shards of this core), if there are any.
    fn wake_led_from(&mut self, core: CoreAddr, heard_at: Nanos) {
        if self.quiet.0.remove(&core).is_none() {
            return;
        }
        for slot in 0..self.replicas.len() {
            if self.replicas[slot].quiet_on.take_if(|on| *on == core).is_some() {
                self.wake(slot, heard_at);
            }
        }
    }

    /// Wakes the groups that are led here and have a replica on `core`. O(shards of this core).
    fn wake_for(&mut self, core: CoreAddr) {
        for slot in 0..self.replicas.len() {
            let replica = &self.replicas[slot];
            if replica.quiet_on == Some(self.me) && replica.routes.iter().any(|(_, addr)| *addr == core) {
                self.wake(slot, self.now);
            }
        }
    }

    fn wake(&mut self, slot: usize, heard_at: Nanos) {
        self.replicas[slot].raft.wake(self.now, heard_at);
        self.touch(slot);
    }

    /// Wakes the replica, if it is quiet, before it gets a message of `from`, or a reader's question (`from` is the
    /// replica itself). Unless its leader wakes it, its timer counts from when the leader's core was last heard.
    pub(crate) fn wake_by(&mut self, slot: usize, from: ReplicaId) {
        let replica = &self.replicas[slot];
        if let Some(core) = replica.quiet_on.filter(|_| replica.raft.leader() != Some(from)) {
            self.wake(slot, if core == self.me { self.now } else { self.peers.heard_at(core) });
        }
    }

    /// The leader's core has told a replica to go quiet, in a beat under `boot_epoch`. If the replica did, that core
    /// is watched from now on. If that core can't be watched, the replica wakes again.
    pub(crate) fn depend_on(&mut self, core: CoreAddr, boot_epoch: u64, shard: ShardId) {
        let Some(slot) = self.running(shard) else { return };
        let replica = &self.replicas[slot];
        if !replica.raft.is_quiet() {
            return;
        }
        let leader = replica.raft.leader().and_then(|leader| replica.route(leader));
        if leader == Some(core) && self.peers.boot_epoch(core) == Some(boot_epoch) {
            self.note_quiet(slot, core);
        } else {
            self.wake(slot, self.now);
        }
    }

    /// A leader goes quiet with its live followers, if it has had nothing to do for long enough, or ever. Returns
    /// whether it did.
    pub(crate) fn maybe_quiesce(&mut self, slot: usize) -> bool {
        let replica = &self.replicas[slot];
        let patience = self.config.quiet_after_ns;
        let is_active = !replica.read_once && replica.was_active(self.now, patience);
        if patience == Nanos::MAX || is_active || replica.has_business() || self.owes_farewell(slot) {
            return false;
        }
        let live = replica.routes.iter().filter(|(_, core)| !self.is_silent(self.peers.heard_at(*core)));
        let live: Vec<ReplicaId> = live.map(|(id, _)| *id).collect();
        let quiet = self.replicas[slot].raft.maybe_quiesce(self.now, |id| live.contains(&id));
        if quiet {
            self.note_quiet(slot, self.me);
            self.queue.push(slot);
        }
        quiet
    }

    /// Readers have read the shard under its lease, without asking this core. That keeps its group awake like any
    /// other read.
    pub fn note_read(&mut self, shard: ShardId) {
        if let Some(slot) = self.running(shard) {
            self.replicas[slot].note_read(self.now, self.config.quiet_after_ns);
        }
    }

    fn note_quiet(&mut self, slot: usize, on: CoreAddr) {
        let replica = &mut self.replicas[slot];
        match replica.quiet_on.replace(on) {
            Some(before) => assert!(before == on, "{}: quiet on {before} and on {on}", replica.shard),
            None => self.quiet.add(on),
        }
    }

    /// The replica leaves: nobody has to watch for it any more.
    pub(crate) fn forget_quiet(&mut self, slot: usize) {
        if let Some(on) = self.replicas[slot].quiet_on.take() {
            self.quiet.remove(on);
        }
    }

    /// If something has woken the replica, it is counted among those that are awake again.
    pub(crate) fn note_awake(&mut self, slot: usize) {
        let replica = &mut self.replicas[slot];
        if replica.raft.is_quiet() {
            return;
        }
        let Some(on) = replica.quiet_on.take() else { return };
        self.quiet.remove(on);
        if on == self.me {
            self.leaders.insert(slot);
        }
    }
}

impl Replica {
    fn was_active(&self, now: Nanos, patience: Nanos) -> bool {
        self.active_at.is_some_and(|at| now.saturating_sub(at.get()) < patience)
    }

    /// Somebody has read the shard. Only the second read within a while keeps the group awake: whoever reads all
    /// shards one after the other, as an export does, would otherwise have thousands of groups beat at once.
    pub(crate) fn note_read(&mut self, now: Nanos, patience: Nanos) {
        self.read_once = !self.was_active(now, patience);
        self.active_at = NonZero::new(now);
    }

    /// Something was written.
    pub(crate) fn note_write(&mut self, now: Nanos) {
        (self.read_once, self.active_at) = (false, NonZero::new(now));
    }

    /// Whether something is under way that Raft doesn't know of.
    fn has_business(&self) -> bool {
        !self.work.held.is_empty()
            || self.work.reads.len() > 0
            || self.work.fetching.is_some()
            || !self.work.outgoing.is_empty()
            || self.incoming.is_some()
            || self.install.is_some()
            || self.work.handing_over.is_some()
            || self.work.asked_change.is_some()
            || self.work.moving.is_some()
    }

    /// Gives back memory that a quiet replica doesn't need.
    pub(crate) fn shrink(&mut self) {
        self.work.give_back();
        self.results.give_back();
    }
}
