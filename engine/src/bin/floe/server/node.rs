//! `floe node` runs one node as a server process. It wraps an `Engine` with signal handling, log output and the
//! HTTP endpoints.

use crate::interrupt::await_second_request;
use crate::output::counted;
use crate::server::logging::{self, LogFormat, announce};
use crate::server::scrape::{self, Node};
use crate::{output, spawn};
use clap::Args;
use floe::cli::signals::StopSignals;
use floe::{Config, Engine, Settings, StartReport, config_file};
use floe_core::boot_record::BootRecord;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// How often the command checks whether a core has failed.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// The time allowed for shutdown after a core has failed. Whatever made that core fail may block the others
/// forever.
const STOP_LIMIT_AFTER_FAILURE: Duration = Duration::from_secs(10);
/// The time allowed for shutdown after a signal. Service managers are told to wait for 30 s.
const STOP_LIMIT: Duration = Duration::from_secs(25);
/// How often the command checks whether there is a new notice for the operator.
const NOTICE_EVERY: Duration = Duration::from_millis(500);

/// Runs one node until SIGTERM, Ctrl-C or a fatal error.
///
/// Once the node is serving, it prints what it recovered to standard output. It logs to standard error, filtered by
/// RUST_LOG (for example `RUST_LOG=debug`). If an output is blocked, messages are dropped and the node keeps running.
///
/// Without a configuration file, a new node runs one core per available CPU, and keeps that number on later starts.
/// `--set cores=auto` counts the CPUs again.
///
/// SIGTERM and SIGINT stop the node cleanly: it finishes work in progress, for up to three seconds, and seals the WAL.
/// If that takes 25 s because the disk hangs, or if a second signal arrives, the process exits with status 2. Like
/// `kill -9`, that never loses an acknowledged write; the next start only has to read a little more. SIGHUP is ignored.
///
/// If the WAL's disk fails, the node prints the reason and exits with status 2, so that a supervisor can restart it.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  floe node --new --dir data --listen 10.0.0.1:7401 --set shards=48\n  floe node --join 10.0.0.1:7401 --dir data --listen 10.0.0.2:7401\n  floe config > node.toml   # then set node, dir and members\n  floe node --config node.toml"
)]
pub struct NodeArgs {
    /// The node's configuration file; `floe config` prints one with the defaults. Options override the file.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Bootstrap a single-node cluster if the directory is empty, unless another cluster has that node at this address.
    #[arg(long, conflicts_with = "join")]
    new: bool,
    /// Join the cluster that has nodes at these addresses. They do not need to be reachable on later starts.
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,...")]
    join: Vec<String>,
    /// The data directory [default: floe-data]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The address to listen on [default: 127.0.0.1:7401]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// Override a setting, such as `shards=48` or `labels=zone=a`. May be repeated.
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// Serve `/metrics` (for Prometheus), `/health`, `/ready` and `/may-stop` over HTTP on this address.
    #[arg(long, value_name = "HOST:PORT")]
    metrics: Option<String>,
    /// Serve these endpoints over TLS, with the node's certificate. No client certificate is required.
    #[arg(long, requires = "metrics")]
    metrics_tls: bool,
    /// For TLS: the file with the CA that issued the certificates of peers and clients; the setting `tls.ca`.
    #[arg(long, value_name = "FILE")]
    ca: Option<String>,
    /// For TLS: the file with this node's certificate; the setting `tls.cert`.
    #[arg(long, value_name = "FILE")]
    cert: Option<String>,
    /// For TLS: the file with this node's private key; the setting `tls.key`.
    #[arg(long, value_name = "FILE")]
    key: Option<String>,
    /// The format of the output. `json` writes one object per line, on both standard error and standard output.
    #[arg(long, env = "FLOE_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text, value_name = "FORMAT")]
    log_format: LogFormat,
    /// Have the other nodes check this directory again, if an earlier release marked it as an older copy.
    #[arg(long)]
    recheck: bool,
    /// Also stop when standard input ends, so that the node ends with the process that started it.
    #[arg(long, hide = true)]
    until_stdin_ends: bool,
}

