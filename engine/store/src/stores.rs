//! The resources that all durable stores of a node share: the write buffer, the caches, the directory of trees, and
//! the background threads for compaction and cleanup.
//!
//! Each shard has its own tree, so destroying a shard deletes a directory, and installing a leader's snapshot swaps
//! one tree for another. Trees are stored in `store/t<number>`. New numbers start above all those found at startup,
//! and none is reused during the life of the process. A tree is live only if a snapshot recorded in the WAL refers
//! to it, and startup deletes all others.
//!
//! Threads start only when they have work, and only the compaction threads stay alive when idle. Flushed memtables
//! count against the write buffer until they are freed, so the thread that frees them does nothing else.

use super::compactors::Compactors;
use super::error::StoreError;
use super::gaps::TombstoneScanner;
use super::limiter::ShutdownPhase;
use super::memtable::WriteBuffer;
use super::removal;
use super::transfer::download::{Download, StagingFolders, UNUSED_MAX};
use super::transfer::manifest::Manifest;
use super::tree::{CompactionDebt, CompactionStep, Scrub, Tables, Tree, TreeResources};
use crate::{Compaction, LsmSettings};
use floe_os::environment;
use floe_os::latency::Latency;
use floe_os::pool::Pool;
use floe_os::space::SpaceNeeds;
use floe_os::vfs::DataPath;
use floe_raft::if_planted;
use floe_shard::ShardId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// The directory that holds the trees, relative to the node's directory.
pub(super) const DIR: &str = "store";

/// A node counts as idle after this long without a write, a flush or an SSTable read.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The number of lock stripes for opening trees, which limits how many can be opened concurrently.
const CLAIM_LOCKS: usize = 251;

/// The state shared by all durable stores of a node. Each `LsmStore` holds a reference to it.
pub struct Stores {
    dir: DataPath,
    shared: TreeResources,
    write_buffer: Arc<WriteBuffer>,
    /// The time taken to apply a sample of the commands, in nanoseconds.
    apply_latency: Latency,
    pub(super) flushes: AtomicU64,
    pub(super) checkpoints: AtomicU64,
    next: AtomicU64,
    /// Trees that existed at startup and that no snapshot has referred to yet.
    strays: Mutex<BTreeSet<u64>>,
    /// Returns true once no replica can need any of the `strays`.
    are_strays_known: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// The shard that owns each opened tree, striped by tree number.
    claims: Vec<Mutex<BTreeMap<u64, ShardId>>>,
    scrub: Arc<Scrub>,
    staging_folders: Arc<StagingFolders>,
    /// Frees memtables. When the write buffer is full, writers depend on this thread.
    deallocator: Arc<Pool>,
    /// Searches for gaps, sorts and samples memtables, probes failing files and deletes staging folders.
    cleanup: Arc<Pool>,
    is_probing: AtomicBool,
    /// Deletes trees, which takes seconds for each.
    tree_remover: Arc<Pool>,
    pub(super) compactors: Arc<Compactors>,
}

/// The metrics of a node's store. The descriptions of the `store_*` metrics explain the fields.
#[derive(Default)]
pub struct StoreMetrics {
    pub flushes: u64,
    pub compactions: u64,
    pub checkpoints: u64,
    pub flushed_bytes: u64,
    pub compacted_bytes: u64,
    pub compactions_failed: u64,
    pub backlog_bytes: u64,
    pub disk_bytes: u64,
    pub runs_max: u64,
    pub cache_bytes: u64,
    pub cache_hits: u64,
    pub cache_misses: u64,
}

/// A guard for the store's background threads, which stops them when it is dropped. The node also uses it for
/// periodic maintenance and to read metrics.
pub struct BackgroundGuard {
    stores: Arc<Stores>,
}

impl Stores {
    /// Opens the store directory of the node in `dir`, and creates it if necessary. The caller must hold the lock
    /// on `dir`.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or listed.
    pub fn open(dir: &Path, settings: &LsmSettings) -> io::Result<(Arc<Self>, BackgroundGuard)> {
        Self::open_with(&DataPath::create_root(dir)?, settings, Compaction::default().threads)
    }

