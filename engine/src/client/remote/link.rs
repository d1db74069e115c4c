//! How a client connects to one node, and the questions that it asks over a connection of their own.

use crate::codec::frames::{BUFFER_BYTES, Frame, FrameReader};
use crate::codec::notice::{self, Notice};
use crate::codec::{self, Info, MapInfo, NodeStatus};
use crate::error::ClusterError;
use crate::meta::{ClusterStatus, Question, Reply};
use crate::seam::OutFrame;
use crate::sys;
use crate::transport::{self, Hello, HelloKind, RefusalCode};
use floe_shard::NodeId;
use floe_shard::peer::{PeerBatch, PeerMessage};
use floe_shard::request::{Answer, Request};
use std::io::{self, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::time::Duration;

/// A question gets at least this long for its answer.
const LIMIT_MIN: Duration = Duration::from_millis(10);

/// Why a client has no connection to a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The list of endpoints is empty.
    #[error("no endpoints: name at least one node's address, as 127.0.0.1:7401")]
    NoEndpoints,
    /// None of the endpoints answered as a node of Floe.
    #[error("no node answers at {}; {}", listed(.0), advice(.0))]
    NoNode(
        /// Each endpoint, and what came of it.
        Vec<(String, String)>,
    ),
    /// The system gives no thread.
    #[error("can't start a thread: {0}")]
    Thread(io::Error),
}

impl ConnectError {
    /// The reason alone if there was only one endpoint; otherwise the whole message.
    pub fn reason(&self) -> String {
        match self {
            Self::NoNode(failures) if failures.len() == 1 => failures[0].1.clone(),
            other => other.to_string(),
        }
    }
}

fn advice(failures: &[(String, String)]) -> &'static str {
    match failures.iter().any(|(_, reason)| is_turned_away(reason)) {
        true => "end other clients, or raise `clients_max` in the nodes' configurations",
        false => "check that `floe node` runs there and serves on this address",
    }
}

/// Whether a node refused a connection because it serves enough clients.
pub(super) fn is_turned_away(reason: &str) -> bool {
    reason.contains(&format!("{:?}", RefusalCode::ManyClients))
}

fn listed(failures: &[(String, String)]) -> String {
    let one = |(endpoint, reason): &(String, String)| format!("{endpoint} ({reason})");
    failures.iter().map(one).collect::<Vec<_>>().join(", ")
}

/// Connects and exchanges hellos.
pub(super) fn dial(address: &str, cluster: u128, for_rows: bool) -> Result<(TcpStream, Hello), String> {
    let own = Hello { for_rows, ..Hello::of_client(cluster) };
    let (socket, hello) = transport::connect(address, &own).map_err(|e| e.to_string())?;
    if hello.kind != HelloKind::Core || (cluster != 0 && hello.cluster != cluster) {
        return Err(format!("{} belongs to another cluster, {:032x}", hello.node, hello.cluster));
    }
    let socket = TcpStream::from(socket);
    sys::watch_connection(socket.as_fd()).map_err(|error| error.to_string())?;
    Ok((socket, hello))
}

/// Asks one node for its status, over a connection of its own.
///
/// # Errors
/// The node can't be reached, or doesn't answer within `limit`.
pub fn ask_status(endpoint: &str, limit: Duration) -> Result<NodeStatus, ConnectError> {
    let told = ask(endpoint, &Info::AskStatus, limit)?;
    let Info::Status(status) = told else { return Err(no_answer(endpoint)) };
    Ok(status)
}

/// Asks one node who is in its cluster and which shards there are, over a connection of its own.
///
/// # Errors
/// As [`ask_status`].
pub fn ask_map(endpoint: &str, limit: Duration) -> Result<MapInfo, ConnectError> {
    let told = ask(endpoint, &Info::AskMap { known: 0 }, limit)?;
    let Info::Map(map) = told else { return Err(no_answer(endpoint)) };
    Ok(map)
}

