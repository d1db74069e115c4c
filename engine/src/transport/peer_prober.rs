//! Asks peers that have not connected for the reason.
//!
//! Of two nodes, the one with the lower id dials. If that node does not know this one, because their member lists
//! differ, neither would ever hear from the other. The prober therefore dials such peers itself and logs their
//! rejection.

use super::dialer::connect;
use super::{DialError, HelloIdentity, PeerStores, RejectionCode, STACK_BYTES};
use crate::tls::Keyring;
use floe_shard::NodeId;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// By this time, every running peer that knows this node has connected.
const FIRST_AFTER: Duration = Duration::from_secs(3);
const AGAIN_AFTER: Duration = Duration::from_secs(30);

/// A handle to the prober's thread, which exits soon after this is dropped.
pub struct PeerProber {
    _stop: Sender<()>,
}

impl PeerProber {
    /// Starts the prober's thread. `peers` are all other nodes, of which only those with lower ids are probed.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(
        own: HelloIdentity,
        mut peers: Vec<(NodeId, String)>,
        stores: Arc<PeerStores>,
        keyring: Option<Arc<Keyring>>,
    ) -> io::Result<Self> {
        let (stop, stopped) = channel();
        peers.retain(|(peer, _)| *peer < own.node);
        let thread = std::thread::Builder::new().name(format!("floe-{}-inquire", own.node));
        thread
            .stack_size(STACK_BYTES)
            .spawn(move || run(&own, &peers, &stores, keyring.as_ref(), &stopped))?;
        Ok(Self { _stop: stop })
    }
}

/// Probes until every peer has connected or the node stops.
fn run(
    own: &HelloIdentity,
    peers: &[(NodeId, String)],
    stores: &PeerStores,
    keyring: Option<&Arc<Keyring>>,
    stopped: &Receiver<()>,
) {
    let mut wait = FIRST_AFTER;
    while stopped.recv_timeout(wait) == Err(RecvTimeoutError::Timeout) {
        let missing: Vec<_> = peers.iter().filter(|(peer, _)| !stores.has_met(*peer)).collect();
        if missing.is_empty() {
            return;
        }
        for (peer, address) in missing {
            let hello = stores.introduce(own.hello(0, 0), *peer);
            match connect(address, &hello, keyring) {
                // The peer knows this node, and will connect.
                Err(DialError::Refused(RejectionCode::WrongDirection, _)) => {}
                Err(DialError::Refused(code, text)) => {
                    tracing::warn!(
                        peer = peer.0,
                        address,
                        reason = text,
                        "this peer rejects connections from this node"
                    );
                    stores.refused(*peer, code, &text);
                }
                Err(error @ DialError::Tls(_)) => {
                    tracing::warn!(peer = peer.0, address, %error, "no connection with this peer")
                }
                Err(DialError::Io(..) | DialError::Wrong(_)) | Ok(_) => {}
            }
        }
        wait = AGAIN_AFTER;
    }
}
