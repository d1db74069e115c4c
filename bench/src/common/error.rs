//! The errors that prevent a benchmark from running, and the exit statuses.

use std::path::PathBuf;

/// A check failed. For example, an acknowledged write was lost, a value was wrong, or resource usage kept growing.
pub const EXIT_CHECK_FAILED: u8 = 1;
/// The benchmark could not run.
pub const EXIT_COULD_NOT_RUN: u8 = 2;
/// The program to compare with is not installed.
pub const EXIT_NOT_INSTALLED: u8 = 3;

/// An error that prevents a benchmark from running. Failures of individual operations are usually counted in the
/// report instead.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum BenchError {
    #[error("{path}: {source}")]
    File { path: PathBuf, source: std::io::Error },
    #[error("cannot find {count} free ports on the loopback interface: {source}")]
    Ports { count: usize, source: std::io::Error },
    #[error("cannot measure the loopback round-trip time: {0}")]
    Loopback(std::io::Error),
    #[error("node {node} failed to start: {source}")]
    Open { node: u64, source: floe::OpenError },
    #[error(
        "{missing} of {shards} shards have no leader, and none has elected one in {seconds} s; \
         run with RUST_LOG=floe=debug for details"
    )]
    NoLeaders { seconds: u64, missing: usize, shards: usize },
    #[error("--keys {keys} is less than --concurrency {concurrency}: each caller needs its own keys")]
    TooFewKeys { keys: u32, concurrency: u32 },
    #[error(
        "tx-update needs at least --keys {least}, so that each caller has two keys in one shard; \
         or reduce --concurrency or --shards"
    )]
    TooFewKeysPerShard { least: u64 },
    #[error("--soak={every} takes fewer than {least} samples in --seconds {seconds}; increase --seconds")]
    TooFewSamples { every: f64, seconds: f64, least: usize },
    #[error("only cluster and ycsb accept multiple values for --shards")]
    NoSweep,
    #[error("no floe binary at {path}; run `cargo build --release -p floe`, or pass --floe PATH")]
    NoFloeBinary { path: PathBuf },
    #[error("{message}")]
    Command { message: String },
    #[error("{program} is not installed")]
    NotInstalled { program: String },
    #[error("{0}")]
    Figures(String),
    #[error("node {node} exited: {message}")]
    Node { node: usize, message: String },
    #[error(
        "the import finished after only {kills} kills for {nodes} nodes; increase --rows or reduce --kill-every"
    )]
    TooFewKills { kills: usize, nodes: usize },
    #[error("remote client {number} can't connect: {source}")]
    Connect { number: u16, source: floe::ConnectError },
    #[error(
        "the clients and nodes need at least {needed} open files, but this process is limited to {limit}; \
         raise the hard limit (ulimit -Hn), or use fewer --clients or --nodes"
    )]
    TooFewFiles { needed: u64, limit: u64 },
    #[error("no operation completed in {seconds:.2} s; increase --seconds")]
    NothingDone { seconds: f64 },
    #[error("{path} is not a JSON report from cluster, ycsb or overload: {reason}")]
    NoReport { path: String, reason: String },
    #[error("--endpoints: {0}")]
    ExternalCluster(String),
    #[error("{0} requires in-process nodes and cannot be used with --endpoints")]
    NeedsLocalCluster(&'static str),
    #[error(
        "phase `{0}` did not run at the same time in all runs; give every run a single phase and the same --start-at"
    )]
    NoOverlap(String),
    #[error("the runs have no phase in common")]
    NothingInCommon,
    #[error("invalid node settings: {0}")]
    Settings(#[from] floe::ConfigError),
    #[error("cluster operation failed: {0}")]
    Cluster(#[from] floe::ClusterError),
    #[error("cannot load or read the tables: {0}")]
    Records(#[from] floe::Error),
    #[error("the reopened cluster has different shards than before")]
    ShardsChanged,
    #[error("{missing} of {keys} keys could not be loaded before the read phase: {reason}")]
    Load { missing: u64, keys: u64, reason: String },
}

impl BenchError {
    /// Returns a function for `map_err` that attaches `path` to an I/O error.
    pub fn file(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::File { path: path.into(), source }
    }
}
