//! A cluster of real nodes for your tests, in this process. It needs the cargo feature `testing`.
//!
//! ```
//! let mut cluster = floe::testing::Cluster::start(3)?;
//! cluster.client(1).put_blocking("ice/floe", "drifts")?;
//! cluster.split("ice/")?;
//! cluster.stop(1);
//! assert!(cluster.client(2).get_blocking("ice/floe")?.is_some());
//! cluster.restart(1)?;
//! # Ok::<(), floe::Error>(())
//! ```

use crate::any_error::Error;
use crate::client::Client;
use crate::client::remote::ConnectError;
use crate::engine::{Engine, EngineBuilder};
use crate::error::{ClusterError, OpenError};
use floe_raft::ConfigError;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

/// The deadline of calls. Tests that run in parallel can keep a machine very busy.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(10);

/// Nodes with temporary directories and ports of `127.0.0.1`. They are numbered from 1. Dropping the cluster stops them
/// and removes their directories.
///
/// The nodes found the cluster together, with the default settings: one shard, with up to three replicas. Only the
/// setting `timeout` is raised, to 60 s. Each port stays reserved while its node is stopped, so tests can run in
/// parallel, in one process or in many.
///
/// # Panics
/// A method that takes a node's number panics if there is no such node.
#[derive(Debug)]
pub struct Cluster {
    /// Declared before `dir`, so that the nodes stop before their files are removed.
    nodes: Vec<Node>,
    dir: TempDir,
}

#[derive(Debug)]
struct Node {
    /// `None` while it is stopped.
    engine: Option<Engine>,
    builder: EngineBuilder,
    port: Port,
}

impl Cluster {
    /// Starts `nodes` nodes. Returns when the cluster is founded, so that any node may be stopped right away.
    ///
    /// # Errors
    /// `nodes` is 0, a node can't be opened, or the cluster isn't founded within the nodes' `timeout`.
    pub fn start(nodes: u64) -> Result<Self, Error> {
        Self::start_with(nodes, |_, builder| builder)
    }

    /// [`Cluster::start`] with other settings, TLS or a state machine. `configure` gets each node's number and builder.
    ///
    /// ```
    /// let cluster = floe::testing::Cluster::start_with(1, |_node, builder| builder.set("shards", 4))?;
    /// assert_eq!(cluster.client(1).admin().shards().len(), 4);
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// As [`Cluster::start`].
    pub fn start_with(
        nodes: u64,
        configure: impl FnMut(u64, EngineBuilder) -> EngineBuilder,
    ) -> Result<Self, Error> {
        Self::start_in(std::env::temp_dir(), nodes, configure)
    }

    /// [`Cluster::start_with`] with the temporary directories below `parent`, on a real disk for example.
    ///
    /// # Errors
    /// As [`Cluster::start`].
    pub fn start_in(
        parent: impl AsRef<Path>,
        nodes: u64,
        mut configure: impl FnMut(u64, EngineBuilder) -> EngineBuilder,
    ) -> Result<Self, Error> {
        if nodes == 0 {
            return Err(
                ConfigError { field: "members", reason: "a cluster needs at least one node".into() }.into()
            );
        }
        let parent = parent.as_ref();
        let dir =
            tempfile::tempdir_in(parent).map_err(|source| OpenError::Dir { dir: parent.into(), source })?;
        let ports = (0..nodes).map(|_| Port::reserve()).collect::<io::Result<Vec<_>>>();
        let ports = ports.map_err(|source| OpenError::Listen { address: "127.0.0.1:0".into(), source })?;
        let founders = Vec::from_iter((1..).zip(ports.iter().map(|port| port.address.clone())));
        let mut cluster = Self { nodes: Vec::new(), dir };
        for (node, port) in (1..).zip(ports) {
            let builder = Engine::builder(cluster.dir_of(node)).founders(node, founders.clone());
            let builder = configure(node, builder.configure(|config| config.timeout = TIMEOUT));
            cluster.nodes.push(Node { engine: None, builder, port });
            cluster.restart(node)?;
        }
        cluster.engines().try_for_each(await_founding)?;
        Ok(cluster)
    }

    /// The embedded client of a running node. It works until that node is stopped.
    ///
    /// # Panics
    /// The node is stopped.
    #[track_caller]
    pub fn client(&self, node: u64) -> Client {
        self.engine(node).client()
    }

    /// A remote client without TLS. It outlives stops and restarts.
    ///
    /// # Errors
    /// No node runs, or the nodes demand TLS: pass [`Cluster::addresses`] to [`Client::connect_with`] then.
    pub fn connect(&self) -> Result<Client, ConnectError> {
        Ok(Client::connect(&self.addresses())?.with_timeout(TIMEOUT))
    }

