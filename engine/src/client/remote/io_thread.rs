//! The I/O thread of a remote client's lane. It sends the requests that callers have queued, receives the responses
//! of all nodes, and handles timeouts. It blocks in only one place, where it waits for all of these at once.
//!
//! A caller wakes the thread only if it is asleep. While many requests are in flight, the thread leaves a short
//! interval between frames, during which callers fill the next frame without waking it. This matters because a
//! wake-up costs more than a request. A lone request is sent immediately.
//!
//! Resolving a name and connecting can take seconds, so each connection attempt runs on its own temporary thread.

use super::LaneShared;
use super::call::deliver;
use super::error::LinkError;
use super::identity::{ClusterChoice, choose};
use super::pool::LinkState;
use super::routes::RequestTable;
use crate::session::frames::{BUFFER_BYTES, Frame, FrameReader, FrameWriter};
use crate::tls::Cipher;
use crate::transport::{Channel, Hello};
use floe_core::protocol::control::ControlMessage;
use floe_core::protocol::control::listing::{Listing, Members};
use floe_os::sys::poll;
use floe_os::sys::poll::Interest;
use floe_os::throttled;
use floe_os::{clock, sys};
use floe_raft::Nanos;

use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

const MS: Nanos = 1_000_000;
/// The initial delay before reconnecting to a node. It doubles with each failure.
const BACKOFF_MIN_NS: Nanos = 50 * MS;
const BACKOFF_MAX_NS: Nanos = 1_000 * MS;
/// With at least this many requests in flight, frames are spaced out to form larger batches.
const BATCHING_REQUESTS_MIN: usize = 8;
/// The spacing per request in flight. It is less than a node needs to serve a request, so the wait for the next
/// frame is short compared with the wait behind the other requests.
const BATCHING_DELAY_PER_REQUEST_NS: Nanos = 1_000;
const BATCHING_DELAY_MAX_NS: Nanos = MS / 2;
/// How often an active client checks its TLS files for changes.
const REFRESH_EVERY_NS: Nanos = 500 * MS;

/// How long the client waits for the other endpoints after the first has responded, because that one may belong to
/// another cluster.
const CHOOSE_TIMEOUT_NS: Nanos = 1_000 * MS;
/// How long it waits even if most endpoints already agree. They may be nodes that a recovery has declared lost,
/// which only a survivor can report.
const AWAIT_ALL_TIMEOUT_NS: Nanos = 200 * MS;
/// How often a node is asked for its cluster's identity, until one knows it.
const IDENTIFY_EVERY_NS: Nanos = 1_000 * MS;

/// The id of a link, which is its index in the pool, and the result of the attempt to connect it.
type Dialed = (usize, Result<(Channel, Hello), LinkError>);

/// An open connection.
struct OpenConnection {
    socket: TcpStream,
    cipher: Option<Cipher>,
    reader: FrameReader,
    writer: FrameWriter,
    hello: Hello,
    since: Nanos,
    /// When bytes were last sent or received.
    last_traffic_at: Nanos,
}

/// The I/O thread's private state for one link.
#[derive(Default)]
struct LinkIo {
    connection: Option<OpenConnection>,
    /// The link is not reconnected before this time.
    dial_at: Nanos,
    backoff: Nanos,
}

/// The state of a remote client's I/O thread.
pub(super) struct IoThread {
    inner: Arc<LaneShared>,
    /// One for each of the table's links, in the same order.
    link_ios: Vec<LinkIo>,
    dialed: (Sender<Dialed>, Receiver<Dialed>),
    /// The endpoints that have responded while the cluster is being chosen, or `None` once it has been.
    candidates: Option<Vec<(usize, Channel, Hello)>>,
    /// The deadline for choosing the cluster, and after that the time of the next request for its identity.
    /// `Nanos::MAX` means never.
    identify_at: Nanos,
    /// Until when the client waits for all endpoints. It is `Nanos::MAX` before the first has responded, and after
    /// the wait.
    await_all_until: Nanos,
    /// The most recently reported members.
    members: Vec<u64>,
    /// No requests are sent before this time.
    send_at: Nanos,
    refresh_at: Nanos,
    buffer: Vec<u8>,
}

