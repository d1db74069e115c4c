//! The errors that prevent a benchmark from running, and the exit statuses.

use std::path::PathBuf;

/// A check failed. For example, an acknowledged write was lost, a value was wrong, or resource usage kept growing.
pub const EXIT_UNSOUND: u8 = 1;
/// The benchmark could not run.
pub const EXIT_FAILED: u8 = 2;
/// The program to compare with is not installed.
pub const EXIT_NOT_INSTALLED: u8 = 3;

/// An error that prevents a benchmark from running. Failures of individual operations are usually counted in the
/// report instead.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum BenchError {
    #[error("{path}: {source}")]
    File { path: PathBuf, source: std::io::Error },
    #[error("no {count} free ports on the loopback interface: {source}")]
    Ports { count: usize, source: std::io::Error },
    #[error("the loopback round trip couldn't be measured: {0}")]
    Loopback(std::io::Error),
    #[error("node {node} doesn't start: {source}")]
    Open { node: u64, source: floe::OpenError },
    #[error(
        "{missing} of {shards} shards have no leader, and none has got one for {seconds} s; \
         see the log with RUST_LOG=floe=debug"
    )]
    NoLeaders { seconds: u64, missing: usize, shards: usize },
    #[error("--keys {keys} is less than --concurrency {concurrency}: every caller writes keys of its own")]
    TooFewKeys { keys: u32, concurrency: u32 },
    #[error("--soak={every} takes fewer than {least} samples in --seconds {seconds}: too few to show growth")]
    TooFewSamples { every: f64, seconds: f64, least: usize },
    #[error("only cluster and ycsb take several numbers of --shards")]
    NoSweep,
    #[error("the table library failed: {0}")]
    Tables(#[from] lsm_tree::Error),
    #[error("there is no command floe at {path}: cargo build --release -p floe, or --floe PATH")]
    NoCommand { path: PathBuf },
    #[error("{said}")]
    Command { said: String },
    #[error("{program} is not installed")]
    NotInstalled { program: String },
    #[error("{0}")]
    Figures(String),
    #[error("node {node} has ended: {said}")]
    Node { node: usize, said: String },
    #[error(
        "the import was over after {kills} kills, of {nodes} nodes: more --rows, or a shorter --kill-every"
    )]
    TooFewKills { kills: usize, nodes: usize },
    #[error("remote client {number} can't connect: {source}")]
    Connect { number: u16, source: floe::ConnectError },
    #[error(
        "the clients and nodes need at least {needed} open files, but this process may have {limit}: \
         raise the hard limit (ulimit -Hn), or use fewer --clients or --nodes"
    )]
    TooFewFiles { needed: u64, limit: u64 },
    #[error("no operation was done in {seconds:.2} s: measure for more --seconds")]
    NothingDone { seconds: f64 },
    #[error("{path} is no JSON report of cluster, ycsb or overload: {reason}")]
    NoReport { path: String, reason: String },
    #[error("--endpoints: {0}")]
    Visit(String),
    #[error("{0} needs nodes in this process: leave --endpoints out")]
    NeedsOwnNodes(&'static str),
    #[error(
        "the runs' phases `{0}` didn't run at the same time: give all runs one phase, and the same --start-at"
    )]
    NotTogether(String),
    #[error("the runs have no phase in common")]
    NothingInCommon,
    #[error("the nodes' settings are refused: {0}")]
    Settings(#[from] floe::ConfigError),
    #[error("the cluster: {0}")]
    Cluster(#[from] floe::ClusterError),
    #[error("the tables can't be filled or read: {0}")]
    Records(#[from] floe::Error),
    #[error("the reopened cluster has other shards than before")]
    ShardsChanged,
    #[error("{missing} of {keys} keys couldn't be written before the reading phase: {reason}")]
    Load { missing: u64, keys: u64, reason: String },
}

impl BenchError {
    /// Returns a function for `map_err` that attaches `path` to an I/O error.
    pub fn file(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::File { path: path.into(), source }
    }
}
