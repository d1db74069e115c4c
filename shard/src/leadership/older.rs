//! Groups with a member on an *older* node: one that takes no part in support. Only this file knows of them.
//!
//! The leader of such a group stays on the retry list, so the group has heartbeats, promises and election timers of its
//! own. After [`ShardConfig::quiet_after_ns`](crate::ShardConfig) without a write or a read it goes *quiet*: it says
//! nothing and has no lease. A group that was only woken, or has only elected, goes quiet as soon as it can.
//!
//! A quiet follower trusts its leader while beats come from the leader's core, under the boot epoch under which the
//! group went quiet. Silence or a new boot epoch of that core wakes it. A peer that comes back wakes the quiet groups
//! that are led here and have a replica there.
//!
//! Invariant: a quiet replica that takes part is in [`Older::quiet`]. Whatever is there is quiet, at the latest after
//! its next turn.

use crate::group::Replica;
use crate::ids::{CoreAddr, NodeId, ShardId};
use crate::multi_raft::MultiRaft;
use crate::output::Output;
use crate::peer::Beat;
use floe_raft::{Nanos, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

/// Older nodes, and the groups that have gone quiet because of them.
#[derive(Default)]
pub(crate) struct Older {
    /// Nodes whose last connection was without support.
    nodes: BTreeSet<NodeId>,
    /// The slots of quiet replicas, by the core that leads them; never empty.
    quiet: BTreeMap<CoreAddr, BTreeSet<usize>>,
    /// When groups that are led here were last used, and whether that keeps them awake. A single read doesn't, or
    /// an export would have thousands of groups send heartbeats at once.
    used: BTreeMap<usize, (Nanos, bool)>,
    is_beat_due: bool,
}

impl Older {
    pub(crate) fn note(&mut self, node: NodeId) {
        self.nodes.insert(node);
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.nodes.contains(&node)
    }

    pub(crate) fn has_member_of(&self, replica: &Replica) -> bool {
        self.nodes.iter().any(|&node| replica.has_member_on(node))
    }

    /// An interval has passed, and this core can do its work.
    pub(crate) fn beat(&mut self) {
        self.is_beat_due = !self.nodes.is_empty();
        if self.nodes.is_empty() {
            self.used.clear();
        }
    }

    pub(crate) fn is_beat_due(&self) -> bool {
        self.is_beat_due
    }

    /// The group of a leader was written or read.
    pub(crate) fn note_use(&mut self, slot: usize, now: Nanos, is_write: bool, patience: Nanos) {
        if !self.nodes.is_empty() {
            let is_again = self.used.get(&slot).is_some_and(|(at, _)| now - at < patience);
            self.used.insert(slot, (now, is_write || is_again));
        }
    }

    /// The core that a quiet replica depends on. A leader depends on its own.
    fn quiet_on(&self, slot: usize) -> Option<CoreAddr> {
        self.quiet.iter().find(|(_, slots)| slots.contains(&slot)).map(|(core, _)| *core)
    }

    /// The replica is awake, or gone.
    pub(crate) fn on_awake(&mut self, slot: usize) {
        self.quiet.retain(|_, slots| !(slots.remove(&slot) && slots.is_empty()));
    }

    /// How many replicas are quiet.
    pub(crate) fn quiet_len(&self) -> usize {
        self.quiet.values().map(BTreeSet::len).sum()
    }
}

impl MultiRaft {
    /// Gives every connected core of an older node a beat, as this core's sign of life.
    pub(crate) fn post_beats(&mut self, out: &mut Output) {
        if std::mem::take(&mut self.older.is_beat_due) {
            for addr in self.peers.connected().filter(|addr| self.older.contains(addr.node)) {
                out.sends.entry(addr).or_default().beat.get_or_insert_with(|| Beat::of(self.boot_epoch));
            }
        }
    }

    /// The first of the cores that quiet replicas depend on counts as silent from this time on. O(peers).
    pub(crate) fn silence_at(&self) -> Nanos {
        let cores = self.older.quiet.keys().filter(|core| **core != self.me);
        cores.map(|core| self.silent_at(self.peers.heard_at(*core))).min().unwrap_or(Nanos::MAX)
    }

    /// Wakes the groups that are led from silent cores.
    pub(crate) fn wake_orphans(&mut self) {
        for core in Vec::from_iter(self.older.quiet.keys().copied().filter(|core| *core != self.me)) {
            let heard_at = self.peers.heard_at(core);
            if self.is_silent(heard_at) {
                self.wake_led_from(core, heard_at);
            }
        }
    }

    /// Wakes the groups that are led from `core`. Their election timers count from `heard_at`.
    pub(crate) fn wake_led_from(&mut self, core: CoreAddr, heard_at: Nanos) {
        for slot in self.older.quiet.remove(&core).unwrap_or_default() {
            self.wake(slot, heard_at);
        }
    }

    /// Wakes the groups that are led here and have a replica on `core`.
    pub(crate) fn wake_for(&mut self, core: CoreAddr) {
        let is_there = |slot: &usize| self.replicas[*slot].routes.iter().any(|(_, addr)| *addr == core);
        let led = self.older.quiet.get(&self.me).into_iter().flatten().copied();
        for slot in Vec::from_iter(led.filter(is_there)) {
            self.wake(slot, self.now);
        }
    }

    fn wake(&mut self, slot: usize, heard_at: Nanos) {
        self.replicas[slot].raft.wake(self.now, heard_at);
        self.touch(slot);
    }

    /// Wakes the replica, if it is quiet, before it gets a message of `from`, or a reader's question (`from` is the
    /// replica itself). Unless its leader wakes it, its timer counts from when the leader's core was last heard.
    pub(crate) fn wake_by(&mut self, slot: usize, from: ReplicaId) {
        if let Some(core) =
            self.older.quiet_on(slot).filter(|_| self.replicas[slot].raft.leader() != Some(from))
        {
            self.wake(slot, if core == self.me { self.now } else { self.peers.heard_at(core) });
        }
    }

    /// The leader's core has told a replica to go quiet, in a beat under `boot_epoch`. If the replica did, that core
    /// is watched from now on. If that core can't be watched, the replica wakes again.
    pub(crate) fn depend_on(&mut self, core: CoreAddr, boot_epoch: u64, shard: ShardId) {
        let Some(slot) = self.running(shard).filter(|&slot| self.replicas[slot].raft.is_quiet()) else {
            return;
        };
        let replica = &self.replicas[slot];
        let leader = replica.raft.leader().and_then(|leader| replica.route(leader));
        if leader == Some(core) && self.peers.boot_epoch(core) == Some(boot_epoch) {
            self.note_quiet(slot, core);
        } else {
            self.wake(slot, self.now);
        }
    }

    /// A leader with a member on an older node goes quiet with its live followers, if it has had nothing to do for long
    /// enough, or ever. Returns whether it did.
    pub(crate) fn maybe_quiesce(&mut self, slot: usize) -> bool {
        let (replica, patience) = (&self.replicas[slot], self.config.quiet_after_ns);
        let is_used =
            self.older.used.get(&slot).is_some_and(|&(at, keeps)| keeps && self.now - at < patience);
        let stays_awake = patience == Nanos::MAX || is_used || !self.older.has_member_of(replica);
        if stays_awake || replica.has_business() || self.owes_farewell(slot) {
            return false;
        }
        let live = replica.routes.iter().filter(|(_, core)| !self.is_silent(self.peers.heard_at(*core)));
        let live: Vec<ReplicaId> = live.map(|(id, _)| *id).collect();
        let is_quiet = self.replicas[slot].raft.maybe_quiesce(self.now, |id| live.contains(&id));
        if is_quiet {
            self.note_quiet(slot, self.me);
            self.queue.push(slot);
        }
        is_quiet
    }

    fn note_quiet(&mut self, slot: usize, on: CoreAddr) {
        self.older.on_awake(slot);
        self.older.quiet.entry(on).or_default().insert(slot);
    }

    /// Readers have read the shard under its lease, without asking this core. If the shard has a member on a node that
    /// was connected by [`MultiRaft::peer_up`], that keeps its group awake like any other read.
    pub fn note_read(&mut self, shard: ShardId) {
        if let Some(slot) = self.running(shard) {
            self.older.note_use(slot, self.now, false, self.config.quiet_after_ns);
        }
    }
}
