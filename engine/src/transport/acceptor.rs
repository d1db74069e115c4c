//! The accepting side of connections. A node has one listening port and one accept thread, and starts a short-lived
//! thread for each incoming hello. The accept thread also reloads the TLS files.

use super::channel::{Channel, ChannelError};
use super::handshakes::{HandshakeSlot, PendingHandshakes, SLOTS_MAX};
use super::{
    HELLO_TIMEOUT, Hello, HelloError, HelloIdentity, HelloKind, HelloResponse, PeerStores, RejectionCode,
    STACK_BYTES, is_closed_by_peer,
};
use crate::mailbox::{Control, Mailbox};
use crate::open_files;
use crate::tls::{Holder, Keyring};
use crate::transport::gateway::{AdmitError, Gateway, Permit, PermitError};
use floe_core::boot_record::cluster_text;
use floe_os::sys;
use floe_os::sys::poll;
use floe_os::sys::poll::Interest;
use floe_os::throttled;
use floe_shard::NodeId;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How often the TLS files are checked for changes.
const REFRESH_EVERY: Duration = Duration::from_millis(500);
const STOP_POLL: Duration = Duration::from_millis(100);

/// Accepts connections for all cores of a node. It stops when it is dropped.
pub struct Acceptor {
    shared: Arc<AcceptorState>,
    address: SocketAddr,
    thread: Option<JoinHandle<()>>,
}

struct AcceptorState {
    own: HelloIdentity,
    known: Vec<NodeId>,
    mailboxes: Vec<Arc<Mailbox>>,
    gateway: Option<Arc<Gateway>>,
    stores: Arc<PeerStores>,
    keyring: Option<Arc<Keyring>>,
    stop: AtomicBool,
    handshakes: Arc<PendingHandshakes>,
}

impl Acceptor {
    /// Starts accepting connections.
    ///
    /// - `listener` must not be bound with SO_REUSEPORT, which std never sets, because two nodes could then share a
    ///   port unnoticed.
    /// - `own` identifies this node, and `known` lists the nodes that may connect in addition to those in the
    ///   registry.
    /// - `mailboxes` are those of this node's cores, in order.
    /// - `gateway` serves clients. Without it, they are rejected.
    /// - `stores` records the peers' data directory ids, and `keyring` holds the TLS credentials.
    ///
    /// # Errors
    /// Fails if the listener cannot be configured or the thread cannot be started.
    pub fn start(
        listener: TcpListener,
        own: HelloIdentity,
        known: Vec<NodeId>,
        mailboxes: Vec<Arc<Mailbox>>,
        gateway: Option<Arc<Gateway>>,
        stores: Arc<PeerStores>,
        keyring: Option<Arc<Keyring>>,
    ) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        // The standard library's backlog of 128 is too short for the clients of an application that starts. The kernel
        // lowers this one to `net.core.somaxconn`.
        rustix::net::listen(&listener, i32::MAX)?;
        sys::limit_tcp_segment_size(listener.as_fd())?;
        let address = listener.local_addr()?;
        let shared = Arc::new(AcceptorState {
            known,
            mailboxes,
            gateway,
            stores,
            stop: AtomicBool::new(false),
            keyring,
            handshakes: Arc::default(),
            own,
        });
        let thread = std::thread::Builder::new().name(format!("floe-{}-accept", shared.own.node)).spawn({
            let shared = Arc::clone(&shared);
            move || {
                accept_loop(&listener, &shared);
                // Closing is not enough, because a child process that is being spawned briefly holds a copy of the
                // descriptor.
                sys::shutdown(listener.as_fd());
            }
        })?;
        Ok(Self { shared, address, thread: Some(thread) })
    }

    /// Stops accepting, and waits for the accept thread to exit. Connections whose hellos are in progress may still
    /// reach their cores.
    pub fn stop(self) {
        drop(self);
    }

    /// Returns the listening address, with the actual port if port 0 was requested.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the acceptor thread panicked");
        }
    }
}

