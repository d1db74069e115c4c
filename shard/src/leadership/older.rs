//! Compatibility for groups with a member on an *older* node, which is a node that does not take part in support.
//! An application that drives a `MultiRaft` with [`crate::PeerBatch`] alone has only such groups, because that type
//! cannot carry support.
//!
//! The leader of such a group stays on the retry list, so the group has its own heartbeats, lease promises and
//! election timers, as in plain Raft. After [`ShardConfig::quiet_after_ns`](crate::ShardConfig) without a write or
//! a read, the group quiesces, or goes *quiet*: it sends nothing and has no lease. A group that was only woken, or
//! has only held an election, quiesces as soon as it can.
//!
//! A quiet follower trusts its leader as long as the leader's core sends heartbeats with the same boot epoch as
//! when the group quiesced. It wakes if that core falls silent or restarts. When a peer comes back, the quiet
//! groups that are led here and have a replica on it wake too.
//!
//! Invariant: every running, quiet replica is in [`OlderNodes::quiet`], and every replica in there is quiet by the end
//! of its next turn.

use crate::ids::{CoreAddr, NodeId};
use crate::output::Output;
use crate::peer::Beat;
use crate::peer_cores::Peers;
use crate::replica::Replica;
use crate::table::ReplicaTable;
use floe_raft::{Config, Nanos, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

/// The nodes without support, and the groups that have quiesced because of them.
#[derive(Default)]
pub(crate) struct OlderNodes {
    /// Nodes whose last connection was without support.
    nodes: BTreeSet<NodeId>,
    /// The slots of quiet replicas, grouped by the core that leads them, which may be this one. No set is empty.
    quiet: BTreeMap<CoreAddr, BTreeSet<usize>>,
    /// The last use of each group that is led here.
    used: BTreeMap<usize, LastUse>,
    is_heartbeat_due: bool,
}

struct LastUse {
    at: Nanos,
    /// False for a single read, because an export would otherwise make thousands of groups send heartbeats at once.
    keeps_awake: bool,
}

impl OlderNodes {
    pub(crate) fn add(&mut self, node: NodeId) {
        self.nodes.insert(node);
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    pub(crate) fn has_member_of(&self, replica: &Replica) -> bool {
        self.nodes.iter().any(|&node| replica.has_member_on(node))
    }

    /// Schedules heartbeats to older nodes. Called once per interval, unless this core has given up leading.
    pub(crate) fn on_interval(&mut self) {
        self.is_heartbeat_due = !self.nodes.is_empty();
        if self.nodes.is_empty() {
            self.used.clear();
        }
    }

    pub(crate) fn is_heartbeat_due(&self) -> bool {
        self.is_heartbeat_due
    }

    /// Records a read or a write on a leader.
    pub(crate) fn record_use(&mut self, slot: usize, now: Nanos, is_write: bool, timeout: Nanos) {
        if !self.nodes.is_empty() {
            let is_repeated = self.used.get(&slot).is_some_and(|last| now - last.at < timeout);
            self.used.insert(slot, LastUse { at: now, keeps_awake: is_write || is_repeated });
        }
    }

    /// Forgets a replica that has woken or was removed.
    pub(crate) fn on_awake(&mut self, slot: usize) {
        self.quiet.retain(|core, slots| {
            debug_assert!(!slots.is_empty(), "{core} is listed without a quiet replica");
            slots.remove(&slot);
            !slots.is_empty()
        });
    }

    /// How many replicas are quiet.
    pub(crate) fn quiet_len(&self) -> usize {
        self.quiet.values().map(BTreeSet::len).sum()
    }

    /// Sends a heartbeat to every connected core of an older node, to show that this core is alive.
    pub(crate) fn send_heartbeats(&mut self, boot_epoch: u64, peers: &Peers, out: &mut Output) {
        if std::mem::take(&mut self.is_heartbeat_due) {
            for addr in peers.connected().filter(|addr| self.nodes.contains(&addr.node)) {
                out.sends.entry(addr).or_default().beat.get_or_insert_with(|| Beat::of(boot_epoch));
            }
        }
    }

    /// Returns the earliest time at which a core that quiet replicas depend on counts as silent. O(peers).
    pub(crate) fn next_silence_at(&self, peers: &Peers, config: &Config) -> Nanos {
        let cores = self.quiet.keys().filter(|core| **core != peers.me());
        cores.map(|core| peers.silent_at(peers.heard_at(*core), config)).min().unwrap_or(Nanos::MAX)
    }

    /// Wakes the groups that are led from silent cores.
    pub(crate) fn wake_led_from_silent_cores(&mut self, peers: &Peers, table: &mut ReplicaTable) {
        let is_silent = |core: &CoreAddr| *core != peers.me() && !table.is_responsive(*core, peers);
        for core in Vec::from_iter(self.quiet.keys().copied().filter(is_silent)) {
            self.wake_led_from(core, peers.heard_at(core), table);
        }
    }

    /// Wakes the groups that are led from `core`. Their election timers count from `heard_at`.
    pub(crate) fn wake_led_from(&mut self, core: CoreAddr, heard_at: Nanos, table: &mut ReplicaTable) {
        for slot in self.quiet.remove(&core).unwrap_or_default() {
            wake(slot, heard_at, table);
        }
    }

    /// Wakes the groups that are led here and have a replica on `core`.
    pub(crate) fn wake_for(&self, core: CoreAddr, peers: &Peers, table: &mut ReplicaTable) {
        let Some(led_here) = self.quiet.get(&peers.me()) else { return };
        for &slot in led_here {
            if table[slot].routes.member_at(core).is_some() {
                wake(slot, table.now(), table);
            }
        }
    }

    /// Wakes the replica, if it is quiet, before it handles a message from `from`. For a read, `from` is the
    /// replica itself. Unless the message is from its leader, its election timer counts from when the leader's core
    /// was last heard.
    pub(crate) fn wake_by(&self, slot: usize, from: ReplicaId, peers: &Peers, table: &mut ReplicaTable) {
        let Some((&core, _)) = self.quiet.iter().find(|(_, slots)| slots.contains(&slot)) else { return };
        if table[slot].raft.leader() == Some(from) {
            return;
        }
        let heard_at = if core == peers.me() { table.now() } else { peers.heard_at(core) };
        wake(slot, heard_at, table);
    }

    /// Starts to watch the leader's core on behalf of a replica that has quiesced, after that core asked for it in
    /// a heartbeat with `boot_epoch`. The replica wakes again if the core is not its leader's, or has restarted
    /// since.
    pub(crate) fn depend_on(
        &mut self,
        slot: usize,
        (core, boot_epoch): (CoreAddr, u64),
        peers: &Peers,
        table: &mut ReplicaTable,
    ) {
        let replica = &table[slot];
        if !replica.raft.is_quiet() {
            return;
        }
        let leader = replica.raft.leader().and_then(|leader| replica.routes.to(leader));
        if leader == Some(core) && peers.boot_epoch(core) == Some(boot_epoch) {
            self.record_quiet(slot, core);
        } else {
            wake(slot, table.now(), table);
        }
    }

    /// Quiesces a leader with a member on an older node, together with its live followers, if it has not been used
    /// recently. Returns whether it did.
    pub(crate) fn maybe_quiesce(&mut self, slot: usize, peers: &Peers, table: &mut ReplicaTable) -> bool {
        let replica = &table[slot];
        let now = table.now();
        let timeout = table.config().quiet_after_ns;
        let is_used = self.used.get(&slot).is_some_and(|last| last.keeps_awake && now - last.at < timeout);
        let stays_awake = timeout == Nanos::MAX || is_used || !self.has_member_of(replica);
        if stays_awake || replica.has_work_in_progress() || replica.owes_removal_notice(peers) {
            return false;
        }

        let live = replica.routes.iter().filter(|(_, core)| table.is_responsive(*core, peers));
        let live: Vec<ReplicaId> = live.map(|(id, _)| *id).collect();
        let is_quiet = table[slot].raft.maybe_quiesce(now, |id| live.contains(&id));
        if is_quiet {
            self.record_quiet(slot, peers.me());
            table.touch(slot);
        }
        is_quiet
    }

    fn record_quiet(&mut self, slot: usize, on: CoreAddr) {
        self.on_awake(slot);
        self.quiet.entry(on).or_default().insert(slot);
    }
}

fn wake(slot: usize, heard_at: Nanos, table: &mut ReplicaTable) {
    let now = table.now();
    table[slot].raft.wake(now, heard_at);
    table.touch(slot);
}