impl IoThread {
    /// Runs until the client has been dropped and its snapshots are released.
    pub(super) fn run(inner: Arc<LaneShared>) {
        let mut io_thread = Self {
            link_ios: Vec::new(),
            dialed: channel(),
            candidates: inner.connector.origin().is_none().then(Vec::new),
            identify_at: Nanos::MAX,
            await_all_until: Nanos::MAX,
            members: Vec::new(),
            send_at: 0,
            refresh_at: 0,
            buffer: vec![0; BUFFER_BYTES],
            inner,
        };
        while !io_thread.inner.table.lock().is_finished() {
            let now = clock::now();
            io_thread.tick_table(now);
            for link_id in 0..io_thread.link_ios.len() {
                io_thread.tick_link(link_id, now);
            }
            while let Ok((link_id, dialed)) = io_thread.dialed.1.try_recv() {
                io_thread.on_dialed(link_id, dialed, now);
            }
            io_thread.maybe_choose_cluster(now);
            io_thread.maybe_identify(now);
            io_thread.send(now);
            let readable = io_thread.wait();
            io_thread.maybe_refresh();
            for link_id in readable {
                io_thread.receive(link_id).unwrap_or_else(|reason| io_thread.on_down(link_id, reason));
            }
        }
        io_thread.inner.changed.notify_all();
    }

    fn tick_table(&mut self, now: Nanos) {
        let mut table = self.inner.table.lock();
        let mut late = Vec::new();
        if now >= table.tick_at() {
            for (link_id, connection) in self.connections() {
                table.links[link_id].last_traffic_at = connection.last_traffic_at;
            }
            late = table.tick(now);
        }
        table.links.update_wanted();
        self.link_ios.resize_with(table.links.len(), LinkIo::default);
        drop(table);
        deliver(late);
    }

    /// Reloads the TLS files if they have changed, and closes the connections to nodes that are no longer trusted.
    /// This runs after each sleep before anything is sent or received, so an idle client needs no timer for it.
    fn maybe_refresh(&mut self) {
        let Some(keyring) = &self.inner.connector.keyring else { return };
        let now = clock::now();
        if now < self.refresh_at {
            return;
        }
        self.refresh_at = now + REFRESH_EVERY_NS;
        keyring.refresh();
        let barred = self
            .connections()
            .filter_map(|(link_id, connection)| Some((link_id, connection.cipher.as_ref()?.check().err()?)));
        for (link_id, why) in Vec::from_iter(barred) {
            self.on_down(link_id, why.into());
        }
    }

    fn connections(&self) -> impl Iterator<Item = (usize, &OpenConnection)> {
        self.link_ios
            .iter()
            .enumerate()
            .filter_map(|(link_id, link_io)| Some((link_id, link_io.connection.as_ref()?)))
    }

    /// Closes a link's connection if it was abandoned, or starts to connect it if that is due.
    fn tick_link(&mut self, link_id: usize, now: Nanos) {
        let mut table = self.inner.table.lock();
        if let Some(reason) = table.links[link_id].close_reason.take() {
            drop(table);
            self.on_down(link_id, reason);
        } else if table.links[link_id].state == LinkState::Wanted && now >= self.link_ios[link_id].dial_at {
            table.links[link_id].state = LinkState::Dialing;
            let address = table.links[link_id].address.clone();
            let cluster = table.cluster;
            drop(table);
            let inner = Arc::clone(&self.inner);
            let dialed = self.dialed.0.clone();
            let attempt = thread::Builder::new().name("floe-dial".into()).spawn(move || {
                // The client may be gone by then.
                let _ = dialed.send((link_id, inner.connector.dial(&address, cluster, inner.for_rows)));
                inner.event_fd.ring();
            });
            if let Err(error) = attempt {
                self.on_down(link_id, LinkError::Thread(error));
            }
        }
    }

