//! Runs a benchmark against an existing cluster (`--endpoints`), through an [`ExternalCluster`].
//!
//! The cluster may hold real data, so the benchmark only writes under a new, empty prefix. However the benchmark
//! ends, its changes are undone: the nodes' settings are restored, the rows are deleted, and the prefix's shards
//! are merged again. `cleanup` does that work, and the [`janitor`] process runs it if the benchmark is killed. The
//! rows and their shards stay if `--keep` was given or verification failed.
//!
//! Invariant: the janitor is told about each change before the change is made.

mod cleanup;
pub mod janitor;
mod key_prefix;
mod shards;

use self::cleanup::Footprint;
use self::janitor::Janitor;
use crate::common::error::BenchError;
use crate::common::options::Endpoints;
use crate::common::setup::{Route, Setup, Store};
use crate::load::nodes::{Counters, Nodes};
use crate::load::prefix;
use crate::load::worker::Target;
use floe::cli::signals::StopSignals;
use floe::remote::Connector;
use floe::{Client, ClusterNode, ClusterStatus, Member, NodeId, NodeMetrics, NodeState, Setting, Settings};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

/// The timeout for fetching a node's metrics, or for reading or changing its settings.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const SETUP_TIMEOUT: Duration = Duration::from_secs(120);

/// A benchmark's session with an existing cluster. Dropping it undoes the benchmark's changes.
pub struct ExternalCluster {
    connector: Connector,
    client: Client,
    status: ClusterStatus,
    /// The nodes that were up at the beginning.
    nodes: Vec<ClusterNode>,
    /// The latest metrics for each node and boot epoch. Keeping earlier epochs ensures that the sums never
    /// decrease, even if a node stops or restarts.
    metrics: Mutex<BTreeMap<(u64, u64), NodeMetrics>>,
    footprint: Mutex<Footprint>,
    janitor: Janitor,
    /// The settings from `--set`, which apply throughout the run.
    fixed: Vec<(String, String)>,
}

fn failed(error: impl Display) -> BenchError {
    BenchError::ExternalCluster(error.to_string())
}

fn warn(text: impl Display) {
    eprintln!("{:>14}  {text}", "WARNING");
}

fn connector(cluster: &Endpoints) -> Result<Connector, BenchError> {
    let connector = cluster.tls()?.as_ref().map(Connector::with_tls).transpose().map_err(failed)?;
    // From this machine, an address that a node advertises could belong to a different cluster.
    Ok(connector.unwrap_or_default().for_one_cluster())
}

impl ExternalCluster {
    /// Connects to the cluster, chooses a prefix, and splits it into shards.
    ///
    /// Call this while the process still has only one thread. It blocks the stop signals, and all later threads
    /// must inherit that mask.
    pub fn begin(setup: &Setup) -> Result<(Self, Target), BenchError> {
        let [shards] = setup.shards[..] else {
            return Err(BenchError::NeedsLocalCluster("a sweep over --shards"));
        };

        let signals = StopSignals::block().map_err(failed)?;
        let connector = connector(&setup.running)?;
        let janitor = Janitor::start(&setup.running, signals)
            .map_err(|error| failed(format!("can't start the cleanup process: {error}")))?;

        // If the limit is still too low, connecting will report it.
        _ = floe::open_files::raise_limit();
        let connect = |_| {
            Ok(connector.connect(&setup.running.endpoints).map_err(failed)?.with_timeout(setup.timeout()))
        };
        let clients = (0..setup.clients).map(connect).collect::<Result<Vec<_>, BenchError>>()?;
        let client = clients[0].with_timeout(SETUP_TIMEOUT);
        let status = clients[0].admin().status().wait()?;
        let nodes = Vec::from_iter(status.nodes.iter().filter(|node| node.state == NodeState::Up).cloned());

        prefix::set(key_prefix::choose_prefix(&client, &setup.running)?);
        eprintln!("{:>14}  {} nodes are up; keys begin with {}", "cluster", nodes.len(), prefix::get());
        shards::check_role(&client, shards)?;

        let footprint = Footprint {
            prefix: prefix::get().into(),
            shards,
            keeps_rows: setup.keep,
            settings: BTreeMap::new(),
        };
        janitor.record(&footprint)?;
        let external = Self {
            connector,
            client,
            status,
            nodes,
            metrics: Mutex::default(),
            footprint: Mutex::new(footprint),
            janitor,
            fixed: setup.set.clone(),
        };

        external.fetch_metrics().map_err(failed)?;
        external.tune(&[])?;
        shards::prepare(&external.client, shards, external.nodes.len())?;
        Ok((
            external,
            Target { clients, leaders: Vec::new(), route: Route::Any, payload: setup.payload as usize },
        ))
    }

    /// Returns the options for the report, with the cluster's actual topology in place of the defaults.
    pub fn describe(&self, setup: &Setup) -> Setup {
        let is_in_memory = self
            .first_node_settings()
            .is_ok_and(|settings| matches!(settings.config.store, floe::Store::Memory));
        Setup {
            nodes: self.nodes.len().try_into().unwrap_or(u8::MAX),
            replicas: self.status.policy.replication as u8,
            cores: self.metrics.lock().values().map(|node| node.cores.len() as u16).fold(0, u16::max),
            store: if is_in_memory { Store::Memory } else { Store::Lsm },
            route: Route::Any,
            remote: true,
            tls: matches!(setup.running.tls(), Ok(Some(_))),
            ..setup.clone()
        }
    }

    /// All settings of the first node.
    pub fn first_node_settings(&self) -> Result<Settings, BenchError> {
        self.settings_of(self.nodes.first().ok_or_else(|| failed("no node is up"))?)
    }

