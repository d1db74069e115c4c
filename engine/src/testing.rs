//! Runs a cluster of real nodes inside the test process. This module requires the cargo feature `testing`.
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

/// The timeout for calls. It is generous, because tests that run in parallel can keep a machine very busy.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The delay between retries.
const PAUSE: Duration = Duration::from_millis(10);

/// A test cluster whose nodes use temporary directories and listen on `127.0.0.1`. Node ids start at 1. Dropping
/// the cluster stops the nodes and removes their directories.
///
/// The nodes bootstrap the cluster together with the default settings, which give one shard with up to three
/// replicas. The only exception is `timeout`, which is raised to 60 s. A node's port stays reserved while the node
/// is stopped, so tests can run in parallel, in one process or in many.
///
/// # Panics
/// Methods that take a node id panic if there is no such node.
#[derive(Debug)]
pub struct Cluster {
    /// Declared before `dir`, so that the nodes stop before their files are removed.
    nodes: Vec<Node>,
    dir: TempDir,
}

#[derive(Debug)]
struct Node {
    /// `None` while the node is stopped.
    engine: Option<Engine>,
    builder: EngineBuilder,
    port: Port,
}

impl Cluster {
    /// Starts a cluster of `nodes` nodes. Returns once the cluster is bootstrapped, so any node can be stopped
    /// right away.
    ///
    /// # Errors
    /// Fails if `nodes` is 0, if a node cannot be opened, or if bootstrapping takes longer than the nodes'
    /// `timeout`.
    pub fn start(nodes: u64) -> Result<Self, Error> {
        Self::start_with(nodes, |_, builder| builder)
    }

    /// Like [`Cluster::start`], but with custom settings, TLS or a custom state machine. `configure` is called with
    /// each node's id and builder.
    ///
    /// ```
    /// let cluster = floe::testing::Cluster::start_with(1, |_node, builder| builder.set("shards", 4))?;
    /// assert_eq!(cluster.client(1).admin().shards().len(), 4);
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// The same as for [`Cluster::start`].
    pub fn start_with(
        nodes: u64,
        configure: impl FnMut(u64, EngineBuilder) -> EngineBuilder,
    ) -> Result<Self, Error> {
        Self::start_in(std::env::temp_dir(), nodes, configure)
    }

    /// Like [`Cluster::start_with`], but creates the temporary directories under `parent`, for example to use a
    /// real disk.
    ///
    /// # Errors
    /// The same as for [`Cluster::start`].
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

    /// Returns an embedded client for a running node. The client works until that node is stopped.
    ///
    /// # Panics
    /// Panics if the node is stopped.
    #[track_caller]
    pub fn client(&self, node: u64) -> Client {
        self.engine(node).client()
    }

    /// Connects a remote client without TLS. The client remains usable when nodes are stopped and restarted.
    ///
    /// # Errors
    /// Fails if no node is running, or if the nodes require TLS. For TLS, pass [`Cluster::addresses`] to
    /// [`Client::connect_with`] instead.
    pub fn connect(&self) -> Result<Client, ConnectError> {
        Ok(Client::connect(&self.addresses())?.with_timeout(TIMEOUT))
    }

    /// Returns the engine of a running node.
    ///
    /// # Panics
    /// Panics if the node is stopped.
    #[track_caller]
    pub fn engine(&self, node: u64) -> &Engine {
        let Some(engine) = &self.nodes[self.index(node)].engine else { panic!("node {node} is stopped") };
        engine
    }

    /// The running nodes, ordered by id.
    pub fn engines(&self) -> impl Iterator<Item = &Engine> {
        self.nodes.iter().filter_map(|node| node.engine.as_ref())
    }

    /// A node's address, which stays the same across restarts.
    #[track_caller]
    pub fn address(&self, node: u64) -> &str {
        &self.nodes[self.index(node)].port.address
    }

    /// The addresses of all nodes, including stopped ones.
    pub fn addresses(&self) -> Vec<&str> {
        self.nodes.iter().map(|node| &*node.port.address).collect()
    }

    /// A node's data directory.
    #[track_caller]
    pub fn dir(&self, node: u64) -> PathBuf {
        self.index(node);
        self.dir_of(node)
    }

    /// Shuts a node down gracefully, if it is running. The node keeps its directory and its address.
    #[track_caller]
    pub fn stop(&mut self, node: u64) {
        let index = self.index(node);
        self.nodes[index].engine = None;
    }

    /// Starts a node again, stopping it first if it is running.
    ///
    /// # Errors
    /// Fails if the node cannot be opened, in which case it remains stopped.
    #[track_caller]
    pub fn restart(&mut self, node: u64) -> Result<(), OpenError> {
        self.restart_with(node, |builder| builder)
    }

    /// Like [`Cluster::restart`], but with changed settings. If the node opens successfully, later restarts keep
    /// these settings.
    ///
    /// # Errors
    /// The same as for [`Cluster::restart`].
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
        node.engine = Some(open(&builder)?);
        node.builder = builder;
        Ok(())
    }

    /// Splits the key space so that a shard starts at `key`. Returns when that shard has a leader.
    ///
    /// # Errors
    /// Fails if no node is running, or for the same reasons as [`Admin::split`](crate::Admin::split).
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

/// Opens a node, retrying for a few seconds if its port is in use. A child process that another test is spawning
/// may briefly hold an inherited copy of the listener from an earlier, failed start.
fn open(builder: &EngineBuilder) -> Result<Engine, OpenError> {
    let opening = crate::engine::Opening::at_new_address();
    for _ in 0..500 {
        match builder.clone().open_as(&opening) {
            Err(OpenError::Listen { source, .. }) if source.kind() == ErrorKind::AddrInUse => {
                std::thread::sleep(PAUSE);
            }
            opened => return opened,
        }
    }
    builder.clone().open_as(&opening)
}

/// Waits until a node has its replicas and can reach the meta shard.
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

/// A reserved port, which the kernel will not assign to a bind on port 0 or to an outgoing connection.
///
/// The port is held by a socket that is bound but never listens. Both that socket and the node's listener set
/// `SO_REUSEADDR`, so the node can bind the port too. While the node is stopped, connections to the port are
/// refused.
#[derive(Debug)]
struct Port {
    address: String,
    _socket: OwnedFd,
}

impl Port {
    fn reserve() -> io::Result<Self> {
        let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        net::bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0))?;
        // Set this only after binding, so that the kernel picks a port that no other socket shares.
        net::sockopt::set_socket_reuseaddr(&socket, true)?;
        let address = SocketAddrV4::try_from(net::getsockname(&socket)?)?;
        Ok(Self { address: address.to_string(), _socket: socket })
    }
}
