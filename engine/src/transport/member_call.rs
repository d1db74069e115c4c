//! Keeps a node that has lost its directory from bootstrapping a second cluster at its old address.
//!
//! A single founder with an empty directory cannot know whether it has run before, but the nodes that have joined it
//! do. They call every absent member once a second (`engine/gossip.rs`), so the founder listens for such a call first.

use super::channel::Channel;
use super::handshakes::PendingHandshakes;
use super::{HELLO_TIMEOUT, Hello, STACK_BYTES};
use crate::tls::{Holder, Keyring};
use floe_os::sys::poll::{self, Interest};
use floe_shard::NodeId;
use std::io;
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// Twice the interval between two calls.
const LISTEN_FOR: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the origin of a cluster that calls `node` within two seconds. All connections are closed without a response,
/// which makes clients and joining nodes try again.
pub(crate) fn await_member_call(
    listener: &TcpListener,
    node: NodeId,
    keyring: Option<&Arc<Keyring>>,
) -> io::Result<Option<u128>> {
    listener.set_nonblocking(true)?;
    let handshakes = Arc::<PendingHandshakes>::default();
    let (sender, calls) = channel();
    let until = Instant::now() + LISTEN_FOR;
    while Instant::now() < until {
        poll::wait([(listener.as_fd(), Interest::READ)], POLL_INTERVAL)?;
        if let Ok(origin) = calls.try_recv() {
            return Ok(Some(origin));
        }
        let Ok((socket, from)) = listener.accept() else { continue };
        let socket = Arc::new(socket);
        let Some(slot) = handshakes.enter(&socket, from.ip()) else { continue };
        let sender = sender.clone();
        let keyring = keyring.cloned();
        std::thread::Builder::new().name("floe-hello".into()).stack_size(STACK_BYTES).spawn(move || {
            let _slot = slot;
            if let Some(origin) = read_hello(socket, keyring.as_deref()).and_then(|hello| hello.calls(node)) {
                _ = sender.send(origin);
            }
        })?;
    }
    Ok(calls.try_recv().ok())
}

/// Reads a hello, unless its sender cannot be a node.
fn read_hello(socket: Arc<TcpStream>, keyring: Option<&Keyring>) -> Option<Hello> {
    let mut channel = Channel::new(socket).ok()?;
    let may_be_node = if channel.begins_with_tls().ok()? {
        let keyring = keyring?;
        matches!(channel.handshake(keyring, keyring.accepting().ok()?).ok()?.holder, Holder::Node(_))
    } else {
        !keyring.is_some_and(Keyring::is_required)
    };
    Hello::parse(&channel.read(HELLO_TIMEOUT).ok()?).ok().filter(|_| may_be_node)
}