impl NodeArgs {
    fn settings(&self) -> Result<Settings, String> {
        let has_cluster_option = self.new || !self.join.is_empty();
        let mut settings = match &self.config {
            Some(file) if has_cluster_option => config_file::read_partial(file)?,
            Some(file) => config_file::read_settings(file)?,
            None if has_cluster_option => new_node_settings(),
            None => {
                return Err("specify the node's cluster with --new, --join HOST:PORT or --config FILE".into());
            }
        };
        if self.new && !settings.config.members.iter().all(|member| member.node == settings.config.node) {
            return Err(
                "--new bootstraps a single-node cluster, but the configuration names other nodes".into()
            );
        }

        let config = &mut settings.config;
        config.dir = self.dir.as_ref().unwrap_or(&config.dir).clone();
        config.listen = self.listen.clone().or(config.listen.take());
        if self.new {
            config.listen = Some(config.listen_address().ok_or("--new needs --listen HOST:PORT")?.into());
            config.members.clear();
        } else if has_cluster_option {
            config.join_at(&self.join);
        }

        for (name, file) in [("tls.ca", &self.ca), ("tls.cert", &self.cert), ("tls.key", &self.key)] {
            if let Some(file) = file {
                settings.set(name, file).map_err(|error| error.to_string())?;
            }
        }
        let mut has_cores_setting = self.config.is_some();
        for change in &self.set {
            let (name, value) =
                change.split_once('=').ok_or_else(|| format!("--set {change}: write NAME=VALUE"))?;
            settings.set(name.trim(), value.trim()).map_err(|error| format!("--set: {error}"))?;
            has_cores_setting |= name.trim() == "cores";
        }

        if !has_cores_setting && let Some(cores) = last_cores(&settings.config.dir) {
            settings.set("cores", &cores.to_string()).map_err(|error| error.to_string())?;
        }
        if self.metrics_tls && settings.tls().is_none() {
            return Err("--metrics-tls needs the node's certificate: set tls.ca, tls.cert and tls.key".into());
        }
        Ok(settings)
    }
}

/// The default settings for a node without a configuration file, with the core count and budgets set to "auto".
pub fn new_node_settings() -> Settings {
    let mut settings = Settings::from(config_file::defaults());
    settings.set("cores", "auto").expect("auto is a valid number of cores");
    settings.set_auto_budgets();
    settings
}

/// The core count of the directory's last start. Returns `None` if the directory is new or unreadable; in the
/// latter case, opening the node reports the error.
fn last_cores(dir: &Path) -> Option<u16> {
    let record = BootRecord::decode(&std::fs::read(dir.join("node.floe")).ok()?).ok()?;
    Some(record.current().cores)
}

/// Runs the node until it stops.
pub fn run(args: &NodeArgs) -> Result<(), String> {
    logging::start(args.log_format);
    // Block the signals before any thread starts, so that all threads inherit the mask.
    let signals = catch_signals(StopSignals::block().map_err(signal_error)?)?;
    floe::cli::signals::ignore_hangup();
    output::spool()?;

    let settings = args.settings()?;
    if let Err(error) = floe::open_files::raise_limit() {
        tracing::warn!(%error, "can't raise the limit of open files");
    }
    let node = Arc::new(Node::default());
    if let Some(address) = &args.metrics {
        scrape::start(address, node.clone(), args.metrics_tls)?;
    }

    let begun = Instant::now();
    let Some(engine) = open(settings, args.recheck, node.clone(), &signals)? else { return Ok(()) };
    let engine = Arc::new(engine);
    node.serve(&engine);
    let config = engine.settings().config;
    announce(&startup_message(&config, &engine, begun.elapsed()));
    print_notices(Arc::downgrade(&engine))?;
    if args.until_stdin_ends {
        stop_with_stdin()?;
    }

    let failure = loop {
        match signals.recv_timeout(POLL_EVERY) {
            Ok(signal) => {
                announce(&format!("node {}: stopping ({signal})", config.node.0));
                break None;
            }
            Err(RecvTimeoutError::Disconnected) => break Some("can't wait for signals".into()),
            Err(RecvTimeoutError::Timeout) => {}
        }
        if let Some(reason) = engine.failure() {
            let reason = format!("the node can't continue: {reason}");
            exit_after_timeout(reason.clone())?;
            break Some(reason);
        }
    };

    node.begin_stop();
    engine.stop();
    match failure {
        None => announce(&format!("node {}: stopped", config.node.0)),
        Some(reason) => return Err(reason),
    }
    Ok(())
}