/// Asks one node to accept `node` with another store, because `node` has lost its own. Every other node has to be
/// asked. Each agrees as soon as none of its replicas counts `node` as a member.
///
/// # Errors
/// The node can't be reached, doesn't answer within `limit`, or refuses; the text says why.
pub fn ask_to_forget_store(endpoint: &str, node: NodeId, limit: Duration) -> Result<(), String> {
    match ask(endpoint, &Info::ForgetStore { node: node.0 }, limit).map_err(|error| error.reason())? {
        Info::Forgotten { refusal } if refusal.is_empty() => Ok(()),
        Info::Forgotten { refusal } => Err(refusal),
        _ => Err("the node's answer doesn't fit the question".into()),
    }
}

/// Asks one node what its operator should know while it has no replicas ([`Engine::notice`](crate::Engine::notice)),
/// over a connection of its own. A node of an older build has nothing to say.
///
/// # Errors
/// As [`ask_status`].
pub fn ask_notice(endpoint: &str, limit: Duration) -> Result<Option<Notice>, ConnectError> {
    ask_node(endpoint, notice::question(), limit).map(notice::decode_notice)
}

/// [`Client::cluster`](crate::Client::cluster) through one node, over a connection of its own. The node waits a second
/// at most for the meta shard to have a leader.
///
/// # Errors
/// The node can't be reached, or gets no answer from the meta shard.
pub fn ask_cluster(endpoint: &str, limit: Duration) -> Result<ClusterStatus, ClusterError> {
    match ask_question(endpoint, &Question::Status, limit)? {
        Reply::Status(status) => Ok(status),
        _ => Err(ClusterError::Unanswered(no_answer(endpoint).reason())),
    }
}

/// Asks a question about the cluster, over a connection of its own.
pub(crate) fn ask_question(
    endpoint: &str,
    question: &Question,
    limit: Duration,
) -> Result<Reply, ClusterError> {
    let answer = ask_node(endpoint, question.request(), limit);
    crate::client::cluster::reply(answer.map_err(|error| ClusterError::Unanswered(error.reason()))?)
}

/// Sends one request about the node itself, over a connection of its own.
pub(super) fn ask_node(endpoint: &str, request: Request, limit: Duration) -> Result<Answer, ConnectError> {
    let remaining_ns = u64::try_from(limit.as_nanos()).unwrap_or(u64::MAX);
    let question = PeerMessage::Request { id: 1, origin: NodeId(0), remaining_ns, request };
    let question = codec::encode(&PeerBatch { messages: vec![question], ..PeerBatch::default() });
    let Frame::Batch(mut batch) = exchange(endpoint, &question, limit)? else {
        return Err(no_answer(endpoint));
    };
    match batch.messages.pop() {
        Some(PeerMessage::Answer { answer, .. }) => Ok(answer),
        _ => Err(no_answer(endpoint)),
    }
}

fn no_answer(endpoint: &str) -> ConnectError {
    ConnectError::NoNode(vec![(endpoint.to_owned(), "the node's answer doesn't fit the question".into())])
}

fn ask(endpoint: &str, question: &Info, limit: Duration) -> Result<Info, ConnectError> {
    let question = codec::encode_info(question).into_iter().map(Into::into).collect();
    match exchange(endpoint, &OutFrame { parts: question }, limit)? {
        Frame::Info(info) => Ok(info),
        Frame::Batch(_) => Err(no_answer(endpoint)),
    }
}

/// Sends one frame over a connection of its own, and waits for the one that answers it.
fn exchange(endpoint: &str, question: &OutFrame, limit: Duration) -> Result<Frame, ConnectError> {
    let fail = |reason: String| ConnectError::NoNode(vec![(endpoint.to_owned(), reason)]);
    let (mut socket, _) = dial(endpoint, 0, false).map_err(fail)?;
    let io = |error: io::Error| fail(error.to_string());
    socket.set_read_timeout(Some(limit.max(LIMIT_MIN))).map_err(io)?;
    socket.write_all(&question.parts.concat()).map_err(io)?;
    let (mut reader, mut buffer, mut frames) = (FrameReader::default(), vec![0; BUFFER_BYTES], Vec::new());
    while frames.is_empty() {
        if reader.read(&socket, &mut buffer, &mut frames).map_err(|error| fail(error.to_string()))? == 0 {
            return Err(fail(format!("no answer within {limit:?}")));
        }
    }
    Ok(frames.swap_remove(0))
}
