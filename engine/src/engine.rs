//! `Engine` is a running node. It owns the node's threads and its data directory, and creates embedded clients.
//!
//! `Engine::open_on` starts a node in these steps:
//!
//! 1. Resolve and validate the settings, open and lock the directory, and bind the listen address.
//! 2. Determine the node's id and cluster, joining a cluster if necessary (`entry`).
//! 3. Start one thread per core (`parts`), and wait until each has recovered its replicas from disk.
//! 4. Start transactions, connect to peers, accept connections, and start the background threads
//!    (`registry_watcher`, `row_scrub`).
//!
//! Two orderings matter. Connections to the cores are made only after recovery, because the handshake carries the
//! node's identity, which must be durable first. And `Engine::stop` releases the directory lock last, so that the
//! next process cannot open the directory while this one still writes to it.

mod builder;
mod entry;
mod gossip;
mod opening;
mod parts;
mod registry_watcher;
mod row_scrub;

pub use self::builder::EngineBuilder;
pub use self::opening::Opening;
use self::parts::NodeParts;
use self::registry_watcher::RegistryWatcher;
use self::row_scrub::RowScrub;
use crate::client::remote::Connector;
use crate::client::{Client, LocalNode};
use crate::config::{Config, Driver, DriverKind, Settings, Store};
use crate::driver::{self, probe, spawn};
use crate::error::OpenError;
use crate::fit;
use crate::machine::check_files;
use crate::mailbox::{Control, Mailbox};
use crate::node_handle::NodeHandle;
use crate::open_files;
use crate::tls::{Keyring, TlsStatus};
use crate::transport::gateway::Gateway;
use crate::transport::{Acceptor, HelloIdentity, PeerProber, PeerStores};
use crate::tuning::Tuner;
use floe_core::health::Problem;
use floe_core::metrics::{CoreMetrics, Metrics};
use floe_core::placement::ClusterStatus;
use floe_core::protocol::codec::NodeStatus;
use floe_core::protocol::control::Notice;
use floe_core::seam::{Event, Failure, StartReport};
use floe_core::transaction::SnapshotCache;
use floe_core::worker::MachineFactory;
use floe_directory::checkpoint_files::CheckpointFiles;
use floe_directory::lock::LockError;
use floe_directory::notes;
use floe_directory::startup::OpenDirectory;
use floe_os::clock::random;
use floe_os::space::SpaceNeeds;
use floe_os::vfs::DataPath;
use floe_os::{clock, log_throttle, space};
use floe_raft::{ConfigError, Nanos};
use floe_shard::kinds::is_built_in;
use floe_shard::{MemoryStore, NodeId, RowMemory, ShardId};
use floe_store::{BackgroundGuard, LsmStore, StoreMetrics, Stores};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::mem::{forget, take};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fmt, io};

/// A running node. Dropping it shuts it down cleanly.
pub struct Engine {
    dir: DataPath,
    /// The process that opened the node. A forked child has a copy of this struct, but none of the threads.
    process: u32,
    shared: Arc<NodeHandle>,
    metrics: Vec<Arc<CoreMetrics>>,
    checkpoints: Arc<CheckpointFiles>,
    report: StartReport,
    bound: Option<SocketAddr>,
    local: Arc<LocalNode>,
    /// Shared by the embedded clients. Its snapshots refer to `shared`, which therefore cannot own it.
    snapshot_cache: Arc<SnapshotCache>,
    /// Serves remote clients. It is set from the end of startup until the node stops.
    gateway: Mutex<Option<Arc<Gateway>>>,
    /// Owns the background threads of the durable stores. It outlives the cores.
    background: Mutex<Option<BackgroundGuard>>,
    /// Held for the whole shutdown, so that concurrent callers of `stop` all wait for it. Nothing else takes this
    /// lock.
    running: Mutex<NodeResources>,
}

/// The threads and resources that are released when the node stops.
#[derive(Default)]
struct NodeResources {
    /// Each core that was started, with its mailbox.
    threads: Vec<(Arc<Mailbox>, JoinHandle<()>)>,
    acceptor: Option<Acceptor>,
    peer_prober: Option<PeerProber>,
    registry_watcher: Option<RegistryWatcher>,
    row_scrub: Option<Sender<()>>,
    /// Monitors free disk space.
    space_monitor: Option<space::SpaceMonitor>,
    /// Held until the cores have exited.
    directory: Option<OpenDirectory>,
}

