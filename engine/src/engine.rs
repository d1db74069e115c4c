//! A node: opens its directory, runs its cores, hands out clients.

mod builder;
mod checkpoint_files;
mod entry;
mod notes;
mod parts;
mod recoveries;
mod registry_watcher;
mod row_scrub;

pub use self::builder::EngineBuilder;
use self::checkpoint_files::CheckpointFiles;
use self::parts::Parts;
use self::registry_watcher::RegistryWatcher;
use self::row_scrub::RowScrub;
use crate::client::remote::Connector;
use crate::client::{Client, LocalNode};
use crate::config::{Config, Driver, DriverKind, Settings, Store};
use crate::dir_lock::{DirLock, lock_dir};
use crate::driver::{self, probe, spawn};
use crate::error::OpenError;
use crate::fit;
use crate::machine_kind::{self, Noted};
use crate::mailbox::Control;
use crate::node_handle::NodeHandle;
use crate::open_files;
use crate::tls::{Keyring, TlsStatus};
use crate::transport::gateway::Gateway;
use crate::transport::{Acceptor, HelloIdentity, PeerProber, PeerStores};
use crate::tuning::Tuner;
use floe_core::metrics::{CoreMetrics, Metrics};
use floe_core::placement::ClusterStatus;
use floe_core::protocol::codec::NodeStatus;
use floe_core::protocol::control::Notice;
use floe_core::seam::{Event, Failure, StartReport};
use floe_core::worker::MachineFactory;
use floe_os::clock::random;
use floe_os::space::Needs;
use floe_os::{clock, space};
use floe_raft::ConfigError;
use floe_shard::{MemoryStore, NodeId, ShardId};
use floe_store::{Figures, Janitor, LsmStore, Stores};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::{fmt, fs, io};

/// A running node. Dropping it shuts it down cleanly.
pub struct Engine {
    shared: Arc<NodeHandle>,
    metrics: Vec<Arc<CoreMetrics>>,
    checkpoints: Arc<CheckpointFiles>,
    report: StartReport,
    bound: Option<SocketAddr>,
    local: Arc<LocalNode>,
    /// Serves remote clients, from when the node has started until it stops.
    gateway: Mutex<Option<Arc<Gateway>>>,
    /// Does the background work of the durable stores. It outlives the cores.
    janitor: Mutex<Option<Janitor>>,
    /// Locked while the node stops, so that everybody who stops it waits until it has. Nobody else needs this lock.
    running: Mutex<Running>,
}

/// Parts that end when the node stops.
#[derive(Default)]
struct Running {
    threads: Vec<JoinHandle<()>>,
    acceptor: Option<Acceptor>,
    peer_prober: Option<PeerProber>,
    registry_watcher: Option<RegistryWatcher>,
    row_scrub: Option<Sender<()>>,
    /// Watches the free space of the disk.
    disk_watch: Option<space::Watch>,
    /// Held until the cores are gone.
    lock: Option<DirLock>,
}

impl Engine {
    /// Begins to configure a node whose data is in `dir`. The directory is created if it is missing.
    pub fn builder(dir: impl Into<PathBuf>) -> EngineBuilder {
        Config::embedded(dir).into()
    }

    /// Opens a node: alone with [`Config::embedded`], or in a cluster with [`Config::joining`] or [`Config::member`].
    /// [`Engine::builder`] does the same, and all that the other `open` functions do.
    ///
    /// Returns when recovery is done. Leaders may still have to be elected, and requests wait for them up to their
    /// deadline. In a new cluster they also wait until all of its `members` have run once: see [`Engine::notice`].
    ///
    /// # Errors
    /// Says which setting, file or port is the reason, and what to do.
    pub fn open(config: Config) -> Result<Self, OpenError> {
        Self::open_tuned(config.into())
    }