fn accept_loop(listener: &TcpListener, shared: &Arc<AcceptorState>) {
    let mut refresh_at = Instant::now();
    while !shared.stop.load(Ordering::Acquire) {
        if let Some(keyring) = &shared.keyring
            && Instant::now() >= refresh_at
        {
            keyring.refresh();
            refresh_at = Instant::now() + REFRESH_EVERY;
        }
        match poll::wait([(listener.as_fd(), Interest::READ)], STOP_POLL).map(|ready| ready[0]) {
            Ok(false) => continue,
            Ok(true) => {}
            Err(error) => {
                throttled!(WARN, "can't wait for connections", %error);
                std::thread::sleep(STOP_POLL);
                continue;
            }
        }
        match listener.accept() {
            Ok((socket, from)) => maybe_start_handshake(Arc::new(socket), from, shared),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => {
                // The connection stays in the listen backlog, so sleep instead of spinning.
                if open_files::note(&error).is_empty() {
                    throttled!(WARN, "can't accept a connection", %error);
                }
                std::thread::sleep(STOP_POLL);
            }
        }
    }
}

/// Starts a thread for the connection's hello, unless too many handshakes are pending.
fn maybe_start_handshake(socket: Arc<TcpStream>, from: SocketAddr, shared: &Arc<AcceptorState>) {
    let Some(slot) = shared.handshakes.enter(&socket, from.ip()) else {
        return throttled!(WARN, "connection closed: too many handshakes are pending", %from, limit = SLOTS_MAX);
    };
    let thread = std::thread::Builder::new().name("floe-hello".into()).stack_size(STACK_BYTES).spawn({
        let shared = Arc::clone(shared);
        move || match exchange_hellos(socket, &slot, &shared) {
            Ok(()) => {}
            // An early close is not worth a warning. It comes from a command that exited early, a port check, or
            // the eviction of a pending handshake.
            Err(HandshakeError::Channel(ChannelError::Io(reason))) if is_closed_by_peer(&reason) => {
                tracing::debug!(%from, %reason, "connection closed before its hello");
            }
            // Each of the next two lines is throttled separately, so that a scanner cannot hide a rejection.
            Err(reason @ (HandshakeError::Channel(ChannelError::Io(_)) | HandshakeError::Hello(_))) => {
                throttled!(WARN, "connection closed without a valid hello", %from, %reason);
            }
            Err(reason) => throttled!(WARN, "connection closed", %from, %reason),
        }
    });
    if let Err(error) = thread {
        throttled!(WARN, "connection closed: can't start a thread for its hello", %from, %error);
    }
}

