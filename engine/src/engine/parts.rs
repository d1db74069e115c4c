//! Builds the state that a node's cores share, and the setup that each core starts with. `NodeParts` exists only while
//! `Engine` is opening.

use super::entry::NodeIdentity;
use super::random;
use crate::config::{Config, DriverKind, Settings, Store};
use crate::dispatch::SinkPort;
use crate::driver::CoreSetup;
use crate::mailbox::{Control, Mailbox, TaskRunner};
use crate::node_handle::readers::Readers;
use crate::node_handle::{Cores, NodeHandle};
use crate::transport::{DialPool, HelloIdentity, PeerStores};
use floe_core::merge;
use floe_core::metrics::CoreMetrics;
use floe_core::routing::task::{spawn, spawn_on};
use floe_core::seam::{BackgroundTask, Event, StartReport};
use floe_core::transaction::Service;
use floe_core::tuning::CoreTuning;
use floe_core::views::read_cell::ReadCells;
use floe_core::worker::node_budgets::NodeBudgets;
use floe_core::worker::{MachineFactory, Worker, WorkerConfig};
use floe_directory::checkpoint_files::CheckpointFiles;
use floe_os::pool::Pool;
use floe_os::space::DiskSpace;
use floe_os::vfs::DataPath;
use floe_shard::{CoreAddr, Descriptor};
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};

/// The state shared by the cores of a node.
pub(super) struct NodeParts {
    pub dir: DataPath,
    pub mailboxes: Vec<Arc<Mailbox>>,
    pub metrics: Vec<Arc<CoreMetrics>>,
    descriptors: Arc<Vec<Descriptor>>,
    cells: Arc<ReadCells>,
    pub identity: Arc<OnceLock<HelloIdentity>>,
    pub stores: Arc<PeerStores>,
    node_budgets: Arc<NodeBudgets>,
    dial_pool: Arc<DialPool>,
    machines: MachineFactory,
    pub entry: NodeIdentity,
    pub disk: Arc<DiskSpace>,
    tuning: CoreTuning,
    coordinator_bytes: usize,
    pub checkpoints: Arc<CheckpointFiles>,
}

impl NodeParts {
    pub fn new(
        settings: &Settings,
        dir: &DataPath,
        machines: MachineFactory,
        stores: PeerStores,
        entry: NodeIdentity,
    ) -> Self {
        let config = &settings.config;
        let descriptors = entry.cluster_state.setup.founding.descriptors();
        let cells = ReadCells::new(config.node, random(), &descriptors);
        let plan = settings.memory_plan();
        cells.views.set_snapshot_budget(match &config.store {
            Store::Lsm(store) => plan.snapshot_bytes.min(store.write_buffer_bytes),
            Store::Memory => plan.snapshot_bytes,
        });
        Self {
            dir: dir.clone(),
            mailboxes: (0..config.cores).map(|_| Arc::new(Mailbox::new(config.requests_max))).collect(),
            metrics: (0..config.cores).map(|_| Arc::new(CoreMetrics::default())).collect(),
            checkpoints: CheckpointFiles::open(dir, &cells, &machines),
            cells,
            descriptors: Arc::new(descriptors),
            identity: Arc::new(OnceLock::new()),
            stores: Arc::new(stores.with_cluster_state(entry.cluster_state.clone())),
            machines,
            disk: Arc::default(),
            node_budgets: Arc::default(),
            dial_pool: Arc::default(),
            tuning: settings.core_tuning(),
            coordinator_bytes: plan.coordinator_bytes,
            entry,
        }
    }

    /// Creates the handle through which callers' threads access the node.
    pub fn node_handle(&self, config: &Config, driver: DriverKind) -> Arc<NodeHandle> {
        Arc::new(NodeHandle {
            mailboxes: self.mailboxes.clone(),
            cores: config.cores,
            driver,
            cells: self.cells.clone(),
            readers: (0..config.cores)
                .map(|_| Readers::new(&self.cells, config.requests_max, config.cores))
                .collect(),
            node: config.node,
            cluster_state: self.entry.cluster_state.clone(),
            transactions: OnceLock::new(),
            task_threads: Pool::new("floe-task", usize::from(config.cores)),
        })
    }

