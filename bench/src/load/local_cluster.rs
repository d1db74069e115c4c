//! Runs a cluster inside the benchmark's process. Each node has its own data directory, WAL and TCP port.

use crate::common::error::BenchError;
use crate::common::progress::Progress;
use crate::common::setup::{Route, Setup};
use crate::load::nodes::{Counters, Nodes};
use crate::load::worker::Target;
use floe::cli::authority::{Authority, DAY_S};
use floe::remote::Connector;
use floe::tls::Holder;
use floe::{Client, Engine, Member, NodeId, Settings, ShardId, Tls};
use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const CLUSTER_ID: u128 = 0xF10E;
/// Startup fails if no additional shard elects a leader for this long.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(30);
const LEADERS_POLL: Duration = Duration::from_millis(20);
/// These ports are below the kernel's ephemeral range. Otherwise a node that is reconnecting could happen to take
/// another node's port for its outgoing connection.
const PORTS: std::ops::Range<u16> = 17_000..32_000;
/// Roughly how many open files a node needs, apart from its client connections.
const FILES_PER_NODE: u64 = 300;

/// The directories, addresses and settings of the nodes. They are reused when the cluster is reopened.
pub struct NodeLayout {
    /// One directory per node.
    dirs: Vec<PathBuf>,
    /// One address per node. It is empty for a single node without remote clients.
    members: Vec<Member>,
    /// The settings that all nodes share.
    shared: Settings,
    /// With TLS, the certificate files of each node, followed by those that the clients share.
    tls: Vec<Tls>,
}

impl NodeLayout {
    /// Chooses directories under `dir` and free loopback ports, and creates certificates if TLS is enabled.
    pub fn choose(dir: &Path, options: &Setup) -> Result<Self, BenchError> {
        let nodes = options.nodes;
        if options.remote {
            raise_open_files(options)?;
        }
        let ports = if nodes == 1 && !options.remote { Vec::new() } else { free_ports(usize::from(nodes))? };
        let member = |(number, port): (u64, &u16)| Member {
            node: NodeId(number),
            address: format!("127.0.0.1:{port}"),
        };
        Ok(Self {
            dirs: (1..=nodes).map(|node| dir.join(format!("node-{node}"))).collect(),
            members: (1..).zip(&ports).map(member).collect(),
            shared: options.settings()?,
            tls: if options.tls {
                issue_certificates(dir, nodes).map_err(|message| BenchError::Command { message })?
            } else {
                Vec::new()
            },
        })
    }

    /// The nodes' directories.
    pub fn dirs(&self) -> &[PathBuf] {
        &self.dirs
    }

    /// Connects `count` remote clients.
    fn connect(&self, count: u16) -> Result<Vec<Client>, BenchError> {
        let addresses: Vec<_> = self.members.iter().map(|member| &member.address).collect();
        let progress = Progress::new("connecting", u64::from(count));
        let connector = self.tls.last().map(Connector::with_tls).transpose();
        let connector =
            connector.map_err(|source| BenchError::Connect { number: 1, source })?.unwrap_or_default();
        let connect = |number| {
            progress.at(u64::from(number), || format!("{number} of {count} clients"));
            connector.connect(&addresses).map_err(|source| BenchError::Connect { number, source })
        };
        (1..=count).map(connect).collect()
    }

    /// Returns the settings of the node with this index.
    pub fn settings(&self, index: usize) -> Settings {
        let mut settings = self.shared.clone();
        let config = &mut settings.config;
        config.dir = self.dirs[index].clone();
        config.node = node_id(index);
        config.cluster = CLUSTER_ID;
        config.members = self.members.clone();
        match self.tls.get(index) {
            Some(files) => settings.with_tls(files.clone()),
            None => settings,
        }
    }
}

/// Creates a CA under `dir`, and issues a certificate for each node and one for the clients.
fn issue_certificates(dir: &Path, nodes: u8) -> Result<Vec<Tls>, String> {
    const VALIDITY_S: i64 = 365 * DAY_S;
    let authority = Authority::create(&dir.join("certs"), VALIDITY_S)?;
    let holders = (0..usize::from(nodes)).map(node_id).map(Holder::Node);
    let holders = holders.chain([Holder::Client { name: "bench".into(), role: None }]);
    holders.map(|holder| authority.issue(&holder, &[], VALIDITY_S)).collect()
}