    /// A running node.
    ///
    /// # Panics
    /// The node is stopped.
    #[track_caller]
    pub fn engine(&self, node: u64) -> &Engine {
        let Some(engine) = &self.nodes[self.index(node)].engine else { panic!("node {node} is stopped") };
        engine
    }

    /// The nodes that run, in the order of their numbers.
    pub fn engines(&self) -> impl Iterator<Item = &Engine> {
        self.nodes.iter().filter_map(|node| node.engine.as_ref())
    }

    /// A node's address, which restarts keep.
    #[track_caller]
    pub fn address(&self, node: u64) -> &str {
        &self.nodes[self.index(node)].port.address
    }

    /// The addresses of all nodes, also of those that are stopped.
    pub fn addresses(&self) -> Vec<&str> {
        self.nodes.iter().map(|node| &*node.port.address).collect()
    }

    /// A node's data directory.
    #[track_caller]
    pub fn dir(&self, node: u64) -> PathBuf {
        self.index(node);
        self.dir_of(node)
    }

    /// Shuts a node down cleanly, if it runs. Its directory and its address stay.
    #[track_caller]
    pub fn stop(&mut self, node: u64) {
        let index = self.index(node);
        self.nodes[index].engine = None;
    }

    /// Opens a node again, and stops it first if it runs.
    ///
    /// # Errors
    /// The node can't be opened. It stays stopped.
    #[track_caller]
    pub fn restart(&mut self, node: u64) -> Result<(), OpenError> {
        self.restart_with(node, |builder| builder)
    }

    /// [`Cluster::restart`] with changed settings. If the node opens with them, later restarts keep them.
    ///
    /// # Errors
    /// As [`Cluster::restart`].
    #[track_caller]
    pub fn restart_with(
        &mut self,
        node: u64,
        configure: impl FnOnce(EngineBuilder) -> EngineBuilder,
    ) -> Result<(), OpenError> {
        let index = self.index(node);
        let node = &mut self.nodes[index];
        node.engine = None;
        let builder = configure(node.builder.clone());
        (node.engine, node.builder) = (Some(open(&builder)?), builder);
        Ok(())
    }

    /// Makes `key` the first key of a shard. Returns when that shard has a leader.
    ///
    /// # Errors
    /// No node runs, or as [`Admin::split`](crate::Admin::split).
    pub fn split(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        let engine =
            self.engines().next().ok_or_else(|| ClusterError::Refused("all nodes are stopped".into()))?;
        engine.client().admin().split_blocking(key)
    }

    fn dir_of(&self, node: u64) -> PathBuf {
        self.dir.path().join(format!("node-{node}"))
    }

    #[track_caller]
    fn index(&self, node: u64) -> usize {
        let count = self.nodes.len();
        assert!((1..=count as u64).contains(&node), "there is no node {node}: the nodes are 1 to {count}");
        node as usize - 1
    }
}

/// Opens a node. A child process that another test is starting may still have the listener of a start that has failed,
/// so a port that is in use is tried again for a few seconds.
fn open(builder: &EngineBuilder) -> Result<Engine, OpenError> {
    for _ in 0..500 {
        match builder.clone().open() {
            Err(OpenError::Listen { source, .. }) if source.kind() == ErrorKind::AddrInUse => {
                std::thread::sleep(PAUSE);
            }
            opened => return opened,
        }
    }
    builder.clone().open()
}

/// Waits until a node has its replicas, and the meta shard answers it.
fn await_founding(engine: &Engine) -> Result<(), ClusterError> {
    let client = engine.client();
    let deadline = client.deadline();
    loop {
        let waiting =
            |notice: floe_core::protocol::control::Notice| Err(ClusterError::Unanswered(notice.text));
        match client.admin().status().wait().and_then(|_| engine.notice().map_or(Ok(()), waiting)) {
            Err(_) if floe_os::clock::now() < deadline => std::thread::sleep(PAUSE),
            outcome => return outcome,
        }
    }
}

/// A port that the kernel gives to nobody else, neither for port 0 nor for an outgoing connection.
///
/// A socket that is bound and never listens holds it. That socket has `SO_REUSEADDR`, as a node's listener has, so the
/// node can bind the port too. While the node is stopped, connections to the port are refused.
#[derive(Debug)]
struct Port {
    address: String,
    _socket: OwnedFd,
}

impl Port {
    fn reserve() -> io::Result<Self> {
        let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        net::bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0))?;
        // Set after the bind, so that the kernel has chosen a port that no other socket shares.
        net::sockopt::set_socket_reuseaddr(&socket, true)?;
        let address = SocketAddrV4::try_from(net::getsockname(&socket)?)?;
        Ok(Self { address: address.to_string(), _socket: socket })
    }
}
