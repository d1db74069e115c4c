//! Tracks the cores of other nodes: which are connected, when each was last heard, how healthy it is, and which
//! core of a node owns a given shard.

mod health;
mod routes;

pub use health::CoreHealth;
pub(crate) use health::HealthSampler;
pub(crate) use routes::Routes;

use crate::message::ids::{CoreAddr, NodeId, ShardId};
use floe_raft::{Config, LATE_MAX, Nanos};
use std::collections::{BTreeMap, BTreeSet};

/// The cores that this core talks to.
pub(crate) struct Peers {
    me: CoreAddr,
    cores: u16,
    cores_of: BTreeMap<NodeId, u16>,
    connected: BTreeSet<CoreAddr>,
    /// The newest sign of life from each core. It is kept when the connection breaks.
    liveness_by_core: BTreeMap<CoreAddr, PeerLiveness>,
    /// The health that each connected core last announced.
    health: BTreeMap<CoreAddr, CoreHealth>,
    /// After a long gap between turns, this core is *deaf* until this time: it is still reading what was sent in
    /// the meantime, so silence from a peer proves nothing.
    deaf_until: Nanos,
}

/// What is known about the liveness of a peer core.
#[derive(Clone, Copy)]
pub(crate) struct PeerLiveness {
    pub(crate) boot_epoch: u64,
    pub(crate) heard_at: Nanos,
    /// When the core was first heard under this boot epoch.
    booted_at: Nanos,
    /// When part of a large frame last arrived, or 0 if none has.
    arriving_at: Nanos,
}

impl Peers {
    pub(crate) fn new(me: CoreAddr, cores: u16) -> Self {
        assert!(me.core < cores, "{me} on a node of {cores} cores");
        Self {
            me,
            cores,
            cores_of: BTreeMap::new(),
            connected: BTreeSet::new(),
            liveness_by_core: BTreeMap::new(),
            health: BTreeMap::new(),
            deaf_until: 0,
        }
    }

    pub(crate) fn me(&self) -> CoreAddr {
        self.me
    }

    pub(crate) fn deaf_until(&self) -> Nanos {
        self.deaf_until
    }

    /// Records that this core has not had a turn for a while, so that no peer counts as silent before `until`.
    pub(crate) fn set_deaf_until(&mut self, until: Nanos) {
        self.deaf_until = until;
    }

    /// Returns when a core that was last heard at `heard_at` starts to count as silent. That is later if this core
    /// was deaf. The extension is limited, because a core that rarely gets a turn would otherwise never notice that
    /// a peer has died.
    pub(crate) fn silent_at(&self, heard_at: Nanos, config: &Config) -> Nanos {
        let latest = heard_at.saturating_add(LATE_MAX * config.election_timeout_max_ns);
        heard_at.saturating_add(config.election_timeout_min_ns).max(self.deaf_until.min(latest))
    }

    /// Records a sign of life, and returns the previous one. Connections preserve order, so a different boot epoch
    /// always belongs to a newer process. It can be lower than the old one if the node has lost its data directory.
    pub(crate) fn record_heard(
        &mut self,
        core: CoreAddr,
        boot_epoch: u64,
        now: Nanos,
    ) -> Option<PeerLiveness> {
        let before = self.liveness_by_core.get(&core).copied();
        let same_boot = before.filter(|before| before.boot_epoch == boot_epoch);
        let booted_at = same_boot.map_or(now, |before| before.booted_at);
        let arriving_at = same_boot.map_or(0, |before| before.arriving_at);
        self.liveness_by_core
            .insert(core, PeerLiveness { boot_epoch, heard_at: now, booted_at, arriving_at });
        before
    }

    /// Records that part of a large frame has arrived, which counts as a sign of life.
    pub(crate) fn record_arriving(&mut self, core: CoreAddr, now: Nanos) {
        if let Some(liveness) = self.liveness_by_core.get_mut(&core) {
            liveness.heard_at = now;
            liveness.arriving_at = now;
        }
    }

    /// Returns when part of a large frame last arrived from a core, or 0 if none has.
    pub(crate) fn arriving_at(&self, core: CoreAddr) -> Nanos {
        self.liveness_by_core.get(&core).map_or(0, |liveness| liveness.arriving_at)
    }

    /// Returns when a core was last heard, or 0 if it never was.
    pub(crate) fn heard_at(&self, core: CoreAddr) -> Nanos {
        self.liveness_by_core.get(&core).map_or(0, |liveness| liveness.heard_at)
    }

    /// Returns when a core was first heard with its current boot epoch, or `Nanos::MAX` if it never was.
    pub(crate) fn booted_at(&self, core: CoreAddr) -> Nanos {
        self.liveness_by_core.get(&core).map_or(Nanos::MAX, |liveness| liveness.booted_at)
    }

    /// Records that a node is connected. If both nodes have the same number of cores, this core talks only to the
    /// core with the same number. Otherwise it may talk to any of them.
    pub(crate) fn up(&mut self, node: NodeId, cores: u16) {
        assert!(cores > 0, "{node} reports zero cores");
        self.cores_of.insert(node, cores);
        let same_core = self.me.core..self.me.core + 1;
        let peer_cores = if cores == self.cores { same_core } else { 0..cores };
        self.connected.extend(peer_cores.map(|core| CoreAddr { node, core }));
    }

    pub(crate) fn down(&mut self, peer: CoreAddr) {
        self.connected.remove(&peer);
        self.health.remove(&peer);
    }

    /// Records the health that a core has announced. Returns whether it has changed.
    pub(crate) fn record_health(&mut self, core: CoreAddr, health: CoreHealth) -> bool {
        self.health.insert(core, health).unwrap_or_default() != health
    }

    /// Returns a core's health. A core that announces none counts as healthy.
    pub(crate) fn health(&self, core: CoreAddr) -> CoreHealth {
        self.health.get(&core).copied().unwrap_or_default()
    }

    /// The core of `node` that owns `shard`, if it can be reached.
    pub(crate) fn route(&self, node: NodeId, shard: ShardId) -> Option<CoreAddr> {
        self.home(node, shard).filter(|addr| self.connected.contains(addr))
    }

    /// The core of `node` that owned `shard` when the node was last connected.
    pub(crate) fn home(&self, node: NodeId, shard: ShardId) -> Option<CoreAddr> {
        Some(CoreAddr { node, core: shard.core(*self.cores_of.get(&node)?) })
    }

    pub(crate) fn connected(&self) -> impl Iterator<Item = CoreAddr> {
        self.connected.iter().copied()
    }
}