impl Engine {
    /// Returns a builder for a node with the data directory `dir`. Opening the node creates the directory if
    /// necessary.
    pub fn builder(dir: impl Into<PathBuf>) -> EngineBuilder {
        Config::embedded(dir).into()
    }

    /// Opens a node, either standalone with [`Config::embedded`], or in a cluster with [`Config::joining`] or
    /// [`Config::member`]. [`Engine::builder`] covers this and all the other `open` functions.
    ///
    /// Returns when the node has recovered its data. Leaders may not have been elected yet, in which case requests
    /// wait for them until their deadline. In a new cluster, requests also wait until every node in `members` has
    /// started once (see [`Engine::notice`]).
    ///
    /// # Errors
    /// The error names the setting, file or port that caused the failure, and says what to do.
    pub fn open(config: Config) -> Result<Self, OpenError> {
        Self::open_tuned(config.into())
    }

    /// Like [`Engine::open`], but with a custom state machine instead of `config.store`. The factory is called one
    /// extra time to get the machine's [kind](floe_shard::StateMachine::kind_name), and that instance is dropped.
    ///
    /// # Errors
    /// The same as for [`Engine::open`].
    pub fn open_with(config: Config, machines: MachineFactory) -> Result<Self, OpenError> {
        Self::open_tuned_with(config.into(), machines)
    }

    /// Like [`Engine::open`], but takes [`Settings`], which include the settings that [`Config`] has no field for.
    ///
    /// # Errors
    /// The same as for [`Engine::open`].
    pub fn open_tuned(settings: Settings) -> Result<Self, OpenError> {
        Self::open_observed(settings, None, &Opening::default())
    }

    /// Like [`Engine::open_with`], but takes [`Settings`].
    ///
    /// # Errors
    /// The same as for [`Engine::open`].
    pub fn open_tuned_with(settings: Settings, machines: MachineFactory) -> Result<Self, OpenError> {
        Self::open_observed(settings, Some(machines), &Opening::default())
    }

    /// Clears the flag with which an earlier release marked a directory as an outdated copy, and returns whether
    /// the flag was set. Those releases could also flag a healthy node that had been given another node's address.
    /// A flag set by this release is not cleared.
    ///
    /// Afterwards, open the node while all other nodes are running. If the directory really is an outdated copy, a
    /// peer that has seen a later start of this node will reject it again.
    ///
    /// # Errors
    /// Fails if a node is running on the directory, or if `peers.floe` cannot be read or written.
    pub fn recheck_directory(dir: impl AsRef<Path>) -> Result<bool, OpenError> {
        let dir = Opening::default().open_directory(dir.as_ref())?;
        let _lock = lock(&dir)?;
        Ok(PeerStores::recheck(&dir).map_err(Failure::from)?)
    }

    /// Opens a node, and reports the progress to `opening`.
    #[doc(hidden)]
    pub fn open_observed(
        settings: Settings,
        machines: Option<MachineFactory>,
        opening: &Opening,
    ) -> Result<Self, OpenError> {
        driver::with_chosen(settings.named_driver(), |driver| {
            Self::open_on(driver, settings.clone(), machines.clone(), opening)
        })
    }