    /// Like [`Stores::open`], in a directory that is already open, and with up to `compactors` regular compaction
    /// threads.
    pub fn open_with(
        dir: &DataPath,
        settings: &LsmSettings,
        compactors: usize,
    ) -> io::Result<(Arc<Self>, BackgroundGuard)> {
        let dir = dir.join(DIR);
        if !dir.is_dir() {
            dir.create_dir()?;
        }
        // The process that created the directory may have been killed before it synced the name.
        if !dir.is_read_only() {
            dir.parent().sync()?;
        }

        let mut strays = BTreeSet::new();
        for entry in dir.list()? {
            let name = entry.file_name();
            strays.extend(name.to_str().and_then(|name| name.strip_prefix('t')?.parse::<u64>().ok()));
        }

        let write_buffer = WriteBuffer::new(settings.write_buffer_bytes);
        let shared = TreeResources::new(settings, &write_buffer);
        let stores = Arc::new(Self {
            scrub: Scrub::new(&dir, &shared.files),
            are_strays_known: OnceLock::new(),
            claims: (0..CLAIM_LOCKS).map(|_| Mutex::default()).collect(),
            staging_folders: StagingFolders::open(&dir)?,
            dir,
            shared,
            write_buffer,
            apply_latency: Latency::default(),
            flushes: AtomicU64::new(0),
            checkpoints: AtomicU64::new(0),
            next: AtomicU64::new(strays.last().map_or(1, |last| last + 1)),
            strays: Mutex::new(strays),
            deallocator: Pool::new("floe-free", 1),
            cleanup: Pool::new("floe-store", 1),
            is_probing: AtomicBool::new(false),
            tree_remover: Pool::new("floe-trees", 1),
            compactors: Compactors::new(compactors),
        });
        Ok((stores.clone(), BackgroundGuard { stores }))
    }

    /// Changes how SSTables are written and compacted. Running writers pick up the change at their next step.
    pub fn tune(&self, settings: &LsmSettings, compaction: Compaction) {
        self.shared.limiter.tune(settings.background_bytes_per_second, compaction);
    }

    /// Returns how many runs of similar size trigger a compaction.
    pub fn compact_after_tables(&self) -> u8 {
        self.shared.limiter.compact_after_tables()
    }

    /// Sets the period in which the scrub verifies all SSTables. `Duration::MAX` disables the scrub.
    pub fn scrub_every(&self, period: Duration) {
        self.scrub.tune(period);
    }

    /// Returns the write buffer.
    pub(crate) fn write_buffer(&self) -> &Arc<WriteBuffer> {
        &self.write_buffer
    }

    pub(super) fn apply_latency(&self) -> &Latency {
        &self.apply_latency
    }

    /// Reserves a number for a new tree. The tree itself is created by the first flush, because that requires
    /// syncs.
    pub(super) fn new_tree_handle(&self) -> Arc<TreeHandle> {
        Arc::new(TreeHandle::new(self.next.fetch_add(1, Ordering::Relaxed), &self.cleanup))
    }

    /// Opens the tree that a shard's snapshot refers to. If `take` accepts it, the tree belongs to that shard from
    /// then on.
    ///
    /// A snapshot from another node may refer to any tree number. Opening a tree deletes unlisted files, so a tree
    /// that is in use is never opened for another shard.
    pub(super) fn claim(
        &self,
        number: u64,
        shard: ShardId,
        take: impl FnOnce(Arc<TreeHandle>) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        // Even if the tree is missing, no new tree may reuse its number.
        self.next.fetch_max(number.saturating_add(1), Ordering::Relaxed);
        let mut claims = self.claims[number as usize % CLAIM_LOCKS].lock();
        if claims.get(&number).is_some_and(|&owner| owner != shard) {
            return Err(StoreError::corruption(format!("tree {number} does not belong to shard {shard}")));
        }

        let tree_handle = TreeHandle::new(number, &self.cleanup);
        let tree = Tree::open(&self.path(number), &self.shared)?;
        tree_handle.tree.get_or_init(|| Box::new(tree));
        take(Arc::new(tree_handle))?;
        claims.insert(number, shard);
        self.strays.lock().remove(&number);
        Ok(())
    }

    /// Returns a counter that increases when a tree is found to be corrupt, and when its I/O errors begin or end.
    pub(super) fn health_changes(&self) -> u64 {
        self.shared.files.health_changes.load(Ordering::Acquire)
    }

    /// Records the error of a flush or of an incoming snapshot for the tree in `dir`, if it is an I/O error.
    pub(super) fn record_io_error(&self, dir: &DataPath, error: &StoreError) {
        self.shared.files.record_io_error(dir, None, error);
    }