/// Raises the open file limit. This process holds both ends of a connection between every client and every node.
fn raise_open_files(options: &Setup) -> Result<(), BenchError> {
    let needed = u64::from(options.nodes) * (FILES_PER_NODE + 2 * u64::from(options.clients));
    match floe::open_files::raise_limit() {
        Ok(limit) if limit < needed => Err(BenchError::TooFewFiles { needed, limit }),
        // If the limit can't be raised, it may still be enough. Otherwise the nodes will report it.
        _ => Ok(()),
    }
}

/// Converts a node's index, which starts at 0, to its id, which starts at 1.
fn node_id(index: usize) -> NodeId {
    NodeId(index as u64 + 1)
}

/// Returns `count` ports that are currently free. They all stay bound until the last one has been found.
pub fn free_ports(count: usize) -> Result<Vec<u16>, BenchError> {
    let span = PORTS.end - PORTS.start;
    // Concurrent runs have similar process ids, so multiply to move their starting points apart.
    let first = (std::process::id().wrapping_mul(97) % u32::from(span)) as u16;
    let candidates = (0..span).map(|step| PORTS.start + (first + step) % span);
    let bind = |port: u16| TcpListener::bind(("127.0.0.1", port));
    let held: Vec<_> = candidates.filter_map(|port| Some((port, bind(port).ok()?))).take(count).collect();
    if held.len() < count {
        let source = std::io::ErrorKind::AddrInUse.into();
        return Err(BenchError::Ports { count, source });
    }
    Ok(held.into_iter().map(|(port, _)| port).collect())
}

/// Turns automatic splits off.
pub fn fix_shards(client: &Client) -> Result<(), BenchError> {
    let client = client.with_timeout(Duration::from_secs(60));
    let mut policy = client.admin().status().wait()?.policy;
    policy.split_bytes = 0;
    policy.split_load = 0;
    Ok(client.admin().set_policy(policy).wait()?)
}

/// Cumulative activity counters, summed over all nodes.
#[derive(Clone, Copy)]
pub struct Activity {
    /// The number of frames sent to other nodes.
    pub frames: u64,
    /// The total size of those frames.
    pub bytes: u64,
    /// The number of event loop iterations (turns) of all cores.
    pub turns: u64,
    /// The number of elections, including leadership transfers.
    pub elections: u64,
}

/// The running cluster.
pub struct LocalCluster {
    engines: Vec<Engine>,
    /// The shard ids, sorted. Other tables refer to a shard by its index in this list.
    shards: Vec<ShardId>,
    /// The value of [`Self::leader_changes`] at the last [`Self::refresh`].
    changes_seen: AtomicU64,
}

impl LocalCluster {
    /// Starts all nodes in parallel, and waits until every shard has a leader. `progress` receives the number of
    /// shards that have a leader, and the total.
    pub fn open(
        layout: &NodeLayout,
        options: &Setup,
        mut progress: impl FnMut(usize, usize),
    ) -> Result<Self, BenchError> {
        let open = |index: usize| {
            let node = node_id(index).0;
            Engine::open_tuned(layout.settings(index)).map_err(|source| BenchError::Open { node, source })
        };
        let engines = std::thread::scope(|scope| {
            let threads: Vec<_> = Vec::from_fn(layout.dirs.len(), |index| scope.spawn(move || open(index)));
            let joined = threads.into_iter().map(|thread| thread.join().expect("Engine::open doesn't panic"));
            joined.collect::<Result<Vec<_>, _>>()
        })?;
        let mut cluster = Self { engines, shards: Vec::new(), changes_seen: AtomicU64::new(0) };
        cluster.await_leaders(options.shards() as usize, &mut progress)?;
        Ok(cluster)
    }

    fn await_leaders(
        &mut self,
        shards: usize,
        progress: &mut dyn FnMut(usize, usize),
    ) -> Result<(), BenchError> {
        let mut changes_seen = 0;
        let mut led = 0;
        let mut progressed_at = Instant::now();
        loop {
            let polled_at = Instant::now();
            let changes = self.leader_changes();
            if changes != std::mem::replace(&mut changes_seen, changes) {
                let leaders = self.leaders();
                let led_now = leaders.values().flatten().count();
                if leaders.len() >= shards && led_now == leaders.len() {
                    self.shards = leaders.into_keys().collect();
                    return Ok(());
                }
                if led_now > led {
                    led = led_now;
                    progressed_at = Instant::now();
                }
            }
            progress(led.min(shards), shards);
            if progressed_at.elapsed() > LEADERS_TIMEOUT {
                let missing = shards.saturating_sub(led).max(1);
                return Err(BenchError::NoLeaders { seconds: LEADERS_TIMEOUT.as_secs(), missing, shards });
            }
            // Listing a very large number of shards is slow, so back off to leave the CPUs to the nodes.
            std::thread::sleep(LEADERS_POLL.max(10 * polled_at.elapsed()));
        }
    }

