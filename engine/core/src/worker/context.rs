//! [`Context`] bundles the state that the components of a core share. Each component keeps its own state private,
//! and receives the context as an argument.

use super::WorkerConfig;
use super::peers::connections::Connections;
use super::peers::outbox::PeerOutbox;
use crate::seam::Effects;
use floe_raft::Nanos;
use floe_shard::MultiRaft;
use floe_wal::Wal;

/// A core's replicas, its WAL, and its connections to its peers.
pub(crate) struct Shared {
    pub config: WorkerConfig,
    pub multi: MultiRaft,
    pub wal: Wal,
    pub connections: Connections,
    pub outbox: PeerOutbox,
}

/// [`Shared`], borrowed for one step together with that step's time and effects.
pub(crate) struct Context<'a> {
    pub now: Nanos,
    pub config: &'a WorkerConfig,
    pub multi: &'a mut MultiRaft,
    pub wal: &'a mut Wal,
    pub connections: &'a mut Connections,
    pub outbox: &'a mut PeerOutbox,
    pub effects: &'a mut Effects,
}

impl Shared {
    pub(crate) fn at<'a>(&'a mut self, now: Nanos, effects: &'a mut Effects) -> Context<'a> {
        let Self { config, multi, wal, connections, outbox } = self;
        Context { now, config, multi, wal, connections, outbox, effects }
    }
}
