//! The options that configure the cluster and its clients, which `cluster`, `overload` and `tune` share.

use crate::common::error::BenchError;
use crate::common::options::{Endpoints, Output, new_file, positive, shard_count};
use clap::{ArgAction, Parser, ValueEnum};
use floe::Settings;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

/// Extra room in `clients_max`, for clients that reconnect before the node notices that their old connection
/// closed.
const CLIENTS_SPARE: usize = 64;

/// The cluster, its data, and the way in which callers reach it.
#[derive(Parser, Clone, Debug)]
pub struct Setup {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=15))]
    #[arg(conflicts_with = "endpoints")]
    pub nodes: u8,
    /// Replicas per shard, at most one per node
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=7))]
    #[arg(conflicts_with = "endpoints")]
    pub replicas: u8,
    /// Cores per node; each is a thread with its own WAL
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    #[arg(conflicts_with = "endpoints")]
    pub cores: u16,
    /// Number of shards to split the key space into. `cluster` and `ycsb` accept a comma-separated list, and measure a
    /// new cluster for each value
    #[arg(long, default_value = "48", value_delimiter = ',', action = ArgAction::Set, value_parser = shard_count())]
    pub shards: Vec<u32>,
    /// Value size in bytes; keys are 16 bytes
    #[arg(long, default_value_t = 128, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(16..=1 << 20))]
    pub payload: u32,
    /// Number of keys
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub keys: u32,
    /// I/O driver of the nodes
    #[arg(long, value_enum, default_value_t = Driver::Auto)]
    #[arg(conflicts_with = "endpoints")]
    pub driver: Driver,
    /// State machine of the shards
    #[arg(long, value_enum, default_value_t = Store::Lsm)]
    #[arg(conflicts_with = "endpoints")]
    pub store: Store,
    /// Node that receives each request: leader = the leader of the key's shard, any = round robin
    #[arg(long, value_enum, default_value_t = Route::Leader)]
    #[arg(conflicts_with = "endpoints")]
    pub route: Route,
    /// Use `Client::connect` over loopback TCP; CPU time includes both the clients and the nodes
    #[arg(long, group = "over_tcp", conflicts_with = "route")]
    pub remote: bool,
    /// Number of remote clients, each with its own connections; callers use them in round-robin order
    #[arg(long, default_value_t = 1, requires = "over_tcp", value_parser = clap::value_parser!(u16).range(1..=4000))]
    pub clients: u16,
    /// Use mutual TLS between nodes and for remote clients, with a CA generated for this run
    #[arg(long)]
    #[arg(conflicts_with = "endpoints")]
    pub tls: bool,
    /// Threads that run the callers [default: a quarter of the CPUs, at least 1]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub client_threads: Option<u16>,
    /// Timeout for each operation, in seconds
    #[arg(long, default_value = "10", value_parser = positive)]
    pub timeout: f64,
    /// Microseconds that an idle core spins before it sleeps
    #[arg(long, default_value_t = 0, value_name = "MICROSECONDS")]
    #[arg(conflicts_with = "endpoints")]
    pub spin: u64,
    /// Pin each core's thread to a CPU
    #[arg(long)]
    #[arg(conflicts_with = "endpoints")]
    pub pin_cores: bool,
    /// Override a setting on all nodes; `floe config` lists the names. May be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = setting)]
    pub set: Vec<(String, String)>,
    #[command(flatten)]
    pub output: Output,
    #[command(flatten)]
    pub running: Endpoints,
    /// Write the results and plots to this file, as a self-contained HTML report
    #[arg(long, value_name = "FILE", value_parser = new_file)]
    pub html: Option<PathBuf>,
    /// Keep the data after the run; it is always kept if a value was lost or wrong
    #[arg(long)]
    pub keep: bool,
}

impl Default for Setup {
    fn default() -> Self {
        Self::parse_from(["floe-bench"])
    }
}

/// Parses `NAME=VALUE`. It rejects the settings that the benchmark chooses itself or has dedicated options for.
fn setting(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, such as wal.frames_in_flight=2")?;
    match name {
        "cluster" | "node" | "listen" => {
            Err(format!("`{name}` is set by the benchmark and cannot be overridden"))
        }
        "dir" | "driver" | "cores" | "shards" | "timeout" => Err(format!("use --{name}")),
        "tls.ca" | "tls.cert" | "tls.key" => Err("use --tls".into()),
        "replication" => Err("use --replicas".into()),
        "store.kind" => Err("use --store".into()),
        _ => match Settings::default().set(name, value) {
            Ok(()) => Ok((name.into(), value.into())),
            Err(error) => Err(error.to_string()),
        },
    }
}

impl Setup {
    /// Returns the settings that all nodes share. The node id, directory and members are still the placeholders
    /// that `floe config` prints.
    pub fn settings(&self) -> Result<Settings, BenchError> {
        let mut config = floe::config_file::defaults();
        config.store = self.store.to_engine_store();
        config.cores = self.cores;
        let [shards] = self.shards[..] else { return Err(BenchError::NoSweep) };
        config.shards = shards;
        config.replication = usize::from(self.replicas());
        config.pin_cores = self.pin_cores;
        config.spin_before_park = Duration::from_micros(self.spin);
        config.clients_max = config.clients_max.max(usize::from(self.clients) + CLIENTS_SPARE);
        let mut settings = Settings::from(config);
        settings.set("driver", self.driver.to_possible_value().expect("no driver is hidden").get_name())?;
        self.set.iter().try_for_each(|(name, value)| settings.set(name, value))?;
        settings.validate()?;
        Ok(settings)
    }

    /// The number of shards, or the first number of a sweep.
    pub fn shards(&self) -> u32 {
        self.shards[0]
    }

    /// The number of threads to use for `callers` callers.
    pub fn client_threads(&self, callers: usize) -> usize {
        let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let wanted = self.client_threads.map_or(cpus / 4, usize::from);
        wanted.clamp(1, callers)
    }

    /// The replication factor, limited to the number of nodes.
    pub fn replicas(&self) -> u8 {
        self.replicas.min(self.nodes)
    }

    /// The number of remote clients, if callers use any.
    pub fn remote_clients(&self) -> Option<u16> {
        self.remote.then_some(self.clients)
    }

    /// Fails if there are more callers than keys, because each caller needs keys of its own.
    pub fn check_callers(&self, concurrency: u32) -> Result<(), BenchError> {
        if self.keys < concurrency {
            Err(BenchError::TooFewKeys { keys: self.keys, concurrency })
        } else {
            Ok(())
        }
    }

    /// The operation timeout.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs_f64(self.timeout)
    }
}

/// The node at which a request enters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Route {
    /// The node that leads the key's shard.
    Leader,
    /// Each node in turn.
    Any,
}

/// The driver that does the nodes' input and output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Driver {
    /// `ring`, or `epoll` if io_uring is unavailable.
    Auto,
    /// A bare io_uring per core.
    Ring,
    /// An epoll set per core, plus threads that write the WAL.
    Epoll,
    /// A glommio executor per core.
    Glommio,
}

/// State machine of the shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Store {
    /// In memory, with snapshots.
    Memory,
    /// In SSTables on disk.
    Lsm,
}

impl Store {
    /// Converts this to the engine's setting.
    pub fn to_engine_store(self) -> floe::Store {
        match self {
            Self::Memory => floe::Store::Memory,
            Self::Lsm => floe::Store::Lsm(floe::LsmSettings::default()),
        }
    }
}
