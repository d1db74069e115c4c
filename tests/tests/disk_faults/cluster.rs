//! A cluster in this process whose nodes have faulty disks, and a client that remembers what was acknowledged.

use crate::artifacts::artifact;
use crate::faulty_disk::{FaultyDisk, Switch};
use crate::waiting::{GUARD, await_settled, eventually};
use floe::engine::Opening;
use floe::{Client, Config, Engine, Member, NodeId, Settings};
use floe_os::vfs::Native;
use floe_tests::ports::free_ports;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

const VALUE_BYTES: usize = 16 << 10;

pub struct Node {
    pub settings: Settings,
    pub switch: Arc<Switch>,
    engine: Option<Engine>,
}

impl Node {
    fn new(config: Config, store: &str) -> Self {
        let mut settings = Settings::from(config);
        for (name, value) in [
            // The other drivers write the WAL without the file layer's `write_at`.
            ("driver", "epoll"),
            ("cores", "1"),
            ("store.kind", store),
            ("flush_log_bytes", "256KiB"),
            ("wal.segment_bytes_min", "256KiB"),
            ("wal.segment_bytes_max", "256KiB"),
            // Many clusters share the machine.
            ("election_timeout_max", "3s"),
            ("election_timeout_min", "2s"),
            ("heartbeat_interval", "200ms"),
            ("timeout", "60s"),
        ] {
            settings.set(name, value).unwrap();
        }
        Self { settings, switch: Arc::default(), engine: None }
    }

    pub fn engine(&self) -> &Engine {
        self.engine.as_ref().unwrap()
    }

    pub fn restart(&mut self) {
        self.engine = None;
        let inner = Native::create(&self.settings.config.dir).unwrap();
        let opening = Opening::on(Arc::new(FaultyDisk { inner, switch: self.switch.clone() }));
        self.engine = Some(Engine::open_observed(self.settings.clone(), None, &opening).unwrap());
    }

    /// All that `/health` would print.
    pub fn health(&self) -> String {
        let mut lines = Vec::from_iter(self.engine().health().into_iter().map(|problem| problem.text));
        if !lines.is_empty() {
            lines.extend(self.engine().status().shards.into_iter().map(|replica| replica.fault));
        }
        lines.join("\n")
    }
}

pub struct Cluster {
    pub nodes: Vec<Node>,
    pub client: Client,
    acknowledged: Vec<u32>,
    next_row: u32,
    gets: usize,
    dir: TempDir,
}

fn address() -> String {
    format!("127.0.0.1:{}", free_ports(1)[0])
}

fn value(row: u32) -> Vec<u8> {
    row.to_le_bytes().repeat(VALUE_BYTES / 4)
}

impl Cluster {
    /// Starts a cluster with one shard, and writes enough rows for several flushes.
    pub fn start(size: u64, store: &str) -> Self {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let members =
            Vec::from_iter((1..=size).map(|node| Member { node: NodeId(node), address: address() }));
        let mut nodes = Vec::from_iter(members.iter().map(|member| {
            let config =
                Config::member(dir.path().join(member.node.0.to_string()), member.node, members.clone());
            Node::new(Config { shards: 1, replication: size as usize, ..config }, store)
        }));
        for node in &mut nodes {
            node.restart();
        }
        let addresses = Vec::from_iter(members.into_iter().map(|member| member.address));
        let client = eventually(|| Client::connect(&addresses)).with_timeout(Duration::from_secs(2));
        await_settled(&client, size as usize);

        let mut cluster = Self { nodes, client, acknowledged: Vec::new(), next_row: 0, gets: 0, dir };
        while cluster.acknowledged.len() < 48 {
            _ = cluster.put();
        }
        cluster
    }

    /// The position of the shard's leader in `nodes`.
    pub fn leader(&self) -> usize {
        let leads = |node: &Node| {
            node.engine().leaders().values().any(|leader| *leader == Some(node.engine().node()))
        };
        eventually(|| self.nodes.iter().position(leads).ok_or("no leader"))
    }

    /// Adds a node that gets no replicas. The others then have to update their metadata files.
    pub fn add_node(&mut self) {
        let seed = self.nodes[0].engine().address().unwrap().to_owned();
        let own = address();
        let mut node = Node::new(Config::joining(self.dir.path().join("new"), own.clone(), &[seed]), "lsm");
        node.restart();
        // A lone founder must be started like the others from now on.
        if let [founder] = &mut self.nodes[..] {
            let config = &mut founder.settings.config;
            config.listen = Some(config.members[0].address.clone());
            config.join_at(&[own]);
        }
        self.nodes.push(node);
    }

    pub fn put(&mut self) -> Result<(), String> {
        let row = self.next_row;
        self.next_row += 1;
        self.client.put_blocking(row.to_be_bytes(), value(row)).map_err(|error| error.to_string())?;
        self.acknowledged.push(row);
        Ok(())
    }

    /// Reads one of the oldest rows that has not been read yet, so that it comes from an SSTable.
    pub fn get(&mut self) -> Result<(), String> {
        let row = self.acknowledged[self.gets % self.acknowledged.len()];
        let found = self.client.get_blocking(row.to_be_bytes()).map_err(|error| error.to_string())?;
        assert!(found.is_some_and(|found| found == value(row)), "row {row} is lost");
        self.gets += 1;
        Ok(())
    }

    /// Restarts all nodes, and checks that every acknowledged row is there.
    pub fn verify_after_restart(&mut self) {
        for node in &mut self.nodes {
            node.engine = None;
        }
        for node in &mut self.nodes {
            node.restart();
        }
        let client = self.nodes[0].engine().client().with_timeout(GUARD);
        for &row in &self.acknowledged {
            let found = client.get_blocking(row.to_be_bytes()).unwrap();
            assert!(found.is_some_and(|found| found == value(row)), "row {row} is lost");
        }
    }

    /// Runs `floe status` against a node. Returns its output if it reports a fault.
    pub fn status_faults(&self, node: usize) -> Option<String> {
        let mut floe = Command::new(artifact("floe"));
        let address = self.nodes[node].engine().address().unwrap();
        let output = floe.args(["status", "--endpoints", address]).output().unwrap();
        (output.status.code() == Some(1)).then(|| String::from_utf8(output.stderr).unwrap())
    }
}

impl Drop for Cluster {
    /// A node could not stop while its disk hangs, so a failed test would never end.
    fn drop(&mut self) {
        for node in &self.nodes {
            node.switch.set(None);
        }
    }
}