    /// All settings of each node that was up at the beginning.
    pub fn all_settings(&self) -> Result<Vec<Settings>, BenchError> {
        self.nodes.iter().map(|node| self.settings_of(node)).collect()
    }

    fn settings_of(&self, node: &ClusterNode) -> Result<Settings, BenchError> {
        let mut settings = Settings::default();
        for status in self.connector.ask_settings(&node.address, &[], REQUEST_TIMEOUT).map_err(failed)? {
            // A newer node may have settings that this build doesn't know.
            if Setting::named(&status.name).is_ok() {
                settings.set(&status.name, &status.value)?;
            }
        }
        // A node doesn't report its `members` setting, so use the nodes that are up instead.
        let members = self.nodes.iter();
        settings.config.members =
            members.map(|node| Member { node: NodeId(node.node), address: node.address.clone() }).collect();
        Ok(settings)
    }

    /// Sets every node to its original settings plus `--set` and `changes`. This reverts the changes of earlier
    /// calls.
    pub fn tune(&self, changes: &[(&str, &str)]) -> Result<(), BenchError> {
        let fixed = self.fixed.iter().map(|(name, value)| (&**name, &**value));
        let changes = Vec::from_iter(fixed.chain(changes.iter().copied()));
        self.nodes.iter().try_for_each(|node| self.tune_node(node, &changes))
    }

    /// Reverts the earlier changes on one node, and applies `changes`.
    fn tune_node(&self, node: &ClusterNode, changes: &[(&str, &str)]) -> Result<(), BenchError> {
        let node_failed = |why| failed(format!("node {}: {why}", node.node));
        let mut footprint = self.footprint.lock();
        let original = footprint.settings.entry(node.address.clone()).or_default();
        // Before a setting is changed for the first time, save its original value and tell the janitor.
        if changes.iter().any(|(name, _)| !original.contains_key(*name)) {
            for status in
                self.connector.ask_settings(&node.address, &[], REQUEST_TIMEOUT).map_err(node_failed)?
            {
                if changes.iter().any(|(name, _)| *name == status.name) {
                    original.entry(status.name).or_insert(status.value);
                }
            }
            self.janitor.record(&footprint)?;
        }

        let reverted = footprint.settings[&node.address].iter().map(|(name, value)| (&**name, &**value));
        let all = Vec::from_iter(reverted.chain(changes.iter().copied()));
        if !all.is_empty() {
            let _changing = self.janitor.change_lock.lock();
            self.connector.ask_to_tune(&node.address, &all, REQUEST_TIMEOUT).map_err(node_failed)?;
        }
        Ok(())
    }

    /// Leaves the rows in the cluster when the run ends.
    pub fn keep_rows(&self) {
        let mut footprint = self.footprint.lock();
        footprint.keeps_rows = true;
        self.janitor.record(&footprint).unwrap_or_else(warn);
    }

    /// The longest round-trip time between two nodes, if any has been measured.
    pub fn longest_round_trip(&self) -> Option<Duration> {
        let metrics = self.metrics.lock();
        metrics
            .values()
            .flat_map(|node| &node.cores)
            .flat_map(|core| &core.round_trips)
            .map(|round_trip| Duration::from_nanos(round_trip.1))
            .max()
    }

    /// Fetches the metrics of all nodes in parallel.
    fn fetch_metrics(&self) -> Result<(), String> {
        let request = |ClusterNode { node, address, .. }: &ClusterNode| {
            let metrics = self
                .connector
                .ask_load_metrics(address, REQUEST_TIMEOUT)
                .map_err(|why| format!("node {node}: {why}"))?;
            self.metrics.lock().insert((*node, metrics.boot_epoch), metrics);
            Ok(())
        };
        std::thread::scope(|scope| {
            let requests = Vec::from_iter(self.nodes.iter().map(|node| scope.spawn(|| request(node))));
            requests.into_iter().try_for_each(|request| request.join().expect("a request doesn't panic"))
        })
    }
}

impl Nodes for ExternalCluster {
    fn counters(&self) -> Counters {
        self.fetch_metrics().unwrap_or_else(|why| warn(format!("the nodes' metrics are incomplete: {why}")));
        let mut sum = Counters::none();
        let mut resident = BTreeMap::new();
        for ((node, _), metrics) in &*self.metrics.lock() {
            sum.add(|name| {
                metrics.counters.iter().find(|counter| counter.0 == name).map(|counter| counter.1)
            });
            sum.cpu += Duration::from_nanos(metrics.cpu_ns);
            for &(ns, count) in metrics.log_writes.iter() {
                sum.latency.saturating_record_n(ns, count);
            }
            resident.insert(*node, metrics.resident_bytes);
        }
        Counters { rss_bytes: resident.values().sum(), ..sum }
    }

    fn driver(&self) -> String {
        let driver = self
            .nodes
            .iter()
            .find_map(|node| self.connector.ask_driver(&node.address, REQUEST_TIMEOUT).ok()?);
        driver.map_or_else(|| "unknown".into(), |driver| driver.to_string())
    }

    fn leaders_per_node(&self) -> Vec<usize> {
        let shards_led = |node: &ClusterNode| {
            let Ok(status) = self.connector.ask_status(&node.address, REQUEST_TIMEOUT) else { return 0 };
            status.shards.iter().filter(|shard| shard.is_leader).count()
        };
        self.nodes.iter().map(shards_led).collect()
    }
}

impl Drop for ExternalCluster {
    fn drop(&mut self) {
        self.footprint.get_mut().undo(&self.connector, Ok(self.client.clone()));
    }
}