    fn open_on(
        driver: DriverKind,
        mut settings: Settings,
        machines: Option<MachineFactory>,
        opening: &Opening,
    ) -> Result<Self, OpenError> {
        let started_at = clock::now();
        fit::resolve_cores(&mut settings);
        fit::resolve_budgets(&mut settings);
        settings.validate()?;
        settings.config.clients_max = open_files::clients_served(&settings.config);

        let config = &settings.config;
        let keyring = settings.keyring()?;
        opening.set_keyring(keyring.clone());
        let dir = opening.open_directory(&config.dir)?;
        // This comes before listening, so that nodes that start together do not wait for each other's responses.
        crate::upgrade::check_known_nodes(config, &dir, keyring.as_ref())?;
        let mut directory = lock(&dir)?;
        let listener = listen(config, keyring.as_deref())?;
        let (machines, background) = match machines {
            Some(machines) => (machines, None),
            None => built_in_machines(&settings, &dir)?,
        };

        let stores = PeerStores::open_in(&dir).map_err(Failure::from)?;
        // A throwaway instance tells us the state machine's kind and capabilities.
        let empty = machines(ShardId(1));
        directory.check_machine(empty.kind_name())?;
        if !is_built_in(empty.kind_name()) {
            check_files(&dir, empty.has_files()).map_err(|error| Failure::Boot(error.to_string()))?;
        }
        let entry =
            entry::resolve_identity(&mut settings, opening, &dir, listener.as_ref(), &*empty, keyring)?;
        drop(empty);
        fit::report(&settings);

        let config = &settings.config;
        log_starting(config, driver);
        let parts = NodeParts::new(&settings, &dir, machines, stores, entry);
        let tuner = Arc::new(Tuner::new(
            &settings,
            parts.mailboxes.clone(),
            background.as_ref().map(BackgroundGuard::stores),
        ));
        let needs: Box<dyn Fn() -> SpaceNeeds + Send> = match &background {
            Some(background) => Box::new(background.needs()),
            None => Box::new(SpaceNeeds::default),
        };
        let space_monitor = space::SpaceMonitor::start(&dir, &parts.disk, directory.spare(), needs)
            .map_err(OpenError::Spawn)?;

        opening.begin_step("reading its WAL and restoring its replicas");
        let recovery_started_at = clock::now();
        let (events, arrived) = channel();
        let mut threads = Vec::new();
        let spawned = spawn_cores(driver, config, &parts, events, &mut threads);
        let shared = parts.node_handle(config, driver);

        let local = Arc::new(LocalNode { tuner, keyring: parts.entry.keyring.clone() });
        let space_monitor = Some(space_monitor);
        let running =
            NodeResources { threads, space_monitor, directory: Some(directory), ..NodeResources::default() };
        // Build the engine before waiting for the cores, so that its `Drop` stops them if a later step fails.
        let mut engine = Self {
            dir,
            process: std::process::id(),
            shared,
            metrics: parts.metrics.clone(),
            checkpoints: parts.checkpoints.clone(),
            report: StartReport::default(),
            bound: None,
            local,
            snapshot_cache: Arc::default(),
            gateway: Mutex::default(),
            background: Mutex::new(background),
            running: Mutex::new(running),
        };

        // From here on, an error drops the engine, which stops the cores before it unlocks the directory.
        spawned.map_err(OpenError::Spawn)?;
        engine.report = engine.await_start(&arrived)?;
        let recovery_ms = ms_since(recovery_started_at);
        let directory = engine.running.get_mut().directory.as_ref().expect("the node has not been stopped");
        directory.finish_start(engine.background.get_mut().as_ref(), &engine.metrics)?;
        parts.start_transactions(&engine.shared, &engine.report);
        engine.connect(config, listener, parts).map_err(OpenError::Spawn)?;
        engine.log_started(recovery_ms, ms_since(started_at));
        Ok(engine)
    }

    /// Shuts the cores down, and waits for their threads.
    fn stop_cores(&self, threads: Vec<(Arc<Mailbox>, JoinHandle<()>)>) {
        if let Some(background) = &*self.background.lock() {
            background.begin_stop();
        }
        for mailbox in &self.shared.mailboxes {
            mailbox.control(Control::Shutdown);
        }
        // A core closes its mailbox when it has stopped. Its thread then still waits for any flush that the core has
        // given up on, which could take long on a slow disk.
        while threads.iter().any(|(mailbox, thread)| !mailbox.is_closed() && !thread.is_finished()) {
            std::thread::sleep(Duration::from_millis(1));
        }
        if let Some(background) = &*self.background.lock() {
            background.abort_flushes();
        }
        for (_, thread) in threads {
            if thread.join().is_err() {
                tracing::error!("a core's thread panicked");
            }
        }
    }

    fn log_started(&self, recovery_ms: u64, duration_ms: u64) {
        let StartReport { shards, bytes: wal_bytes, torn_bytes, boot_epoch, .. } = self.report;
        tracing::info!(
            node = self.node().0,
            address = self.address(),
            boot_epoch,
            shards,
            wal_bytes,
            torn_bytes,
            recovery_ms,
            duration_ms,
            "node started"
        );
    }

