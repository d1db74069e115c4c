//! `floe local` runs a cluster on one machine, for experiments. Each node is a separate process, so that it can be
//! killed.

mod certs;
mod resize;

use crate::Failure;
use crate::output::{counted, counted_are};
use crate::spawn;
use clap::{Args, ValueEnum};
use floe::cli::signals::{StopSignals, terminate};
use floe::config_file;
use floe::{Config, LsmSettings, Member, NodeId, Settings, Store, Tls};
use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};

/// Runs a cluster on this machine, with one process per node, until Ctrl-C.
///
/// Node N keeps its data in DIR/node-N and its settings in DIR/node-N.toml. Existing files are reused, so a cluster
/// that is restarted in the same directory keeps its data.
///
/// A node that exits is not restarted. You can kill one, watch the failover, and restart it with the printed command.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  floe local --nodes 3 --dir /tmp/ice\n  floe local --dir /tmp/ice --add       # in another terminal\n  floe local --dir /tmp/ice --drain 1"
)]
pub struct LocalArgs {
    /// Number of nodes that bootstrap the cluster: 1 to 7.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=7))]
    nodes: u16,
    /// Directory for the data; created if it is missing.
    #[arg(long)]
    dir: PathBuf,
    /// Port of node 1 on 127.0.0.1; the other nodes use the following ports. At most 32000, because the system assigns
    /// higher ports automatically.
    #[arg(long, default_value_t = 7401, value_parser = clap::value_parser!(u16).range(1..=32_000))]
    port: u16,
    /// Initial number of shards in a new cluster. The key space is split evenly by leading bytes.
    #[arg(long, default_value_t = 12)]
    shards: u32,
    /// Threads per node that own shards.
    #[arg(long, default_value_t = 1)]
    cores: u16,
    /// Where a new cluster keeps its state: `lsm` in SSTables on disk, or `memory` in memory with periodic snapshots.
    #[arg(long, value_enum, default_value_t = StoreKind::Lsm)]
    store: StoreKind,
    /// Require mutual TLS. DIR/certs gets a CA, and certificates for the nodes and one client.
    #[arg(long)]
    tls: bool,
    /// Run an additional node that joins the cluster running in DIR. Later starts of the cluster include this node.
    #[arg(long, conflicts_with = "drain")]
    add: bool,
    /// Drain a node of the cluster running in DIR. Later starts of the cluster omit this node.
    #[arg(long, value_name = "NODE")]
    drain: Option<u64>,
}

/// The nodes' configuration files, by node number.
type ConfigFiles = BTreeMap<u16, PathBuf>;

#[derive(Clone, Copy, ValueEnum)]
enum StoreKind {
    Lsm,
    Memory,
}