    /// [`Engine::open`] with a state machine of your own, which takes the place of `config.store`. One extra machine is
    /// made to ask it for its [kind](floe_shard::StateMachine::kind_name), and dropped.
    ///
    /// # Errors
    /// As [`Engine::open`].
    pub fn open_with(config: Config, machines: MachineFactory) -> Result<Self, OpenError> {
        Self::open_tuned_with(config.into(), machines)
    }

    /// [`Engine::open`] with all [`Settings`], also those that [`Config`] has no field for.
    ///
    /// # Errors
    /// As [`Engine::open`].
    pub fn open_tuned(settings: Settings) -> Result<Self, OpenError> {
        Self::open_locked(settings, None)
    }

    /// [`Engine::open_with`] with all [`Settings`].
    ///
    /// # Errors
    /// As [`Engine::open`].
    pub fn open_tuned_with(settings: Settings, machines: MachineFactory) -> Result<Self, OpenError> {
        Self::open_locked(settings, Some(machines))
    }

    /// Clears the mark that an earlier release put on a directory which it took for an outdated copy. Such a release
    /// also marked a healthy node that had got another node's address. Returns whether there was such a mark. A mark
    /// made by this release stays.
    ///
    /// Open the node afterwards while all other nodes run: one that knows a later start refuses a true copy again.
    ///
    /// # Errors
    /// A node runs on the directory, or `peers.floe` can't be read or written.
    pub fn recheck_directory(dir: impl AsRef<Path>) -> Result<bool, OpenError> {
        let _lock = lock_dir(dir.as_ref())?;
        Ok(PeerStores::recheck(dir.as_ref()).map_err(Failure::Boot)?)
    }

    fn open_locked(mut settings: Settings, machines: Option<MachineFactory>) -> Result<Self, OpenError> {
        fit::resolve_cores(&mut settings);
        fit::resolve_budgets(&mut settings);
        settings.validate()?;
        settings.config.clients_max = open_files::clients_served(&settings.config);
        let config = &settings.config;
        let driver = driver::choose(settings.named_driver())?;
        let keyring = settings.keyring()?;
        let lock = lock_dir(&config.dir)?;
        space::release_spare(&config.dir);
        let listener = listen(config, keyring.as_deref())?;
        let (machines, janitor) = match machines {
            Some(machines) => (machines, None),
            None => own_machines(&settings)?,
        };
        let stores = PeerStores::open(&config.dir).map_err(Failure::Boot)?;
        let empty = machines(ShardId(1));
        let kind = empty.kind_name();
        let noted = machine_kind::check_machine(&config.dir, &*empty).map_err(Failure::Boot)?;
        let entry = entry::enter(&mut settings, listener.as_ref(), &*empty, keyring)?;
        drop(empty);
        fit::report(&settings, entry.cluster_state.members().len().saturating_sub(1));
        let (config, parts) = (&settings.config, Parts::new(&settings, machines, stores, entry));
        let tuner =
            Arc::new(Tuner::new(&settings, parts.mailboxes.clone(), janitor.as_ref().map(Janitor::stores)));
        let needs: Box<dyn Fn() -> Needs + Send> = match &janitor {
            Some(janitor) => Box::new(parts.look_after(janitor)),
            None => Box::new(Needs::default),
        };
        let disk_watch = space::Watch::start(&config.dir, &parts.disk, needs).map_err(OpenError::Spawn)?;
        let (events, arrived) = channel();
        let mut cores = (0..).zip(fit::pins(config).map_err(OpenError::Spawn)?);
        let mut threads = Vec::new();
        let spawned = cores.try_for_each(|(core, pin)| {
            threads.push(spawn(driver, parts.core(config, core, pin, events.clone()))?);
            Ok(())
        });
        drop(events);
        let shared = parts.access(config, driver);

        let local = Arc::new(LocalNode { tuner, keyring: parts.entry.keyring.clone() });
        let (disk_watch, lock) = (Some(disk_watch), Some(lock));
        let running = Running { threads, disk_watch, lock, ..Running::default() };
        let mut engine = Self {
            shared,
            metrics: parts.metrics.clone(),
            checkpoints: parts.checkpoints.clone(),
            report: StartReport::default(),
            bound: None,
            local,
            gateway: Mutex::default(),
            janitor: Mutex::new(janitor),
            running: Mutex::new(running),
        };
        // From here on, an error drops the engine, which stops the cores before it unlocks the directory.
        let started = spawned.map_err(OpenError::Spawn).and_then(|()| engine.await_start(&arrived));
        space::keep_spare(&config.dir);
        engine.report = started?;
        if noted == Noted::AfterStart {
            machine_kind::note(&config.dir, kind).map_err(Failure::Boot)?;
        }
        engine.janitor.get_mut().iter().for_each(|janitor| parts.remove_strays(janitor));
        parts.start_transactions(&engine.shared, &engine.report);
        engine.connect(config, listener, parts).map_err(OpenError::Spawn)?;
        Ok(engine)
    }

