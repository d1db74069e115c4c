//! Peers: which cores of other nodes can be reached, when each was last heard, and on which core of a node a shard
//! lives.

use super::Fitness;
use crate::ids::{CoreAddr, NodeId, ShardId};
use crate::table::Table;
use floe_raft::{Config, LATE_MAX, Nanos};
use std::collections::{BTreeMap, BTreeSet};

/// The cores that this core talks to.
pub(crate) struct Peers {
    me: CoreAddr,
    cores: u16,
    cores_of: BTreeMap<NodeId, u16>,
    connected: BTreeSet<CoreAddr>,
    /// The newest sign of life of each core. It is kept when a connection breaks.
    lives: BTreeMap<CoreAddr, Life>,
    /// What each connected core has announced last.
    fitness: BTreeMap<CoreAddr, Fitness>,
    /// This core had no turn for a while, and reads what was sent meanwhile until this time.
    deaf_until: Nanos,
}

/// A sign of life of a core.
#[derive(Clone, Copy)]
pub(super) struct Life {
    pub(super) boot_epoch: u64,
    pub(super) heard_at: Nanos,
    /// When the core was first heard under this boot epoch.
    booted_at: Nanos,
    /// When a part of a long frame last came in; 0 = never.
    arriving_at: Nanos,
}

impl Peers {
    pub(super) fn new(me: CoreAddr, cores: u16) -> Self {
        assert!(me.core < cores, "{me} on a node of {cores} cores");
        Self {
            me,
            cores,
            cores_of: BTreeMap::new(),
            connected: BTreeSet::new(),
            lives: BTreeMap::new(),
            fitness: BTreeMap::new(),
            deaf_until: 0,
        }
    }

    pub(crate) fn me(&self) -> CoreAddr {
        self.me
    }

    pub(super) fn deaf_until(&self) -> Nanos {
        self.deaf_until
    }

    /// This core had no turn for a while. No peer counts as silent before `until`.
    pub(crate) fn set_deaf_until(&mut self, until: Nanos) {
        self.deaf_until = until;
    }

    /// A core that was heard at `heard_at` counts as silent from this time on. If this core was deaf, the other one
    /// gets longer; but not without end, or a core that seldom has a turn would never notice a peer's death.
    pub(super) fn silent_at(&self, heard_at: Nanos, config: &Config) -> Nanos {
        let latest = heard_at.saturating_add(LATE_MAX * config.election_timeout_max_ns);
        heard_at.saturating_add(config.election_timeout_min_ns).max(self.deaf_until.min(latest))
    }

    /// Whether a core was heard lately.
    pub(super) fn hears(&self, core: CoreAddr, table: &Table) -> bool {
        table.now() < self.silent_at(self.heard_at(core), &table.config().raft)
    }

    /// Notes a sign of life, and returns the one before. Connections keep the order, so another boot epoch is always
    /// that of a newer process. It is lower than the old one if the node has lost its directory.
    pub(super) fn heard(&mut self, core: CoreAddr, boot_epoch: u64, now: Nanos) -> Option<Life> {
        let before = self.lives.get(&core).copied();
        let same_boot = before.filter(|before| before.boot_epoch == boot_epoch);
        let booted_at = same_boot.map_or(now, |before| before.booted_at);
        let arriving_at = same_boot.map_or(0, |before| before.arriving_at);
        self.lives.insert(core, Life { boot_epoch, heard_at: now, booted_at, arriving_at });
        before
    }

    /// A part of a long frame has come in.
    pub(crate) fn arriving(&mut self, core: CoreAddr, now: Nanos) {
        if let Some(life) = self.lives.get_mut(&core) {
            (life.heard_at, life.arriving_at) = (now, now);
        }
    }

    /// When a part of a long frame last came in from a core; 0 = never.
    pub(super) fn arriving_at(&self, core: CoreAddr) -> Nanos {
        self.lives.get(&core).map_or(0, |life| life.arriving_at)
    }

    /// When a core was last heard; 0 = never.
    pub(super) fn heard_at(&self, core: CoreAddr) -> Nanos {
        self.lives.get(&core).map_or(0, |life| life.heard_at)
    }

    /// When a core was first heard under the boot epoch under which it was last heard; `Nanos::MAX` = never.
    pub(super) fn booted_at(&self, core: CoreAddr) -> Nanos {
        self.lives.get(&core).map_or(Nanos::MAX, |life| life.booted_at)
    }

    /// The boot epoch under which a core was last heard.
    pub(super) fn boot_epoch(&self, core: CoreAddr) -> Option<u64> {
        self.lives.get(&core).map(|life| life.boot_epoch)
    }

    /// Nodes with equal numbers of cores connect each core to its twin only; with others it may be connected to any
    /// core.
    pub(super) fn up(&mut self, node: NodeId, cores: u16) {
        assert!(cores > 0, "{node} says that it has no cores");
        self.cores_of.insert(node, cores);
        let twin = self.me.core..self.me.core + 1;
        let talked_to = if cores == self.cores { twin } else { 0..cores };
        self.connected.extend(talked_to.map(|core| CoreAddr { node, core }));
    }

    pub(super) fn down(&mut self, peer: CoreAddr) {
        self.connected.remove(&peer);
        self.fitness.remove(&peer);
    }

    /// Takes what a core has announced. Returns whether that is news.
    pub(super) fn note_fitness(&mut self, core: CoreAddr, fitness: Fitness) -> bool {
        self.fitness.insert(core, fitness).unwrap_or_default() != fitness
    }

    /// How well a core can lead. One that doesn't say counts as fit.
    pub(crate) fn fitness(&self, core: CoreAddr) -> Fitness {
        self.fitness.get(&core).copied().unwrap_or_default()
    }

    /// The core of `node` that owns `shard`, if it can be reached.
    pub(crate) fn route(&self, node: NodeId, shard: ShardId) -> Option<CoreAddr> {
        self.home(node, shard).filter(|addr| self.connected.contains(addr))
    }

    /// The core of `node` that owned `shard` when the node was last connected.
    pub(super) fn home(&self, node: NodeId, shard: ShardId) -> Option<CoreAddr> {
        Some(CoreAddr { node, core: shard.core(*self.cores_of.get(&node)?) })
    }

    pub(super) fn connected(&self) -> impl Iterator<Item = CoreAddr> {
        self.connected.iter().copied()
    }
}
