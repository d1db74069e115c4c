//! A simulated node. `Node` holds what survives a restart, such as the disk. `Process` holds what does not: the
//! cores and everything else in memory. `cluster/processes.rs` starts processes, and `lifecycle.rs` ends them.

use crate::operator::elastic::REPORT_EVERY_NS;
use crate::plan::{MetaShardMode, RunPlan};
use crate::workload::client::ClientId;
use crate::world::addresses::initial_address;
use crate::world::clock::{NodeClock, SEC};
use crate::world::counter;
use crate::world::directory::{self, OpenedDirectory, RunningDirectory, StartError};
use crate::world::disk::{Disk, DiskCopy};
use crate::world::hellos::IdentityFiles;
use crate::world::machine::{Machine, ModelStore};
use crate::world::store::{RunningStore, StoreContext};
use floe_checker::random::Random;
use floe_core::boot_record::Founding;
use floe_core::metrics::CoreMetrics;
use floe_core::op::OpClass;
use floe_core::placement::{Balance, ClusterState, ClusterStateSetup, ClusterVersion, NodeInfo, Policy};
use floe_core::progress::{NodeProgress, Tick};
use floe_core::seam::{Effects, Input};
use floe_core::tuning::CoreTuning;
use floe_core::views::read_cell::ReadCells;
use floe_core::worker::{MachineFactory, Worker, WorkerConfig};
use floe_os::space::DiskSpace;
use floe_raft::Nanos;
use floe_shard::{CoreAddr, Descriptor, MemoryStore, NodeId, RequestId, ShardConfig, ShardId};
use floe_wal::disk::DiskCall;
use std::collections::BTreeMap;
use std::sync::Arc;

/// One core of a running process.
pub struct Core {
    /// The production code.
    pub worker: Worker,
    /// The worker's metrics.
    pub metrics: Arc<CoreMetrics>,
    /// The inputs for the next step.
    pub inbox: Vec<Input>,
    /// The effects of the last step. The buffers are reused.
    pub effects: Effects,
    /// Whether the next step is in the event queue.
    pub is_scheduled: bool,
    /// When the core's timer is due, or `Nanos::MAX` if it is not set.
    pub timer_at: Nanos,
    /// When the last step ends. The next one starts no earlier.
    pub free_at: Nanos,
    /// The client that waits for each request's response.
    pub clients: BTreeMap<RequestId, (ClientId, OpClass)>,
    /// The next request's number.
    pub request_next: u64,
}

impl Core {
    fn new(
        worker: Worker,
        metrics: Arc<CoreMetrics>,
        inbox: Vec<Input>,
        effects: Effects,
        now: Nanos,
    ) -> Self {
        Self {
            worker,
            metrics,
            inbox,
            effects,
            is_scheduled: false,
            timer_at: Nanos::MAX,
            free_at: now,
            clients: BTreeMap::new(),
            request_next: 0,
        }
    }
}

/// A running process.
pub struct Process {
    /// Its cores.
    pub cores: Vec<Core>,
    /// The published views and the routing table, which clients read without going through a core.
    pub cells: Arc<ReadCells>,
    /// The process's knowledge of its cluster. `None` in a run without a meta shard.
    pub cluster_state: Option<Arc<ClusterState>>,
    /// Its progress file.
    pub progress: Arc<NodeProgress>,
    /// The real durable store, if the plan has it.
    pub store: Option<RunningStore>,
    /// Its data directory, if it has the real store.
    pub directory: Option<RunningDirectory>,
    /// The number of cores that have started.
    pub started: usize,
    /// The number of cores that have stopped.
    pub stopped: usize,
    /// Whether the process has failed or is shutting down.
    pub is_ending: bool,
    /// Whether a `FailLeaderReplica` fault has broken one of its replicas.
    pub has_failed_replica: bool,
    /// The disk's error count when the process started. A higher count now explains a failure.
    pub disk_errors_before: u64,
}

/// A copy of a node's directory.
pub struct DirectoryCopy {
    /// Its files.
    pub disk: DiskCopy,
    /// What the node knew about its peers.
    pub identity: IdentityFiles,
    /// The tick in its progress file.
    pub tick: Tick,
    /// Whether it will be put back file by file, rather than as an image of the disk.
    pub is_by_file: bool,
}

/// Limits the number of writes per second on a disk.
#[derive(Default)]
pub struct WriteLimiter {
    /// The number of writes so far.
    pub count: u64,
    free_at: Nanos,
}

impl WriteLimiter {
    /// Returns how long a call has to wait if writes start at most once per `every_ns`.
    pub(crate) fn wait_ns(&mut self, now: Nanos, call: &DiskCall, every_ns: Nanos) -> Nanos {
        let DiskCall::Write { .. } = call else { return 0 };
        self.count += 1;
        self.free_at = self.free_at.max(now) + every_ns;
        self.free_at - now
    }
}

