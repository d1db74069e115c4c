//! [`Visit`]: a benchmark's stay in a cluster that runs already.
//!
//! It writes only below a prefix that was empty. When it ends, also by an error, the nodes get their settings back and
//! the rows are deleted. Its shards then merge by themselves.

mod settings;
mod shards;

use self::settings::Borrowed;
use crate::error::BenchError;
use crate::load::nodes::{Counters, Nodes};
use crate::load::prefix;
use crate::load::shift::Site;
use crate::setup::{Route, Setup, Store};
use floe::cli::signals::StopSignals;
use floe::remote::Connector;
use floe::{Client, ClusterNode, ClusterStatus, NodeFigures, NodeState, Settings};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

/// How long a node may take to tell its figures, or to change its settings.
const ASK_LIMIT: Duration = Duration::from_secs(5);
const SET_UP_LIMIT: Duration = Duration::from_secs(120);
const EXIT_INTERRUPTED: i32 = 130;

pub struct Visit {
    connector: Connector,
    client: Client,
    status: ClusterStatus,
    /// The nodes that were up at the beginning.
    nodes: Vec<ClusterNode>,
    /// The last figures of each start of each node. So the sums never fall, even if a node stops or restarts.
    figures: Mutex<BTreeMap<(u64, u64), NodeFigures>>,
    settings: Arc<Mutex<Borrowed>>,
    /// What `--set` has changed.
    fixed: Vec<(String, String)>,
    pub keeps_rows: bool,
}

fn failed(error: impl Display) -> BenchError {
    BenchError::Visit(error.to_string())
}

fn warn(text: impl Display) {
    eprintln!("{:>14}  {text}", "WARNING");
}

fn say_rows_stay() {
    eprintln!("{:>14}  `floe delete --prefix {}` removes them", "rows kept", prefix::get());
}

impl Visit {
    /// Call it while the process has one thread, so that all threads leave its signals alone.
    pub fn begin(setup: &Setup) -> Result<(Self, Site), BenchError> {
        let [shards] = setup.shards[..] else {
            return Err(BenchError::NeedsOwnNodes("a sweep over --shards"));
        };
        let tls = setup.running.tls()?;
        let signals = StopSignals::block().map_err(failed)?;
        let connector =
            tls.as_ref().map(Connector::with_tls).transpose().map_err(failed)?.unwrap_or_default();
        // Seen from this machine, a member's address may lead into another cluster.
        let connector = connector.for_one_cluster();
        let settings = Arc::new(Mutex::new(Borrowed::new(connector.clone())));
        prefix::set(format!("{}{:08x}/", setup.running.prefix, RandomState::new().hash_one(0) as u32));
        leave_on(signals, settings.clone());
        // If the limit is too low, connecting says so.
        _ = floe::open_files::raise_limit();
        let connect = |_| {
            Ok(connector.connect(&setup.running.endpoints).map_err(failed)?.with_timeout(setup.timeout()))
        };
        let clients = (0..setup.clients).map(connect).collect::<Result<Vec<_>, BenchError>>()?;
        if clients[0]
            .scan_prefix(prefix::get())
            .limit(1)
            .into_iter()
            .next()
            .transpose()
            .map_err(failed)?
            .is_some()
        {
            return Err(failed(format!("the prefix {} has rows already: run again", prefix::get())));
        }
        let (client, status) = (clients[0].with_timeout(SET_UP_LIMIT), clients[0].admin().status().wait()?);
        let nodes = Vec::from_iter(status.nodes.iter().filter(|it| it.state == NodeState::Up).cloned());
        eprintln!("{:>14}  {} nodes are up; keys begin with {}", "cluster", nodes.len(), prefix::get());
        let (figures, fixed, keeps_rows) = (Mutex::default(), setup.set.clone(), setup.keep);
        let visit = Self { connector, client, status, nodes, figures, settings, fixed, keeps_rows };
        visit.ask_figures().map_err(failed)?;
        visit.tune(&[])?;
        shards::prepare(&visit.client, shards, visit.nodes.len())?;
        Ok((visit, Site { clients, leaders: Vec::new(), route: Route::Any, payload: setup.payload as usize }))
    }

    /// The options with what the cluster has in their place, for a report.
    pub fn describe(&self, setup: &Setup) -> Setup {
        let is_in_memory = self.own_settings().is_ok_and(|it| matches!(it.config.store, floe::Store::Memory));
        Setup {
            nodes: self.nodes.len().try_into().unwrap_or(u8::MAX),
            replicas: self.status.policy.replication as u8,
            cores: self.figures.lock().values().map(|it| it.cores.len() as u16).fold(0, u16::max),
            store: if is_in_memory { Store::Memory } else { Store::Lsm },
            route: Route::Any,
            remote: true,
            tls: matches!(setup.running.tls(), Ok(Some(_))),
            ..setup.clone()
        }
    }

