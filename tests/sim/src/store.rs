//! Runs the real durable store on a simulated node.
//!
//! The store's code is unchanged. Only what it gets from the operating system is replaced:
//!
//! | module | purpose |
//! |---|---|
//! | `file_system` | its file calls, which fail when the node's disk does |
//! | `inodes` | what those calls have written, and how much of it survives a power failure |
//! | `environment` | its clock, its thread pools and its internal limits |
//! | `checked` | compares each replica's results and rows with those of a memory store |
//!
//! The store's threads become events. Each [`Event::Background`] runs one queued task or one compaction step, chosen at
//! random. Flushes, reads and snapshot transfers are disk calls of a core, so they run when those complete.
//!
//! Each process draws tiny sizes for its SSTables and caches, so that a few hundred writes cause many compactions.

mod checked;
mod environment;
mod file_system;
mod inodes;
#[cfg(test)]
mod tests;

pub(crate) use checked::tree_of;
pub use file_system::StoreFiles;

use crate::clock::MS;
use crate::cluster::{Cluster, Event};
use crate::disk::Disk;
use crate::node::{Node, Process};
use crate::plan::Plan;
use checked::{CheckedStore, Models};
use environment::Environment;
use floe_checker::random::Random;
use floe_core::placement::{ClusterFeature, ClusterState};
use floe_core::worker::MachineFactory;
use floe_os::pool::Pool;
use floe_os::space::Needs;
use floe_raft::Nanos;
use floe_store::{BackgroundGuard, Compaction, Compression, Formats, LsmSettings, Stores};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The longest time between two background events of an idle store.
const IDLE_NS_MAX: Nanos = 100 * MS;

/// What the stores of all nodes share in one run.
pub struct StoreWorld {
    environment: Arc<Environment>,
    models: Models,
}

impl StoreWorld {
    pub(crate) fn new(seed: u64) -> Self {
        Self { environment: Arc::new(Environment::new(seed)), models: Models::default() }
    }

    pub(crate) fn advance_to(&self, now: Nanos) {
        self.environment.advance_to(now);
    }
}

/// The store of a running process.
pub struct RunningStore {
    pub(crate) machines: MachineFactory,
    background: BackgroundGuard,
    periodic_check: Box<dyn Fn() -> Needs>,
    pools: Vec<Arc<Pool>>,
    random: Random,
}

impl RunningStore {
    /// Opens the store for a node's next process.
    pub(crate) fn open(
        world: &StoreWorld,
        node: &Node,
        plan: &Plan,
        cluster_state: Option<Arc<ClusterState>>,
    ) -> Self {
        let mut random = Random::new(plan.seed ^ node.id.0 << 48 ^ node.incarnation << 32);
        let (settings, compaction) = draw_settings(plan, &mut random);
        floe_os::environment::simulate(world.environment.clone());
        let dir = node.disk.store_files.mount(random.fork());
        let (stores, background) =
            Stores::open_with(&dir, &settings, 0).expect("no file call fails while a process starts");
        stores.tune(&settings, compaction);
        stores.upgrade_when(move || match cluster_state.as_ref().map(|it| it.cluster_version()) {
            Some(version) if !version.has(ClusterFeature::NewStoreFormats) => Formats::V0_3,
            Some(version) if !version.has(ClusterFeature::CompactIndexes) => Formats::V0_4,
            Some(version) if !version.has(ClusterFeature::PrefixMarkers) => Formats::V0_5,
            _ => Formats::V0_6,
        });
        Self {
            machines: CheckedStore::factory(stores, &world.models, &node.disk.machine_files),
            periodic_check: Box::new(background.needs()),
            background,
            pools: world.environment.take_pools(),
            random,
        }
    }

    /// Runs one waiting task or compaction step. Returns false if there is none.
    fn run_next(&mut self) -> bool {
        let mut queues = Vec::from_iter(self.pools.iter().map(Some).chain([None]));
        self.random.shuffle(&mut queues);
        queues.into_iter().any(|pool| pool.map_or_else(|| self.background.compact_next(), |it| it.run_next()))
    }

    /// Lets the background threads get partway through their work before the process dies.
    pub(crate) fn interrupt(&mut self, disk: &Disk) {
        disk.store_files.until_crash(|| while self.random.percent(75) && self.run_next() {});
    }

    pub(crate) fn begin_stop(&self) {
        self.background.begin_stop();
    }

    pub(crate) fn compacted_bytes(&self) -> u64 {
        self.background.figures().merged_bytes
    }
}

fn draw_settings(plan: &Plan, random: &mut Random) -> (LsmSettings, Compaction) {
    // With more than 32 items, a cache splits itself by the number of CPUs, and a seed would replay only on a similar
    // machine.
    let settings = LsmSettings {
        write_buffer_bytes: plan.write_buffer_bytes() * *random.pick(&[1, 4, 64]),
        cache_bytes: *random.pick(&[0, 8 << 10, 128 << 10]),
        open_files_max: *random.pick(&[1, 4, 32]),
        ..LsmSettings::default()
    };
    let compaction = Compaction {
        step_bytes: *random.pick(&[512, 8 << 10, 512 << 10]),
        after_tables: *random.pick(&[2, 2, 4]),
        table_bytes: *random.pick(&[256, 4 << 10, 64 << 10]),
        threads: 0,
        compression: *random.pick(&[Compression::None, Compression::Lz4]),
        key_version_bytes: *random.pick(&[0, 0, 1]),
    };
    (settings, compaction)
}

impl Cluster {
    /// Runs the next piece of a store's background work, and schedules the one after it.
    pub(crate) fn run_background(&mut self, node: usize, incarnation: u64) {
        if self.nodes[node].incarnation != incarnation {
            return;
        }
        let now = self.now();
        let Node { ref mut process, ref mut disk, paused_until, clock, .. } = self.nodes[node];
        let Some(Process { store: Some(store), cells, .. }) = process else { return };

        let can_run = paused_until <= now && !disk.profile.stuck;
        let has_worked = can_run && disk.with_store_faults(|_| store.run_next());
        if can_run && !has_worked {
            (store.periodic_check)();
            // A driver frees these in the background too. Until then, they keep the files of their trees.
            cells.views.take_gone(clock.local(now));
        }
        let busy_ns = store.random.skewed(4 * disk.profile.latency_ns) * disk.profile.slowness;
        let delay = if has_worked { busy_ns.min(10 * IDLE_NS_MAX) } else { store.random.below(IDLE_NS_MAX) };
        self.queue.after(delay, Event::Background(node, incarnation));
    }

    /// Lets a node's store delete the files that no replica needs, as the engine does once all cores have started.
    pub(crate) fn remove_stray_trees(&self, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        let Some(RunningStore { background, .. }) = &process.store else { return };
        let cores = Vec::from_iter(process.cores.iter().map(|core| core.metrics.clone()));
        background.keep_staged(|shard| cores.iter().any(|core| core.leaders.lock().contains_key(&shard)));
        background.remove_strays_once(move || cores.iter().all(|it| it.replicas_damaged.load(Relaxed) == 0));
    }
}
