//! The accepting side: one listening port and one thread per node, and a short-lived thread per hello.

use super::{
    HELLO_TIMEOUT, Hello, HelloIdentity, HelloKind, HelloReply, PeerStores, RefusalCode, hand_over,
    read_within,
};
use crate::access::mailbox::{Control, Mailbox};
use crate::open_files;
use crate::seam::boot_record::cluster_text;
use crate::sys;
use crate::sys::poll::{self, Interest};
use crate::transport::gateway::Gateway;
use floe_shard::NodeId;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// Hellos that are waited for at a time. Further connections are closed at once.
const HELLOS_MAX: usize = 64;
const STOP_POLL: Duration = Duration::from_millis(100);

/// Accepts connections for all cores of a node. Stops when dropped.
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
    stop: AtomicBool,
    hellos: AtomicUsize,
}

impl Acceptor {
    /// Starts accepting. `own` is this node, `known` are the nodes that may connect, `mailboxes` those of this node's
    /// cores, in order; `gateway` serves clients, without it they are refused; `stores` are those of the peers.
    /// `listener` must not have been bound with SO_REUSEPORT (std's never is), or two nodes could share a port without
    /// noticing.
    ///
    /// # Errors
    /// If the thread can't be started.
    pub fn start(
        listener: TcpListener,
        own: HelloIdentity,
        known: Vec<NodeId>,
        mailboxes: Vec<Arc<Mailbox>>,
        gateway: Option<Arc<Gateway>>,
        stores: Arc<PeerStores>,
    ) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        sys::bound_segments(listener.as_fd())?;
        let address = listener.local_addr()?;
        let shared = Arc::new(AcceptorState {
            known,
            mailboxes,
            gateway,
            stores,
            stop: AtomicBool::new(false),
            hellos: AtomicUsize::new(0),
            own,
        });
        let thread = std::thread::Builder::new().name(format!("floe-{}-accept", shared.own.node)).spawn({
            let shared = Arc::clone(&shared);
            move || accept_loop(&listener, &shared)
        })?;
        Ok(Self { shared, address, thread: Some(thread) })
    }

    /// Stops accepting; returns when its thread has ended. Hellos under way may still reach their cores.
    pub fn stop(self) {
        drop(self);
    }

    /// Where it listens: the port that was chosen, if port 0 was asked for.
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
    while !shared.stop.load(Ordering::Acquire) {
        match poll::wait([(listener.as_fd(), Interest::READ)], STOP_POLL).map(|ready| ready[0]) {
            Ok(false) => continue,
            Ok(true) => {}
            Err(error) => {
                tracing::warn!(%error, "waiting for connections");
                std::thread::sleep(STOP_POLL);
                continue;
            }
        }
        match listener.accept() {
            Ok((socket, from)) => maybe_greet(socket, from, shared),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => {
                // The connection stays in the backlog, so don't spin.
                if open_files::note(&error).is_empty() {
                    tracing::warn!(%error, "accepting a connection");
                }
                std::thread::sleep(STOP_POLL);
            }
        }
    }
}

/// Gives the connection a thread for its hello, unless too many wait already.
fn maybe_greet(socket: TcpStream, from: SocketAddr, shared: &Arc<AcceptorState>) {
    if shared.hellos.fetch_add(1, Ordering::AcqRel) >= HELLOS_MAX {
        shared.hellos.fetch_sub(1, Ordering::AcqRel);
        tracing::warn!(%from, "connection closed: {HELLOS_MAX} others have yet to say hello");
        return;
    }
    let thread = std::thread::Builder::new().name("floe-hello".into()).stack_size(256 << 10).spawn({
        let shared = Arc::clone(shared);
        move || {
            let greeted = greet(socket, &shared);
            shared.hellos.fetch_sub(1, Ordering::AcqRel);
            if let Err(reason) = greeted {
                tracing::warn!(%from, reason, "connection closed");
            }
        }
    });
    if let Err(error) = thread {
        shared.hellos.fetch_sub(1, Ordering::AcqRel);
        tracing::warn!(%from, %error, "connection closed: no thread for its hello");
    }
}