enum Event {
    Output(String),
    Exited { node: u16, status: String },
    Signal(&'static str),
}

/// Runs the cluster until all nodes have exited.
pub fn run(args: &LocalArgs) -> Result<(), Failure> {
    if let Some(node) = args.drain {
        return resize::drain(&args.dir, node);
    }
    let signals = StopSignals::block().map_err(crate::server::node::signal_error)?;
    // Otherwise a full pipe would block the loop that passes signals on to the nodes.
    crate::output::spool()?;

    floe::paths::check_no_tilde(&args.dir)?;
    fs::create_dir_all(&args.dir)
        .map_err(|error| format!("can't create {}: {error}; choose another --dir", args.dir.display()))?;
    let dir = fs::canonicalize(&args.dir).map_err(|error| format!("{}: {error}", args.dir.display()))?;
    if args.add {
        return Ok(run_nodes(&resize::add(&dir)?, signals)?);
    }

    for node in 1..=args.nodes {
        write_initial_config(args, &dir, node)?;
    }
    let files = config_files(&dir);
    let addresses = addresses(&files)?;
    check_ports(&addresses)?;
    crate::output::print_message(&greeting(&addresses, admin_tls(&dir)?));
    Ok(run_nodes(&files, signals)?)
}

fn config_path(dir: &Path, number: u16) -> PathBuf {
    dir.join(format!("node-{number}.toml"))
}

/// The configuration files of all nodes that have not been drained.
fn config_files(dir: &Path) -> ConfigFiles {
    let all = (1..).map(|number| (number, config_path(dir, number))).take_while(|(_, file)| file.exists());
    all.filter(|(_, file)| !file.with_extension("drained").exists()).collect()
}

fn write(file: &Path, text: &str) -> Result<(), String> {
    fs::write(file, text).map_err(|error| format!("can't write {}: {error}", file.display()))
}

fn run_nodes(files: &ConfigFiles, signals: StopSignals) -> Result<(), String> {
    let (events, receiver) = channel();
    let mut nodes = Vec::new();
    for (&number, file) in files {
        let node = NodeProcess::start(number, file, &events).inspect_err(|_| stop_all(&nodes))?;
        nodes.push(node);
    }
    spawn("floe-signals", move || {
        while let Ok(signal) = signals.wait() {
            // The receiver is dropped once all nodes have exited.
            let _ = events.send(Event::Signal(signal));
        }
    })?;
    supervise(&nodes, files, &receiver)
}

/// Writes the configuration file of one of the initial nodes. If the file exists, checks that it matches the
/// arguments instead.
fn write_initial_config(args: &LocalArgs, dir: &Path, node: u16) -> Result<(), String> {
    let file = config_path(dir, node);
    if file.exists() {
        let settings = config_file::read_settings(&file)?;
        if args.tls && settings.tls().is_none() {
            return Err(format!("{} belongs to a cluster without TLS: choose another --dir", file.display()));
        }
        let nodes = settings.config.members.len();
        if nodes != usize::from(args.nodes) {
            return Err(format!(
                "{} belongs to a cluster of {}: use --nodes {nodes}, or another --dir",
                file.display(),
                counted(nodes, "node")
            ));
        }
        return Ok(());
    }

    let member = |number: u16| Member {
        node: NodeId(u64::from(number)),
        address: format!("127.0.0.1:{}", args.port + number - 1),
    };
    let members = (1..=args.nodes).map(member).collect();
    let mut config = Config::member(dir.join(format!("node-{node}")), NodeId(u64::from(node)), members);
    config.shards = args.shards;
    config.cores = args.cores;
    config.store = match args.store {
        StoreKind::Lsm => Store::Lsm(LsmSettings::default()),
        StoreKind::Memory => Store::Memory,
    };
    config.validate().map_err(|error| error.to_string())?;
    let settings = if args.tls { config.tls(certs::node_tls(dir, node)?) } else { Settings::from(config) };
    write(&file, &config_file::explain_settings(&settings))
}

/// The TLS files of the admin client, if the cluster in `dir` was created with `--tls`.
fn admin_tls(dir: &Path) -> Result<Option<Tls>, String> {
    let has_tls = config_file::read_settings(&config_path(dir, 1))?.tls().is_some();
    (has_tls && dir.join("certs").exists()).then(|| certs::admin_tls(dir)).transpose()
}

/// The address of each node.
fn addresses(files: &ConfigFiles) -> Result<Vec<String>, String> {
    let address = |(number, file): (&u16, &PathBuf)| {
        let config = config_file::read_settings(file)?.config;
        config
            .listen_address()
            .map(str::to_owned)
            .ok_or_else(|| format!("node {number} has no listen address"))
    };
    files.iter().map(address).collect()
}

/// Fails if another process is listening on one of the addresses. Otherwise the greeting would direct the user to
/// that process.
fn check_ports(addresses: &[String]) -> Result<(), String> {
    for address in addresses {
        TcpListener::bind(address).map_err(|error| {
            format!("can't listen on {address}: {error}; stop the process that uses it, or choose another --port and a \
                     new --dir")
        })?;
    }
    Ok(())
}

fn greeting(addresses: &[String], admin: Option<Tls>) -> String {
    let exports = admin.map_or_else(String::new, |Tls { ca, cert, key, .. }| {
        format!("  export FLOE_CA={ca:?}\n  export FLOE_CERT={cert:?}\n  export FLOE_KEY={key:?}\n")
    });
    let nodes = counted_are(addresses.len(), "node");
    let addresses = addresses.join(",");
    format!(
        "{nodes} starting. Ctrl-C stops all of them. In another terminal:\n  \
         export FLOE_ENDPOINTS={addresses}\n{exports}  floe put greeting hello\n  floe get greeting\n  floe status --watch\n"
    )
}

struct NodeProcess {
    process: u32,
}

impl NodeProcess {
    /// Starts a node's process, and a thread that forwards its output and waits for it to exit.
    fn start(number: u16, file: &Path, events: &Sender<Event>) -> Result<Self, String> {
        let fail = |error: std::io::Error| format!("can't start node {number}: {error}");
        let floe = std::env::current_exe().map_err(fail)?;
        let log_path = file.with_extension("log");
        let log = fs::OpenOptions::new().create(true).append(true).open(&log_path).map_err(fail)?;
        let mut command = Command::new(floe);
        command.arg("node").arg("--until-stdin-ends").arg("--config").arg(file);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).spawn().map_err(fail)?;
        let process = child.id();