    fn on_dialed(&mut self, link_id: usize, dialed: Result<(Channel, Hello), LinkError>, now: Nanos) {
        match (dialed, &mut self.candidates) {
            // Hold the connection back until the cluster has been chosen.
            (Ok((channel, hello)), Some(candidates)) => {
                if candidates.is_empty() {
                    self.await_all_until = now + AWAIT_ALL_TIMEOUT_NS;
                }
                candidates.push((link_id, channel, hello));
                // Clear any earlier failure of this endpoint.
                self.inner.table.lock().links[link_id].failure = None;
                self.identify_at = self.identify_at.min(now + CHOOSE_TIMEOUT_NS);
            }
            (dialed, _) => {
                let up = dialed.and_then(|(channel, hello)| self.on_up(link_id, channel, &hello, now));
                up.unwrap_or_else(|reason| self.on_down(link_id, reason));
                self.disconnect_lost_nodes();
            }
        }
    }

    /// Closes the connections to nodes that a recovery has declared lost.
    fn disconnect_lost_nodes(&mut self) {
        let connector = &self.inner.connector;
        let lost = self.connections().filter_map(|(link_id, connection)| {
            Some((link_id, connector.check_not_lost(&connection.hello).err()?))
        });
        for (link_id, why) in Vec::from_iter(lost) {
            self.on_down(link_id, why);
            self.compare_losses_with(link_id);
        }
    }

    /// A member that has left may have been declared lost, and must then not be used even as a last resort. So a
    /// shorter member list triggers a comparison of the lists of lost nodes.
    fn on_members(&mut self, link_id: usize, members: &Members) {
        let before =
            std::mem::replace(&mut self.members, members.nodes.iter().map(|(node, _)| *node).collect());
        if before.iter().any(|node| !self.members.contains(node)) {
            self.compare_losses_with(link_id);
        }
    }

    /// Exchanges another hello in the background, which compares the lists of lost nodes. If it fails, a later
    /// hello does the comparison.
    fn compare_losses_with(&self, link_id: usize) {
        let connector = self.inner.connector.clone();
        let address = self.inner.table.lock().links[link_id].address.clone();
        let _ = thread::Builder::new().name("floe-dial".into()).spawn(move || connector.identify(&address));
    }

    /// Chooses the cluster that most endpoints belong to.
    fn maybe_choose_cluster(&mut self, now: Nanos) {
        let Some(candidates) = self.candidates.as_ref().filter(|all| !all.is_empty()) else { return };
        let table = self.inner.table.lock();
        let untried = table.links.iter().filter(|link| link.failure.is_none()).count() - candidates.len();
        let is_waiting_for_all = self.await_all_until != Nanos::MAX && now < self.await_all_until;
        if untried > 0 && is_waiting_for_all {
            return;
        }
        self.await_all_until = Nanos::MAX;
        let origins: Vec<_> = candidates.iter().map(|(.., hello)| hello.origin).collect();
        let origin = match choose(&origins, if now < self.identify_at { untried } else { 0 }) {
            ClusterChoice::Open => return,
            ClusterChoice::Made(origin) => origin,
            ClusterChoice::Tied => {
                let named = |(link_id, _, hello): &(usize, Channel, Hello)| {
                    (table.links[*link_id].address.clone(), format!("cluster {:032x}", hello.origin))
                };
                self.inner.conflicting_clusters.get_or_init(|| candidates.iter().map(named).collect());
                self.inner.changed.notify_all();
                return;
            }
        };
        drop(table);
        let mut candidates = self.candidates.take().unwrap_or_default();
        // The connector adopts the origin of the first node that it accepts, so the chosen cluster must come first.
        candidates.sort_by_key(|(.., hello)| hello.origin != origin);
        for (link_id, channel, hello) in candidates {
            if self.inner.connector.check_not_lost(&hello).is_err() {
                self.compare_losses_with(link_id);
            }
            self.on_dialed(link_id, Ok((channel, hello)), now);
        }
        self.identify_at = now + IDENTIFY_EVERY_NS;
    }