/// Exchanges hellos. A core's socket goes to the core that it asks for, a client's to the gateway. The error is for
/// the log.
fn greet(mut socket: TcpStream, shared: &AcceptorState) -> Result<(), String> {
    let io = |what: &str, error: io::Error| format!("{what}: {error}");
    socket.set_nonblocking(false).map_err(|e| io("socket", e))?;
    socket.set_write_timeout(Some(HELLO_TIMEOUT)).map_err(|e| io("socket", e))?;
    let bytes = match read_within(&socket, HELLO_TIMEOUT) {
        // A command that ended early, or a probe that only looks whether somebody listens.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
        read => read.map_err(|e| io("reading a hello", e))?,
    };
    let hello = Hello::parse(&bytes).map_err(|e| e.to_string())?;
    let judged = shared.judge(&hello);
    let own = match judged {
        Ok(own) => own,
        Err((code, text)) => {
            shared.maybe_leave_peers();
            let reply = HelloReply::Refused { code, text: text.clone() }.encode();
            socket.write_all(&reply).map_err(|e| io(&text, e))?;
            return Err(format!("{} core {} ({:?}) refused: {text}", hello.node, hello.core, hello.kind));
        }
    };
    let reply = HelloReply::Accepted(own).encode();
    socket.write_all(&reply).map_err(|e| io("answering a hello", e))?;
    if own.has_last_word(&hello) {
        shared.hear_last_word(&hello, &socket)?;
    }
    let socket = hand_over(socket).map_err(|e| io("socket", e))?;
    if hello.kind == HelloKind::Client {
        return shared.gateway.as_ref().map_or(Ok(()), |gateway| gateway.serve(socket.into(), &hello));
    }
    shared.stores.note(&hello).map_err(|(_, text)| text)?;
    let mailbox = &shared.mailboxes[usize::from(hello.target_core)];
    mailbox.control(Control::Accepted(hello.connection(socket)));
    Ok(())
}

impl AcceptorState {
    /// This node's hello if the sender is accepted, or else why it isn't.
    fn judge(&self, hello: &Hello) -> Result<Hello, (RefusalCode, String)> {
        let refuse = |code, text: String| Err((code, text));
        let own = self.own.hello(hello.target_core, hello.core);
        let is_client = hello.kind == HelloKind::Client;
        if hello.cluster != own.cluster && !(is_client && hello.cluster == 0) {
            let text = format!(
                "cluster {} isn't this node's, {}: is the address right?",
                cluster_text(hello.cluster),
                cluster_text(own.cluster)
            );
            return refuse(RefusalCode::WrongCluster, text);
        }
        if own.common_version(hello).is_none() {
            let (min, max) = (own.protocol_min, own.protocol_max);
            return refuse(
                RefusalCode::Version,
                format!("{} speaks protocol versions {min} to {max}", own.node),
            );
        }
        if is_client {
            let admitted = match &self.gateway {
                Some(gateway) => gateway.admit(hello),
                None => Err(format!("{} serves no clients", own.node)),
            };
            return admitted.map(|()| own).map_err(|text| (RefusalCode::ManyClients, text));
        }
        if hello.node == own.node {
            return refuse(
                RefusalCode::OwnNode,
                format!("this node is {} itself: each needs an id of its own", own.node),
            );
        }
        if !self.known.contains(&hello.node) && !self.stores.is_registered(hello.node) {
            let mut all = [&self.known[..], &[own.node]].concat();
            all.sort_unstable();
            let all: Vec<_> = all.iter().map(NodeId::to_string).collect();
            let text = format!(
                "{} is none of this cluster's members, {}: `members` must be alike on all nodes",
                hello.node,
                all.join(" ")
            );
            return refuse(RefusalCode::UnknownNode, text);
        }
        if hello.node > own.node {
            let text = format!("{} has the lower id, so it is the one that connects", own.node);
            return refuse(RefusalCode::WrongDirection, text);
        }
        let Some(mailbox) = self.mailboxes.get(usize::from(hello.target_core)) else {
            return refuse(RefusalCode::NoSuchCore, format!("{} has {} cores", own.node, own.cores));
        };
        if mailbox.is_closed() {
            return refuse(RefusalCode::NotReady, format!("{} is stopping", own.node));
        }
        let own = self.stores.introduce(own, hello.node);
        self.stores.judge(&own, hello)?;
        Ok(own)
    }

    /// Reads what the other end says to this node's hello.
    fn hear_last_word(&self, hello: &Hello, socket: &TcpStream) -> Result<(), String> {
        let bytes = read_within(socket, HELLO_TIMEOUT).map_err(|e| format!("reading the last word: {e}"))?;
        match HelloReply::parse(&bytes).map_err(|e| e.to_string())? {
            HelloReply::Accepted(_) => Ok(()),
            HelloReply::Refused { code, text } => {
                self.stores.refused(hello.node, code, &text);
                self.maybe_leave_peers();
                Err(format!("{} core {} refuses ({code:?}): {text}", hello.node, hello.core))
            }
        }
    }

    /// Closes all connections with peers if this node runs on an older copy of its directory.
    fn maybe_leave_peers(&self) {
        if self.stores.is_older_copy() {
            self.mailboxes.iter().for_each(|mailbox| mailbox.control(Control::LeavePeers));
        }
    }
}
