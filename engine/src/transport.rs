//! How cores of different nodes come to be connected. `protocol/hello.rs` has what they first exchange.
//!
//! One TCP connection per core pair. The node with the lower id connects ([`Dialer`]), the other one
//! accepts ([`Acceptor`]); both exchange hellos with blocking calls on threads of their own, under a time
//! limit, and hand the socket to its core ([`crate::mailbox::Control::Accepted`]). Only cores that can own
//! the same shard are connected. A node of an older release with another number of cores gets the full mesh.
//!
//! With TLS a handshake comes first, and everything else travels in its records (`channel.rs`). One port takes both TLS
//! and plain text, told apart by the first byte. The node in a hello must be the one that the sender's certificate
//! names. Clients never fall back to plain text. Where `tls.required` is off, a node accepts plain text, and sends it
//! to a node that doesn't answer its handshake. Changing that setting takes a restart, which also ends the last plain
//! connections.
//!
//! Invariants: nothing that a stranger sends makes a parser panic, or allocate more than a record of TLS and a chain of
//! certificates; a stranger holds a place for [`HELLO_TIMEOUT`] per step at the most, and keeps nobody out
//! (`handshakes.rs`).

mod acceptor;
mod addresses;
mod channel;
mod dial_pool;
mod dialer;
pub mod gateway;
mod handshakes;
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
    HELLO_LEN, Hello, HelloError, HelloIdentity, HelloKind, HelloReply, REPLY_LEN, RefusalCode,
};
pub use peer_prober::PeerProber;
pub use peer_stores::PeerStores;

use crate::mailbox::PeerSocket;
use floe_shard::CoreAddr;
use std::io;
use std::time::Duration;

/// For how long a handshake, a hello or a reply is waited for, as a whole.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// The stack of a thread that exchanges hellos. Handshakes of TLS run on it.
const STACK_BYTES: usize = 512 << 10;

/// The connection that a hello came in on, for the core that it is meant for.
fn peer_socket(hello: &Hello, channel: Channel) -> io::Result<PeerSocket> {
    let (socket, cipher) = channel.hand_over()?;
    let peer = CoreAddr { node: hello.node, core: hello.core };
    Ok(PeerSocket { socket: socket.into(), cipher, peer, cores: hello.cores, version: hello.protocol_max })
}
