//! The gateway's cluster-level duties: notifying clients of membership changes, answering the cluster requests that
//! a node handles itself, and evicting a node through the placement driver on a client's behalf.

use super::error::ForgetError;
use super::{Gateway, Permit};
use crate::dispatch::change;
use crate::mailbox::Control;
use floe_core::placement::recovery::Losses;
use floe_core::placement::{Balance, Change, MemberState, MetaRequest, MetaResponse};
use floe_core::protocol::control::listing::Listing;
use floe_core::protocol::control::{ControlError, MetaResult, Notice};
use floe_core::routing::slot::{Slot, Wait};
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long to wait for the meta shard to remove an evicted node. It is shorter than the client's timeout.
const EVICT_TIMEOUT_NS: Nanos = 2_500_000_000;
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl Gateway {
    /// Notifies the cores and the remote clients that the cluster's members have changed. An idle client sends no
    /// requests, so it might otherwise end up knowing only nodes that are gone.
    pub(crate) fn announce(&self, members: &BTreeMap<NodeId, String>) {
        for mailbox in self.shared.mailboxes.iter().filter(|mailbox| !mailbox.is_closed()) {
            mailbox.control(Control::Peers(members.clone().into_iter().collect()));
        }
        let numbers = self.sessions.lock().subscribed.clone();
        let Some(frame) = Listing::Members(self.members()).encode() else { return };
        for session in self.all_sessions().iter().filter(|session| numbers.contains(&session.number)) {
            match session.begin_info_request() {
                Ok(()) => session.respond(Some(frame.clone())),
                Err(_) => session.close(),
            }
        }
    }

    /// Answers a meta request that must not reach the placement driver, and returns `None` for all others. `sender`
    /// is the node that the client's certificate identifies, if any.
    pub(super) fn intercept(&self, meta_request: &MetaRequest, sender: Option<NodeId>) -> Option<MetaResult> {
        let cluster_state = &self.shared.cluster_state;
        match meta_request {
            MetaRequest::Gossip(node_infos, copy) => {
                // A node that was drained gets a response that tells it so, but its information is no longer trusted.
                if sender.is_none_or(|node| !cluster_state.is_gone(node)) {
                    cluster_state.merge_gossip(node_infos.clone(), copy.clone());
                }
                let (node_infos, copy) = cluster_state.outgoing_gossip();
                Some(Ok(MetaResponse::Gossip(node_infos, copy)))
            }
            MetaRequest::Report(_) | MetaRequest::Load(_) => {
                Some(Err(ControlError::Refused("only nodes report".into())))
            }
            _ => None,
        }
    }

    /// Exchanges lists of lost nodes. Anybody gets this node's list, but only that of a member or an administrator
    /// is accepted.
    pub(super) fn compare_losses(&self, losses: Losses, permit: Option<&Permit>) -> Losses {
        let cluster_state = &self.shared.cluster_state;
        let is_member = |node| !cluster_state.is_gone(node);
        if permit.is_none_or(|permit| permit.node().is_some_and(is_member) || permit.check_admin().is_ok()) {
            cluster_state.merge_losses(losses);
        }
        cluster_state.losses()
    }

    /// Closes all client sessions, after this node has learned that it was declared lost.
    pub(crate) fn dismiss_clients(&self) {
        for session in self.all_sessions().iter() {
            session.close();
        }
    }

    /// Frees a node's id in the registry, if there is a registry, and waits until the node has also left the meta
    /// shard. While the meta shard is unavailable, the id is freed only in this node's copy.
    pub(super) fn free_node_id(&self, node: NodeId) -> Result<(), ForgetError> {
        let cluster_state = &self.shared.cluster_state;
        if cluster_state.record_of(node).is_none() {
            return Ok(());
        }
        let deadline = clock::now() + EVICT_TIMEOUT_NS;
        loop {
            let slot = Slot::new();
            let evict = MetaRequest::ChangeAt(None, Change::Evict(node.0));
            change::ask(&self.shared, evict, deadline, slot.clone());
            let registry = match (Wait { slot, deadline }).wait().into_meta() {
                Ok(MetaResponse::Changed(registry)) => registry,
                Err(ControlError::Refused(reason)) => return Err(ForgetError::Rejected(reason)),
                _ if cluster_state.status(clock::now()).is_none() => {
                    cluster_state.forget_store(node);
                    return Ok(());
                }
                _ => return Err(ForgetError::MetaShardUnavailable),
            };
            cluster_state.offer_registry(registry);
            if cluster_state.record_of(node).is_some_and(|record| record.state == MemberState::Evicted) {
                return Ok(());
            }
            if clock::now() + 2 * RETRY_INTERVAL.as_nanos() as Nanos >= deadline {
                return Err(ForgetError::NotEvicted { lost: node.0 });
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Returns the members that this node is not connected to, each with how long it has been absent.
    pub(super) fn absent(&self) -> Vec<(u64, Duration)> {
        let away = |since| Duration::from_nanos(clock::now().saturating_sub(since));
        self.shared.cluster_state.locked().absent.iter().map(|(node, &since)| (node.0, away(since))).collect()
    }

    /// Explains why the registry assigns no replicas to this node, if that is the case.
    pub(super) fn cluster_notice(&self) -> Option<Notice> {
        let cluster_state = &self.shared.cluster_state;
        let node = self.node.0;
        let is_newcomer = !cluster_state.setup.founding.members.contains(&self.node)
            && self.metrics.iter().all(|core| core.leaders.lock().is_empty());
        let standing = cluster_state.record_of(self.node)?.state;
        let text = match (standing, cluster_state.registry()?.policy.balance) {
            (MemberState::Gone, _) => {
                format!("node {node} was drained and is no longer a member: stop it permanently")
            }
            (MemberState::Active, balance) if is_newcomer && balance < Balance::Full => format!(
                "node {node} has joined, but the cluster's balance is {balance}. To give the node its share of the \
                 shards, run `floe balance --mode full`"
            ),
            _ => return None,
        };
        Some(Notice::new(false, text))
    }
}
