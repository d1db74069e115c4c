//! One core: the replicas, the log and the requests of one thread, as a function from inputs to
//! effects.
//!
//! A *turn* ([`Worker::step`]) drains everything that has come in, steps each touched replica once, and then makes one
//! pass: one WAL frame for all replicas (group commit) and one frame per peer with everything for it. So batches form
//! by themselves, without a timer.
//!
//! `Core` runs the turns. Its owners keep their state private, and share only a `Context`: the `Router` has the
//! requests under way, the `Agent` reports to the placement driver, `Founders` decides on the first shards, and
//! `Stopping` ends the core.
//!
//! A node keeps these rules across its cores. A request is forwarded once, and only the node where it came in retries
//! it, so at most one copy of a write is under way. An answer counts only if it comes from where its request was sent
//! last.
//!
//! Invariants, each asserted or held by construction:
//! - Acknowledgements, votes and `persisted` depend on durability. They leave only when everything appended before them
//!   is in the contiguous durable prefix of the stream.
//! - A request that was taken in is answered exactly once, by its deadline at the latest.
//! - After a failed write the core acknowledges nothing and sends nothing any more.

mod agent;
mod backpressure;
pub mod boot;
mod brake;
mod checks;
pub mod commons;
mod connections;
mod context;
pub mod core;
mod disk_watch;
mod expiry;
mod founding;
mod gauges;
mod inbox;
mod load;
mod members_found;
mod outbox;
mod ownership;
mod placement;
mod promise;
mod repairs;
pub mod requests;
mod restore;
pub mod routing;
pub mod settle;
mod sink;
pub mod snapshots;
mod splits;
pub mod start;
mod stopping;
mod transactions;

use crate::boot_record::{BootRecord, Founding};
use crate::metrics::{CoreMetrics, add};
use crate::op::{Op, Reply};
use crate::placement::ClusterState;
use crate::seam::{CoreMessage, Effects, Event, Failure, Input};
use crate::tuning::CoreTuning;
use crate::views::read_cell::ReadCells;
use crate::worker::boot::{Boot, Identity};
use crate::worker::core::{Core, Progress};
use crate::worker::start::{FoundAtStart, Start};
use floe_os::space::DiskSpace;
use floe_raft::Nanos;
use floe_shard::descriptor::Descriptor;
use floe_shard::request::Refusal;
use floe_shard::state_machine::StateMachine;
use floe_shard::{CoreAddr, MemoryStore, MultiRaft, ShardConfig, ShardId, ShardStatus};
use floe_wal::WalSettings;
use floe_wal::disk::{DiskPath, OpOwner};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Makes an empty state machine for a shard.
pub type MachineFactory = Arc<dyn Fn(ShardId) -> Box<dyn StateMachine> + Send + Sync>;

/// Everything a core must know.
#[derive(Clone)]
pub struct WorkerConfig {
    /// Which core of which node.
    pub me: CoreAddr,
    /// Cores of this node.
    pub cores: u16,
    /// The cluster's id.
    pub cluster: u128,
    /// The directory id, if the data directory is new.
    pub new_store_uuid: u128,
    /// The settings that `bootstrap` was made from. They must be the same at every start.
    pub founding: Founding,
    /// Raft and shard settings.
    pub shard: ShardConfig,
    /// The log's settings. `bytes_max` is this core's part of the node's bound.
    pub wal: WalSettings,
    /// The first shards of the cluster. The core creates its part of them at the first start. Later they only say which
    /// shards exist.
    pub bootstrap: Arc<Vec<Descriptor>>,
    /// Makes state machines.
    pub machines: MachineFactory,
    /// The most requests under way at once. Further ones are refused as `Busy`.
    pub requests_max: usize,
    /// The driver drops frames for a peer when so many bytes wait for it.
    pub send_queue_bytes_max: usize,
    /// The views that callers' threads read under a lease.
    pub cells: Arc<ReadCells>,
    /// The core's metrics.
    pub metrics: Arc<CoreMetrics>,
    /// What the node's cores share.
    pub commons: Arc<commons::Commons>,
    /// How full the node's disk is.
    pub disk: Arc<DiskSpace>,
    /// How often a call of this thread has found no file descriptor. A restore that fails for that shows no damage.
    pub descriptors_lacked: fn() -> u64,
    /// What the node knows of its cluster; `None` in tests that need no meta shard.
    pub cluster_state: Option<Arc<ClusterState>>,
}

impl WorkerConfig {
    /// Whether the shard's replica on this node belongs to this core.
    fn owns(&self, shard: ShardId) -> bool {
        shard.core(self.cores) == self.me.core
    }