    /// Connects the node with others, and lets others connect to it. Its identity is durable by now.
    fn connect(&mut self, config: &Config, listener: Option<TcpListener>, parts: Parts) -> io::Result<()> {
        let Parts { identity, mailboxes, metrics: cores, stores, .. } = parts;
        let (tuner, keyring) = (self.local.tuner.clone(), self.keyring());
        let own = HelloIdentity {
            cluster: config.cluster,
            node: config.node,
            store_uuid: self.report.store_uuid,
            boot_epoch: self.report.boot_epoch,
            cores: config.cores,
        };
        identity.set(own.clone()).expect("set here only");
        for mailbox in &mailboxes {
            mailbox.control(Control::Connect);
        }
        let gateway = Gateway::new(
            &own,
            config,
            stores.clone(),
            self.shared.clone(),
            cores.clone(),
            tuner.clone(),
            keyring.clone(),
        );
        *self.gateway.get_mut() = Some(gateway.clone());
        // A node without an address has no peers, and no replicas to compare its own with.
        let Some(listener) = listener else { return Ok(()) };
        // The boot record has the directory id by now. Only a node that has just joined has this file.
        let _ = fs::remove_file(config.dir.join(notes::JOIN.0));
        let (cluster_state, client) = (self.shared.cluster_state.clone(), self.client());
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
        running.registry_watcher =
            Some(RegistryWatcher::start(config, &cluster_state, gateway, connector, bound)?);
        running.row_scrub =
            Some(RowScrub { node: config.node, client, tuner, cluster_state, cores }.start()?);
        Ok(())
    }

    /// The driver that this node runs on.
    pub fn driver(&self) -> DriverKind {
        self.shared.driver
    }

    /// A client of this node, for any thread and any async runtime.
    pub fn client(&self) -> Client {
        Client::embedded(self.shared.clone(), &self.local, self.local.tuner.timeout())
    }

    /// Changes settings of this node while it runs: all of `changes`, or none. Each is a name and a value, as for
    /// [`Settings::set`]. Every core takes them with its next turn. They last until the node stops.
    ///
    /// No change breaks a lease or loses a write, and nodes may differ in their settings. But keep each node's
    /// `heartbeat_interval` below half of every node's `election_timeout_min`, or there are needless elections.
    ///
    /// ```no_run
    /// # let engine = floe::Engine::builder("data").open()?;
    /// engine.tune(&[("election_timeout_min", "1s"), ("election_timeout_max", "2s")])?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// Names a setting that is unknown, breaks a bound, or can't change while the node runs.
    pub fn tune(&self, changes: &[(&str, &str)]) -> Result<(), ConfigError> {
        self.local.tuner.tune(changes)
    }

    /// The settings in force. For cores and budgets that were "auto" they have the numbers that were chosen.
    pub fn settings(&self) -> Settings {
        self.local.tuner.settings()
    }