    /// The I/O error that the tree's files currently fail with.
    pub(super) fn io_error(&self, tree_handle: &TreeHandle) -> Option<StoreError> {
        self.shared.files.io_error(|| self.path(tree_handle.number))
    }

    /// Probes which I/O errors have cleared by `now`. Blocks on disk I/O.
    pub(super) fn probe_io_errors(&self, now: Instant) {
        self.shared.files.probe_io_errors(now);
    }

    /// Probes in the background, one probe at a time, because a failing disk may take long to answer.
    fn maybe_start_probe(self: &Arc<Self>) {
        if self.shared.files.has_io_errors() && !self.is_probing.swap(true, Ordering::Relaxed) {
            let this = self.clone();
            let started = self.cleanup.run(move || {
                this.probe_io_errors(environment::now());
                this.is_probing.store(false, Ordering::Relaxed);
            });
            if started.is_err() {
                self.is_probing.store(false, Ordering::Relaxed);
            }
        }
    }

    fn maybe_remove_strays(&self) {
        if self.are_strays_known.get().is_some_and(|are_known| are_known()) {
            for tree in std::mem::take(&mut *self.strays.lock()) {
                self.remove_directory(tree);
            }
        }
    }

    /// Starts or resumes downloading a leader's SSTables.
    pub(super) fn download(&self, shard: ShardId, manifest: Manifest) -> Download {
        Download::new(self.staging_folders.clone(), self.shared.limiter.clone(), shard, manifest)
    }

    /// Deletes the staging folders that `should_remove` selects by shard and idle time.
    pub(super) fn remove_staged(&self, should_remove: impl Fn(ShardId, Duration) -> bool) {
        for path in self.staging_folders.take(should_remove) {
            // If no thread is available, the folder stays until the next startup.
            let _ = self.cleanup.run(move || removal::remove_immediately(&path));
        }
    }

    pub(super) fn path(&self, number: u64) -> DataPath {
        tree_path(&self.dir, number)
    }

    /// Deletes a tree that nothing refers to any more, once no flush, compaction or view is using it.
    pub(super) fn remove(self: &Arc<Self>, tree_handle: Arc<TreeHandle>) {
        assert!(
            tree_handle.removed_by.set(Arc::downgrade(self)).is_ok(),
            "tree {} is removed once",
            tree_handle.number
        );
        self.free(tree_handle);
    }

    fn remove_directory(&self, tree: u64) {
        let dir = self.path(tree);
        let compactors = self.compactors.clone();
        // If no thread is available, the tree stays until the next startup.
        let _ = self.tree_remover.run(move || {
            removal::remove_tree(&dir, || removal::can_remove_slowly(&dir) && !compactors.have_stopped());
        });
    }

    /// Queues a tree, so that it is compacted if a compaction is due.
    pub(super) fn compact(&self, tree_handle: &Arc<TreeHandle>) {
        self.compactors.compact(tree_handle);
    }

    /// Drops a large value in the background, because freeing a memtable takes milliseconds.
    pub(super) fn free(&self, what: impl Send + 'static) {
        // If no thread is available, the value is dropped here.
        let _ = self.deallocator.run(move || drop(what));
    }

    /// Searches for gaps in the background.
    pub(super) fn search_gaps(&self, tombstone_scanner: &Arc<TombstoneScanner>) {
        let tombstone_scanner = tombstone_scanner.clone();
        let _ = self.cleanup.run(move || {
            // Gaps only speed up scans, and the tree itself reports files that can't be read.
            if let Err(error) = tombstone_scanner.search_gaps() {
                tracing::debug!(%error, "cannot search for ranges of deleted rows");
            }
        });
    }
}

impl BackgroundGuard {
    pub fn stores(&self) -> Weak<Stores> {
        Arc::downgrade(&self.stores)
    }

    /// Returns the time taken to apply a sample of the commands.
    pub fn apply_latency(&self) -> &Latency {
        self.stores.apply_latency()
    }