    /// An empty state machine for a shard.
    fn machine(&self, shard: ShardId) -> Box<dyn StateMachine> {
        if shard == ShardId::META { Box::new(MemoryStore::new()) } else { (self.machines)(shard) }
    }
}

enum Phase {
    /// Core 0 reads and raises the boot record; the others wait for it.
    Booting(Option<Box<Boot>>),
    /// Reading the log and the snapshots.
    Starting(Box<Start>, Arc<BootRecord>),
    Running(Box<Core>),
    /// The core has failed, was shut down or is lost, for this reason.
    Ended(String),
}

impl Phase {
    /// Why a core that doesn't run takes no request.
    fn excuse(&self) -> String {
        if let Self::Ended(reason) = self { reason.clone() } else { "the node is starting".into() }
    }
}

/// One core.
pub struct Worker {
    config: WorkerConfig,
    seed: u64,
    phase: Phase,
    /// Connections that came up before the core runs, with the peers' core counts and protocol versions.
    early_peers: BTreeMap<CoreAddr, (u16, u16)>,
    early_core_messages: Vec<CoreMessage>,
    early_tuning: Option<Arc<CoreTuning>>,
}

impl Worker {
    /// A core at its start. The same configuration, seed and inputs give the same effects.
    pub fn new(config: WorkerConfig, seed: u64, _now: Nanos, effects: &mut Effects) -> Self {
        let boot = (config.me.core == 0).then(|| {
            let identity = Identity {
                cluster: config.cluster,
                node: config.me.node,
                founding: config.founding.clone(),
                cores: config.cores,
                new_store_uuid: config.new_store_uuid,
            };
            Box::new(Boot::new(identity, &mut effects.disk))
        });
        let phase = Phase::Booting(boot);
        Self {
            config,
            seed,
            phase,
            early_peers: BTreeMap::new(),
            early_core_messages: Vec::new(),
            early_tuning: None,
        }
    }

    /// One turn: takes all inputs, and adds what is to be done to the effects.
    pub fn step(&mut self, now: Nanos, inputs: &mut Vec<Input>, effects: &mut Effects) {
        add(&self.config.metrics.turns, 1);
        let (mut inputs, mut follows_request) = (inputs.drain(..), false);
        while let Some(input) = inputs.next() {
            let is_request = input.shard().is_some();
            if let Some(multi) = self.multi().filter(|_| is_request) {
                multi.prefetch(!follows_request, |ahead| inputs.as_slice().get(ahead)?.shard());
            }
            // Another thread has written the command, and it will be copied three times.
            if let [_, Input::Request { request: Op::Write { command, .. }, .. }, ..] = inputs.as_slice() {
                floe_raft::prefetch(&command[..]);
            }
            follows_request = is_request;
            if let Err(failure) = self.take(now, input, effects) {
                self.fail(now, failure, effects);
            }
        }
        if let Phase::Running(running) = &mut self.phase {
            match running.turn(now, effects) {
                Ok(Progress::Running) => {}
                Ok(Progress::Stopped) => {
                    self.config.cells.close(running.multi().shards());
                    effects.events.push(Event::Stopped);
                    self.phase = Phase::Ended("the node has shut down".into());
                }
                Ok(Progress::Lost(why)) => self.phase = Phase::Ended(why),
                Err(failure) => self.fail(now, failure, effects),
            }
        }
    }

    /// When the core wants a turn even without input; `Nanos::MAX` = never.
    pub fn deadline(&self) -> Nanos {
        self.core().map_or(Nanos::MAX, Core::deadline)
    }

    /// Whether another turn would do something at once, without input.
    pub fn has_work(&self) -> bool {
        self.core().is_some_and(Core::has_work)
    }

    /// The replicas, for checkers and status; `None` unless the core runs.
    pub fn multi(&self) -> Option<&MultiRaft> {
        self.core().map(Core::multi)
    }

    /// The replicas, for the simulator's faults; `None` unless the core runs.
    #[doc(hidden)]
    pub fn multi_mut(&mut self) -> Option<&mut MultiRaft> {
        match &mut self.phase {
            Phase::Running(running) => Some(&mut running.shared.multi),
            _ => None,
        }
    }

    /// The files of this core's log, for checkers; none unless the core runs.
    pub fn log_files(&self) -> Vec<DiskPath> {
        self.core().into_iter().flat_map(|core| core.shared.wal.files()).cloned().collect()
    }

    /// The shards whose replicas the last step may have changed, for checkers; none unless the core runs.
    pub fn turned(&self) -> &[ShardId] {
        self.core().map_or(&[], Core::turned)
    }