/// Starts a thread that passes the first signal on, and then makes sure that the process ends. It never touches the
/// disk, so this works whatever the other threads are waiting for.
fn catch_signals(signals: StopSignals) -> Result<Receiver<&'static str>, String> {
    let (sender, receiver) = channel();
    spawn("floe-signals", move || {
        let Ok(signal) = signals.wait() else { return };
        let begun = Instant::now();
        // An error means that the process is already exiting.
        _ = sender.send(signal);
        if await_second_request(&signals, Some(STOP_LIMIT)).is_ok() {
            let cause = if begun.elapsed() < STOP_LIMIT {
                "a second signal has arrived".into()
            } else {
                format!("the node has not stopped within {} s; its disk may be hung", STOP_LIMIT.as_secs())
            };
            exit_now(&format!("exiting without a clean stop, which loses no acknowledged write: {cause}"));
        }
    })?;
    Ok(receiver)
}

/// Opens the node on another thread, so that a signal can interrupt a long wait to join. Returns `None` in that
/// case. The process then exits in the middle of startup, which is no worse than a crash.
fn open(
    settings: Settings,
    recheck: bool,
    node: Arc<Node>,
    signals: &Receiver<&'static str>,
) -> Result<Option<Engine>, String> {
    let (done, opened) = channel();
    let open = move || {
        if recheck && Engine::recheck_directory(&settings.config.dir)? {
            tracing::info!(
                "an earlier release marked this directory as an older copy; the peers will check it again"
            );
        }
        Engine::open_observed(settings, None, &node.opening)
    };
    spawn("floe-open", move || drop(done.send(open())))?;
    loop {
        match opened.recv_timeout(POLL_EVERY) {
            Ok(engine) => return engine.map(Some).map_err(|error| error.to_string()),
            Err(RecvTimeoutError::Disconnected) => return Err("the node panicked while starting".into()),
            Err(RecvTimeoutError::Timeout) => {}
        }
        if let Ok(signal) = signals.try_recv() {
            announce(&format!("the node has stopped before it started serving ({signal})"));
            return Ok(None);
        }
    }
}

/// Exits the process if the node does not shut down in time.
fn exit_after_timeout(reason: String) -> Result<(), String> {
    spawn("floe-give-up", move || {
        std::thread::sleep(STOP_LIMIT_AFTER_FAILURE);
        exit_now(&reason);
    })
}

fn exit_now(reason: &str) -> ! {
    logging::fatal(reason);
    output::drain();
    std::process::exit(2)
}

fn startup_message(config: &Config, engine: &Engine, took: Duration) -> String {
    let StartReport { shards, bytes, torn_bytes, boot_epoch, .. } = engine.start_report();
    let node = config.node.0;
    let dir = config.dir.display();
    let recovered = match boot_epoch {
        1 => "new directory".into(),
        _ => format!(
            "recovered {} from {bytes} bytes of WAL in {:.2} s ({torn_bytes} torn bytes discarded), start number {boot_epoch}",
            counted(shards, "shard"),
            took.as_secs_f64()
        ),
    };
    let listen = engine.local_addr().map_or_else(|| "nowhere".into(), |bound| bound.to_string());
    format!(
        "node {node}: {recovered} ({dir})\nnode {node}: serves on {listen}, process {}\n",
        std::process::id()
    )
}

/// Starts a thread that prints each new notice for the operator, such as why the node has no replicas yet.
fn print_notices(engine: Weak<Engine>) -> Result<(), String> {
    spawn("floe-notices", move || {
        let mut printed = None;
        while let Some(notice) = engine.upgrade().map(|engine| engine.notice()) {
            if notice != printed
                && let Some(notice) = &notice
            {
                announce(&notice.text);
            }
            printed = notice;
            std::thread::sleep(NOTICE_EVERY);
        }
    })
}

/// Sends SIGTERM to this process once standard input is closed.
fn stop_with_stdin() -> Result<(), String> {
    spawn("floe-stdin", || {
        // An error means the same as end-of-file: the parent process is gone.
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        if let Err(error) = floe::cli::signals::terminate(std::process::id()) {
            tracing::error!(%error, "can't send SIGTERM to this process");
        }
    })
}

pub fn signal_error(error: std::io::Error) -> String {
    format!("can't wait for signals: {error}")
}
