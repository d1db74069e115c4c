//! The errors of a client's connections. [`LinkError`] says why one connection failed. The public [`ConnectError`]
//! collects these for all endpoints, but it was released with their messages only. So it is the one place that has to
//! recognize a cause by its text.

use crate::session::frames::FrameError;
use crate::tls::TlsError;
use crate::transport::{DialError, RejectionCode, is_closed_by_peer};
use floe_core::placement::recovery::{LOST_NODE_TEXT, lost_node_message};
use floe_shard::{BadDescriptor, NodeId};
use std::io;
use std::time::Duration;

/// Why a connection to one node could not be opened, or has ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The connection's cipher has failed, for example because the node's certificate was revoked.
    #[error(transparent)]
    Cipher(#[from] TlsError),
    #[error("can't start a thread to connect: {0}")]
    Thread(io::Error),

    // The wrong node has responded.
    #[error("{node} belongs to another cluster, {cluster:032x}")]
    WrongCluster { node: NodeId, cluster: u128 },
    /// Another connection has determined the client's cluster number while this one was being opened.
    #[error("{0} belongs to another cluster")]
    OtherClusterChosen(NodeId),
    #[error("the address belongs to node {node} of another cluster, {origin:032x}")]
    WrongOrigin { node: u64, origin: u128 },
    #[error("node {0} doesn't know its cluster yet")]
    OriginUnknown(u64),
    #[error("node {0} responds at its address")]
    WrongNode(u64),
    #[error("{}", lost_node_message(*.0))]
    Lost(NodeId),

    // A request has failed.
    #[error("the request is too long")]
    RequestTooLong,
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    #[error("the node's response does not match the request")]
    UnexpectedResponse,

    // A listing of shards is inconsistent.
    #[error(transparent)]
    Descriptor(#[from] BadDescriptor),
    #[error("a page's shards aren't neighbours")]
    PageNotContiguous,
    #[error("the node returned different ranges than were requested")]
    WrongRanges,
    #[error("the shards are changing faster than they can be listed: try again")]
    MapUnstable,

    // The client has closed the connection.
    #[error("the node stops")]
    Stopping,
    #[error("the node does not respond")]
    Silent,
    #[error("the node has left the cluster")]
    Left,
}

impl LinkError {
    /// Whether the node may only have had too many new connections at once.
    pub(super) fn may_be_overload(&self) -> bool {
        let Self::Dial(DialError::Io(_, error)) = self else { return false };
        is_closed_by_peer(error)
            || matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock)
    }

    /// Whether the node is running but rejects this client, because it is full or because TLS failed.
    pub(super) fn is_rejection(&self) -> bool {
        matches!(
            self,
            Self::Dial(DialError::Refused(RejectionCode::ManyClients, _) | DialError::Tls(_))
                | Self::Frame(FrameError::Tls(_))
        )
    }
}

/// The reason why a client could not connect to a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The list of endpoints is empty.
    #[error("no endpoints: name at least one node's address, as 127.0.0.1:7401")]
    NoEndpoints,
    /// None of the endpoints responded as a Floe node.
    #[error("no node responds at {}; {}", listed(.0), advice(.0))]
    NoNode(
        /// Each endpoint, and the reason why it failed.
        Vec<(String, String)>,
    ),
    /// The endpoints belong to several clusters, and none of them has more endpoints than the others.
    #[error("the endpoints belong to different clusters: {}; name nodes of one cluster only", listed(.0))]
    SeveralClusters(
        /// Each endpoint that responded, and its cluster.
        Vec<(String, String)>,
    ),
    /// The operating system could not start the client's I/O thread.
    #[error("can't start a thread: {0}")]
    Thread(io::Error),
    /// The TLS files cannot be used.
    #[error("TLS: {0}")]
    Tls(#[from] TlsError),
}

impl ConnectError {
    /// Whether connecting again may succeed, because some endpoint was down, unreachable or full. It is `false` if
    /// TLS failed with every endpoint.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NoNode(failures) => !failures.iter().all(|(_, reason)| is_about_tls(reason)),
            Self::Thread(_) => true,
            Self::NoEndpoints | Self::SeveralClusters(_) | Self::Tls(_) => false,
        }
    }

    /// Returns only the reason if there was a single endpoint, and otherwise the whole message.
    pub fn reason(&self) -> String {
        match self {
            Self::NoNode(failures) if failures.len() == 1 => failures[0].1.clone(),
            other => other.to_string(),
        }
    }
}

fn advice(failures: &[(String, String)]) -> &'static str {
    let any = |matches: fn(&str) -> bool| failures.iter().any(|(_, reason)| matches(reason));
    if any(is_full) {
        "disconnect other clients, or raise `clients_max` in the nodes' configurations"
    } else if any(|reason| reason.contains(LOST_NODE_TEXT)) {
        "specify a surviving node"
    } else if any(is_about_tls) {
        "see the node's log for details"
    } else {
        "check that `floe node` runs there and serves on this address"
    }
}

fn is_full(reason: &str) -> bool {
    reason.contains(&format!("{:?}", RejectionCode::ManyClients))
}

fn is_about_tls(reason: &str) -> bool {
    reason.starts_with(DialError::TLS)
}

fn listed(failures: &[(String, String)]) -> String {
    let one = |(endpoint, reason): &(String, String)| format!("{endpoint} ({reason})");
    failures.iter().map(one).collect::<Vec<_>>().join(", ")
}

pub(super) fn failure_at(endpoint: &str) -> impl Fn(LinkError) -> ConnectError {
    move |error| ConnectError::NoNode(vec![(endpoint.to_owned(), error.to_string())])
}

pub(super) fn no_answer(endpoint: &str) -> ConnectError {
    failure_at(endpoint)(LinkError::UnexpectedResponse)
}
