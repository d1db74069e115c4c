//! What a node says about its cluster by itself, and what it asks the placement driver on a client's behalf.

use super::{Gateway, Permit, Sessions};
use crate::dispatch::change;
use crate::mailbox::Control;
use floe_core::placement::recovery::Losses;
use floe_core::placement::{Balance, Change, MemberState, MetaReply, MetaRequest};
use floe_core::protocol::control::listing::Listing;
use floe_core::protocol::control::{ControlError, MetaResult, Notice};
use floe_core::routing::slot::{Slot, Wait};
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long the meta shard gets to let go of an evicted node: less than the client waits.
const EVICT_LIMIT_NS: Nanos = 2_500_000_000;
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(50);

impl Gateway {
    /// Tells the cores and the remote clients that the cluster has other nodes. An idle client asks for nothing,
    /// and might otherwise be left with nodes that are gone.
    pub(crate) fn announce(&self, members: &BTreeMap<NodeId, String>) {
        for mailbox in self.shared.mailboxes.iter().filter(|mailbox| !mailbox.is_closed()) {
            mailbox.control(Control::Peers(members.clone().into_iter().collect()));
        }
        self.tell(|sessions| &sessions.subscribed, || Listing::Members(self.members()).encode());
        self.announce_map();
    }

    /// Sends the whole map to the clients that don't look ranges up. If it has outgrown a frame, they keep theirs.
    pub(crate) fn announce_map(&self) {
        self.tell(|sessions| &sessions.mapped, || self.map_frame(0));
    }

    /// Sends some sessions a frame that they haven't asked for. It is made only if there are any.
    fn tell(&self, whom: fn(&Sessions) -> &BTreeSet<u64>, frame: impl FnOnce() -> Option<Vec<u8>>) {
        let numbers = whom(&self.sessions.lock()).clone();
        let Some(frame) = (!numbers.is_empty()).then(frame).flatten() else { return };
        for session in self.all_sessions().iter().filter(|session| numbers.contains(&session.number)) {
            match session.begin_question() {
                Ok(()) => session.reply(Some(frame.clone())),
                Err(_) => session.close(),
            }
        }
    }

    /// Answers a client's question that isn't to reach the placement driver. `sender` is the node that its certificate
    /// names.
    pub(super) fn intercept(&self, meta_request: &MetaRequest, sender: Option<NodeId>) -> Option<MetaResult> {
        let cluster_state = &self.shared.cluster_state;
        match meta_request {
            MetaRequest::Swap(node_infos, copy) => {
                // A node that was drained may hear so, but isn't believed any more.
                if sender.is_none_or(|node| !cluster_state.is_gone(node)) {
                    cluster_state.see(node_infos.clone(), copy.clone());
                }
                let (node_infos, copy) = cluster_state.show();
                Some(Ok(MetaReply::Swap(node_infos, copy)))
            }
            MetaRequest::Report(_) | MetaRequest::Load(_) => {
                Some(Err(ControlError::Refused("only nodes report".into())))
            }
            _ => {
                let pins = cluster_state.pins();
                let is_unborn =
                    pins.registry.is_none() && pins.older().any(|node| pins.connected.contains(&node));
                is_unborn.then_some(Err(ControlError::NoMetaShard))
            }
        }
    }

    /// Takes the list of a member or an administrator, and tells anybody this node's.
    pub(super) fn compare_losses(&self, losses: Losses, permit: Option<&Permit>) -> Losses {
        let cluster_state = &self.shared.cluster_state;
        let is_member = |node| !cluster_state.is_gone(node);
        if permit.is_none_or(|permit| permit.node().is_some_and(is_member) || permit.check_admin().is_ok()) {
            cluster_state.hear_losses(losses);
        }
        cluster_state.losses()
    }

    /// Ends the sessions of a node that is lost.
    pub(crate) fn dismiss_clients(&self) {
        self.all_sessions().iter().for_each(|session| session.close());
    }

    /// Frees a node's number in the registry, if there is one. Waits until the node has left the meta shard, too.
    /// While the meta shard is away, the number is freed in this node's copy alone.
    pub(super) fn free_number(&self, node: NodeId) -> Result<(), String> {
        let cluster_state = &self.shared.cluster_state;
        if cluster_state.record_of(node).is_none() {
            return Ok(());
        }
        let deadline = clock::now() + EVICT_LIMIT_NS;
        loop {
            let (slot, evict) = (Slot::new(), MetaRequest::ChangeAt(None, Change::Evict(node.0)));
            change::ask(&self.shared, evict, deadline, slot.clone());
            let registry = match (Wait { slot, deadline }).wait().into_meta() {
                Ok(MetaReply::Changed(registry)) => registry,
                Err(ControlError::Refused(reason)) => return Err(reason),
                _ if cluster_state.status(clock::now()).is_none() => {
                    cluster_state.forget_store(node);
                    return Ok(());
                }
                _ => return Err("the meta shard doesn't answer; it needs a majority of its nodes".into()),
            };
            cluster_state.offer(registry);
            if cluster_state.record_of(node).is_some_and(|record| record.standing == MemberState::Evicted) {
                return Ok(());
            }
            if clock::now() + 2 * ASK_AGAIN_AFTER.as_nanos() as Nanos >= deadline {
                return Err(format!("node {} is still a member of some shard, or of the meta shard", node.0));
            }
            std::thread::sleep(ASK_AGAIN_AFTER);
        }
    }

    /// The members that this node isn't connected to, and for how long.
    pub(super) fn absent(&self) -> Vec<(u64, Duration)> {
        let away = |since| Duration::from_nanos(clock::now().saturating_sub(since));
        self.shared.cluster_state.pins().absent.iter().map(|(node, &since)| (node.0, away(since))).collect()
    }

    /// Why the registry gives this node no replicas.
    pub(super) fn cluster_notice(&self) -> Option<Notice> {
        let (cluster_state, node) = (&self.shared.cluster_state, self.node.0);
        let is_newcomer = !cluster_state.setup.founding.members.contains(&self.node)
            && self.metrics.iter().all(|core| core.leaders.lock().is_empty());
        let standing = cluster_state.record_of(self.node)?.standing;
        let text = match (standing, cluster_state.registry()?.policy.balance) {
            (MemberState::Gone, _) => {
                format!("node {node} was drained and is no member any more: stop it for good")
            }
            (MemberState::Active, balance) if is_newcomer && balance < Balance::Full => format!(
                "node {node} has joined, but the cluster's balance is {balance}. To give the node its part of the \
                 shards: `floe balance --mode full`"
            ),
            _ => return None,
        };
        Some(Notice::new(false, text))
    }
}