    /// The first node's store, and those of its settings that can change while it runs.
    pub fn own_settings(&self) -> Result<Settings, BenchError> {
        let first = self.nodes.first().ok_or_else(|| failed("no node is up"))?;
        let mut settings = Settings::from(floe::config_file::defaults());
        for it in self.connector.ask_settings(&first.address, &[], ASK_LIMIT).map_err(failed)? {
            if it.name == "store.kind" || floe::Setting::named(&it.name).is_ok_and(|known| known.is_live()) {
                settings.set(&it.name, &it.value)?;
            }
        }
        Ok(settings)
    }

    /// From now on the nodes have their own settings, but for `--set` and these changes.
    pub fn tune(&self, changes: &[(&str, &str)]) -> Result<(), BenchError> {
        let fixed = self.fixed.iter().map(|(name, value)| (&**name, &**value));
        let (changes, mut settings) =
            (Vec::from_iter(fixed.chain(changes.iter().copied())), self.settings.lock());
        self.nodes.iter().try_for_each(|it| {
            settings.change(&it.address, &changes).map_err(|why| failed(format!("node {}: {why}", it.node)))
        })
    }

    /// The round trip of the two nodes that are furthest apart, if they have measured one.
    pub fn longest_round_trip(&self) -> Option<Duration> {
        let figures = self.figures.lock();
        figures
            .values()
            .flat_map(|it| &it.cores)
            .flat_map(|it| &it.round_trips)
            .map(|it| Duration::from_nanos(it.1))
            .max()
    }

    /// Asks all nodes at once.
    fn ask_figures(&self) -> Result<(), String> {
        let ask = |ClusterNode { node, address, .. }: &ClusterNode| {
            let told = self
                .connector
                .ask_figures(address, ASK_LIMIT)
                .map_err(|why| format!("node {node}: {why}"))?;
            let told =
                told.ok_or_else(|| format!("node {node} tells no figures: upgrade it to release 0.4"))?;
            self.figures.lock().insert((*node, told.boot_epoch), told);
            Ok(())
        };
        std::thread::scope(|scope| {
            let asked = Vec::from_iter(self.nodes.iter().map(|node| scope.spawn(|| ask(node))));
            asked.into_iter().try_for_each(|it| it.join().expect("asking doesn't panic"))
        })
    }
}

/// The rows stay, since callers still write them.
fn leave_on(signals: StopSignals, settings: Arc<Mutex<Borrowed>>) {
    std::thread::spawn(move || {
        if signals.wait().is_ok() {
            // No trial begins while this is locked.
            let mut settings = settings.lock();
            settings.give_back();
            say_rows_stay();
            std::process::exit(EXIT_INTERRUPTED);
        }
    });
}

impl Nodes for Visit {
    fn counters(&self) -> Counters {
        self.ask_figures().unwrap_or_else(|why| warn(format!("the nodes' figures are incomplete: {why}")));
        let (mut sum, mut resident) = (Counters::none(), BTreeMap::new());
        for ((node, _), figures) in &*self.figures.lock() {
            sum.add(|name| figures.counter(name));
            sum.cpu += Duration::from_nanos(figures.cpu_ns);
            figures.log_writes.iter().for_each(|&(ns, count)| sum.latency.saturating_record_n(ns, count));
            resident.insert(*node, figures.resident_bytes);
        }
        Counters { rss_bytes: resident.values().sum(), ..sum }
    }

    fn driver(&self) -> String {
        let driver =
            self.nodes.iter().find_map(|it| self.connector.ask_driver(&it.address, ASK_LIMIT).ok()?);
        driver.map_or_else(|| "unknown".into(), |it| it.to_string())
    }

    fn spread(&self) -> Vec<usize> {
        let statuses = self.nodes.iter().map(|it| self.connector.ask_status(&it.address, ASK_LIMIT));
        statuses.map(|it| it.map_or(0, |it| it.shards.iter().filter(|it| it.is_leader).count())).collect()
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        self.settings.lock().give_back();
        if self.keeps_rows
            || self.client.exactly_once().delete_prefix_blocking(prefix::get()).map_err(warn).is_err()
        {
            say_rows_stay();
        }
    }
}
