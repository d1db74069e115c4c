//! Runs nodes as child processes so that they can be killed, and runs other `floe` commands against them.

use crate::common::error::BenchError;
use crate::common::setup::Store;
use crate::load::local_cluster::{fix_shards, free_ports};
use crate::measure::usage;
use clap::Args;
use floe::Client;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The text that a node prints once it serves requests.
const READY: &str = "serves on";

/// The option of the benchmarks that start node processes.
#[derive(Args, Clone, Debug, Default)]
pub struct FloeOption {
    /// Path to the `floe` binary, if nodes run as processes [default: next to this executable]
    #[arg(long = "floe", value_name = "PATH")]
    pub path: Option<PathBuf>,
}

impl FloeOption {
    pub fn find(&self) -> Result<FloeBinary, BenchError> {
        let path = match &self.path {
            Some(path) => path.clone(),
            None => std::env::current_exe().map_err(BenchError::file("this program"))?.with_file_name("floe"),
        };
        if path.exists() { Ok(FloeBinary(path)) } else { Err(BenchError::NoFloeBinary { path }) }
    }
}

/// The path of the `floe` binary.
pub struct FloeBinary(PathBuf);

impl FloeBinary {
    /// Runs a `floe` command to completion, and returns its standard error.
    pub fn run<A: AsRef<OsStr>>(&self, arguments: &[A]) -> Result<String, BenchError> {
        let output = Command::new(&self.0).args(arguments).output().map_err(BenchError::file(&self.0))?;
        let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        if output.status.success() { Ok(message) } else { Err(BenchError::Command { message }) }
    }
}

/// The node processes of a local cluster, numbered from 1. Their data is under one directory, and dropping this
/// kills them.
pub struct NodeProcesses<'a> {
    floe: &'a FloeBinary,
    dir: &'a Path,
    addresses: Vec<String>,
    children: Vec<Option<Child>>,
    /// The flags that each node is started with.
    flags: Vec<Vec<String>>,
}

impl<'a> NodeProcesses<'a> {
    /// Writes the configuration files and starts `count` nodes. `shards` has the TOML line that defines the initial
    /// shards, and any other top-level settings.
    pub fn start(
        floe: &'a FloeBinary,
        dir: &'a Path,
        count: usize,
        shards: &str,
        store: Store,
    ) -> Result<Self, BenchError> {
        let addresses = free_ports(count)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let mut nodes = Self {
            floe,
            dir,
            addresses,
            children: (0..count).map(|_| None).collect(),
            flags: vec![Vec::new(); count],
        };
        for node in 1..=count {
            let file = nodes.file(node, "toml");
            fs::write(&file, nodes.settings(node, shards, store)).map_err(BenchError::file(&file))?;
        }
        nodes.restart(1..=count)?;
        Ok(nodes)
    }

    /// Bootstraps a single-node cluster with `floe node --new`. `settings` holds extra lines for its configuration
    /// file.
    pub fn bootstrap(floe: &'a FloeBinary, dir: &'a Path, settings: &str) -> Result<Self, BenchError> {
        fs::create_dir_all(dir).map_err(BenchError::file(dir))?;
        let mut nodes = Self { floe, dir, addresses: Vec::new(), children: Vec::new(), flags: Vec::new() };
        nodes.add(settings, &["--new"]).map(|()| nodes)
    }

    /// Adds a node to the cluster with `floe node --join`.
    pub fn join(&mut self) -> Result<(), BenchError> {
        self.add("", &["--join", &self.endpoints()])
    }

    fn add(&mut self, settings: &str, options: &[&str]) -> Result<(), BenchError> {
        let node = self.children.len() + 1;
        let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let file = self.file(node, "toml");
        let data = self.data(node);
        fs::write(&file, format!("dir = {data:?}\nlisten = {address:?}\n{settings}\n"))
            .map_err(BenchError::file(&file))?;
        self.addresses.push(address);
        self.flags.push(options.iter().map(|flag| flag.to_string()).collect());
        self.children.push(Some(self.spawn(node)?));
        self.await_ready(node)
    }

