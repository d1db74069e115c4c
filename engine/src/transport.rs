//! Establishes the connections between cores of different nodes, and accepts those of remote clients.
//!
//! Each pair of cores has one TCP connection, and only cores that can own the same shard are connected. The node with
//! the lower id dials ([`Dialer`]) and the other accepts ([`Acceptor`]). Both exchange *hellos* (`protocol/hello.rs`)
//! with blocking calls on dedicated threads, under a timeout, and then hand the socket to its core
//! ([`crate::mailbox::Control::Accepted`]). A client's connection goes to the `gateway` instead.
//!
//! For example, core 0 of node 1 connects to core 0 of node 2 like this:
//!
//! ```text
//! node 1 (dialer)                         node 2 (acceptor)
//! TLS handshake, if configured    <--->
//! hello                           ---->
//!                                 <----   GoOn
//! postscript (rest of the hello)  ---->   checks certificate, cluster, version and data directory
//!                                 <----   Accepted, with its own hello
//! checks and records node 2
//! final verdict: Accepted         ---->   records node 1
//! socket goes to the core                 socket goes to the core
//! ```
//!
//! With TLS, everything after the handshake is sent in TLS records (`channel.rs`). One port accepts both TLS and
//! plaintext, which differ in their first byte. The node id in a hello must match the sender's certificate. Clients
//! never fall back to plaintext. If `tls.required` is off, a node accepts plaintext, and also uses it to dial a
//! node that does not answer the handshake. Changing that setting requires a restart, which also closes the
//! remaining plaintext connections.
//!
//! # Invariants
//!
//! - No input from an unauthenticated sender can make a parser panic, or allocate more than one TLS record and one
//!   certificate chain.
//! - An unauthenticated sender holds a slot for at most [`HELLO_TIMEOUT`] per step, and cannot lock others out
//!   (`handshakes.rs`).

mod acceptor;
mod addresses;
mod channel;
mod dial_pool;
mod dialer;
pub mod gateway;
mod handshakes;
mod member_call;
mod peer_prober;
mod peer_stores;
#[cfg(test)]
mod tests;

pub use acceptor::Acceptor;
pub(crate) use channel::Channel;
pub use dial_pool::{DialPool, Dialer};
pub(crate) use dialer::connect;
pub use dialer::{DialError, DialSetup};
pub use floe_core::protocol::hello::{
    HELLO_LEN, Hello, HelloError, HelloIdentity, HelloKind, HelloResponse, RESPONSE_LEN, RejectionCode,
};
pub use floe_directory::peers::PeerStoresError;
pub(crate) use member_call::await_member_call;
pub use peer_prober::PeerProber;
pub use peer_stores::PeerStores;

use crate::mailbox::PeerSocket;
use floe_shard::CoreAddr;
use std::io;
use std::time::Duration;

/// The total time allowed for one TLS handshake, hello or response.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// The stack size of a thread that exchanges hellos. It has to be large enough for a TLS handshake.
const STACK_BYTES: usize = 512 << 10;

/// Converts a channel into a connection for a core. `hello` is the peer's hello.
fn peer_socket(hello: &Hello, channel: Channel) -> io::Result<PeerSocket> {
    let (socket, cipher) = channel.into_parts()?;
    let peer = CoreAddr { node: hello.node, core: hello.core };
    Ok(PeerSocket { socket: socket.into(), cipher, peer, cores: hello.cores })
}

/// Whether the error means that the other end has closed or reset the connection.
pub(crate) fn is_closed_by_peer(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, NotConnected, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | NotConnected | UnexpectedEof)
}
