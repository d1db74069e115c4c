//! Connects to a single node, and exchanges blocking requests with it over a dedicated connection (`Conversation`).
//! Administrative queries use this instead of a client's I/O thread.

use super::Connector;
use super::map_pages::MapPages;
use crate::session::frames::{BUFFER_BYTES, Frame, FrameReader};
use crate::tls::{Cipher, TlsError};
use crate::transport::{self, Channel, DialError, Hello, HelloKind, RefusalCode};
use bytes::Bytes;
use floe_core::compat::v5;
use floe_core::placement::recovery::GIVEN_UP;
use floe_core::protocol::codec;
use floe_core::protocol::codec::{Info, MapInfo, NodeStatus};
use floe_core::protocol::control::listing::{Listing, Lookup};
use floe_core::protocol::control::{ControlError, ControlMessage, ControlReply, ControlRequest};
use floe_shard::NodeId;
use floe_shard::peer::{PeerBatch, PeerMessage};
use std::io::{self, Write};
use std::net::TcpStream;
use std::time::Duration;

/// The minimum timeout for a response.
const LIMIT_MIN: Duration = Duration::from_millis(10);

pub(super) const MISFIT: &str = "the node's response does not match the request";

/// The reason why a client could not connect to a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The list of endpoints is empty.
    #[error("no endpoints: name at least one node's address, as 127.0.0.1:7401")]
    NoEndpoints,
    /// None of the endpoints responded as a Floe node.
    #[error("no node answers at {}; {}", listed(.0), advice(.0))]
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
    let any = |is_so: fn(&str) -> bool| failures.iter().any(|(_, reason)| is_so(reason));
    match () {
        () if any(is_full) => "disconnect other clients, or raise `clients_max` in the nodes' configurations",
        () if any(|reason| reason.contains(GIVEN_UP)) => "specify a surviving node",
        () if any(is_about_tls) => "see the node's log for details",
        () => "check that `floe node` runs there and serves on this address",
    }
}

/// Whether the failure shows that a node is running but rejects this client, because it is full or because TLS
/// failed.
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
    /// Connects and exchanges hellos. The caller must still [`recognise`](Self::recognise) the node.
    pub(super) fn dial(
        &self,
        address: &str,
        cluster: u128,
        for_rows: bool,
    ) -> Result<(Channel, Hello), String> {
        let own = Hello { for_rows, ..Hello::of_client(cluster) };
        let (channel, hello) =
            transport::connect(address, &own, self.keyring.as_ref()).map_err(|e| e.to_string())?;
        if hello.kind != HelloKind::Core || (cluster != 0 && hello.cluster != cluster) {
            return Err(format!("{} belongs to another cluster, {:032x}", hello.node, hello.cluster));
        }
        self.maybe_compare_losses(address, &hello);
        Ok((channel, hello))
    }

    /// Sends one control request over a new connection, in an encoding that the node understands.
    pub(super) fn ask_node(
        &self,
        endpoint: &str,
        request: ControlRequest,
        limit: Duration,
    ) -> Result<Result<ControlReply, ControlError>, ConnectError> {
        self.converse(endpoint, limit).and_then(|node| node.request(request)).map_err(failure_at(endpoint))
    }

    /// Opens a connection for requests to one node. `limit` is the timeout for each response.
    pub(super) fn converse(&self, endpoint: &str, limit: Duration) -> Result<Conversation, String> {
        let (channel, hello) = self.dial(endpoint, 0, false)?;
        self.recognise(&hello, false)?;
        Conversation::over(channel, hello, limit).map_err(|error| error.to_string())
    }
}

/// A dedicated, blocking connection to one node.
pub(super) struct Conversation {
    limit: Duration,
    pub(super) hello: Hello,
    socket: TcpStream,
    cipher: Option<Cipher>,
    reader: FrameReader,
    buffer: Vec<u8>,
    /// Frames that have been received but not yet consumed.
    frames: Vec<Frame>,
}

impl Conversation {
    pub(super) fn over(channel: Channel, hello: Hello, limit: Duration) -> io::Result<Self> {
        let (socket, cipher) = channel.hand_over()?;
        socket.set_read_timeout(Some(limit.max(LIMIT_MIN)))?;
        socket.set_write_timeout(Some(limit.max(LIMIT_MIN)))?;
        let reader = FrameReader::new(cipher.clone());
        let buffer = vec![0; BUFFER_BYTES];
        let frames = Vec::new();
        Ok(Self { limit, hello, socket, cipher, reader, buffer, frames })
    }