    /// Keeps asking a connected node for its cluster's identity, which the nodes do not know during bootstrap.
    /// Otherwise a node of another cluster could be the first to report one.
    fn maybe_identify(&mut self, now: Nanos) {
        if self.candidates.is_some() || now < self.identify_at {
            return;
        }
        if self.inner.connector.origin().is_some() {
            self.identify_at = Nanos::MAX;
            return;
        }
        self.identify_at = now + IDENTIFY_EVERY_NS;
        let Some((link_id, connection)) = self.connections().next() else {
            return;
        };
        let connector = self.inner.connector.clone();
        let store = connection.hello.store_uuid;
        let address = self.inner.table.lock().links[link_id].address.clone();
        // A failure here is harmless, because the request is repeated.
        let _ = thread::Builder::new().name("floe-dial".into()).spawn(move || {
            let hello = connector.identify(&address).ok().filter(|hello| hello.store_uuid == store);
            hello.is_some_and(|hello| connector.verify_identity(&hello, false).is_ok())
        });
    }

    fn on_up(
        &mut self,
        link_id: usize,
        channel: Channel,
        hello: &Hello,
        now: Nanos,
    ) -> Result<(), LinkError> {
        let (socket, cipher) = channel.into_parts()?;
        sys::configure_connection(socket.as_fd()).and_then(|()| socket.set_nonblocking(true))?;
        let mut table = self.inner.table.lock();
        if table.cluster != 0 && table.cluster != hello.cluster {
            return Err(LinkError::OtherClusterChosen(hello.node));
        }
        self.inner.connector.verify_identity(hello, self.inner.for_rows)?;
        table.cluster = hello.cluster;
        table.up(link_id, hello.node);
        let reader = FrameReader::new(cipher.clone());
        let writer = FrameWriter::new(cipher.clone());
        self.link_ios[link_id].connection = Some(OpenConnection {
            socket,
            cipher,
            reader,
            writer,
            hello: *hello,
            since: now,
            last_traffic_at: now,
        });
        Ok(())
    }

    /// Handles a lost connection or a failed attempt to connect.
    fn on_down(&mut self, link_id: usize, reason: LinkError) {
        let link_io = &mut self.link_ios[link_id];
        let now = clock::now();
        // Reset the backoff only if the connection lasted, so that a node which accepts connections and drops them
        // at once is not hammered.
        let has_lasted =
            link_io.connection.take().is_some_and(|connection| now - connection.since > BACKOFF_MAX_NS);
        link_io.backoff = if has_lasted {
            BACKOFF_MIN_NS
        } else {
            (link_io.backoff * 2).clamp(BACKOFF_MIN_NS, BACKOFF_MAX_NS)
        };
        link_io.dial_at = now + link_io.backoff;
        let mut table = self.inner.table.lock();
        tracing::debug!(address = table.links[link_id].address, %reason, "no connection");
        let lost = table.down(link_id, reason);
        drop(table);
        deliver(lost);
        self.inner.changed.notify_all();
    }

    /// Sends a new frame on each connection that has finished writing its previous one.
    fn send(&mut self, now: Nanos) {
        let is_due = now >= self.send_at;
        for (link_id, link_io) in self.link_ios.iter_mut().enumerate() {
            let Some(connection) = &mut link_io.connection else { continue };
            if is_due && connection.writer.is_empty() {
                let mut table = self.inner.table.lock();
                let mut outgoing = table.take_requests(link_id, now);
                outgoing.encoded.extend(table.take_lookup_frames(link_id, &self.inner.routing_table.map()));
                // Parked polls are idle, so they do not count as load that is worth batching for.
                let in_flight = table.usage.requests.calls;
                if outgoing.message_count() > 0 && in_flight >= BATCHING_REQUESTS_MIN {
                    self.send_at =
                        now + (in_flight as Nanos * BATCHING_DELAY_PER_REQUEST_NS).min(BATCHING_DELAY_MAX_NS);
                }
                drop(table);
                connection.writer.push(outgoing);
            }
            if connection.writer.write(&connection.socket) {
                connection.last_traffic_at = now;
            }
        }
    }

