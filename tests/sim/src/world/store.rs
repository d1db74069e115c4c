//! Runs the real durable store on a simulated node.
//!
//! The store's code is unchanged. Its clock and its thread pools come from `environment.rs`, and these
//! modules provide and check its files:
//!
//! | module | purpose |
//! |---|---|
//! | `file_system` | its file calls, which fail when the node's disk does |
//! | `inodes` | what those calls have written, and how much of it survives a power failure |
//! | `tampering` | deletes, corrupts and replaces its files while it is down |
//! | `overlap` | runs flushes and compactions in the middle of each other |
//! | `checked` | compares each replica's results and rows with those of a memory store |
//!
//! The store's threads become events. Each `Event::Background` runs one queued task or one compaction step, chosen at
//! random. Flushes, reads and snapshot transfers are disk calls of a core, so they run when those complete.
//!
//! Each process draws tiny sizes for its SSTables and caches, so that a few hundred writes cause many compactions.

mod checked;
mod file_system;
mod inodes;
mod overlap;
mod tampering;
#[cfg(test)]
mod tests;

pub(crate) use checked::tree_of;
pub use file_system::StoreFiles;
pub(crate) use overlap::Overlap;

use crate::plan::RunPlan;
use crate::world::World;
use crate::world::clock::MS;
use crate::world::disk::Disk;
use crate::world::environment::Environment;
use crate::world::event::Event;
use crate::world::machine::{Machine, MachineFiles};
use crate::world::node::{Node, Process};
use checked::{CheckedStore, Models};
use floe_checker::random::Random;
use floe_core::worker::MachineFactory;
use floe_os::pool::Pool;
use floe_os::space::SpaceNeeds;
use floe_os::vfs::DataPath;
use floe_raft::Nanos;
use floe_store::{BackgroundGuard, Compaction, Compression, LsmSettings, Stores};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The longest time between two background events of an idle store.
const IDLE_NS_MAX: Nanos = 100 * MS;

/// What the stores of all nodes share in one run.
pub struct StoreContext {
    environment: Arc<Environment>,
    models: Models,
}

impl StoreContext {
    pub(crate) fn new(plan: &RunPlan) -> Self {
        Self {
            environment: Environment::install(plan.seed, plan.machine == Machine::RealStore),
            models: Models::default(),
        }
    }

    /// Drops the pools of a store that was opened only briefly.
    pub(crate) fn forget_pools(&self) {
        self.environment.take_pools();
    }

    /// Tells the checks that a fault has corrupted an SSTable, so that a read of it may fail.
    pub(crate) fn on_corrupted(&self) {
        self.models.allow_failed_reads();
    }

    pub(crate) fn advance_to(&self, now: Nanos) {
        self.environment.advance_to(now);
    }
}

/// The store of a running process.
pub struct RunningStore {
    pub(crate) machines: MachineFactory,
    pub(crate) background: Arc<BackgroundGuard>,
    periodic_check: Box<dyn Fn() -> SpaceNeeds>,
    pools: Vec<Arc<Pool>>,
    /// Whether most compaction steps are left to the next flush to start (`overlap.rs`).
    defers_compactions: bool,
    random: Random,
}

impl RunningStore {
    /// Opens the store for a node's next process.
    pub(crate) fn open(
        dir: &DataPath,
        context: &StoreContext,
        plan: &RunPlan,
        reports: &MachineFiles,
        overlap: &Overlap,
        mut random: Random,
    ) -> io::Result<Self> {
        let (settings, compaction) = draw_settings(plan, &mut random);
        let opened = Stores::open_with(dir, &settings, 0);
        let pools = context.environment.take_pools();
        let (stores, background) = opened?;
        let background = Arc::new(background);
        overlap.begin(&background, Random::new(random.next_u64()), plan.overlaps_compactions());
        stores.tune(&settings, compaction);
        stores.scrub_every(Duration::from_secs(*random.pick(&[2, 20])));
        Ok(Self {
            machines: CheckedStore::factory(stores, &context.models, reports, overlap),
            periodic_check: Box::new(background.needs()),
            background,
            pools,
            defers_compactions: plan.overlaps_compactions(),
            random,
        })
    }

    /// Also runs the tasks of the pools that have been created since the store was opened.
    pub(crate) fn adopt_pools(&mut self, context: &StoreContext) {
        self.pools.extend(context.environment.take_pools());
    }

    /// Runs one waiting task or compaction step. Returns false if there is none.
    fn run_next(&mut self) -> bool {
        let mut queues = Vec::from_iter(self.pools.iter().map(Some).chain([None]));
        if self.defers_compactions && self.random.percent(90) {
            queues.pop();
        }
        self.random.shuffle(&mut queues);
        queues
            .into_iter()
            .any(|pool| pool.map_or_else(|| self.background.compact_next(), |pool| pool.run_next()))
    }

    /// Lets the background threads get partway through their work before the process dies.
    pub(crate) fn interrupt(&mut self, disk: &Disk) {
        disk.store_files.until_crash(|| while self.random.percent(75) && self.run_next() {});
    }

    pub(crate) fn begin_stop(&self) {
        self.background.begin_stop();
    }

    pub(crate) fn compacted_bytes(&self) -> u64 {
        self.background.metrics().compacted_bytes
    }
}

fn draw_settings(plan: &RunPlan, random: &mut Random) -> (LsmSettings, Compaction) {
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
        key_version_bytes: *random.pick(&[0, 1]),
    };
    (settings, compaction)
}

impl World {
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
}