    /// Starts the transaction service, and gives each core a runner for its background tasks. Called once the node
    /// has booted.
    pub fn start_transactions(&self, node: &NodeHandle, start: &StartReport) {
        let cores = Arc::new(SinkPort(Arc::new(Cores {
            mailboxes: node.mailboxes.clone(),
            cells: node.cells.clone(),
        })));
        let service = Service::new(cores.clone(), &node.cluster_state, start, self.metrics[0].clone());
        service.coordinator().limit_memory(self.coordinator_bytes);
        let service = node.transactions.get_or_init(|| Arc::new(service)).clone();

        let files = self.checkpoints.clone();
        let task_threads = node.task_threads.clone();
        let runner: TaskRunner = Arc::new(move |task| match task {
            BackgroundTask::Recover(recoveries) => service.recover(recoveries),
            BackgroundTask::Expiry(task) => spawn_on(&task_threads, task.run(cores.clone())),
            BackgroundTask::Merge(order) => spawn(merge::freeze(cores.clone(), order)),
            BackgroundTask::Absorb(frozen) => spawn(merge::absorb(cores.clone(), frozen)),
            BackgroundTask::SaveCheckpoint(backup, number, checkpoint) => {
                files.save(backup, number, checkpoint)
            }
            BackgroundTask::RemoveCheckpoint(number) => files.remove(number),
            BackgroundTask::SaveCheckpointUse => files.save_last_use_time(),
        });
        for mailbox in self.mailboxes.iter() {
            mailbox.control(Control::RunTasks(runner.clone()));
        }
    }

    fn worker(&self, config: &Config, me: CoreAddr) -> WorkerConfig {
        WorkerConfig {
            me,
            cores: config.cores,
            cluster: config.cluster,
            new_store_uuid: self.entry.cluster_state.setup.node_info.store,
            founding: self.entry.cluster_state.setup.founding.clone(),
            shard: self.tuning.shard.clone(),
            wal: self.tuning.wal.clone(),
            shortcuts: Default::default(),
            bootstrap: self.descriptors.clone(),
            machines: self.machines.clone(),
            requests_max: config.requests_max,
            send_queue_bytes_max: config.send_queue_bytes_max,
            cells: self.cells.clone(),
            metrics: self.metrics[usize::from(me.core)].clone(),
            disk: self.disk.clone(),
            file_calls: self.dir.monitor().clone(),
            node_budgets: self.node_budgets.clone(),
            progress: self.stores.progress.clone(),
            descriptors_lacked: floe_os::open_files::lacked_here,
            cluster_state: Some(self.entry.cluster_state.clone()),
        }
    }

    pub fn core(
        &self,
        config: &Config,
        core: u16,
        pin: Option<usize>,
        events: Sender<(u16, Event)>,
    ) -> CoreSetup {
        let at = usize::from(core);
        let me = CoreAddr { node: config.node, core };
        let seed = random();
        let worker = self.worker(config, me);
        CoreSetup {
            worker: Box::new(move |effects, now| Box::new(Worker::new(worker, seed, now, effects))),
            me,
            cores: config.cores,
            data_dir: self.dir.clone(),
            mailbox: self.mailboxes[at].clone(),
            siblings: self.mailboxes.clone(),
            peers: self.entry.cluster_state.members().into_iter().collect(),
            identity: self.identity.clone(),
            stores: self.stores.clone(),
            dial_pool: self.dial_pool.clone(),
            keyring: self.entry.keyring.clone(),
            events,
            metrics: self.metrics[at].clone(),
            pin,
            spin_before_park: (!config.spin_before_park.is_zero()).then_some(config.spin_before_park),
            io_memory: None,
            send_queue_bytes_max: config.send_queue_bytes_max,
            requests_max: config.requests_max,
        }
    }
}