    /// The status of each replica; `None` unless the core runs.
    pub fn statuses(&self) -> Option<Vec<ShardStatus>> {
        Some(self.multi()?.statuses().collect())
    }

    /// The status of up to `limit` replicas, in order, from the one after `shard` on; `None` unless the core runs.
    pub fn statuses_after(&self, shard: Option<ShardId>, limit: usize) -> Option<Vec<ShardStatus>> {
        Some(self.multi()?.statuses_after(shard, limit).collect())
    }

    fn core(&self) -> Option<&Core> {
        if let Phase::Running(core) = &self.phase { Some(core) } else { None }
    }

    fn take(&mut self, now: Nanos, input: Input, effects: &mut Effects) -> Result<(), Failure> {
        match (&mut self.phase, input) {
            (Phase::Running(running), input) => running.take(now, input, effects)?,
            (_, Input::PeerUp { peer, cores, version }) => {
                // A connection that states another core count is left over from the node's former process.
                self.early_peers.retain(|other, stated| other.node != peer.node || stated.0 == cores);
                self.early_peers.insert(peer, (cores, version));
            }
            (_, Input::PeerDown { peer }) => {
                self.early_peers.remove(&peer);
            }
            (_, Input::Tune(tuning)) => {
                self.early_tuning = Some(tuning);
            }
            (phase, Input::Request { id, .. }) => {
                effects.answers.push((id, Reply::Refused(Refusal::Unavailable { reason: phase.excuse() })));
            }
            (Phase::Booting(Some(boot)), Input::Disk { op, result }) if op.owner == OpOwner::Boot => {
                if let Some(record) = boot.on_disk(result, &mut effects.disk).map_err(Failure::Boot)? {
                    let record = Arc::new(record);
                    self.config.cluster_state.iter().for_each(|cluster_state| cluster_state.on_boot(&record));
                    for core in 1..self.config.cores {
                        effects.to_cores.push((core, CoreMessage::Boot(record.clone())));
                    }
                    self.start(record, effects);
                }
            }
            (Phase::Booting(None), Input::Core { message: CoreMessage::Boot(record), .. }) => {
                self.start(record, effects);
            }
            (Phase::Starting(start, record), Input::Disk { op, result }) => {
                let record = record.clone();
                if let Some(found) = start.on_disk(op, result, &mut effects.disk)? {
                    self.run(now, &record, found, effects)?;
                }
            }
            (Phase::Booting(_) | Phase::Starting(..), Input::Core { message, .. }) => {
                self.early_core_messages.push(message);
            }
            (phase, Input::Shutdown) => {
                effects.events.push(Event::Stopped);
                *phase = Phase::Ended("the node has shut down".into());
            }
            // Frames that come before the start are lost, as on a network. Nothing waits for the other inputs.
            _ => {}
        }
        Ok(())
    }

    fn start(&mut self, record: Arc<BootRecord>, effects: &mut Effects) {
        let start = Start::new(self.config.me.core, self.config.cores, &record, &mut effects.disk);
        self.phase = Phase::Starting(Box::new(start), record);
    }

    fn run(
        &mut self,
        now: Nanos,
        record: &Arc<BootRecord>,
        found: FoundAtStart,
        effects: &mut Effects,
    ) -> Result<(), Failure> {
        let mut running = Core::new(now, &self.config, self.seed, record, found, effects)?;
        if let Some(tuning) = self.early_tuning.take() {
            running.tune(now, &tuning);
        }
        for (peer, (cores, version)) in std::mem::take(&mut self.early_peers) {
            running.peer_up(now, peer, cores, version);
        }
        for message in std::mem::take(&mut self.early_core_messages) {
            running.on_core(now, &message, effects);
        }
        self.phase = Phase::Running(Box::new(running));
        Ok(())
    }

    /// Stops this core for good: answers everything that waits and says why.
    fn fail(&mut self, now: Nanos, failure: Failure, effects: &mut Effects) {
        let reason = failure.to_string();
        tracing::error!(core = %self.config.me, %reason, "this core stops");
        // The first failure is the cause, so a later one doesn't replace it.
        let _ = self.config.metrics.failure.set(reason.clone());
        if let Phase::Running(running) = &mut self.phase {
            self.config.cells.close(running.multi().shards());
            running.answer_all(now, effects);
        }
        // Nothing that this turn prepared may leave: it could depend on records that didn't become durable.
        effects.disk.clear();
        effects.sends.clear();
        effects.urgent_sends.clear();
        effects.events.push(Event::Failed(failure));
        self.phase = Phase::Ended(reason);
    }
}