    /// Connects to the node's peers and starts accepting connections. The node's identity must already be durable.
    fn connect(
        &mut self,
        config: &Config,
        listener: Option<TcpListener>,
        parts: NodeParts,
    ) -> io::Result<()> {
        let NodeParts { identity, mailboxes, metrics: cores, stores, .. } = parts;
        let tuner = self.local.tuner.clone();
        let keyring = self.keyring();
        let own = HelloIdentity {
            cluster: config.cluster,
            node: config.node,
            store_uuid: self.report.store_uuid,
            boot_epoch: self.report.boot_epoch,
            cores: config.cores,
        };
        identity.set(own.clone()).expect("a node connects only once");
        for mailbox in &mailboxes {
            mailbox.control(Control::Connect);
        }

        let gateway = Gateway::new(
            &own,
            self.dir.clone(),
            stores.clone(),
            self.shared.clone(),
            cores.clone(),
            tuner.clone(),
            keyring.clone(),
        );
        *self.gateway.get_mut() = Some(gateway.clone());
        // A node without an address has no peers, and no replicas to compare its own with.
        let Some(listener) = listener else { return Ok(()) };
        // The boot record now holds the directory id, so the file left by a first join is no longer needed.
        let _ = self.dir.join(notes::JOIN.0).remove_file();

        let cluster_state = self.shared.cluster_state.clone();
        let client = self.client();
        let setup = &cluster_state.setup;
        let known = setup.founding.members.iter().copied().filter(|&node| node != config.node).collect();
        let listed = cluster_state.members().into_iter().filter(|(node, _)| setup.listed.contains_key(node));
        let running = self.running.get_mut();
        running.peer_prober =
            Some(PeerProber::start(own.clone(), listed.collect(), stores.clone(), keyring.clone())?);
        let acceptor =
            Acceptor::start(listener, own, known, mailboxes, Some(gateway.clone()), stores, keyring.clone())?;
        let bound = running.acceptor.insert(acceptor).address();
        self.bound = Some(bound);

        let connector = Connector::of_node(keyring);
        running.registry_watcher = Some(RegistryWatcher::start(
            config,
            self.dir.clone(),
            &cluster_state,
            gateway,
            connector,
            bound,
        )?);
        running.row_scrub =
            Some(RowScrub { node: config.node, client, tuner, cluster_state, cores }.start()?);
        Ok(())
    }

    /// The I/O driver that this node uses.
    pub fn driver(&self) -> DriverKind {
        self.shared.driver
    }

    /// Returns an embedded client for this node. It can be used from any thread and with any async runtime.
    pub fn client(&self) -> Client {
        Client::embedded(
            self.shared.clone(),
            &self.local,
            self.snapshot_cache.clone(),
            self.local.tuner.timeout(),
        )
    }

    /// Changes this node's settings at run time. Each change is a name and a value, as for [`Settings::set`], and
    /// either all changes are applied or none. Every core picks them up in its next event loop iteration. They are
    /// not persisted, so they last until the node stops.
    ///
    /// No change can violate a lease or lose a write, and nodes may have different settings. However, keep each
    /// node's `heartbeat_interval` below half of every node's `election_timeout_min` to avoid unnecessary
    /// elections.
    ///
    /// ```no_run
    /// # let engine = floe::Engine::builder("data").open()?;
    /// engine.tune(&[("election_timeout_min", "1s"), ("election_timeout_max", "2s")])?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// The error names a setting that is unknown, is out of bounds, or cannot be changed at run time.
    pub fn tune(&self, changes: &[(&str, &str)]) -> Result<(), ConfigError> {
        self.local.tuner.tune(changes)
    }

    /// The settings currently in effect. Core counts and budgets configured as "auto" show their resolved values.
    pub fn settings(&self) -> Settings {
        self.local.tuner.settings()
    }

    /// This node's id. A node that joins a cluster is assigned its id by the cluster.
    pub fn node(&self) -> NodeId {
        self.shared.node
    }

