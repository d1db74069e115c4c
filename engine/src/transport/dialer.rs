//! The connecting side: one thread per core and peer node, asleep while its connections are up. Resolving a name
//! blocks, so it happens on these threads and never on a core's.

use super::channel::{Channel, ChannelError};
use super::{
    HELLO_TIMEOUT, Hello, HelloIdentity, HelloReply, PeerStores, RefusalCode, STACK_BYTES, addresses,
};
use crate::mailbox::{Control, Mailbox, PeerSocket};
use crate::tls::{Certificate, Holder, Keyring};
use floe_core::boot_record::cluster_text;
use floe_core::protocol::incarnations::Objection;
use floe_shard::NodeId;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::{Duration, Instant};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Pause between attempts of a node that is kept out until it is started with another directory. It goes on trying, so
/// that its peers' logs go on saying why.
const BACKOFF_EXCLUDED: Duration = Duration::from_secs(30);
/// After a connection that lived for this long the back-off begins with the shortest one again.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// How long a peer may be away before that is worth a warning: nodes start and stop one after the other.
const AWAY_AFTER: Duration = Duration::from_secs(5);

/// What a dialer needs to know.
pub struct DialSetup {
    /// The node to connect to.
    pub peer: NodeId,
    /// Its address, a name or number with a port; resolved at every attempt.
    pub address: String,
    /// The core that the connections are for.
    pub core: u16,
    /// Who this node is.
    pub own: HelloIdentity,
    /// The directory ids of the node's peers.
    pub stores: Arc<PeerStores>,
    /// The node's TLS, if it has any.
    pub keyring: Option<Arc<Keyring>>,
    /// The core's mailbox, where sockets go.
    pub mailbox: Arc<Mailbox>,
}

/// Keeps one core connected to the cores of one peer node that it should be connected to. Its thread ends
/// soon after this is dropped.
pub struct Dialer {
    lost: Sender<u16>,
}

impl Dialer {
    /// Starts the thread.
    ///
    /// # Errors
    /// If the thread can't be started.
    pub fn start(setup: DialSetup) -> io::Result<Self> {
        let (lost, commands) = channel();
        let name = format!("floe-{}-c{}-dial-{}", setup.own.node, setup.core, setup.peer);
        let thread = std::thread::Builder::new().name(name).stack_size(STACK_BYTES);
        thread.spawn(move || DialLoop::new(setup, commands).run())?;
        Ok(Self { lost })
    }

    /// The connection to this core of the peer is gone: make a new one.
    pub fn lost(&self, core: u16) {
        // An error means that the thread has ended, as it does when the core stops.
        let _ = self.lost.send(core);
    }
}

/// One core of the peer's.
struct Target {
    /// When to try next; `None` while connected.
    due: Option<Instant>,
    backoff: Duration,
    connected_at: Instant,
}

struct DialLoop {
    setup: DialSetup,
    commands: Receiver<u16>,
    targets: BTreeMap<u16, Target>,
    prng: u64,
    complaints: Complaints,
}

/// What the log is told of attempts that fail.
#[derive(Default)]
struct Complaints {
    /// Since when all attempts have failed.
    since: Option<Instant>,
    /// What was said last, so that it is said once.
    said: String,
}

impl Complaints {
    /// What the log is to be told of this error.
    fn add(&mut self, error: &DialError, now: Instant) -> Option<&str> {
        let since = *self.since.get_or_insert(now);
        if matches!(error, DialError::Io(..)) && now < since + AWAY_AFTER {
            return None;
        }
        let text = error.to_string();
        if self.said == text {
            return None;
        }
        self.said = text;
        Some(&self.said)
    }
}

/// Why an attempt failed.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// What was tried, and the system's error.
    #[error("{0}: {1}")]
    Io(&'static str, io::Error),
    /// The other end refuses, and why.
    #[error("refused ({0:?}): {1}")]
    Refused(RefusalCode, String),
    /// Something else answers than was expected.
    #[error("{0}")]
    Wrong(String),
    /// One end doesn't take the other's certificate, or has no TLS.
    #[error("{prefix}{0}", prefix = Self::TLS)]
    Tls(String),
}

impl DialError {
    /// How the text of [`DialError::Tls`] begins.
    pub(crate) const TLS: &str = "TLS: ";

    fn during(what: &'static str) -> impl Fn(ChannelError) -> Self {
        move |error| match error {
            ChannelError::Io(error) => Self::Io(what, error),
            other => Self::Tls(other.to_string()),
        }
    }
}

impl DialLoop {
    fn new(setup: DialSetup, commands: Receiver<u16>) -> Self {
        let prng = setup.own.node.0 ^ setup.peer.0.rotate_left(24) ^ (u64::from(setup.core) << 48);
        Self { setup, commands, targets: BTreeMap::new(), prng, complaints: Complaints::default() }
    }