    /// Returns the callback for the node's periodic disk check. Each call detects idleness, deletes unused files,
    /// starts any probes, scrub steps and compactions that are due, and returns the disk space that
    /// the trees need next.
    pub fn needs(&self) -> impl Fn() -> SpaceNeeds + Send + use<> {
        let stores = self.stores.clone();
        let last_activity = Mutex::new((None, environment::now()));
        move || {
            let TreeResources { files, limiter, .. } = &stores.shared;
            let mut last_activity = last_activity.lock();
            let (last_counters, changed_at) = &mut *last_activity;
            // Writes, flushes and SSTable reads each change one of these counters.
            let [flushed_bytes, _] = limiter.written();
            let counters = Some((stores.write_buffer.used(), flushed_bytes, files.cache.lookups()));
            if counters != *last_counters {
                *last_counters = counters;
                *changed_at = environment::now();
            }
            limiter.is_idle.store(environment::since(*changed_at) >= IDLE_AFTER, Ordering::Relaxed);

            stores.remove_staged(|_, unused| unused > UNUSED_MAX);
            stores.maybe_remove_strays();
            stores.maybe_start_probe();
            stores.scrub.maybe_step();
            stores.compactors.queue_overdue();
            stores.shared.needs()
        }
    }

    /// Runs the next compaction step on the calling thread. The simulator does this in place of the compaction threads.
    /// Returns false if no tree is waiting for one.
    pub fn compact_next(&self) -> bool {
        self.stores.compactors.run_next()
    }

    /// Returns the store's metrics. Takes O(SSTables).
    pub fn metrics(&self) -> StoreMetrics {
        let trees = self.stores.shared.files.trees();
        let cache = &self.stores.shared.files.cache;
        let [flushed_bytes, merged_bytes] = self.stores.shared.limiter.written();
        let (cache_hits, cache_misses) = cache.lookups();
        StoreMetrics {
            flushes: self.stores.flushes.load(Ordering::Relaxed),
            compactions: self.stores.compactors.completions.load(Ordering::Relaxed),
            checkpoints: self.stores.checkpoints.load(Ordering::Relaxed),
            flushed_bytes,
            compacted_bytes: merged_bytes,
            compactions_failed: self.stores.compactors.failures.load(Ordering::Relaxed),
            backlog_bytes: trees
                .iter()
                .map(|tree| tree.backlog_bytes(self.stores.compact_after_tables()))
                .sum(),
            disk_bytes: trees.iter().map(|tree| tree.file_bytes).sum(),
            runs_max: trees.iter().map(|tree| tree.runs() as u64).max().unwrap_or(0),
            cache_bytes: cache.bytes(),
            cache_hits,
            cache_misses,
        }
    }

    /// Returns the bytes that all memtables currently use.
    pub fn write_buffer_bytes(&self) -> u64 {
        self.stores.write_buffer.used()
    }

    /// Deletes the staging folders of shards that have no replica on this node. Call this after all shards are
    /// restored.
    pub fn keep_staged(&self, has_replica: impl Fn(ShardId) -> bool) {
        self.stores.remove_staged(|shard, _| {
            let is_orphaned = !has_replica(shard);
            if_planted!(Bug::StagedTablesKept if is_orphaned => return false);
            is_orphaned
        });
    }

    /// Deletes all trees that no snapshot refers to. Call this after all shards are restored.
    pub fn remove_strays(&self) {
        self.remove_strays_once(|| true);
    }

    /// Like [`BackgroundGuard::remove_strays`], but waits until `are_known` returns true, either now or at a later
    /// periodic disk check.
    pub fn remove_strays_once(&self, are_known: impl Fn() -> bool + Send + Sync + 'static) {
        self.stores.are_strays_known.get_or_init(|| Box::new(are_known));
        self.stores.maybe_remove_strays();
    }

    /// Prepares for a shutdown: aborts compactions, and lets flushes run at full speed.
    pub fn begin_stop(&self) {
        self.stores.compactors.stop();
        self.stores.shared.limiter.enter(ShutdownPhase::Stopping);
    }

    /// Aborts the running flushes. Call this once no core will use their results.
    pub fn abort_flushes(&self) {
        self.stores.shared.limiter.enter(ShutdownPhase::Stopped);
    }

    /// Aborts running compactions and stops the threads. A view that outlives this call can no longer open or
    /// delete files.
    pub fn close(self) {
        let files = self.stores.shared.files.clone();
        self.begin_stop();
        drop(self);
        files.close();
    }
}

impl Drop for BackgroundGuard {
    fn drop(&mut self) {
        self.stores.compactors.stop();
        self.stores.scrub.stop();
        self.stores.compactors.finish();
        self.stores.cleanup.finish();
        self.stores.deallocator.finish();
        self.stores.shared.files.remover.finish();
        self.stores.tree_remover.finish();
    }
}

pub(super) fn tree_path(store_dir: &DataPath, number: u64) -> DataPath {
    store_dir.join(format!("t{number}"))
}