    fn spawn(&self, node: usize) -> Result<Child, BenchError> {
        let path = self.file(node, "log");
        let log = File::options().create(true).append(true).open(&path).map_err(BenchError::file(&path))?;
        let mut command = Command::new(&self.floe.0);
        command
            .args(["node", "--until-stdin-ends", "--config"])
            .arg(self.file(node, "toml"))
            .args(&self.flags[node - 1]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .map_err(BenchError::file(&self.floe.0))
    }

    /// Shuts a node down cleanly. Waiting for the child closes its standard input, which makes it exit.
    pub fn stop(&mut self, node: usize) -> Result<(), BenchError> {
        let Some(mut child) = self.children[node - 1].take() else { return Ok(()) };
        child.wait().map(drop).map_err(BenchError::file(&self.floe.0))
    }

    fn file(&self, node: usize, ending: &str) -> PathBuf {
        self.dir.join(format!("node-{node}.{ending}"))
    }

    fn settings(&self, node: usize, shards: &str, store: Store) -> String {
        let data = self.data(node);
        let kind = match store {
            Store::Memory => "memory",
            Store::Lsm => "lsm",
        };
        let mut text = format!("node = {node}\n{shards}\ndir = {data:?}\n[store]\nkind = \"{kind}\"\n");
        for (number, address) in (1..).zip(&self.addresses) {
            text += &format!("[[members]]\nnode = {number}\naddress = \"{address}\"\n");
        }
        text
    }

    /// Connects a remote client.
    pub fn client(&self) -> Result<Client, BenchError> {
        Client::connect(&self.addresses).map_err(|source| BenchError::Connect { number: 1, source })
    }

    /// Connects a remote client, and turns automatic splits off.
    pub fn client_of_fixed_shards(&self) -> Result<Client, BenchError> {
        let client = self.client()?;
        fix_shards(&client).map(|()| client)
    }

    /// The nodes' addresses, separated by commas.
    pub fn endpoints(&self) -> String {
        self.addresses.join(",")
    }

    /// Kills a node with `kill -9`, and waits until it has ended.
    pub fn kill(&mut self, node: usize) -> Result<(), BenchError> {
        let Some(mut child) = self.children[node - 1].take() else { return Ok(()) };
        child.kill().and_then(|()| child.wait()).map(drop).map_err(BenchError::file(&self.floe.0))
    }

    /// Starts these nodes in parallel, and waits until they all serve requests.
    pub fn restart(&mut self, nodes: impl Iterator<Item = usize> + Clone) -> Result<(), BenchError> {
        for node in nodes.clone() {
            self.children[node - 1] = Some(self.spawn(node)?);
        }
        for node in nodes {
            self.await_ready(node)?;
        }
        Ok(())
    }

    /// Returns the highest peak memory of any running node, and the current size of the largest WAL.
    pub fn peaks(&self) -> (u64, u64) {
        let memory = self.children.iter().flatten().map(|child| usage::peak_rss_bytes(child.id())).max();
        let logs = (1..=self.children.len()).map(|node| files_bytes(&self.data(node).join("wal"))).max();
        (memory.unwrap_or(0), logs.unwrap_or(0))
    }

    /// Returns the process ids of the nodes that were started. Fails if one of them has exited on its own.
    pub fn process_ids(&mut self) -> Result<Vec<u32>, BenchError> {
        let has_exited = |child: &mut Child| !matches!(child.try_wait(), Ok(None));
        match self.children.iter_mut().position(|child| child.as_mut().is_some_and(has_exited)) {
            Some(index) => Err(self.exit_error(index + 1)),
            None => Ok(self.children.iter().flatten().map(Child::id).collect()),
        }
    }

    /// The size of all of a node's files.
    pub fn disk_bytes(&self, node: usize) -> u64 {
        files_bytes(&self.data(node))
    }

    fn data(&self, node: usize) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    fn await_ready(&mut self, node: usize) -> Result<(), BenchError> {
        let stdout = self.children[node - 1].as_mut().and_then(|child| child.stdout.take());
        let lines = BufReader::new(stdout.expect("the node was just started with a pipe")).lines();
        if lines.map_while(Result::ok).any(|line| line.contains(READY)) {
            return Ok(());
        }
        Err(self.exit_error(node))
    }

    /// Describes the exit of a node with the last line of its log output.
    fn exit_error(&self, node: usize) -> BenchError {
        let log = fs::read_to_string(self.file(node, "log")).unwrap_or_default();
        BenchError::Node { node, message: log.lines().next_back().unwrap_or_default().to_owned() }
    }
}

impl Drop for NodeProcesses<'_> {
    fn drop(&mut self) {
        for node in 1..=self.children.len() {
            if let Err(error) = self.kill(node) {
                eprintln!("floe-bench: node {node} can't be killed: {error}");
            }
        }
    }
}

/// Returns the total size of the files under a directory. Files that are removed concurrently are skipped.
fn files_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(about) if about.is_dir() => files_bytes(&entry.path()),
        about => about.map_or(0, |about| about.len()),
    };
    entries.map(bytes).sum()
}
