//! Why the gateway rejects a client, or its request to forget a node's data directory.

use crate::open_files;
use std::io;

/// Why a client gets no session.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdmitError {
    #[error("too many clients: node {node} serves {clients_max}, its `clients_max`")]
    TooManyClients { node: u64, clients_max: usize },
    /// `advice` is empty unless the process is out of file descriptors.
    #[error("{error}{advice}")]
    Io { error: io::Error, advice: &'static str },
}

impl From<io::Error> for AdmitError {
    fn from(error: io::Error) -> Self {
        Self::Io { advice: open_files::note(&error), error }
    }
}

/// Why this node does not accept a new data directory for the node `lost` yet.
#[derive(Debug, thiserror::Error)]
pub(super) enum ForgetError {
    #[error("core {core} of node {node} doesn't run")]
    CoreStopped { node: u64, core: usize },
    #[error("node {node} still has node {lost} as a member of shard {shard}: `floe evict` it first")]
    StillMember { node: u64, lost: u64, shard: u64 },
    /// The placement driver has rejected the eviction, for this reason.
    #[error("{0}")]
    Rejected(String),
    #[error("the meta shard does not respond; it needs a majority of its nodes")]
    MetaShardUnavailable,
    #[error("node {lost} is still a member of some shard, or of the meta shard")]
    NotEvicted { lost: u64 },
    #[error("node {node} can't write: {error}")]
    Write { node: u64, error: io::Error },
}
