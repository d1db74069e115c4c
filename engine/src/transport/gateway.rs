//! The gateway, which is a node's server for remote clients. It admits their connections and assigns each to a
//! poller. No client has its own thread.
//!
//! Clients that connect in order to access rows are distributed over the cores' client pollers
//! (`session/client_poller.rs`). All others are served by the *front poller*, which has its own thread, so that
//! `floe status` works even if a core hangs.
//!
//! A client may send any request to any node, and the request then takes the same path as a local caller's
//! (`gateway/requests.rs`). A get whose row is in memory is answered in the turn that reads it from the socket
//! (`gateway/gets.rs`). Over TLS, the client's certificate determines what it may request (`gateway/permit.rs`).
//! Any message other than a request or an info request closes the session and is logged.
//!
//! A node accepts [`crate::Config::clients_max`] sessions, plus a few *spare* ones so that operators can still
//! connect when it is full. A spare session may request the status and change members, but cannot access rows.

mod cluster;
mod control;
mod error;
mod gets;
mod health;
mod listing;
mod permit;
mod requests;
mod status;
mod writes;

pub(crate) use self::error::AdmitError;
use self::error::ForgetError;
pub(crate) use self::permit::{Permit, PermitError};
use crate::mailbox::Control;
use crate::node_handle::NodeHandle;
use crate::session::Session;
use crate::session::client_poller::PollerHandle;
use crate::session::memory::ClientMemory;
use crate::tls::Keyring;
use crate::transport::{Channel, Hello, HelloIdentity, PeerStores, RejectionCode};
use crate::tuning::Tuner;
use floe_core::metrics::CoreMetrics;
use floe_core::placement::ClusterVersion;
use floe_core::protocol::codec::ReplicaStatus;
use floe_os::pool::Pool;
use floe_os::vfs::DataPath;
use floe_os::{clock, sys};
use floe_raft::Nanos;
use floe_shard::NodeId;
use floe_shard::kinds::is_built_in;

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

/// The number of sessions allowed beyond the limit. When all are in use, a new one evicts the one that has been
/// silent the longest.
const SPARE_SESSIONS: usize = 8;
/// Threads per core for work that would take a core too long: lookups, and the gets that do not fit into its turn.
const HELPERS_PER_CORE: usize = 4;
/// The number of threads that serve info requests.
const STATUS_THREADS: usize = 4;
/// How long shutdown waits for the last responses to be sent.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long shutdown waits for clients to disconnect voluntarily.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const CLOSE_POLL: Duration = Duration::from_millis(5);

/// The server for a node's remote clients, which owns all their sessions.
pub struct Gateway {
    node: NodeId,
    boot_epoch: u64,
    started: Nanos,
    dir: DataPath,
    stores: Arc<PeerStores>,
    shared: Arc<NodeHandle>,
    metrics: Vec<Arc<CoreMetrics>>,
    tuner: Arc<Tuner>,
    keyring: Option<Arc<Keyring>>,
    /// Whether commands are batches of a built-in store, whose keys the gateway can inspect.
    commands_are_batches: bool,
    sessions: Mutex<Sessions>,
    memory: Arc<ClientMemory>,
    /// Threads for work that takes time but never blocks.
    helpers: Arc<Pool>,
    /// Threads that serve info requests, which may block.
    status_threads: Arc<Pool>,
    /// Threads that read rows for consistency checks.
    checkers: Arc<Pool>,
}

/// The connected clients.
#[derive(Default)]
struct Sessions {
    /// The sessions that may access rows.
    full: BTreeMap<u64, Arc<Session>>,
    spare: BTreeMap<u64, Arc<Session>>,
    /// The sessions that have looked up the members. They are notified of every change.
    subscribed: BTreeSet<u64>,
    /// The client pollers created so far, by core. `None` is the front poller.
    pollers: BTreeMap<Option<usize>, Arc<PollerHandle>>,
    opened: u64,
    next_core: usize,
    is_closed: bool,
}