    /// The address that this node advertises to peers and clients, if it has one.
    pub fn address(&self) -> Option<&str> {
        Some(&*self.shared.cluster_state.setup.node_info.address).filter(|address| !address.is_empty())
    }

    /// The socket address that this node has bound, if it listens. Unlike [`Engine::address`], it is never a host
    /// name.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.bound
    }

    /// The cluster status received in response to this node's last report, or `None` if the meta shard has not
    /// responded for five seconds. Unlike [`Admin::status`](crate::Admin::status), this sends no request.
    pub fn cluster(&self) -> Option<ClusterStatus> {
        self.shared.cluster_state.status(clock::now())
    }

    /// What recovery found when the node started.
    pub fn start_report(&self) -> &StartReport {
        &self.report
    }

    /// Counters and latency histograms, summed over all cores.
    pub fn metrics(&self) -> Metrics {
        let mut sum = Metrics::sum(self.metrics.iter().map(|core| &**core));
        if let Some(background) = &*self.background.lock() {
            background.apply_latency().add_to(&mut sum.apply_latency);
            sum.write_buffer_bytes = background.write_buffer_bytes();
            StoreMetrics {
                flushes: sum.store_flushes,
                compactions: sum.store_compactions,
                checkpoints: sum.store_checkpoints,
                flushed_bytes: sum.store_flushed_bytes,
                compacted_bytes: sum.store_merged_bytes,
                compactions_failed: sum.store_merges_failed,
                backlog_bytes: sum.store_backlog_bytes,
                disk_bytes: sum.store_disk_bytes,
                runs_max: sum.store_runs_max,
                cache_bytes: sum.store_cache_bytes,
                cache_hits: sum.store_cache_hits,
                cache_misses: sum.store_cache_misses,
            } = background.metrics();
        }
        self.shared.cells.served.add_to(&mut sum);
        sum.clients = self.gateway().map_or(0, |gateway| gateway.clients() as u64);
        sum.descriptors_lacked = floe_os::open_files::shortage_count();
        sum
    }

    /// The replicas most recently found to be corrupt since startup, each with the reason. They may have been
    /// repaired since.
    #[doc(hidden)]
    pub fn corruption_found(&self) -> Vec<(ShardId, String)> {
        self.metrics.iter().flat_map(|core| core.corruption_found.lock().clone()).collect()
    }

    /// The status of the node's cores and replicas. This queries each core, and blocks for up to 2 s if one is
    /// stuck. The result is empty once the node has been stopped.
    pub fn status(&self) -> NodeStatus {
        self.gateway().map_or_default(|gateway| gateway.status())
    }

    /// The reason a core of this node has failed, for example an I/O error on its WAL, or `None` if all cores are
    /// healthy. A node whose data directory has been removed has failed too.
    ///
    /// Requests for a failed core's shards are rejected as `Unavailable`, and other nodes take over their
    /// leadership. The remaining cores keep running. A failed core does not restart automatically: fix the cause,
    /// shut the node down, and open it again.
    pub fn failure(&self) -> Option<String> {
        let mut cores = self.metrics.iter().enumerate();
        let ended = cores
            .find_map(|(core, metrics)| Some(format!("core {core} has ended: {}", metrics.failure.get()?)));
        ended.or_else(|| self.dir.loss().map(str::to_owned))
    }

    /// A condition that needs the operator's attention, with advice on what to do.
    ///
    /// There is a notice if the node's peers reject it, for example because it has lost its data directory. There
    /// is also one if the node has no replicas, either because it is waiting for the other nodes of a new cluster
    /// or because it was started with an empty directory in an existing cluster. A node on a copy of its directory
    /// names the nodes that its replicas wait for.
    pub fn notice(&self) -> Option<Notice> {
        self.gateway()?.notice()
    }

    /// Everything that is wrong with the node. It does not wait for a core or for the disk.
    #[doc(hidden)]
    pub fn health(&self) -> Vec<Problem> {
        self.gateway().map_or_default(|gateway| gateway.health())
    }

    /// The node's TLS status, including when its certificate expires. Returns `None` if TLS is off or the node has
    /// been stopped.
    pub fn tls_status(&self) -> Option<TlsStatus> {
        self.gateway()?.tls_status()
    }

    /// The node's TLS credentials, for the metrics server of `floe node`.
    #[doc(hidden)]
    pub fn keyring(&self) -> Option<Arc<Keyring>> {
        self.local.keyring.clone()
    }

    /// A connector that reaches this cluster's nodes with this node's identity. The `/ready` and `/may-stop`
    /// endpoints of `floe node` use it.
    #[doc(hidden)]
    pub fn connector(&self) -> Connector {
        Connector::of_node(self.keyring()).for_origin(self.shared.cluster_state.origin())
    }

    fn gateway(&self) -> Option<Arc<Gateway>> {
        self.gateway.lock().clone()
    }

    /// The leader of each shard that has a replica on this node, or `None` for a shard whose leader is not known
    /// here.
    pub fn leaders(&self) -> BTreeMap<ShardId, Option<NodeId>> {
        self.metrics.iter().flat_map(|core| core.leaders.lock().clone()).collect()
    }

    /// A counter that increases whenever [`Engine::leaders`] changes. Its cost does not depend on the number of
    /// shards, so to track leaders, poll this counter and call `leaders` only when it has increased.
    pub fn leader_changes(&self) -> u64 {
        self.metrics.iter().map(|core| core.leader_changes.load(Ordering::Acquire)).sum()
    }

    /// Shuts the node down gracefully. It transfers its leaderships to other nodes, finishes in-flight work (for up
    /// to three seconds), seals the WAL, and returns when the node has stopped. Requests are still served while
    /// leaderships are being transferred.
    ///
    /// If the engine is shared, for example in an `Arc`, use [`Engine::stop`].
    pub fn shutdown(self) {
        self.stop();
    }

    /// Like [`Engine::shutdown`], but takes a reference. It is safe to call repeatedly or from several threads, and
    /// every call returns only once the node has stopped. After that, clients' calls fail and the directory can be
    /// opened again. In a process that was forked from the one that opened the node, it does nothing.
    ///
    /// ```no_run
    /// # use std::sync::Arc;
    /// let engine = Arc::new(floe::Engine::builder("data").open()?);
    /// let on_signal = { let engine = engine.clone(); move || engine.stop() };
    /// # on_signal();
    /// # Ok::<(), floe::OpenError>(())
    /// ```
    pub fn stop(&self) {
        if self.is_forked_copy() {
            return;
        }
        let mut running = self.running.lock();
        if running.directory.is_none() {
            // An earlier call has already stopped the node.
            return;
        }
        let node = self.node().0;
        let started_at = clock::now();
        tracing::info!(node, "node stopping");
        running.peer_prober = None;
        running.row_scrub = None;
        running.space_monitor = None;
        running.acceptor = None;

        self.stop_cores(take(&mut running.threads));
        // Take both out of their mutexes before closing them, so that a concurrent status or metrics call does not
        // block on the shutdown.
        let gateway = self.gateway.lock().take();
        let background = self.background.lock().take();
        if let Some(gateway) = gateway {
            gateway.close();
        }
        for readers in &self.shared.readers {
            readers.close();
        }
        self.shared.task_threads.finish();
        drop(self.shared.cells.checks.take_unused(u64::MAX));
        self.checkpoints.close();
        if let Some(background) = background {
            background.close();
        }

        // The registry watcher writes to the directory, so it must exit before the lock is released.
        running.registry_watcher = None;
        running.directory = None;
        self.dir.close_root();
        log_throttle::flush();
        tracing::info!(node, duration_ms = ms_since(started_at), "node stopped");
    }

    fn is_forked_copy(&self) -> bool {
        std::process::id() != self.process
    }

    /// Waits until every core has started. Returns the first failure, if there is one.
    fn await_start(&self, arrived: &Receiver<(u16, Event)>) -> Result<StartReport, OpenError> {
        let mut sum = StartReport::default();
        let mut waiting = self.shared.mailboxes.len();
        while waiting > 0 {
            let gone = || Failure::Boot("a core ended while it was starting; see the log".into());
            match arrived.recv().map_err(|_| gone())?.1 {
                Event::Started(report) => {
                    waiting -= 1;
                    sum.add(&report);
                }
                Event::Failed(failure) => return Err(failure.into()),
                Event::Stopped => return Err(gone().into()),
                Event::Leader { .. } => {}
            }
        }
        Ok(sum)
    }
}