/// One node.
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// Where its process listens.
    pub address: String,
    /// The number of cores for its next process.
    pub cores_next: u16,
    /// Its disk.
    pub disk: Disk,
    /// The queue of writes in front of the disk.
    pub writes: WriteLimiter,
    /// The free space that its cores are told about.
    pub disk_space: Arc<DiskSpace>,
    /// Its clock. Each process gets a new one.
    pub clock: NodeClock,
    /// The number of processes that have been started on it.
    pub incarnation: u64,
    /// The process, if it runs.
    pub process: Option<Process>,
    /// No core takes a step before this.
    pub paused_until: Nanos,
    /// Whether the node is permanently gone, for example because it found its disk corrupt or was drained.
    pub is_retired: bool,
    /// How many snapshot installs and tree removals the simulator has seen in this process.
    pub installs_seen: u64,
    /// The boot epoch of each incarnation that has started.
    pub boot_epoch: BTreeMap<u64, u64>,
    /// The identity and the peer records that are stored in its directory.
    pub identity: IdentityFiles,
    /// An older copy of its directory.
    pub copy: Option<DirectoryCopy>,
    random: Random,
}

impl Node {
    /// A node without a process.
    pub fn new(id: NodeId, cores: u16, disk: Disk, random: Random) -> Self {
        Self {
            id,
            address: initial_address(id),
            cores_next: cores,
            disk,
            writes: WriteLimiter::default(),
            disk_space: Arc::default(),
            clock: NodeClock::new(0, SEC, 0),
            incarnation: 0,
            process: None,
            paused_until: 0,
            is_retired: false,
            installs_seen: 0,
            boot_epoch: BTreeMap::new(),
            identity: IdentityFiles::default(),
            copy: None,
            random,
        }
    }

    /// Returns the process, if this incarnation is still running.
    pub fn process_of(&mut self, incarnation: u64) -> Option<&mut Process> {
        if self.incarnation == incarnation { self.process.as_mut() } else { None }
    }

    /// Returns the cluster state of the running process.
    pub fn cluster_state(&self) -> Option<&Arc<ClusterState>> {
        self.process.as_ref()?.cluster_state.as_ref()
    }

    fn cluster_state_setup(&self, plan: &RunPlan, founding: &Founding) -> Option<ClusterStateSetup> {
        let mut policy = match plan.meta {
            MetaShardMode::Absent => return None,
            MetaShardMode::Idle => Policy::new(Balance::Off, founding.replication),
            MetaShardMode::Elastic => Policy::new(Balance::Full, plan.voters as u32),
        };
        policy.dead_after = std::time::Duration::from_secs(1);
        match plan.seed % 5 {
            0 if plan.splits => {
                policy.split_bytes = u64::from(plan.load.keys) * (128 + plan.load.value_bytes_max / 4)
                    / if plan.machine == Machine::Memory { 1 } else { 4 }
            }
            1 if plan.splits => policy.split_load = 20,
            _ => {}
        }
        if plan.merges {
            policy.merge_after_seconds = 1;
        }
        let zones = plan.seed % 4;
        let labels = self.id.0.checked_rem(zones).map(|zone| format!("zone={zone}")).into_iter().collect();
        let listed = if plan.is_listed_founder(self.id) { &founding.members[..] } else { &[] };
        Some(ClusterStateSetup {
            cluster: 0xF10E,
            founding: founding.clone(),
            node_info: NodeInfo {
                node: self.id.0,
                address: self.address.clone(),
                labels,
                ..NodeInfo::default()
            },
            listed: listed.iter().map(|&node| (node, initial_address(node))).collect(),
            machine: plan.machine_kind(),
            can_split: true,
            can_merge: true,
            has_files: true,
            release: if plan.has_laggard() { ClusterVersion::PREVIOUS } else { ClusterVersion::NEWEST },
            finishes_upgrade_alone: false,
            policy,
            interval_ns: REPORT_EVERY_NS,
        })
    }

    /// Restores the cluster state of a node whose directory is only modeled.
    fn restore_cluster_state(&self, setup: ClusterStateSetup) -> Arc<ClusterState> {
        let state = ClusterState::new(setup, self.identity.registry.as_deref().cloned());
        if let Some(plan) = self.identity.recovery.clone() {
            state.on_plan_saved(plan, 0);
        }
        state
    }

    /// Draws a clock drift. Two times in three, it is one of the extremes.
    fn draw_drift(&mut self, ppm_max: u64) -> i64 {
        let anywhere = self.random.between(0, 2 * ppm_max);
        *self.random.pick(&[anywhere, 0, 2 * ppm_max]) as i64 - ppm_max as i64
    }

    /// Gives the node's clock a new random rate.
    pub fn change_drift(&mut self, now: Nanos, ppm_max: u64) {
        let drift = self.draw_drift(ppm_max);
        self.set_drift(now, drift);
    }

    /// Makes the node's clock run `ppm` parts per million too fast from now on.
    pub fn set_drift(&mut self, now: Nanos, ppm: i64) {
        self.clock = NodeClock::new(now, self.clock.local(now), ppm);
    }

    /// Whether all cores have started, and the process is not ending.
    pub fn is_started(&self) -> bool {
        let runs = |process: &Process| !process.is_ending && process.started == process.cores.len();
        self.process.as_ref().is_some_and(runs)
    }
}

