//! The dialing side of one connection: TCP connect, TLS handshake and hellos. These calls block, so they never run
//! on a core (see `dial_pool.rs`).

use super::channel::{Channel, ChannelError};
use super::{HELLO_TIMEOUT, Hello, HelloIdentity, HelloResponse, PeerStores, RejectionCode, addresses};
use crate::mailbox::{Control, Mailbox, PeerSocket};
use crate::tls::{Certificate, Holder, Keyring};
use floe_core::boot_record::cluster_text;
use floe_core::placement::ClusterVersion;
use floe_core::protocol::incarnations::HelloRejection;
use floe_shard::NodeId;
use std::io::{self};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a peer may be unreachable before a warning is logged, because nodes normally start and stop at
/// different times.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// The parameters for connecting one core to one peer.
pub struct DialSetup {
    /// The node to connect to.
    pub peer: NodeId,
    /// The peer's host name or IP address, with a port. It is resolved again for every attempt.
    pub address: String,
    /// The local core that the connections are for.
    pub core: u16,
    /// This node's identity.
    pub own: HelloIdentity,
    /// The record of the peers' data directory ids.
    pub stores: Arc<PeerStores>,
    /// The node's TLS credentials, if it uses TLS.
    pub keyring: Option<Arc<Keyring>>,
    /// The core's mailbox, which receives the connected sockets.
    pub mailbox: Arc<Mailbox>,
}

/// Decides which failed attempts are logged.
#[derive(Default)]
pub(super) struct FailureLog {
    /// When the current series of failures began.
    since: Option<Instant>,
    /// The last message that was logged, so that it is not repeated.
    last_warning: String,
}

impl FailureLog {
    /// Returns the message to log for this error, if any.
    pub(super) fn add(&mut self, error: &DialError, now: Instant) -> Option<&str> {
        let since = *self.since.get_or_insert(now);
        if matches!(error, DialError::Io(..)) && now < since + WARN_AFTER {
            return None;
        }
        let text = error.to_string();
        if self.last_warning == text {
            return None;
        }
        self.last_warning = text;
        Some(&self.last_warning)
    }
}

/// Why a connection attempt failed.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// An I/O error, with the step that failed.
    #[error("{0}: {1}")]
    Io(&'static str, io::Error),
    /// The other end rejected the connection, for the given reason.
    #[error("rejected ({0:?}): {1}")]
    Refused(RejectionCode, String),
    /// The other end is not the expected node, or its response is not acceptable.
    #[error("{0}")]
    Wrong(String),
    /// One end rejected the other's certificate, or does not support TLS.
    #[error("{prefix}{0}", prefix = Self::TLS)]
    Tls(String),
}

impl DialError {
    /// The prefix of the message of [`DialError::Tls`].
    pub(crate) const TLS: &str = "TLS: ";

    fn during(what: &'static str) -> impl Fn(ChannelError) -> Self {
        move |error| match error {
            ChannelError::Io(error) => Self::Io(what, error),
            other => Self::Tls(other.to_string()),
        }
    }
}

impl DialSetup {
    /// Exchanges hellos with a core of the peer, checks that the right node answered, and tells it the result.
    pub(super) fn connect(&self, core: u16) -> Result<PeerSocket, DialError> {
        let Self { peer, ref address, ref stores, .. } = *self;
        stores.check_not_lost().map_err(|(_, why)| DialError::Wrong(why))?;
        let own = stores.introduce(self.own.hello(self.core, core), peer);
        let connected = connect(address, &own, self.keyring.as_ref());
        if let Err(DialError::Refused(code, text)) = &connected {
            stores.refused(peer, *code, text);
        }

        let connection = connected.and_then(|(channel, hello)| {
            let verdict = self.check(&own, &hello).and_then(|()| stores.record(&hello));
            if own.sends_final_verdict(&hello) {
                let final_message = match &verdict {
                    Ok(()) => HelloResponse::Accepted(stores.with_known_tick(own, &hello)),
                    Err((code, text)) => HelloResponse::Refused { code: *code, text: text.clone() },
                };
                channel
                    .write(&final_message.encode())
                    .map_err(DialError::during("sending the final handshake message"))?;
            }
            verdict.map_err(|(_, text)| DialError::Wrong(text))?;
            super::peer_socket(&hello, channel).map_err(|error| DialError::Io("socket", error))
        });

        // The exchange may have revealed that this node runs on a stale copy of its data directory.
        if stores.is_older_copy() {
            self.mailbox.control(Control::LeavePeers);
        }
        connection
    }

    fn check(&self, own: &Hello, hello: &Hello) -> Result<(), HelloRejection> {
        let wrong = |text: String| Err((RejectionCode::WrongTarget, text));
        if hello.node != self.peer {
            return wrong(format!("{} responds at this address: check `members`", hello.node));
        }
        if hello.cluster != own.cluster {
            return wrong(format!("{} belongs to cluster {}", hello.node, cluster_text(hello.cluster)));
        }
        hello.check_target(own)?;
        if hello.core != own.target_core || hello.target_core != own.core {
            return wrong(format!(
                "core {} has responded to core {}, but another pair of cores was dialed",
                hello.core, hello.target_core
            ));
        }
        if own.common_version(hello).is_none() {
            return Err((RejectionCode::Version, own.explain_mismatch(hello)));
        }
        self.stores.judge(own, hello)
    }
}