    pub(super) fn request(
        mut self,
        request: ControlRequest,
    ) -> Result<Result<ControlReply, ControlError>, String> {
        let remaining_ns = self.limit.as_nanos().try_into().unwrap_or(u64::MAX);
        if !request.fits(self.hello.protocol_max) {
            return Ok(Err(ControlError::Unsupported));
        }
        let message = ControlMessage::Request { id: 1, remaining_ns, request: request.clone() };
        if self.hello.has_control_frames() {
            self.send(message.encode())?;
            let ControlMessage::Reply(_, reply) = self.receive_control()? else {
                return Err(MISFIT.into());
            };
            return Ok(reply);
        }

        // Nodes up to protocol 5 have no control frames, so wrap the request in a batch frame.
        let Some(message) = v5::encode(message, NodeId(0)) else {
            return Ok(Err(ControlError::Unsupported));
        };
        self.send(Some(
            codec::encode(&PeerBatch { messages: vec![message], ..PeerBatch::default() }).parts.concat(),
        ))?;
        if let Frame::Batch(batch) = self.receive()?
            && let Some(first) = batch.messages.into_iter().next()
            && let Some(PeerMessage::Answer { answer, .. }) = first.into_message()
        {
            return Ok(v5::decode_reply(&request, &answer));
        }
        Err(MISFIT.into())
    }

    fn send(&self, frame: Option<Vec<u8>>) -> Result<(), String> {
        let frame = frame.ok_or("the request is too long")?;
        let mut left = &frame[..];
        let mut socket = &self.socket;
        while !left.is_empty() {
            let (taken, bytes) = match &self.cipher {
                Some(cipher) => cipher.seal([left].into_iter())?,
                None => (left.len(), Bytes::copy_from_slice(left)),
            };
            socket.write_all(&bytes).map_err(|error| error.to_string())?;
            left = &left[taken..];
        }
        Ok(())
    }

    fn receive(&mut self) -> Result<Frame, String> {
        while self.frames.is_empty() {
            let read = self.reader.read(&self.socket, &mut self.buffer, &mut self.frames);
            if read.map_err(|error| error.to_string())? == 0 {
                return Err(format!("no answer within {:?}", self.limit));
            }
        }
        Ok(self.frames.remove(0))
    }

    pub(super) fn ask(&mut self, question: &Info) -> Result<Info, String> {
        self.send(codec::encode_info(question))?;
        let Frame::Info(info) = self.receive()? else { return Err(MISFIT.into()) };
        Ok(info)
    }

    fn receive_control(&mut self) -> Result<ControlMessage, String> {
        let Frame::Control(message, _) = self.receive()? else { return Err(MISFIT.into()) };
        Ok(*message)
    }

    fn receive_listing(&mut self) -> Result<Listing, String> {
        let ControlMessage::Listing(listing) = self.receive_control()? else {
            return Err(MISFIT.into());
        };
        Ok(listing)
    }

    /// Fetches the node's status page by page. An older node sends it in one frame.
    pub(super) fn status(mut self) -> Result<NodeStatus, String> {
        if !self.hello.has_control_frames() {
            let Info::Status(status) = self.ask(&Info::AskStatus)? else { return Err(MISFIT.into()) };
            return Ok(status);
        }
        self.send(Lookup::Status.encode())?;
        let mut shards = Vec::new();
        loop {
            let Listing::Status { mut page, is_last } = self.receive_listing()? else {
                return Err(MISFIT.into());
            };
            shards.append(&mut page.shards);
            if is_last {
                return Ok(NodeStatus { shards, ..page });
            }
        }
    }

    /// Fetches the node's whole shard map page by page. An older node sends it in one frame.
    pub(super) fn map(mut self) -> Result<MapInfo, String> {
        if !self.hello.has_control_frames() {
            let Info::Map(map) = self.ask(&Info::AskMap { known: 0 })? else { return Err(MISFIT.into()) };
            return Ok(map);
        }
        let mut pages = MapPages::default();
        while let Some(key) = pages.next_key() {
            self.send(Lookup::ranges_from(&key).encode())?;
            let Listing::Ranges(page) = self.receive_listing()? else { return Err(MISFIT.into()) };
            pages.add(&page)?;
        }
        let (descriptors, leaders): (Vec<_>, _) = pages.shards.into_iter().unzip();
        let shards = descriptors.iter().map(|shard| shard.encode().to_vec()).collect();
        // Ask for the members last, because the node then also sends every later change of membership, which would
        // be mistaken for a page.
        self.send(Lookup::Members.encode())?;
        let Listing::Members(members) = self.receive_listing()? else { return Err(MISFIT.into()) };
        let (nodes, addresses) = members.nodes.into_iter().unzip();
        let version = MapInfo::version_of(descriptors.iter());
        let replication = members.replication;
        Ok(MapInfo { nodes, addresses, version, replication, shards, leaders })
    }
}

pub(super) fn failure_at(endpoint: &str) -> impl Fn(String) -> ConnectError {
    move |reason| ConnectError::NoNode(vec![(endpoint.to_owned(), reason)])
}

pub(super) fn no_answer(endpoint: &str) -> ConnectError {
    failure_at(endpoint)(MISFIT.into())
}