impl Process {
    /// Returns how many snapshots from leaders its replicas have installed.
    pub fn installs(&self) -> u64 {
        self.cores
            .iter()
            .filter_map(|core| core.worker.multi())
            .map(|multi| multi.outbox().stats().installs)
            .sum()
    }

    /// Returns how many bytes its compactions have written.
    pub fn compacted_bytes(&self) -> u64 {
        self.store.as_ref().map_or(0, RunningStore::compacted_bytes)
    }

    /// Whether the core that owns a shard is running and has no replica of it.
    pub fn has_destroyed(&self, shard: ShardId) -> bool {
        let core = &self.cores[usize::from(shard.core(self.cores.len() as u16))];
        core.worker.multi().is_some_and(|multi| multi.replicas().raft(shard).is_none())
    }

    /// Creates a new process for a node. The caller must execute the initial effects of its cores.
    pub(crate) fn start(
        node: &mut Node,
        now: Nanos,
        plan: &RunPlan,
        shards: &Arc<Vec<Descriptor>>,
        stores: &StoreContext,
        has_faults: bool,
    ) -> Result<Self, StartError> {
        node.incarnation += 1;
        node.installs_seen = 0;
        let drift = node.draw_drift(plan.drift_ppm_max);
        node.clock = NodeClock::new(now, node.random.between(1, 1_000) * SEC, drift);

        let cores = node.cores_next;
        let uuid = u128::from(node.random.next_u64()) << 64 | u128::from(node.id.0);
        let shard = draw_shard_config(node, plan);
        let cells = ReadCells::new(node.id, node.incarnation, shards);
        let founding = plan.founding();
        let node_budgets = Arc::default();
        let progress = Arc::default();
        let setup = node.cluster_state_setup(plan, &founding);
        let (machines, store, directory, cluster_state) = match model_of(node, plan) {
            Some(machines) => (machines, None, None, setup.map(|setup| node.restore_cluster_state(setup))),
            None => {
                let restore = |copy| setup.map(|setup| ClusterState::new(setup, copy));
                let OpenedDirectory { directory, store, cluster_state } =
                    directory::open(node, plan, stores, &cells, has_faults, restore)?;
                (store.machines.clone(), Some(store), Some(directory), cluster_state)
            }
        };
        node.identity.start(node.id, node.incarnation);
        let uuid = if cluster_state.is_some() { node.identity.store(node.id) } else { uuid };

        let start = |core| {
            let metrics = Arc::new(CoreMetrics::default());
            let config = WorkerConfig {
                me: CoreAddr { node: node.id, core },
                cores,
                cluster: 0xF10E,
                new_store_uuid: uuid,
                founding: founding.clone(),
                shard: ShardConfig { cores, ..shard.clone() },
                wal: plan.wal.clone(),
                shortcuts: plan.shortcuts(),
                bootstrap: shards.clone(),
                machines: machines.clone(),
                requests_max: plan.requests_max,
                send_queue_bytes_max: 64 << 20,
                cells: cells.clone(),
                metrics: metrics.clone(),
                disk: node.disk_space.clone(),
                file_calls: Arc::default(),
                node_budgets: Arc::clone(&node_budgets),
                progress: Arc::clone(&progress),
                descriptors_lacked: || 0,
                cluster_state: cluster_state.clone(),
            };
            let tuning = CoreTuning { frame_gap_ns: 0, ..plan.tuning(config.shard.clone()) };
            let mut effects = Effects::default();
            let worker = Worker::new(config, node.random.next_u64(), node.clock.local(now), &mut effects);
            let inbox = Vec::from_iter(plan.splits.then(|| Input::Tune(Arc::new(tuning))));
            Core::new(worker, metrics, inbox, effects, now)
        };
        let cores = (0..cores).map(start).collect();
        Ok(Self {
            cores,
            cells,
            cluster_state,
            progress,
            store,
            directory,
            started: 0,
            stopped: 0,
            is_ending: false,
            has_failed_replica: false,
            disk_errors_before: node.disk.errors,
        })
    }
}

/// Returns the plan's state machine, unless that is the real store.
fn model_of(node: &Node, plan: &RunPlan) -> Option<MachineFactory> {
    match plan.machine {
        _ if plan.load.uses_counters => Some(counter::factory()),
        Machine::Memory => Some(Arc::new(|_| Box::new(MemoryStore::new()))),
        Machine::ModelStore => Some(ModelStore::factory(&node.disk.machine_files, plan.write_buffer_bytes())),
        Machine::RealStore => None,
    }
}

/// A process may start with a shorter election timeout than its predecessor, and so make shorter promises.
fn draw_shard_config(node: &mut Node, plan: &RunPlan) -> ShardConfig {
    let mut shard = plan.shard.clone();
    let timeout_min_ns = 2 * shard.raft.heartbeat_interval_ns + 1;
    let timeout_ns = &mut shard.raft.election_timeout_min_ns;
    let shorter_ns =
        if plan.varies_election_timeout { (*timeout_ns * 2 / 3).max(timeout_min_ns) } else { *timeout_ns };
    *timeout_ns = *node.random.pick(&[*timeout_ns, shorter_ns]);
    shard
}
