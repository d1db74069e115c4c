//! How a client connects to one node, and how it asks a question over a connection of its own.

use super::Connector;
use crate::codec::frames::{BUFFER_BYTES, Frame, FrameReader};
use crate::codec::{self, Info};
use crate::control::{ControlMessage, ControlReply, ControlRequest, legacy};
use crate::tls::TlsError;
use crate::transport::{self, Channel, DialError, Hello, HelloKind, RefusalCode};
use floe_shard::NodeId;
use floe_shard::peer::{PeerBatch, PeerMessage};
use std::io;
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
    /// The endpoints lead to several clusters, and to none more often than to any other.
    #[error("the endpoints belong to different clusters: {}; name nodes of one cluster only", listed(.0))]
    SeveralClusters(
        /// Each endpoint that has answered, and its cluster.
        Vec<(String, String)>,
    ),
    /// The system gives no thread.
    #[error("can't start a thread: {0}")]
    Thread(io::Error),
    /// The files for TLS can't be used.
    #[error("TLS: {0}")]
    Tls(#[from] TlsError),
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
    let any = |is_so: fn(&str) -> bool| failures.iter().any(|(_, reason)| is_so(reason));
    match () {
        () if any(is_full) => "end other clients, or raise `clients_max` in the nodes' configurations",
        () if any(is_about_tls) => "the node's log has its side of it",
        () => "check that `floe node` runs there and serves on this address",
    }
}

/// Whether a node runs, but there can be no connection with it.
pub(super) fn is_turned_away(reason: &str) -> bool {
    is_full(reason) || is_about_tls(reason)
}

fn is_full(reason: &str) -> bool {
    reason.contains(&format!("{:?}", RefusalCode::ManyClients))
}

fn is_about_tls(reason: &str) -> bool {
    reason.starts_with(DialError::TLS)
}

fn listed(failures: &[(String, String)]) -> String {
    let one = |(endpoint, reason): &(String, String)| format!("{endpoint} ({reason})");
    failures.iter().map(one).collect::<Vec<_>>().join(", ")
}

impl Connector {
    /// Connects and exchanges hellos. The caller is yet to [`recognise`](Self::recognise) the node.
    pub(super) fn dial(
        &self,
        address: &str,
        cluster: u128,
        for_rows: bool,
    ) -> Result<(Channel, Hello), String> {
        let own = Hello { for_rows, ..Hello::of_client(cluster) };
        let (channel, hello) =
            transport::connect(address, &own, self.keyring.as_deref()).map_err(|e| e.to_string())?;
        if hello.kind != HelloKind::Core || (cluster != 0 && hello.cluster != cluster) {
            return Err(format!("{} belongs to another cluster, {:032x}", hello.node, hello.cluster));
        }
        Ok((channel, hello))
    }

    /// Sends one control request, in the encoding that the node knows.
    pub(super) fn ask_node(
        &self,
        endpoint: &str,
        request: ControlRequest,
        limit: Duration,
    ) -> Result<ControlReply, ConnectError> {
        let (id, remaining_ns) = (1, u64::try_from(limit.as_nanos()).unwrap_or(u64::MAX));
        let encode = |node: &Hello| {
            if node.has_control_frames() {
                return ControlMessage::Request { id, remaining_ns, request: request.clone() }.encode();
            }
            let request = legacy::encode_request(&request);
            let messages = vec![PeerMessage::Request { id, origin: NodeId(0), remaining_ns, request }];
            Some(codec::encode(&PeerBatch { messages, ..PeerBatch::default() }).parts.concat())
        };
        let reply = match self.exchange(endpoint, encode, limit)? {
            Frame::Control(body) => match ControlMessage::decode(&body) {
                Ok(ControlMessage::Reply { reply, .. }) => Some(reply),
                Ok(ControlMessage::Request { .. }) | Err(_) => None,
            },
            Frame::Batch(mut batch) => match batch.messages.pop() {
                Some(PeerMessage::Answer { answer, .. }) => Some(legacy::decode_reply(&request, answer)),
                _ => None,
            },
            Frame::Info(_) => None,
        };
        reply.ok_or_else(|| no_answer(endpoint))
    }

    pub(super) fn ask(&self, endpoint: &str, question: &Info, limit: Duration) -> Result<Info, ConnectError> {
        match self.exchange(endpoint, |_| codec::encode_info(question), limit)? {
            Frame::Info(info) => Ok(info),
            Frame::Batch(_) | Frame::Control(_) => Err(no_answer(endpoint)),
        }
    }

    /// Sends one frame over a connection of its own, and waits for the one that answers it. `encode` gets the node's
    /// hello.
    fn exchange(
        &self,
        endpoint: &str,
        encode: impl FnOnce(&Hello) -> Option<Vec<u8>>,
        limit: Duration,
    ) -> Result<Frame, ConnectError> {
        let fail = |reason: String| ConnectError::NoNode(vec![(endpoint.to_owned(), reason)]);
        let io = |error: io::Error| fail(error.to_string());
        let (channel, hello) = self.dial(endpoint, 0, false).map_err(fail)?;
        self.recognise(&hello, false).map_err(fail)?;
        let question = encode(&hello).ok_or_else(|| fail("the request is too long".into()))?;
        channel.write(&question).map_err(|error| fail(error.to_string()))?;
        let (socket, cipher) = channel.hand_over().map_err(io)?;
        socket.set_read_timeout(Some(limit.max(LIMIT_MIN))).map_err(io)?;
        let (mut reader, mut buffer, mut frames) =
            (FrameReader::new(cipher), vec![0; BUFFER_BYTES], Vec::new());
        while frames.is_empty() {
            if reader.read(&socket, &mut buffer, &mut frames).map_err(|error| fail(error.to_string()))? == 0 {
                return Err(fail(format!("no answer within {limit:?}")));
            }
        }
        Ok(frames.swap_remove(0))
    }
}

pub(super) fn no_answer(endpoint: &str) -> ConnectError {
    ConnectError::NoNode(vec![(endpoint.to_owned(), "the node's answer doesn't fit the question".into())])
}