impl Driver {
    /// The io_uring operations that this driver requires.
    pub fn needs(self) -> &'static [probe::Need] {
        probe::needs(self)
    }
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine")
            .field("node", &self.node())
            .field("dir", &self.settings().config.dir)
            .field("address", &self.address())
            .field("driver", &self.driver())
            .finish_non_exhaustive()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if self.is_forked_copy() {
            // The destructors would release the parent's lock, change its files, and wait for its threads.
            let owned = (take(self.running.get_mut()), take(self.background.get_mut()));
            let shared = (self.shared.clone(), self.checkpoints.clone(), self.local.clone());
            return forget((owned, shared, self.snapshot_cache.clone(), self.gateway.get_mut().take()));
        }
        self.stop();
    }
}

/// Starts the cores' threads, and adds each to `threads`. The cores get the only senders of `events`, so its receiver
/// sees a disconnect if they all exit.
fn spawn_cores(
    driver: DriverKind,
    config: &Config,
    parts: &NodeParts,
    events: Sender<(u16, Event)>,
    threads: &mut Vec<(Arc<Mailbox>, JoinHandle<()>)>,
) -> io::Result<()> {
    let pins = fit::pins(config)?;
    // Core 0 comes last, because the others wait for it. If one can't be started, none has begun its recovery.
    for core in (0..config.cores).rev() {
        let setup = parts.core(config, core, pins[usize::from(core)], events.clone());
        threads.push((setup.mailbox.clone(), spawn(driver, setup)?));
    }
    Ok(())
}

