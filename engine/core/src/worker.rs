//! One core of a node: the replicas, WAL and requests of one thread, written as a function from inputs to effects.
//!
//! A *turn* ([`Worker::step`]) is one iteration of the core's event loop. It takes all pending inputs, steps each
//! affected replica once, and then produces one WAL frame for all replicas (group commit) and one network frame per
//! peer. Batches therefore grow with the load. A turn never waits for more input, but two timers make the batches
//! larger: the driver may briefly leave new writes in the mailbox (see `admission`), and a small WAL frame may wait
//! for the previous one (`CoreTuning::frame_gap_ns`).
//!
//! `Worker` takes the core through its phases: it reads the boot record, recovers the WAL, and then runs turns in
//! `Core`. The components of `Core` keep their state private and share only a `Context`:
//!
//! | module | responsibility |
//! |---|---|
//! | `startup` | recovers the replicas, and bootstraps the cluster's initial shards |
//! | `admission` | decides when a write may enter, and keeps memory, disk space and the WAL within their limits |
//! | `routing` | tracks the requests in flight, and forwards them to leaders |
//! | `peers` | tracks connections, and receives and sends frames |
//! | `replicas` | connects the replicas to the WAL, to their files and to each other |
//! | `cluster` | reports to the placement driver, executes its orders, and hosts it |
//! | `monitoring`, `shard_log` | watches the disk and the load, records progress, publishes metrics, and logs what replicas do |
//! | `stopping` | shuts the core down |
//!
//! # Invariants
//!
//! Each of these is asserted or holds by construction:
//!
//! - Acknowledgements, votes and `persisted` notifications are released only when everything appended before them
//!   is in the contiguous durable prefix of the WAL stream.
//! - Every accepted request is answered exactly once, at its deadline at the latest.
//! - A request is forwarded over at most one hop, and only the node that received it from the client retries it. A
//!   response counts only if it comes from where the request was last sent. So at most one copy of a write is in
//!   flight.
//! - After a failed disk write, the core acknowledges nothing and sends nothing.

mod admission;
mod cluster;
mod context;
pub mod core;
mod monitoring;
mod peers;
mod replicas;
pub mod routing;
mod shard_log;
mod startup;
mod stopping;

pub use admission::node_budgets;
pub use replicas::snapshots;
pub use routing::requests;
pub use startup::{boot, settle, start};

use self::startup::bootstrap::publish_initial_ids;
use crate::boot_record::{BootRecord, Founding};
use crate::metrics::{CoreMetrics, add};
use crate::op::{Op, Response};
use crate::placement::ClusterState;
use crate::progress::NodeProgress;
use crate::seam::{CoreMessage, Effects, Event, Failure, Input};
use crate::tuning::{CoreTuning, Shortcuts};
use crate::views::read_cell::ReadCells;
use crate::worker::boot::{Boot, Identity};
use crate::worker::core::{Core, Progress};
use crate::worker::start::{FoundAtStart, Start};
use floe_os::space::DiskSpace;
use floe_os::vfs::Monitor;
use floe_raft::Nanos;
use floe_shard::descriptor::Descriptor;
use floe_shard::request::Rejection;
use floe_shard::state_machine::StateMachine;
use floe_shard::{CoreAddr, MemoryStore, MultiRaft, ShardConfig, ShardId, ShardStatus};
use floe_wal::WalSettings;
use floe_wal::disk::{DiskPath, OpOwner};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A function that creates an empty state machine for the given shard.
pub type MachineFactory = Arc<dyn Fn(ShardId) -> Box<dyn StateMachine> + Send + Sync>;

/// The configuration of one core, and its handles to the state that it shares with the rest of the node.
#[derive(Clone)]
pub struct WorkerConfig {
    /// This core's node and number.
    pub me: CoreAddr,
    /// The number of cores of this node.
    pub cores: u16,
    /// The cluster's id.
    pub cluster: u128,
    /// The directory id, if the data directory is new.
    pub new_store_uuid: u128,
    /// The settings from which `bootstrap` was computed. They must be the same at every start.
    pub founding: Founding,
    /// Raft and shard settings.
    pub shard: ShardConfig,
    /// The WAL's settings. `bytes_max` is this core's share of the node's limit.
    pub wal: WalSettings,
    /// Which optimizations the core uses.
    pub shortcuts: Shortcuts,
    /// The cluster's initial shards, with sequential ids. At the first start, the core creates its replicas of them.
    /// After that the list only says which shards exist.
    pub bootstrap: Arc<Vec<Descriptor>>,
    /// Creates state machines.
    pub machines: MachineFactory,
    /// The maximum number of requests in flight. Further requests are rejected as `Busy`.
    pub requests_max: usize,
    /// The driver drops frames for a peer once this many bytes are queued for it.
    pub send_queue_bytes_max: usize,
    /// The views that callers' threads read under a lease.
    pub cells: Arc<ReadCells>,
    /// The core's metrics.
    pub metrics: Arc<CoreMetrics>,
    /// What the node's cores share.
    pub node_budgets: Arc<node_budgets::NodeBudgets>,
    /// The node's progress file.
    pub progress: Arc<NodeProgress>,
    /// How full the node's disk is.
    pub disk: Arc<DiskSpace>,
    /// The results of the node's file calls.
    pub file_calls: Arc<Monitor>,
    /// Returns how often this thread has run out of file descriptors. A restore that fails for that reason is not a
    /// sign of corruption.
    pub descriptors_lacked: fn() -> u64,
    /// What the node knows about its cluster. It is `None` in tests that need no meta shard.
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
    /// Core 0 is updating the boot record, and the other cores wait for it.
    Booting(Option<Box<Boot>>),
    /// The core is reading its WAL and its snapshots.
    Starting(Box<Start>, Arc<BootRecord>),
    Running(Box<Core>),
    /// The core has failed, has shut down, or belongs to a node that was declared lost. The text gives the reason.
    Ended(String),
}

