//! Runs the product's start on a simulated node that has the real store, and saves what the node learns about its
//! cluster in the product's files.
//!
//! Any file call of a start may fail, and a process may die in the middle of one. The node is then started again. It
//! may permanently refuse to start only if a recovery has declared it lost.

use crate::checker::Violation;
use crate::plan::RunPlan;
use crate::world::World;
use crate::world::clock::MS;
use crate::world::disk::Crash;
use crate::world::event::Event;
use crate::world::hellos::IdentityFiles;
use crate::world::node::{Node, Process};
use crate::world::store::{RunningStore, StoreContext};
use floe_checker::random::Random;
use floe_core::placement::{ClusterState, Registry};
use floe_core::protocol::incarnations::PeerIncarnations;
use floe_core::seam::BackgroundTask;
use floe_core::views::read_cell::ReadCells;
use floe_directory::checkpoint_files::CheckpointFiles;
use floe_directory::cluster_notes::{ClusterNotes, load_recovery};
use floe_directory::notes::{self, NoteError, REGISTRY_COPY};
use floe_directory::peers;
use floe_directory::startup::OpenDirectory;
use floe_os::vfs::DataPath;
use floe_shard::kinds::LSM_KIND;
use std::error::Error;
use std::sync::Arc;

/// Why a start has failed.
pub(crate) type StartError = Box<dyn Error>;

/// The data directory of a running process.
pub struct RunningDirectory {
    root: DataPath,
    open: OpenDirectory,
    notes: ClusterNotes,
    checkpoints: Arc<CheckpointFiles>,
    /// The contents of `peers.floe`.
    peers: PeerIncarnations,
}

/// What the start of a process has opened.
pub(crate) struct OpenedDirectory {
    pub directory: RunningDirectory,
    pub store: RunningStore,
    pub cluster_state: Option<Arc<ClusterState>>,
}

/// Runs the steps of a start that precede the cores. `cluster_state_of` builds the process's view of its cluster.
pub(crate) fn open(
    node: &mut Node,
    plan: &RunPlan,
    context: &StoreContext,
    cells: &Arc<ReadCells>,
    has_faults: bool,
    cluster_state_of: impl FnOnce(Option<Registry>) -> Option<Arc<ClusterState>>,
) -> Result<OpenedDirectory, StartError> {
    let Node { id, incarnation, ref mut disk, ref mut identity, .. } = *node;
    let mut random = Random::new(plan.seed ^ id.0 << 48 ^ incarnation << 32);
    if random.percent(30) {
        disk.older_store_files = Some(disk.store_files.copy());
    }
    let root = disk.mount(random.fork(), has_faults);
    // A node that has just joined saves the response before anything else.
    if incarnation == 1
        && let Some(registry) = &identity.registry
    {
        notes::write(&root, REGISTRY_COPY, &registry.encode())?;
    }

    let reports = disk.machine_files.clone();
    let overlap = disk.overlap.clone();
    disk.with_store_faults(|disk| {
        if has_faults && random.percent(5) {
            disk.store_files.fail_soon();
        }
        disk.with_data_directory(|_, _| {
            let mut open = OpenDirectory::lock(&root)?;
            let mut store = RunningStore::open(&root, context, plan, &reports, &overlap, random)?;
            let peers = peers::read(&root)?;
            open.check_machine(LSM_KIND)?;
            let copy = notes::read(&root, REGISTRY_COPY)?;
            let cluster_state = cluster_state_of(copy.clone());
            if let Some(cluster_state) = &cluster_state {
                load_recovery(cluster_state, &root)?;
            }
            let checkpoints = CheckpointFiles::open(&root, cells, &store.machines);
            store.adopt_pools(context);
            identity.incarnations = peers.clone();
            identity.registry = copy.map(Arc::new);
            let directory = RunningDirectory {
                root: root.clone(),
                open,
                notes: ClusterNotes::default(),
                checkpoints,
                peers,
            };
            Ok(OpenedDirectory { directory, store, cluster_state })
        })
    })
}

impl Node {
    /// Starts a task that saves or removes a backup's checkpoint. Returns any other task.
    pub(crate) fn run_checkpoint_task(&self, task: BackgroundTask) -> Option<BackgroundTask> {
        let Some(Process { directory: Some(RunningDirectory { checkpoints, .. }), .. }) = &self.process
        else {
            return Some(task);
        };
        match task {
            BackgroundTask::SaveCheckpoint(backup, number, checkpoint) => {
                checkpoints.save(backup, number, checkpoint)
            }
            BackgroundTask::RemoveCheckpoint(number) => checkpoints.remove(number),
            BackgroundTask::SaveCheckpointUse => checkpoints.save_last_use_time(),
            other => return Some(other),
        }
        None
    }

    /// Writes the node's record of its peers to its file. A real node uses no connection before that has succeeded, so
    /// no fault is injected here.
    pub(crate) fn save_peers(&mut self) {
        let IdentityFiles { incarnations, .. } = &self.identity;
        let Some(Process { directory: Some(directory), .. }) = &mut self.process else { return };
        if directory.peers != *incarnations {
            peers::write(&directory.root, incarnations).expect("no fault is injected");
            directory.peers = incarnations.clone();
        }
    }

    /// Saves what the node has learned about its cluster, as a real node's background thread does. Returns false if the
    /// node has no real directory.
    pub(crate) fn save_cluster_notes(&mut self) -> bool {
        let Some(Process { directory: Some(directory), cluster_state: Some(state), .. }) = &mut self.process
        else {
            return false;
        };
        let has_failed = self.disk.with_store_faults(|disk| {
            directory.notes.maybe_save(state, &directory.root);
            disk.store_files.has_failed()
        });
        if !has_failed && state.lost_reason().is_none() {
            self.identity.registry = state.registry();
        }
        true
    }
}

impl World {
    /// Runs the steps of a start that follow the recovery of all cores.
    pub(crate) fn finish_start(&self, node: usize) {
        let Some(Process { directory: Some(directory), store, cores, .. }) = &self.nodes[node].process else {
            return;
        };
        let metrics = Vec::from_iter(cores.iter().map(|core| core.metrics.clone()));
        let background = store.as_ref().map(|store| &*store.background);
        directory.open.finish_start(background, &metrics).expect("no fault is injected");
    }

    pub(crate) fn on_start_failed(&mut self, node: usize, error: &StartError, saw_errors: bool) {
        let Node { id, incarnation, .. } = self.nodes[node];
        self.trace.record(self.queue.now(), &[42, id.0], || format!("{id} does not start: {error}"));
        let crash = *self.random.pick(&[Crash::Process, Crash::Power]);
        self.nodes[node].disk.crash(crash);
        if matches!(error.downcast_ref(), Some(NoteError::NodeLost { .. }))
            && self.disaster_phase.returned.contains(&node)
        {
            self.retire_node(node, error.to_string());
        } else if saw_errors {
            let down = self.random.between(20 * MS, 200 * MS);
            self.queue.after(down, Event::Restart(node, incarnation));
        } else {
            self.record_violation(Violation::new("start", format!("{id} does not start: {error}")));
        }
    }
}