/// Connects and sends a hello. If it is accepted, returns the channel and the other end's hello.
pub(crate) fn connect(
    address: &str,
    own: &Hello,
    keyring: Option<&Arc<Keyring>>,
) -> Result<(Channel, Hello), DialError> {
    let own = *own;
    let keyring = keyring.cloned();
    addresses::try_all(address, move |address| exchange_hellos(address, &own, keyring.as_deref()))
}

fn exchange_hellos(
    address: SocketAddr,
    own: &Hello,
    keyring: Option<&Keyring>,
) -> Result<(Channel, Hello), DialError> {
    let (mut channel, holder) = match keyring {
        Some(keyring) => open_with_tls(address, keyring)?,
        None => (open(address)?, None),
    };
    let mut response =
        send_hello_part(&mut channel, &Hello { has_postscript: own.target.0 != 0, ..*own }.encode())?;
    if response == HelloResponse::SendPostscript {
        response = send_hello_part(&mut channel, &own.postscript())?;
    }
    match response {
        HelloResponse::SendPostscript => {
            Err(DialError::Wrong("the other end asks for more than a hello has".into()))
        }
        HelloResponse::Refused { code: RejectionCode::Tls, text } => Err(DialError::Tls(text)),
        // Releases before 0.7 only list their protocol versions.
        HelloResponse::Refused { code: code @ RejectionCode::Version, text }
            if text.contains("speaks protocol") =>
        {
            let oldest = ClusterVersion::PREVIOUS;
            Err(DialError::Refused(
                code,
                format!("{text}, so it runs a release before {oldest}: upgrade the cluster"),
            ))
        }
        HelloResponse::Refused { code, text } => Err(DialError::Refused(code, text)),
        HelloResponse::Accepted(hello) => match holder.filter(|holder| *holder != Holder::Node(hello.node)) {
            Some(holder) => Err(DialError::Tls(format!(
                "the certificate of {holder} can't speak as node {}",
                hello.node.0
            ))),
            None => Ok((channel, hello)),
        },
    }
}

/// Sends one part of a hello and waits for the response.
fn send_hello_part(channel: &mut Channel, part: &[u8]) -> Result<HelloResponse, DialError> {
    channel.write(part).map_err(DialError::during("sending a hello"))?;
    let bytes =
        channel.read(HELLO_TIMEOUT).map_err(DialError::during("waiting for the response to a hello"))?;
    HelloResponse::parse(&bytes).map_err(|error| DialError::Wrong(error.to_string()))
}

/// Connects and runs the TLS handshake, and returns the holder of the other end's certificate. If the other end has
/// no TLS and TLS is not required, reconnects in plaintext and returns no holder.
fn open_with_tls(address: SocketAddr, keyring: &Keyring) -> Result<(Channel, Option<Holder>), DialError> {
    // This comes before connecting, which starts the other end's time limit. It may read files, and the first call in a
    // process takes tens of milliseconds of CPU time.
    let cipher = keyring.dialing().map_err(ChannelError::Tls);
    let mut channel = open(address)?;
    let handshake = cipher.and_then(|cipher| channel.handshake(keyring, cipher));
    match handshake {
        Ok(Certificate { holder: holder @ Holder::Node(_), .. }) => Ok((channel, Some(holder))),
        Ok(Certificate { holder, .. }) => {
            Err(DialError::Tls(format!("{holder} responds there, which is not a node")))
        }
        Err(ChannelError::NoTls) if !keyring.is_required() => Ok((open(address)?, None)),
        Err(error) => Err(DialError::during("performing the TLS handshake")(error)),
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
    fn unreachable_peer_is_logged_once_and_only_after_a_delay() {
        let begun = Instant::now();
        let refused = || DialError::Io("connecting", io::ErrorKind::ConnectionRefused.into());
        let mut failure_log = FailureLog::default();
        assert_eq!(failure_log.add(&refused(), begun), None);
        assert_eq!(
            failure_log.add(&refused(), begun + WARN_AFTER / 2),
            None,
            "the peer may just be starting"
        );
        let last_warning = failure_log.add(&refused(), begun + WARN_AFTER);
        assert!(
            last_warning.is_some_and(|last_warning| last_warning.contains("refused")),
            "{last_warning:?}"
        );
        assert_eq!(failure_log.add(&refused(), begun + 2 * WARN_AFTER), None, "a warning is not repeated");
        let wrong = DialError::Wrong("n7 responds at this address".into());
        assert!(FailureLog::default().add(&wrong, begun).is_some(), "a wrong node is reported at once");
    }
}