impl Phase {
    /// The reason given for rejecting requests while the core is not running.
    fn rejection_reason(&self) -> String {
        if let Self::Ended(reason) = self { reason.clone() } else { "the node is starting".into() }
    }
}

/// One core.
pub struct Worker {
    config: WorkerConfig,
    seed: u64,
    phase: Phase,
    /// Connections that were established before the core started running, with each peer's core count and protocol
    /// version.
    early_peers: BTreeMap<CoreAddr, u16>,
    early_core_messages: Vec<CoreMessage>,
    early_tuning: Option<Arc<CoreTuning>>,
}

impl Worker {
    /// Starts a core. The same configuration, seed and inputs always produce the same effects.
    pub fn new(config: WorkerConfig, seed: u64, _now: Nanos, effects: &mut Effects) -> Self {
        let boot = (config.me.core == 0).then(|| {
            let identity = Identity {
                cluster: config.cluster,
                node: config.me.node,
                founding: config.founding.clone(),
                cores: config.cores,
                new_store_uuid: config.new_store_uuid,
                may_roll_back: config.cluster_state.as_ref().is_some_and(|state| state.may_roll_back()),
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

    /// Runs one turn: consumes all inputs, and appends the resulting work to `effects`.
    pub fn step(&mut self, now: Nanos, inputs: &mut Vec<Input>, effects: &mut Effects) {
        add(&self.config.metrics.turns, 1);
        if let Phase::Running(running) = &mut self.phase {
            running.begin_turn();
        }
        let mut inputs = inputs.drain(..);
        let mut follows_request = false;
        while let Some(input) = inputs.next() {
            let is_request = input.shard().is_some();
            if is_request && let Some(multi) = self.multi() {
                multi.prefetch(!follows_request, |ahead| inputs.as_slice().get(ahead)?.shard());
            }
            // The command was written by another thread and is about to be copied three times, so prefetch it.
            if let [_, Input::Request { request: Op::Write { command, .. }, .. }, ..] = inputs.as_slice() {
                floe_raft::prefetch(&command[..]);
            }

            follows_request = is_request;
            if let Err(failure) = self.handle_input(now, input, effects) {
                self.fail(now, failure, effects);
            }
        }

        if let Phase::Running(running) = &mut self.phase {
            match running.turn(now, effects) {
                Ok(Progress::Running) => {}
                Ok(Progress::Stopped) => {
                    self.config.cells.close(running.multi().replicas().shards());
                    effects.events.push(Event::Stopped);
                    self.phase = Phase::Ended("the node has shut down".into());
                }
                Ok(Progress::Lost(why)) => self.phase = Phase::Ended(why),
                Err(failure) => self.fail(now, failure, effects),
            }
        }
    }

    /// When the core needs a turn even if there is no input. `Nanos::MAX` means never.
    pub fn deadline(&self) -> Nanos {
        self.core().map_or(Nanos::MAX, Core::deadline)
    }

    /// Whether another turn would have work to do immediately, even without input.
    pub fn has_work(&self) -> bool {
        self.core().is_some_and(Core::has_work)
    }

    /// The replicas, for checkers and status reports. Returns `None` unless the core is running.
    pub fn multi(&self) -> Option<&MultiRaft> {
        self.core().map(Core::multi)
    }

    /// The replicas, for the simulator's fault injection. Returns `None` unless the core is running.
    #[doc(hidden)]
    pub fn multi_mut(&mut self) -> Option<&mut MultiRaft> {
        match &mut self.phase {
            Phase::Running(running) => Some(&mut running.shared.multi),
            _ => None,
        }
    }

    /// The files of this core's WAL, for checkers. Empty unless the core is running.
    pub fn log_files(&self) -> Vec<DiskPath> {
        self.core().into_iter().flat_map(|core| core.shared.wal.files()).cloned().collect()
    }

    /// The shards whose replicas the last step may have changed, for checkers. Empty unless the core is running.
    pub fn turned(&self) -> &[ShardId] {
        self.core().map_or(&[], Core::turned)
    }

    /// The status of each replica. Returns `None` unless the core is running.
    pub fn statuses(&self) -> Option<Vec<ShardStatus>> {
        Some(self.multi()?.statuses().collect())
    }

    /// The status of up to `limit` replicas in shard order, starting after `shard`. Returns `None` unless the core
    /// is running.
    pub fn statuses_after(&self, shard: Option<ShardId>, limit: usize) -> Option<Vec<ShardStatus>> {
        Some(self.multi()?.statuses_after(shard, limit).collect())
    }

    fn core(&self) -> Option<&Core> {
        if let Phase::Running(core) = &self.phase { Some(core) } else { None }
    }

    /// Handles one input according to the current phase.
    fn handle_input(&mut self, now: Nanos, input: Input, effects: &mut Effects) -> Result<(), Failure> {
        match (&mut self.phase, input) {
            (Phase::Running(running), input) => running.take(now, input, effects)?,
            (_, Input::PeerUp { peer, cores }) => {
                // A connection with a different core count is left over from that node's previous process.
                self.early_peers
                    .retain(|other, other_cores| other.node != peer.node || *other_cores == cores);
                self.early_peers.insert(peer, cores);
            }
            (_, Input::PeerDown { peer }) => {
                self.early_peers.remove(&peer);
            }
            (_, Input::Tune(tuning)) => {
                self.early_tuning = Some(tuning);
            }
            (phase, Input::Request { id, .. }) => {
                effects.answers.push((
                    id,
                    Response::Rejected(Rejection::Unavailable { reason: phase.rejection_reason() }),
                ));
            }
            (Phase::Booting(Some(boot)), Input::Disk { op, result }) if op.owner == OpOwner::Boot => {
                if let Some(record) = boot.on_disk(result, &mut effects.disk)? {
                    let record = Arc::new(record);
                    self.config.progress.open(boot.take_progress());
                    if let Some(cluster_state) = &self.config.cluster_state {
                        cluster_state.on_boot(&record);
                    }
                    publish_initial_ids(&self.config, &record);
                    for core in 1..self.config.cores {
                        effects.to_cores.push((core, CoreMessage::Boot(record.clone())));
                    }
                    self.enter_starting(record, effects);
                }
            }
            (Phase::Booting(None), Input::Core { message: CoreMessage::Boot(record), .. }) => {
                self.enter_starting(record, effects);
            }
            (Phase::Starting(start, record), Input::Disk { op, result }) => {
                let record = record.clone();
                if let Some(found) = start.on_disk(op, result, &mut effects.disk)? {
                    self.enter_running(now, &record, found, effects)?;
                }
            }
            (Phase::Booting(_) | Phase::Starting(..), Input::Core { message, .. }) => {
                self.early_core_messages.push(message);
            }
            (phase, Input::Shutdown) => {
                effects.events.push(Event::Stopped);
                *phase = Phase::Ended("the node has shut down".into());
            }
            // Frames that arrive before the core runs are dropped, as a network might drop them. Nothing waits for
            // the remaining inputs.
            _ => {}
        }
        Ok(())
    }

    fn enter_starting(&mut self, record: Arc<BootRecord>, effects: &mut Effects) {
        let start = Start::new(
            self.config.me.core,
            self.config.cores,
            &record,
            self.config.progress.clone(),
            &mut effects.disk,
        );
        self.phase = Phase::Starting(Box::new(start), record);
    }

    /// Enters the running phase, and replays the inputs that were deferred during startup.
    fn enter_running(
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
        for (peer, cores) in std::mem::take(&mut self.early_peers) {
            running.peer_up(now, peer, cores);
        }
        for message in std::mem::take(&mut self.early_core_messages) {
            running.on_core(now, &message, effects);
        }
        self.phase = Phase::Running(Box::new(running));
        Ok(())
    }

    /// Stops this core permanently, and answers all pending requests.
    fn fail(&mut self, now: Nanos, failure: Failure, effects: &mut Effects) {
        let reason = failure.to_string();
        tracing::error!(node = self.config.me.node.0, core = self.config.me.core, %reason, "core failed");
        // The first failure is the root cause, so a later one does not replace it.
        let _ = self.config.metrics.failure.set(reason.clone());
        if let Phase::Running(running) = &mut self.phase {
            self.config.cells.close(running.multi().replicas().shards());
            running.answer_all(now, effects);
        }

        // Discard this turn's disk operations and frames, because they could depend on records that never became
        // durable.
        effects.disk.clear();
        effects.sends.clear();
        effects.urgent_sends.clear();
        effects.events.push(Event::Failed(failure));
        self.phase = Phase::Ended(reason);
    }
}