    /// Runs until the core drops the other end of `commands`.
    fn run(mut self) {
        self.want(self.setup.core, Instant::now());
        loop {
            let now = Instant::now();
            let due = self.targets.iter().filter_map(|(core, t)| Some((t.due?, *core))).min();
            if let Some((_, core)) = due.filter(|(at, _)| *at <= now) {
                let Ok(()) = self.dial(core) else { return };
                continue;
            }
            match self.commands.recv_timeout(due.map_or(Duration::from_secs(3600), |(at, _)| at - now)) {
                Ok(core) => self.on_lost(core),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn want(&mut self, core: u16, due: Instant) {
        let target = Target { due: Some(due), backoff: BACKOFF_MIN, connected_at: due };
        self.targets.entry(core).or_insert(target);
    }

    fn on_lost(&mut self, core: u16) {
        if let Some(target) = self.targets.get_mut(&core) {
            if target.connected_at.elapsed() >= STABLE_AFTER {
                target.backoff = BACKOFF_MIN;
            }
            self.retry_later(core);
        }
    }

    /// Plans the next attempt after a random part of the back-off, at least half of it. The back-off then doubles.
    fn retry_later(&mut self, core: u16) {
        self.prng = self.prng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let is_excluded = self.setup.stores.is_older_copy();
        if let Some(target) = self.targets.get_mut(&core) {
            if is_excluded {
                target.backoff = BACKOFF_EXCLUDED;
            }
            let half = target.backoff / 2;
            let jitter = half.mul_f64((self.prng >> 40) as f64 / (1u64 << 24) as f64);
            target.due = Some(Instant::now() + half + jitter);
            target.backoff = (target.backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// One attempt. An error means that the core has stopped.
    fn dial(&mut self, core: u16) -> Result<(), ()> {
        let result = self.connect(core);
        if let Err(TryRecvError::Disconnected) = self.commands.try_recv().map(|lost| self.on_lost(lost)) {
            return Err(());
        }
        match result {
            Ok(connection) => self.on_connected(core, connection),
            Err(DialError::Refused(RefusalCode::NoSuchCore, _)) if core != 0 => {
                // The peer has fewer cores: core 0 exists and tells how many.
                self.targets.remove(&core);
                self.want(0, Instant::now());
            }
            Err(error) => {
                if let Some(reason) = self.complaints.add(&error, Instant::now()) {
                    let DialSetup { peer, address, core, .. } = &self.setup;
                    tracing::warn!(%peer, address, core, reason, "no connection; it is tried again");
                }
                self.retry_later(core);
            }
        }
        Ok(())
    }

    fn on_connected(&mut self, core: u16, connection: PeerSocket) {
        self.complaints = Complaints::default();
        let now = Instant::now();
        if connection.cores == self.setup.own.cores {
            let own = self.setup.core;
            self.targets.retain(|other, target| *other == own || target.due.is_none());
            self.want(own, now);
        } else {
            self.targets.retain(|other, target| *other < connection.cores || target.due.is_none());
            (0..connection.cores).for_each(|other| self.want(other, now));
        }
        if let Some(target) = self.targets.get_mut(&core) {
            target.due = None;
            target.connected_at = now;
            self.setup.mailbox.control(Control::Accepted(connection));
        }
    }

    /// Exchanges hellos, checks that the right peer has answered, and tells it the verdict.
    fn connect(&self, core: u16) -> Result<PeerSocket, DialError> {
        let DialSetup { peer, ref address, ref stores, .. } = self.setup;
        stores.check_not_lost().map_err(|(_, why)| DialError::Wrong(why))?;
        let own = stores.introduce(self.setup.own.hello(self.setup.core, core), peer);
        let connected = connect(address, &own, self.setup.keyring.as_ref());
        if let Err(DialError::Refused(code, text)) = &connected {
            stores.refused(peer, *code, text);
        }
        let taken = connected.and_then(|(channel, hello)| {
            let verdict = self.check(&own, &hello).and_then(|()| stores.note(&hello));
            if own.has_last_word(&hello) {
                let word = match &verdict {
                    Ok(()) => HelloReply::Accepted(own),
                    Err((code, text)) => HelloReply::Refused { code: *code, text: text.clone() },
                };
                channel.write(&word.encode()).map_err(DialError::during("having the last word"))?;
            }
            verdict.map_err(|(_, text)| DialError::Wrong(text))?;
            super::peer_socket(&hello, channel).map_err(|error| DialError::Io("socket", error))
        });
        if stores.is_older_copy() {
            self.setup.mailbox.control(Control::LeavePeers);
        }
        taken
    }

    fn check(&self, own: &Hello, hello: &Hello) -> Result<(), Objection> {
        let wrong = |text: String| Err((RefusalCode::Misfit, text));
        if hello.node != self.setup.peer {
            return wrong(format!("{} answers at this address: check `members`", hello.node));
        }
        if hello.cluster != own.cluster {
            return wrong(format!("{} belongs to cluster {}", hello.node, cluster_text(hello.cluster)));
        }
        hello.check_meant_for(own)?;
        if hello.core != own.target_core || hello.target_core != own.core {
            return wrong(format!(
                "core {} answers core {}, but another one was asked",
                hello.core, hello.target_core
            ));
        }
        if own.common_version(hello).is_none() {
            let (min, max) = (hello.protocol_min, hello.protocol_max);
            return wrong(format!("{} speaks protocol versions {min} to {max}", hello.node));
        }
        self.setup.stores.judge(own, hello)
    }
}

/// Connects and says hello. Returns the channel and the other end's hello, if that accepts.
pub(crate) fn connect(
    address: &str,
    own: &Hello,
    keyring: Option<&Arc<Keyring>>,
) -> Result<(Channel, Hello), DialError> {
    let (own, keyring) = (*own, keyring.cloned());
    addresses::try_all(address, move |address| greet(address, &own, keyring.as_deref()))
}

fn greet(address: SocketAddr, own: &Hello, keyring: Option<&Keyring>) -> Result<(Channel, Hello), DialError> {
    let (mut channel, holder) = match keyring {
        Some(keyring) => open_with_tls(address, keyring)?,
        None => (open(address)?, None),
    };
    let mut reply = say(&mut channel, &Hello { has_postscript: own.target.0 != 0, ..*own }.encode())?;
    if reply == HelloReply::GoOn {
        reply = say(&mut channel, &own.postscript())?;
    }
    match reply {
        HelloReply::GoOn => Err(DialError::Wrong("the other end asks for more than a hello has".into())),
        HelloReply::Refused { code: RefusalCode::Tls, text } => Err(DialError::Tls(text)),
        HelloReply::Refused { code, text } => Err(DialError::Refused(code, text)),
        HelloReply::Accepted(hello) => match holder.filter(|holder| *holder != Holder::Node(hello.node)) {
            Some(holder) => Err(DialError::Tls(format!(
                "the certificate of {holder} can't speak as node {}",
                hello.node.0
            ))),
            None => Ok((channel, hello)),
        },
    }
}

/// Sends a part of a hello, and waits for the reply.
fn say(channel: &mut Channel, part: &[u8]) -> Result<HelloReply, DialError> {
    channel.write(part).map_err(DialError::during("sending a hello"))?;
    let bytes =
        channel.read(HELLO_TIMEOUT).map_err(DialError::during("waiting for the answer to a hello"))?;
    HelloReply::parse(&bytes).map_err(|error| DialError::Wrong(error.to_string()))
}

/// Connects and shakes hands. Returns whom the other end's certificate names, unless it has no TLS and needs none.
fn open_with_tls(address: SocketAddr, keyring: &Keyring) -> Result<(Channel, Option<Holder>), DialError> {
    let mut channel = open(address)?;
    let shaken =
        keyring.dialing().map_err(ChannelError::Tls).and_then(|cipher| channel.shake_hands(keyring, cipher));
    // An older build just closes the connection.
    let is_closed =
        |error: &io::Error| matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset);
    match shaken {
        Ok(Certificate { holder: holder @ Holder::Node(_), .. }) => Ok((channel, Some(holder))),
        Ok(Certificate { holder, .. }) => Err(DialError::Tls(format!("{holder} answers there, and no node"))),
        Err(ChannelError::NoTls) if !keyring.is_required() => Ok((open(address)?, None)),
        Err(ChannelError::Io(error)) if !keyring.is_required() && is_closed(&error) => {
            Ok((open(address)?, None))
        }
        Err(error) => Err(DialError::during("shaking hands for TLS, which older releases lack")(error)),
    }
}

fn open(address: SocketAddr) -> Result<Channel, DialError> {
    let socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT);
    let socket = socket.map_err(|error| DialError::Io("connecting", error))?;
    Channel::new(Arc::new(socket)).map_err(|error| DialError::Io("socket", error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_is_away_is_worth_a_warning_only_if_it_stays_away() {
        let begun = Instant::now();
        let refused = || DialError::Io("connecting", ErrorKind::ConnectionRefused.into());
        let mut complaints = Complaints::default();
        assert_eq!(complaints.add(&refused(), begun), None);
        assert_eq!(complaints.add(&refused(), begun + AWAY_AFTER / 2), None, "it may just be starting");
        let said = complaints.add(&refused(), begun + AWAY_AFTER);
        assert!(said.is_some_and(|said| said.contains("refused")), "{said:?}");
        assert_eq!(complaints.add(&refused(), begun + 2 * AWAY_AFTER), None, "once is enough");
        let wrong = DialError::Wrong("n7 answers at this address".into());
        assert!(Complaints::default().add(&wrong, begun).is_some(), "that doesn't mend itself");
    }
}
