//! Keeps a client away from nodes that a recovery has declared lost, but that are still running and serving old
//! data (`placement/recovery/losses.rs`).
//!
//! A node's response to a hello includes the time of the last recovery that it knows of. If that differs from what
//! the client knows, the two exchange their lists of lost nodes before the connection is used. A connector, its
//! clones and their clients share the most recent list.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use floe_shard::NodeId;
use parking_lot::Mutex;

use super::Connector;
use super::error::LinkError;
use super::link::BlockingConnection;
use crate::transport::{self, Hello};
use floe_core::placement::recovery::Losses;
use floe_core::protocol::control::{ControlRequest, ControlResponse};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The list of lost nodes for each cluster that has had a recovery, keyed by origin.
pub(super) type KnownLosses = Arc<Mutex<BTreeMap<u128, Losses>>>;

impl Connector {
    /// Sends a list of lost nodes to the node at an address, provided that it belongs to the cluster `origin`.
    /// Returns that node's id and its own list. `member` is the node that is expected there, if any.
    pub(crate) fn compare_losses(
        &self,
        address: &str,
        origin: u128,
        member: Option<NodeId>,
        own: Losses,
    ) -> Option<(NodeId, Losses)> {
        let own_hello = member.map_or(Hello::of_client(0), |member| Hello::calling(origin, member));
        let (channel, hello) = transport::connect(address, &own_hello, self.keyring.as_ref()).ok()?;
        if hello.origin != origin {
            return None;
        } else if hello.recovered_at == own.recovered_at {
            return Some((hello.node, own));
        }
        let node = BlockingConnection::over(channel, hello, REQUEST_TIMEOUT).ok()?;
        match node.request(ControlRequest::Losses(own.into())) {
            Ok(Ok(ControlResponse::Losses(losses))) => Some((hello.node, *losses)),
            _ => None,
        }
    }

    /// Exchanges lists with a node if its hello names a different recovery than the client knows.
    pub(super) fn maybe_compare_losses(&self, address: &str, hello: &Hello) {
        let known = self.expected.losses.lock().get(&hello.origin).cloned().unwrap_or_default();
        if hello.origin != 0
            && hello.recovered_at != known.recovered_at
            && let Some((_, losses)) = self.compare_losses(address, hello.origin, None, known)
        {
            self.expected.losses.lock().entry(hello.origin).or_default().keep_later(losses);
        }
    }

    /// Rejects a node that is known to be lost.
    pub(super) fn check_not_lost(&self, hello: &Hello) -> Result<(), LinkError> {
        match self.expected.losses.lock().get(&hello.origin) {
            Some(losses) if losses.nodes.contains(&hello.node.0) => Err(LinkError::Lost(hello.node)),
            _ => Ok(()),
        }
    }
}