    /// A counter that increases whenever a node learns of a new leader.
    pub fn leader_changes(&self) -> u64 {
        self.engines.iter().map(Engine::leader_changes).sum()
    }

    /// Returns the index of each shard's leader. A node that claims to lead takes precedence over what other nodes
    /// believe.
    fn leaders(&self) -> BTreeMap<ShardId, Option<usize>> {
        let mut leaders = BTreeMap::new();
        for (index, engine) in self.engines.iter().enumerate() {
            for (shard, leader) in engine.leaders() {
                let leader = leader.map(|node| node.0 as usize - 1);
                let known = leaders.entry(shard).or_insert(leader);
                if known.is_none() || leader == Some(index) {
                    *known = leader;
                }
            }
        }
        leaders
    }

    /// Creates the clients and the leader table that callers use.
    pub fn target(&self, layout: &NodeLayout, options: &Setup) -> Result<Target, BenchError> {
        let (clients, route) = match options.remote_clients() {
            // A remote client routes to the leader on its own.
            Some(count) => (layout.connect(count)?, Route::Any),
            None => (self.engines.iter().map(Engine::client).collect(), options.route),
        };
        let target = Target {
            clients: clients.iter().map(|client| client.with_timeout(options.timeout())).collect(),
            leaders: self.shards.iter().map(|_| AtomicU8::new(0)).collect(),
            route,
            payload: options.payload as usize,
        };
        self.record_leaders(&target);
        Ok(target)
    }

    fn record_leaders(&self, target: &Target) {
        for (slot, leader) in target.leaders.iter().zip(self.leaders().into_values()) {
            if let Some(index) = leader.and_then(|index| u8::try_from(index).ok()) {
                slot.store(index, Ordering::Relaxed);
            }
        }
    }

    /// Changes settings on all nodes at runtime.
    pub fn tune(&self, changes: &[(&str, &str)]) -> Result<(), BenchError> {
        Ok(self.engines.iter().try_for_each(|engine| engine.tune(changes))?)
    }

    /// The shard ids, in ascending order.
    pub fn shards(&self) -> &[ShardId] {
        &self.shards
    }

    /// Returns the nodes' cumulative activity counters.
    pub fn activity(&self) -> Activity {
        let mut sum = Activity { frames: 0, bytes: 0, turns: 0, elections: 0 };
        for metrics in self.engines.iter().map(Engine::metrics) {
            sum.frames += metrics.frames_sent;
            sum.bytes += metrics.bytes_sent;
            sum.turns += metrics.turns;
            sum.elections += metrics.elections;
        }
        sum
    }

    /// Shuts all nodes down in parallel.
    pub fn close(self) {
        std::thread::scope(|scope| {
            for engine in self.engines {
                scope.spawn(move || engine.shutdown());
            }
        });
    }
}

impl Nodes for LocalCluster {
    fn counters(&self) -> Counters {
        let mut sum = Counters::none();
        for metrics in self.engines.iter().map(Engine::metrics) {
            let all = metrics.counters();
            sum.add(|name| all.iter().find(|counter| counter.0 == name).map(|counter| counter.2));
            sum.latency += metrics.wal_write_latency;
            sum.apply += metrics.apply_latency;
        }
        sum
    }

    fn driver(&self) -> String {
        self.engines[0].driver().to_string()
    }

    fn leaders_per_node(&self) -> Vec<usize> {
        let mut leaders_per_node = vec![0; self.engines.len()];
        for index in self.leaders().into_values().flatten() {
            leaders_per_node[index] += 1;
        }
        leaders_per_node
    }

    fn shard_of(&self, key: &[u8]) -> u32 {
        let shard = self.engines[0].client().shard_of(key);
        let index = self.shards.binary_search(&shard).expect("leaders() names every shard");
        u32::try_from(index).expect("--shards is a u32")
    }

    /// Lists the shards only if a leader has changed, because this thread's CPU time is included in the
    /// measurement.
    fn refresh(&self, target: &Target) {
        let changes = self.leader_changes();
        if self.changes_seen.swap(changes, Ordering::Relaxed) != changes {
            self.record_leaders(target);
        }
    }
}