    /// Returns when the thread next has work to do. If it has nothing to send, also marks it as asleep, so that the
    /// next caller wakes it.
    fn wake_at(&self, table: &mut RequestTable, now: Nanos) -> Nanos {
        if table.is_finished() {
            return now;
        }
        let has_frame = self
            .connections()
            .any(|(link_id, connection)| connection.writer.is_empty() && table.links[link_id].has_frame());
        if has_frame || now < self.send_at {
            return self.send_at;
        }
        table.is_asleep = true;
        table.links.update_wanted();
        let wanted =
            self.link_ios.iter().zip(table.links.iter()).filter(|(_, link)| link.state == LinkState::Wanted);
        wanted
            .map(|(link_io, _)| link_io.dial_at)
            .fold(table.tick_at().min(self.identify_at).min(self.await_all_until), Nanos::min)
    }

    /// Waits for I/O, a timer or a wake-up. Returns the links that have data to read.
    fn wait(&self) -> Vec<usize> {
        let now = clock::now();
        // A process with only a client has no core that would do this.
        floe_os::log_throttle::tick(now);
        let limit = self.wake_at(&mut self.inner.table.lock(), now).saturating_sub(now);
        let interest =
            |connection: &OpenConnection| Interest { read: true, write: !connection.writer.is_empty() };
        let sockets =
            self.connections().map(|(_, connection)| (connection.socket.as_fd(), interest(connection)));
        let all = sockets.chain([(self.inner.event_fd.as_fd(), Interest::READ)]);
        let mut readable = poll::wait(all, Duration::from_nanos(limit)).unwrap_or_else(|error| {
            throttled!(WARN, "the client failed to poll its connections", %error);
            thread::sleep(Duration::from_nanos(BACKOFF_MIN_NS));
            Vec::new()
        });
        self.inner.table.lock().is_asleep = false;
        if readable.pop() == Some(true) {
            self.inner.event_fd.reset();
        }
        self.connections()
            .zip(readable)
            .filter_map(|((link_id, _), is_readable)| is_readable.then_some(link_id))
            .collect()
    }

    /// Reads and processes what a node has sent. An error means that the connection has ended, and gives the
    /// reason.
    fn receive(&mut self, link_id: usize) -> Result<(), LinkError> {
        let Some(connection) = &mut self.link_ios[link_id].connection else { return Ok(()) };
        let mut frames = Vec::new();
        let read = connection.reader.read(&connection.socket, &mut self.buffer, &mut frames);
        connection.last_traffic_at = clock::now();
        // Process the complete frames even if the read then failed, because they may hold the outcomes of writes.
        for frame in frames {
            match frame {
                Frame::Batch(batch) => {
                    let done = self.inner.table.lock().on_answers(link_id, batch.messages);
                    deliver(done);
                }
                Frame::Control(message, _) => match *message {
                    ControlMessage::Listing(listing) => {
                        if let Listing::Members(members) = &listing {
                            self.on_members(link_id, members);
                        }
                        self.inner.on_listing(link_id, listing)?;
                    }
                    ControlMessage::Transactions(messages) => {
                        let mut table = self.inner.table.lock();
                        let done = Vec::from_iter(
                            messages
                                .into_iter()
                                .filter_map(|message| table.on_envelope(link_id, message.into())),
                        );
                        drop(table);
                        deliver(done);
                    }
                    message @ (ControlMessage::Response(..) | ControlMessage::Farewell) => {
                        let done = self.inner.table.lock().on_control(link_id, message);
                        deliver(done);
                    }
                    ControlMessage::Request { .. }
                    | ControlMessage::Lookup(_)
                    | ControlMessage::Tick { .. }
                    | ControlMessage::Repair(_) => return Err(LinkError::UnexpectedResponse),
                },
                Frame::Info(_) => return Err(LinkError::UnexpectedResponse),
            }
        }
        read?;
        Ok(())
    }
}