    /// This node's number. A node that joins gets it from the cluster.
    pub fn node(&self) -> NodeId {
        self.shared.node
    }

    /// The address at which others reach this node, if it has one.
    pub fn address(&self) -> Option<&str> {
        Some(&*self.shared.cluster_state.setup.node_info.address).filter(|address| !address.is_empty())
    }

    /// The address that this node has bound, if it listens. Unlike [`Engine::address`] it is never a name.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.bound
    }

    /// The cluster's status as of this node's last report; `None` if the meta shard hasn't answered for five seconds.
    /// Unlike [`Admin::status`](crate::Admin::status) it sends no request.
    pub fn cluster(&self) -> Option<ClusterStatus> {
        self.shared.cluster_state.status(clock::now())
    }

    /// What recovery found when the node started.
    pub fn start_report(&self) -> &StartReport {
        &self.report
    }

    /// Counters and latencies of all cores, added up.
    pub fn metrics(&self) -> Metrics {
        let mut sum = Metrics::sum(self.metrics.iter().map(|core| &**core));
        if let Some(janitor) = &*self.janitor.lock() {
            janitor.apply_latency().add_to(&mut sum.apply_latency);
            sum.write_buffer_bytes = janitor.write_buffer_bytes();
            Figures {
                flushed_bytes: sum.store_flushed_bytes,
                merged_bytes: sum.store_merged_bytes,
                merges_failed: sum.store_merges_failed,
                backlog_bytes: sum.store_backlog_bytes,
                disk_bytes: sum.store_disk_bytes,
                runs_max: sum.store_runs_max,
                cache_bytes: sum.store_cache_bytes,
                cache_hits: sum.store_cache_hits,
                cache_misses: sum.store_cache_misses,
            } = janitor.figures();
        }
        sum.clients = self.gateway.lock().as_ref().map_or(0, |gateway| gateway.clients() as u64);
        sum.descriptors_lacked = floe_os::open_files::lacked();
        sum
    }

    /// The last replicas that were found damaged since the start, each with the reason. They may be repaired by now.
    #[doc(hidden)]
    pub fn damage_found(&self) -> Vec<(ShardId, String)> {
        self.metrics.iter().flat_map(|core| core.damage.lock().clone()).collect()
    }

    /// The status of the node's cores and replicas. Asks each core, and waits for up to 2 s for one that is stuck.
    /// Empty after the node was stopped.
    pub fn status(&self) -> NodeStatus {
        self.gateway().map(|gateway| gateway.status()).unwrap_or_default()
    }

    /// Why a core of this node has ended by itself, for example because its log's disk failed; `None` while all work.
    /// Requests for the core's shards are then refused as `Unavailable`, and other nodes lead these shards. The other
    /// cores go on. The core doesn't come back by itself: shut the node down, and open it again once the reason is
    /// gone.
    pub fn failure(&self) -> Option<String> {
        let mut cores = self.metrics.iter().enumerate();
        cores.find_map(|(core, metrics)| Some(format!("core {core} has ended: {}", metrics.failure.get()?)))
    }

    /// What the node's operator should know, and what to do. There is a notice if the node's peers keep it out, for
    /// example because it has lost its directory. There is also one if the node has no replicas: it waits for the other
    /// nodes of a new cluster, or it came to an existing cluster with an empty directory.
    pub fn notice(&self) -> Option<Notice> {
        self.gateway()?.notice()
    }

    /// Why the node is cut off from its cluster, for the command's `/health`.
    #[doc(hidden)]
    pub fn isolation(&self) -> Option<String> {
        self.shared.cluster_state.isolation(clock::now())
    }

    /// Why this new node may stand in the place of a lost one, for the command's `/health`.
    #[doc(hidden)]
    pub fn unmet_predecessor(&self) -> Option<String> {
        self.shared.cluster_state.unmet_predecessor()
    }

    /// The status of the node's TLS, and when its certificate expires; `None` if it has no TLS, or was stopped.
    pub fn tls_status(&self) -> Option<TlsStatus> {
        self.gateway()?.tls_status()
    }

    /// The node's certificate, for the command's own server of metrics.
    #[doc(hidden)]
    pub fn keyring(&self) -> Option<Arc<Keyring>> {
        self.local.keyring.clone()
    }

    /// Reaches the nodes of this cluster in this node's name, for the command's `/ready` and `/may-stop`.
    #[doc(hidden)]
    pub fn connector(&self) -> Connector {
        Connector::of_node(self.keyring()).for_origin(self.shared.cluster_state.origin())
    }

    fn gateway(&self) -> Option<Arc<Gateway>> {
        self.gateway.lock().clone()
    }

    /// The leading node of each shard that has a replica here, as far as this node knows it.
    pub fn leaders(&self) -> BTreeMap<ShardId, Option<NodeId>> {
        self.metrics.iter().flat_map(|core| core.leaders.lock().clone()).collect()
    }

    /// A number that rises whenever [`Engine::leaders`] changes. It costs the same with any number of shards. To follow
    /// the leaders, poll this number, and call `leaders` after it has risen.
    pub fn leader_changes(&self) -> u64 {
        self.metrics.iter().map(|core| core.leader_changes.load(Ordering::Acquire)).sum()
    }

    /// Shuts down cleanly: hands leaderships over to other nodes, finishes what is under way (for up to three seconds),
    /// seals the log, and returns when every thread has ended. Callers are served until the leaderships are gone. For
    /// an engine that is shared, in an `Arc` say, there is [`Engine::stop`].
    pub fn shutdown(self) {
        self.stop();
    }

    /// [`Engine::shutdown`] by reference. Returns when the node has stopped, even if others stop it at the same time or
    /// did so before. Then the directory can be opened again, and clients' calls fail.
    ///
    /// ```no_run
    /// # use std::sync::Arc;
    /// let engine = Arc::new(floe::Engine::builder("data").open()?);
    /// let on_signal = { let engine = engine.clone(); move || engine.stop() };
    /// # on_signal();
    /// # Ok::<(), floe::OpenError>(())
    /// ```
    pub fn stop(&self) {
        let mut running = self.running.lock();
        running.peer_prober = None;
        running.row_scrub = None;
        running.disk_watch = None;
        running.acceptor = None;
        for mailbox in &self.shared.mailboxes {
            mailbox.control(Control::Shutdown);
        }
        for thread in running.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a core's thread panicked");
            }
        }
        // Both are taken out before they are ended. So a thread that asks for the node's status meanwhile doesn't wait
        // for that.
        let (gateway, janitor) = (self.gateway.lock().take(), self.janitor.lock().take());
        if let Some(gateway) = gateway {
            gateway.close();
        }
        self.shared.readers.iter().for_each(|readers| readers.close());
        drop(self.shared.cells.checks.take_unused(u64::MAX));
        self.checkpoints.close();
        janitor.into_iter().for_each(Janitor::close);
        running.registry_watcher = None;
        running.lock = None;
    }

    /// Waits until every core has started; fails with the first that can't.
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
    /// Operations of io_uring that the driver needs.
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
        self.stop();
    }
}

/// The factory of the state machines that the configuration asks for, and the janitor if they are durable stores.
fn own_machines(settings: &Settings) -> Result<(MachineFactory, Option<Janitor>), OpenError> {
    let config = &settings.config;
    let Store::Lsm(lsm) = &config.store else {
        return Ok((Arc::new(|_| Box::new(MemoryStore::new())), None));
    };
    let fail = |source| OpenError::Dir { dir: config.dir.clone(), source };
    let (stores, janitor) = Stores::open_with(&config.dir, lsm, settings.compaction.threads).map_err(fail)?;
    Ok((Arc::new(move |shard| Box::new(LsmStore::new(shard, &stores))), Some(janitor)))
}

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