/// The gateway's state for one client, owned by the client's poller. Dropping it unregisters the session.
struct ClientContext {
    gateway: Arc<Gateway>,
    session: Arc<Session>,
    is_spare: bool,
    release: ClusterVersion,
    /// The client's permissions. `None` means that it connected without TLS and is unrestricted.
    permit: Option<Permit>,
}

impl ClientContext {
    /// Whether the session may access rows. A spare session is promoted as soon as the node is below its limit.
    fn may_access_rows(&mut self) -> bool {
        if self.is_spare
            && let mut sessions = self.gateway.sessions.lock()
            && sessions.full.len() < self.gateway.tuner.clients_max()
        {
            sessions.spare.remove(&self.session.number);
            sessions.full.insert(self.session.number, Arc::clone(&self.session));
            self.is_spare = false;
        }
        !self.is_spare
    }
}

impl Drop for ClientContext {
    fn drop(&mut self) {
        let mut sessions = self.gateway.sessions.lock();
        sessions.subscribed.remove(&self.session.number);
        sessions.full.remove(&self.session.number);
        sessions.spare.remove(&self.session.number);
    }
}

impl Gateway {
    pub(crate) fn new(
        own: &HelloIdentity,
        dir: DataPath,
        stores: Arc<PeerStores>,
        shared: Arc<NodeHandle>,
        metrics: Vec<Arc<CoreMetrics>>,
        tuner: Arc<Tuner>,
        keyring: Option<Arc<Keyring>>,
    ) -> Arc<Self> {
        let plan = tuner.settings().memory_plan();
        Arc::new(Self {
            memory: ClientMemory::new(plan.client_bytes, plan.frame_bytes),
            commands_are_batches: is_built_in(&shared.cluster_state.setup.machine),
            node: own.node,
            boot_epoch: own.boot_epoch,
            started: clock::now(),
            dir,
            stores,
            shared,
            metrics,
            tuner,
            keyring,
            sessions: Mutex::default(),
            helpers: Pool::new("floe-helper", HELPERS_PER_CORE * usize::from(own.cores)),
            checkers: Pool::new("floe-check", 1 + usize::from(own.cores)),
            status_threads: Pool::new("floe-clerk", STATUS_THREADS),
        })
    }

    pub(crate) fn clients(&self) -> usize {
        self.sessions.lock().full.len()
    }

    fn all_sessions(&self) -> Vec<Arc<Session>> {
        let sessions = self.sessions.lock();
        sessions.full.values().chain(sessions.spare.values()).cloned().collect()
    }

    /// Checks whether a client may connect. The session limit applies only to clients that declare that they will
    /// access rows.
    ///
    /// # Errors
    /// Fails if there are too many clients.
    pub(crate) fn admit(&self, hello: &Hello) -> Result<(), (RejectionCode, String)> {
        let has_room = !hello.for_rows || self.sessions.lock().full.len() < self.tuner.clients_max();
        has_room.ok_or_else(|| (RejectionCode::ManyClients, self.too_many().to_string()))
    }

    fn too_many(&self) -> AdmitError {
        AdmitError::TooManyClients { node: self.node.0, clients_max: self.tuner.clients_max() }
    }

