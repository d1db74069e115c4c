//! Connects to a single node, and exchanges blocking requests with it over a dedicated connection
//! (`BlockingConnection`). Administrative queries use this instead of a client's I/O thread.

use super::Connector;
use super::error::{ConnectError, LinkError, failure_at};
use super::map_pages::MapPages;
use crate::session::frames::{BUFFER_BYTES, Frame, FrameReader};
use crate::tls::Cipher;
use crate::transport::{self, Channel, Hello, HelloKind};
use bytes::Bytes;
use floe_core::protocol::codec;
use floe_core::protocol::codec::{Info, MapInfo, NodeStatus};
use floe_core::protocol::control::listing::{Listing, Lookup};
use floe_core::protocol::control::{ControlError, ControlMessage, ControlRequest, ControlResponse};
use std::io::{self, Write};
use std::net::TcpStream;
use std::time::Duration;

/// The minimum timeout for a response.
const TIMEOUT_MIN: Duration = Duration::from_millis(10);

impl Connector {
    /// Connects and exchanges hellos. The caller must still [`verify_identity`](Self::verify_identity) the node.
    pub(super) fn dial(
        &self,
        address: &str,
        cluster: u128,
        for_rows: bool,
    ) -> Result<(Channel, Hello), LinkError> {
        let own = Hello { for_rows, ..Hello::of_client(cluster) };
        let (channel, hello) = transport::connect(address, &own, self.keyring.as_ref())?;
        if hello.kind != HelloKind::Core || (cluster != 0 && hello.cluster != cluster) {
            return Err(LinkError::WrongCluster { node: hello.node, cluster: hello.cluster });
        }
        self.maybe_compare_losses(address, &hello);
        Ok((channel, hello))
    }

    /// Sends one control request over a new connection.
    pub(super) fn ask_node(
        &self,
        endpoint: &str,
        request: ControlRequest,
        limit: Duration,
    ) -> Result<Result<ControlResponse, ControlError>, ConnectError> {
        self.connect_blocking(endpoint, limit)
            .and_then(|node| node.request(request))
            .map_err(failure_at(endpoint))
    }

    /// Opens a connection for requests to one node. `limit` is the timeout for each response.
    pub(super) fn connect_blocking(
        &self,
        endpoint: &str,
        limit: Duration,
    ) -> Result<BlockingConnection, LinkError> {
        let (channel, hello) = self.dial(endpoint, 0, false)?;
        self.verify_identity(&hello, false)?;
        Ok(BlockingConnection::over(channel, hello, limit)?)
    }
}

/// A dedicated, blocking connection to one node.
pub(super) struct BlockingConnection {
    limit: Duration,
    pub(super) hello: Hello,
    socket: TcpStream,
    cipher: Option<Cipher>,
    reader: FrameReader,
    buffer: Vec<u8>,
    /// Frames that have been received but not yet consumed.
    frames: Vec<Frame>,
}

impl BlockingConnection {
    pub(super) fn over(channel: Channel, hello: Hello, limit: Duration) -> io::Result<Self> {
        let (socket, cipher) = channel.into_parts()?;
        socket.set_read_timeout(Some(limit.max(TIMEOUT_MIN)))?;
        socket.set_write_timeout(Some(limit.max(TIMEOUT_MIN)))?;
        let reader = FrameReader::new(cipher.clone());
        let buffer = vec![0; BUFFER_BYTES];
        let frames = Vec::new();
        Ok(Self { limit, hello, socket, cipher, reader, buffer, frames })
    }

    pub(super) fn request(
        mut self,
        request: ControlRequest,
    ) -> Result<Result<ControlResponse, ControlError>, LinkError> {
        let remaining_ns = self.limit.as_nanos().try_into().unwrap_or(u64::MAX);
        self.send(ControlMessage::Request { id: 1, remaining_ns, request }.encode())?;
        let ControlMessage::Response(_, response) = self.receive_control()? else {
            return Err(LinkError::UnexpectedResponse);
        };
        Ok(response)
    }

    fn send(&self, frame: Option<Vec<u8>>) -> Result<(), LinkError> {
        let frame = frame.ok_or(LinkError::RequestTooLong)?;
        let mut left = &frame[..];
        let mut socket = &self.socket;
        while !left.is_empty() {
            let (taken, bytes) = match &self.cipher {
                Some(cipher) => cipher.seal([left].into_iter())?,
                None => (left.len(), Bytes::copy_from_slice(left)),
            };
            socket.write_all(&bytes)?;
            left = &left[taken..];
        }
        Ok(())
    }

    fn receive(&mut self) -> Result<Frame, LinkError> {
        while self.frames.is_empty() {
            if self.reader.read(&self.socket, &mut self.buffer, &mut self.frames)? == 0 {
                return Err(LinkError::TimedOut(self.limit));
            }
        }
        Ok(self.frames.remove(0))
    }

    pub(super) fn ask(&mut self, question: &Info) -> Result<Info, LinkError> {
        self.send(codec::encode_info(question))?;
        let Frame::Info(info) = self.receive()? else { return Err(LinkError::UnexpectedResponse) };
        Ok(info)
    }

    fn receive_control(&mut self) -> Result<ControlMessage, LinkError> {
        let Frame::Control(message, _) = self.receive()? else { return Err(LinkError::UnexpectedResponse) };
        Ok(*message)
    }

    fn receive_listing(&mut self) -> Result<Listing, LinkError> {
        let ControlMessage::Listing(listing) = self.receive_control()? else {
            return Err(LinkError::UnexpectedResponse);
        };
        Ok(listing)
    }

    /// Fetches the node's status page by page.
    pub(super) fn status(mut self) -> Result<NodeStatus, LinkError> {
        self.send(Lookup::Status.encode())?;
        let mut shards = Vec::new();
        loop {
            let Listing::Status { mut page, is_last } = self.receive_listing()? else {
                return Err(LinkError::UnexpectedResponse);
            };
            shards.append(&mut page.shards);
            if is_last {
                return Ok(NodeStatus { shards, ..page });
            }
        }
    }

    /// Fetches the node's whole shard map page by page.
    pub(super) fn map(mut self) -> Result<MapInfo, LinkError> {
        let mut pages = MapPages::default();
        while let Some(key) = pages.next_key() {
            self.send(Lookup::ranges_from(&key).encode())?;
            let Listing::Ranges(page) = self.receive_listing()? else {
                return Err(LinkError::UnexpectedResponse);
            };
            pages.add(&page)?;
        }
        let (descriptors, leaders): (Vec<_>, _) = pages.shards.into_iter().unzip();
        let shards = descriptors.iter().map(|shard| shard.encode().to_vec()).collect();
        // Ask for the members last, because the node then also sends every later change of membership, which would
        // be mistaken for a page.
        self.send(Lookup::Members.encode())?;
        let Listing::Members(members) = self.receive_listing()? else {
            return Err(LinkError::UnexpectedResponse);
        };
        let (nodes, addresses) = members.nodes.into_iter().unzip();
        let version = MapInfo::version_of(descriptors.iter());
        let replication = members.replication;
        Ok(MapInfo { nodes, addresses, version, replication, shards, leaders })
    }
}