/// A handle to a shard's tree, which may not have been created yet.
pub(super) struct TreeHandle {
    number: u64,
    /// Boxed to save memory, because a shard that was never flushed has no tree.
    tree: OnceLock<Box<Tree>>,
    /// Set when the tree is to be deleted. Its directory is then deleted once the last reference is dropped.
    removed_by: OnceLock<Weak<Stores>>,
    /// The number of running exports of this tree.
    pub(super) exports: AtomicUsize,
    cleanup: Arc<Pool>,
}

impl Drop for TreeHandle {
    fn drop(&mut self) {
        let Some(stores) = self.removed_by.take() else { return };
        let number = self.number;
        let remove = move || {
            if let Some(stores) = stores.upgrade() {
                stores.remove_directory(number);
            }
        };
        match self.tree.take() {
            Some(tree) => tree.remove_by(remove),
            None => remove(),
        }
    }
}

impl TreeHandle {
    fn new(number: u64, cleanup: &Arc<Pool>) -> Self {
        let tree = OnceLock::new();
        let removed_by = OnceLock::new();
        Self { number, tree, removed_by, exports: AtomicUsize::new(0), cleanup: cleanup.clone() }
    }

    /// Runs a task that only saves time or space. Returns false if it was dropped because no thread is available.
    pub(super) fn run_later(&self, task: impl FnOnce() + Send + 'static) -> bool {
        self.cleanup.run(task).is_ok()
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Runs one compaction step. While an export is running, compaction waits unless its debt is urgent, because
    /// the export pins the input SSTables and the compaction would use space without freeing any.
    pub(super) fn compact(&self) -> Result<CompactionStep, StoreError> {
        if self.exports.load(Ordering::Relaxed) > 0 && !self.debt().is_urgent() {
            return Ok(CompactionStep::Blocked);
        }
        self.tree().map_or(Ok(CompactionStep::Idle), Tree::compact)
    }

    /// Returns the first corruption that was found in the tree.
    pub(super) fn corruption(&self) -> Option<StoreError> {
        self.tables()?.corruption().cloned()
    }

    pub(super) fn debt(&self) -> CompactionDebt {
        self.tree().map_or_default(Tree::debt)
    }

    pub(super) fn runs(&self) -> usize {
        self.tables().map_or(0, |tables| tables.runs())
    }

    /// Returns the tree, if it has been created.
    pub(super) fn tree(&self) -> Option<&Tree> {
        self.tree.get().map(|tree| &**tree)
    }

    /// Creates the tree from a complete download.
    pub(super) fn assemble(&self, stores: &Stores, download: &Download) -> Result<&Tree, StoreError> {
        let tree = Tree::assemble(
            &stores.path(self.number),
            &download.manifest.tree,
            |table| download.path_of(table.content),
            &stores.shared,
        )?;
        Ok(self.tree.get_or_init(|| Box::new(tree)))
    }

    /// Returns the tree's current version, if the tree has been created.
    pub(super) fn tables(&self) -> Option<Arc<Tables>> {
        self.tree.get().map(|tree| tree.tables())
    }

    /// Returns the tree, and creates it first if necessary. This is never called concurrently, because a shard runs
    /// only one flush at a time.
    pub(super) fn tree_or_new(&self, stores: &Stores) -> Result<&Tree, StoreError> {
        self.tree_or_copy(stores, None)
    }

    /// Like [`TreeHandle::tree_or_new`], but a new tree starts with the SSTables of `origin`.
    pub(super) fn tree_or_copy(&self, stores: &Stores, origin: Option<&Self>) -> Result<&Tree, StoreError> {
        if self.tree.get().is_none() {
            let path = stores.path(self.number);
            // A failed attempt may have left this directory behind. Nothing refers to it yet, so it is safe to
            // delete.
            if path.exists() {
                path.remove_all().map_err(|error| StoreError::io(&path, &error))?;
            }
            let tree = match origin.and_then(|origin| origin.tree.get()) {
                Some(origin) => {
                    origin.copy(&path, &stores.shared).inspect_err(|_| removal::remove_immediately(&path))?
                }
                None => Tree::create(&path, &stores.shared)?,
            };
            assert!(self.tree.set(Box::new(tree)).is_ok(), "tree {}: two flushes at a time", self.number);
        }
        Ok(self.tree.get().expect("the tree was created above"))
    }
}