    /// Hands a client to a poller after the hellos. The poller serves it until it disconnects.
    ///
    /// # Errors
    /// Returns the reason if the client cannot be served.
    pub(crate) fn serve(
        self: &Arc<Self>,
        channel: Channel,
        hello: &Hello,
        permit: Option<Permit>,
    ) -> Result<(), AdmitError> {
        let (socket, cipher) = channel.into_parts()?;
        sys::configure_connection(socket.as_fd()).and_then(|()| socket.set_nonblocking(true))?;

        let mut sessions = self.sessions.lock();
        let is_spare = sessions.full.len() >= self.tuner.clients_max();
        if sessions.is_closed {
            return Ok(());
        }
        // Check the limit again, because several clients may have passed `admit` at the same time.
        if is_spare && hello.for_rows {
            return Err(self.too_many());
        }

        let poller_handle = self.poller_for(&mut sessions, hello)?;
        let spare = || sessions.spare.values().filter(|other| !other.is_closed());
        if is_spare
            && spare().count() >= SPARE_SESSIONS
            && let Some(silent) = spare().min_by_key(|other| other.heard_at())
        {
            silent.close();
        }

        sessions.opened += 1;
        let session = Session::new(sessions.opened, socket, cipher, Arc::clone(&poller_handle), &self.memory);
        let list = if is_spare { &mut sessions.spare } else { &mut sessions.full };
        list.insert(session.number, Arc::clone(&session));
        drop(sessions);

        let mut visit = ClientContext {
            gateway: Arc::clone(self),
            session: Arc::clone(&session),
            is_spare,
            release: hello.release(),
            permit,
        };
        poller_handle.enter(session, Box::new(move |frame, began| visit.on_frame(frame, began)))?;
        Ok(())
    }

    /// Returns the poller for a new client, and creates it if this is its first client.
    fn poller_for(&self, sessions: &mut Sessions, hello: &Hello) -> io::Result<Arc<PollerHandle>> {
        let mailboxes = &self.shared.mailboxes;
        let core = hello.for_rows.then(|| sessions.next_core % mailboxes.len());
        sessions.next_core += usize::from(hello.for_rows);
        if let Some(poller_handle) =
            sessions.pollers.get(&core).filter(|poller_handle| !poller_handle.is_closed())
        {
            return Ok(Arc::clone(poller_handle));
        }
        let (poller_handle, client_poller) = PollerHandle::open()?;
        match core {
            Some(core) => mailboxes[core].control(Control::Serve(client_poller)),
            // A poller that no core takes gets its own thread when it is dropped.
            None => drop(client_poller),
        }
        sessions.pollers.insert(core, Arc::clone(&poller_handle));
        Ok(poller_handle)
    }

    /// Sends the outstanding responses and ends all sessions. The cores must have stopped, so that no write is in
    /// flight and new requests are rejected. Clients are asked to disconnect, and the connections of those that do
    /// not are closed.
    pub(crate) fn close(&self) {
        self.sessions.lock().is_closed = true;
        for session in self.all_sessions().iter() {
            session.send_farewell();
        }
        self.await_end(DISCONNECT_TIMEOUT);
        for session in self.all_sessions().iter() {
            session.close();
        }
        self.await_end(CLOSE_TIMEOUT);
        for poller_handle in self.sessions.lock().pollers.values() {
            poller_handle.close();
        }
        self.memory.close();
        self.helpers.close();
        self.status_threads.close();
        self.checkers.close();
        self.stores.close();
    }

    fn await_end(&self, limit: Duration) {
        let until = clock::now() + limit.as_nanos() as Nanos;
        while !self.all_sessions().is_empty() && clock::now() < until {
            std::thread::sleep(CLOSE_POLL);
        }
    }

    /// Allows a node that has lost its data directory to return with a new one, provided that nothing here depends
    /// on its earlier promises.
    ///
    /// That is the case once all replicas here have applied the membership change that removes the node from their
    /// shard. From then on, no candidate here counts its vote. Its own newly bootstrapped replicas cannot win votes
    /// either, because all other logs contain that change and are therefore more up to date.
    fn forget_store(&self, node: NodeId) -> Result<(), ForgetError> {
        let status = self.status();
        if let Some(core) = status.cores.iter().position(|core| !core.runs) {
            return Err(ForgetError::CoreStopped { node: self.node.0, core });
        }
        let has_member =
            |replica: &&ReplicaStatus| replica.voters.iter().chain(&replica.others).any(|&n| n == node.0);
        if let Some(replica) = status.shards.iter().find(has_member) {
            return Err(ForgetError::StillMember { node: self.node.0, lost: node.0, shard: replica.shard });
        }
        self.free_node_id(node)?;
        self.stores.forget(node).map_err(|error| ForgetError::Write { node: self.node.0, error })
    }
}