        let events = events.clone();
        let forward_output = move || {
            if let Some(stdout) = child.stdout.take() {
                for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                    let _ = events.send(Event::Output(line));
                }
            }
            let status = await_exit(&mut child, &log_path);
            let _ = events.send(Event::Exited { node: number, status });
        };
        spawn("floe-node", forward_output)?;
        Ok(Self { process })
    }

    fn stop(&self) {
        // An error means that the process has already exited.
        let _ = terminate(self.process);
    }
}

fn stop_all(nodes: &[NodeProcess]) {
    for node in nodes {
        node.stop();
    }
}

/// Waits for a node to exit. If it failed, returns its exit status and the last error in its log.
fn await_exit(child: &mut Child, log: &Path) -> String {
    match child.wait() {
        Ok(status) if status.success() => String::new(),
        Ok(status) => {
            let log_text = fs::read(log).unwrap_or_default();
            let log_text = String::from_utf8_lossy(&log_text);
            let last = log_text.lines().rev().find_map(crate::server::logging::own_message);
            // A node that was killed by a signal has logged no fatal error, so the last message is unrelated.
            let reason = match last {
                Some(message) if status.code().is_some() => format!(", floe: {message}"),
                _ => String::new(),
            };
            format!("{status}{reason}; its log: {}", log.display())
        }
        Err(error) => error.to_string(),
    }
}

/// Reports events and forwards stop signals until every node has exited.
fn supervise(nodes: &[NodeProcess], files: &ConfigFiles, receiver: &Receiver<Event>) -> Result<(), String> {
    let mut running = nodes.len();
    let mut is_stopping = false;
    while running > 0 {
        match receiver.recv().map_err(|_| "all threads have ended")? {
            Event::Output(line) => crate::output::print_message(&format!("{line}\n")),
            Event::Signal(_) if is_stopping => {}
            Event::Signal(signal) => {
                is_stopping = true;
                crate::output::print_message(&format!("stopping all nodes ({signal})\n"));
                stop_all(nodes);
            }
            Event::Exited { node, status } => {
                running -= 1;
                if !is_stopping {
                    let file = files[&node].display();
                    let again = format!("it isn't restarted; start it again with: floe node --config {file}");
                    crate::output::print_message(&format!("node {node} has exited: {status}\n  {again}\n"));
                }
            }
        }
    }
    is_stopping.ok_or_else(|| "all nodes have exited".into())
}