/// Why a connection was not accepted.
#[derive(Debug, thiserror::Error)]
enum HandshakeError {
    #[error(transparent)]
    Channel(#[from] ChannelError),
    #[error(transparent)]
    Hello(#[from] HelloError),
    #[error("{0} has no `[tls]` in its settings, but the other end speaks TLS")]
    TlsNotConfigured(NodeId),
    #[error(
        "{0} accepts only TLS: a command needs --ca, --cert and --key, an application `Client::connect_with`, \
         a node `[tls]`"
    )]
    TlsRequired(NodeId),
    #[error("the certificate of {holder} can't speak as node {node}")]
    WrongCertificate { holder: Holder, node: u64 },
    #[error(transparent)]
    Permit(#[from] PermitError),
    /// This node has rejected the hello, and has sent `text` as the reason.
    #[error("{node} core {core} ({kind:?}) was rejected: {text}")]
    Rejected { node: NodeId, core: u16, kind: HelloKind, text: String },
    #[error("reading the final handshake message: {0}")]
    NoFinalVerdict(ChannelError),
    #[error("the final handshake message of {0} is not a verdict")]
    InvalidFinalVerdict(NodeId),
    /// The dialer has rejected this node's hello in its final verdict.
    #[error("{node} core {core} has rejected this node ({code:?}): {text}")]
    RejectedByPeer { node: NodeId, core: u16, code: RejectionCode, text: String },
    /// The peer cannot be recorded durably, for this reason.
    #[error("{0}")]
    NotRecorded(String),
    #[error(transparent)]
    Admit(#[from] AdmitError),
}

/// Exchanges hellos. Hands a peer's connection to the core that it asks for, and a client's to the gateway.
fn exchange_hellos(
    socket: Arc<TcpStream>,
    slot: &HandshakeSlot,
    shared: &AcceptorState,
) -> Result<(), HandshakeError> {
    let mut channel = Channel::new(socket).map_err(ChannelError::Io)?;
    let holder = shared.maybe_tls_handshake(&mut channel)?;
    let mut hello = Hello::parse(&channel.read(HELLO_TIMEOUT)?)?;
    if hello.has_postscript {
        channel.write(&HelloResponse::SendPostscript.encode())?;
        hello = hello.with_postscript(&channel.read(HELLO_TIMEOUT)?)?;
    }

    slot.keep();
    // Authenticate the sender first, because evaluating a hello can have lasting effects.
    let permit = shared.permit(&hello, holder).map_err(|error| (RejectionCode::Tls, error.to_string()));
    let (own, permit) = match permit.and_then(|permit| Ok((shared.check_hello(&hello)?, permit))) {
        Ok(taken) => taken,
        Err((code, text)) => {
            shared.maybe_leave_peers();
            // Ignore a write error, so that the reason is logged even if the other end is gone.
            let _ = channel.write(&HelloResponse::Refused { code, text: text.clone() }.encode());
            let Hello { node, core, kind, .. } = hello;
            return Err(HandshakeError::Rejected { node, core, kind, text });
        }
    };

    channel.write(&HelloResponse::Accepted(own).encode())?;
    if own.sends_final_verdict(&hello) {
        shared.read_final_verdict(&hello, &mut channel)?;
    }

    if hello.kind == HelloKind::Client {
        if let Some(gateway) = &shared.gateway {
            gateway.serve(channel, &hello, permit)?;
        }
        return Ok(());
    }

    let connection = super::peer_socket(&hello, channel).map_err(ChannelError::Io)?;
    // The peer must be recorded durably before the core can exchange any message with it.
    shared.stores.record(&hello).map_err(|(_, text)| HandshakeError::NotRecorded(text))?;
    shared.mailboxes[usize::from(hello.target_core)].control(Control::Accepted(connection));
    Ok(())
}

impl AcceptorState {
    /// Runs the TLS handshake if the other end starts one, and returns the holder of its certificate.
    fn maybe_tls_handshake(&self, channel: &mut Channel) -> Result<Option<Holder>, HandshakeError> {
        if !channel.begins_with_tls().map_err(ChannelError::Io)? {
            return Ok(None);
        }
        let Some(keyring) = &self.keyring else {
            let error = HandshakeError::TlsNotConfigured(self.own.node);
            channel.write(
                &HelloResponse::Refused { code: RejectionCode::Tls, text: error.to_string() }.encode(),
            )?;
            channel.linger();
            return Err(error);
        };
        let handshake = channel.handshake(keyring, keyring.accepting().map_err(ChannelError::Tls)?);
        if matches!(handshake, Err(ChannelError::Tls(_))) {
            channel.linger();
        }
        Ok(Some(handshake?.holder))
    }

    /// Returns the sender's permissions according to its certificate. `None` means unrestricted, because no
    /// certificate is required.
    fn permit(&self, hello: &Hello, holder: Option<Holder>) -> Result<Option<Permit>, HandshakeError> {
        let Some(keyring) = &self.keyring else { return Ok(None) };
        match holder {
            None if keyring.is_required() => Err(HandshakeError::TlsRequired(self.own.node)),
            None => Ok(None),
            Some(holder) if hello.kind == HelloKind::Core && holder != Holder::Node(hello.node) => {
                Err(HandshakeError::WrongCertificate { holder, node: hello.node.0 })
            }
            Some(holder) => Ok(Some(Permit::new(holder, keyring.default_role())?)),
        }
    }

    /// Validates a hello. Returns this node's hello if the sender is accepted, and otherwise the reason for
    /// rejecting it.
    fn check_hello(&self, hello: &Hello) -> Result<Hello, (RejectionCode, String)> {
        let reject = |code, text: String| Err((code, text));
        let own = Hello { origin: self.stores.origin(), ..self.own.hello(hello.target_core, hello.core) };
        let is_client = hello.kind == HelloKind::Client;
        if hello.cluster != own.cluster && !(is_client && hello.cluster == 0) {
            let text = format!(
                "cluster {} isn't this node's, {}: is the address right?",
                cluster_text(hello.cluster),
                cluster_text(own.cluster)
            );
            return reject(RejectionCode::WrongCluster, text);
        }
        if own.common_version(hello).is_none() {
            return reject(RejectionCode::Version, own.explain_mismatch(hello));
        }

        self.stores.check_not_lost()?;
        if is_client {
            let admitted = match &self.gateway {
                Some(gateway) => gateway.admit(hello),
                None => Err((RejectionCode::ManyClients, format!("{} serves no clients", own.node))),
            };
            return admitted.map(|()| Hello { recovered_at: self.stores.recovered_at(), ..own });
        }

        // The remaining checks apply only to peers.
        hello.check_target(&own)?;
        if hello.node == own.node {
            return reject(
                RejectionCode::OwnNode,
                format!("this node is {} itself: each node needs a unique id", own.node),
            );
        }
        if !self.known.contains(&hello.node) && !self.stores.is_registered(hello.node) {
            let mut all = [&self.known[..], &[own.node]].concat();
            all.sort_unstable();
            let all: Vec<_> = all.iter().map(NodeId::to_string).collect();
            let text = format!(
                "{} is not one of this cluster's members, {}: `members` must be the same on all nodes",
                hello.node,
                all.join(" ")
            );
            return reject(RejectionCode::UnknownNode, text);
        }
        if hello.node > own.node {
            let text = format!("{} has the lower id, so it is the one that connects", own.node);
            return reject(RejectionCode::WrongDirection, text);
        }
        let Some(mailbox) = self.mailboxes.get(usize::from(hello.target_core)) else {
            return reject(RejectionCode::NoSuchCore, format!("{} has {} cores", own.node, own.cores));
        };
        if mailbox.is_closed() {
            return reject(RejectionCode::NotReady, format!("{} is stopping", own.node));
        }
        // What the hello says about this node's directory counts only if it was meant for this node.
        if hello.target != own.node {
            return reject(RejectionCode::WrongTarget, format!("the hello does not name {}", own.node));
        }
        let own = self.stores.introduce(own, hello.node);
        self.stores.judge(&own, hello)?;
        Ok(self.stores.with_known_tick(own, hello))
    }

    /// Reads the dialer's *final verdict*, which accepts or rejects this node's hello.
    fn read_final_verdict(&self, hello: &Hello, channel: &mut Channel) -> Result<(), HandshakeError> {
        let bytes = channel.read(HELLO_TIMEOUT).map_err(HandshakeError::NoFinalVerdict)?;
        match HelloResponse::parse(&bytes)? {
            HelloResponse::Accepted(verdict) => {
                self.stores.check_own_tick(self.own.node, &verdict).map_err(|(_, text)| {
                    self.maybe_leave_peers();
                    HandshakeError::Rejected { node: hello.node, core: hello.core, kind: hello.kind, text }
                })
            }
            HelloResponse::SendPostscript => Err(HandshakeError::InvalidFinalVerdict(hello.node)),
            HelloResponse::Refused { code, text } => {
                self.stores.refused(hello.node, code, &text);
                self.maybe_leave_peers();
                Err(HandshakeError::RejectedByPeer { node: hello.node, core: hello.core, code, text })
            }
        }
    }

    /// Closes all peer connections if this node runs on a stale copy of its data directory.
    fn maybe_leave_peers(&self) {
        if self.stores.is_older_copy() {
            for mailbox in &self.mailboxes {
                mailbox.control(Control::LeavePeers);
            }
        }
    }
}