fn lock(dir: &DataPath) -> Result<OpenDirectory, OpenError> {
    OpenDirectory::lock(dir).map_err(|error| match error {
        LockError::Held(holder) => OpenError::Locked { dir: dir.to_path_buf(), holder },
        LockError::Io(source) => OpenError::Dir { dir: dir.to_path_buf(), source },
    })
}

fn log_starting(config: &Config, driver: DriverKind) {
    tracing::info!(
        node = config.node.0, release = env!("CARGO_PKG_VERSION"), dir = %config.dir.display(),
        cores = config.cores, %driver, "node starting"
    );
}

fn ms_since(started_at: Nanos) -> u64 {
    (clock::now() - started_at) / 1_000_000
}

/// Returns the factory for the configured built-in store. For the durable store it also returns the `BackgroundGuard`,
/// which owns the store's background threads.
fn built_in_machines(
    settings: &Settings,
    dir: &DataPath,
) -> Result<(MachineFactory, Option<BackgroundGuard>), OpenError> {
    let config = &settings.config;
    let Store::Lsm(lsm) = &config.store else {
        let rows = RowMemory::new(settings.row_bytes_max(), settings.memory_plan().memory_bytes);
        return Ok((Arc::new(move |_| Box::new(MemoryStore::within(rows.clone()))), None));
    };
    let fail = |source| OpenError::Dir { dir: config.dir.clone(), source };
    let (stores, background) = Stores::open_with(dir, lsm, settings.compaction.threads).map_err(fail)?;
    Ok((Arc::new(move |shard| Box::new(LsmStore::new(shard, &stores))), Some(background)))
}

/// Binds the listen address, if the node has one. Warns if it is reachable from other hosts without mandatory TLS.
fn listen(config: &Config, keyring: Option<&Keyring>) -> Result<Option<TcpListener>, OpenError> {
    let Some(address) = config.listen_address() else { return Ok(None) };
    let listener = TcpListener::bind(address)
        .map_err(|source| OpenError::Listen { address: address.to_owned(), source })?;
    let is_private = listener.local_addr().is_ok_and(|bound| bound.ip().to_canonical().is_loopback());
    if !is_private && !keyring.is_some_and(Keyring::is_required) {
        let remedy =
            if keyring.is_some() { "tls.required = true ends" } else { "tls.ca, tls.cert and tls.key end" };
        tracing::warn!("anybody who reaches {address} may read, write and delete everything: {remedy} that");
    }
    Ok(Some(listener))
}
