//! How a replica sends its descriptor to members that may lack a replica, and to those that were removed.
//! `multi_raft/placement.rs` handles these messages.

use super::state::Replica;
use crate::message::descriptor::{ReplicaPlace, ReplicaRole};
use crate::message::ids::CoreAddr;
use crate::message::peer::PeerMessage;
use crate::state::outbox::TurnOutbox;
use crate::state::peer_cores::Peers;
use floe_raft::ReplicaId;

impl Replica {
    fn placement(&self, to: ReplicaId) -> PeerMessage {
        let descriptor = Box::new(self.descriptor.clone());
        PeerMessage::Placement { shard: self.shard, from: self.id, to, descriptor }
    }

    /// Sends the replica's descriptor to all members that can be reached.
    pub(crate) fn broadcast_descriptor(&self, outbox: &mut TurnOutbox) {
        for &(_, addr) in self.routes.iter() {
            outbox.send(Some(addr), self.placement(self.id));
        }
    }

    /// Tells `from` that it was removed, if it was. It has asked for votes, or asked whether it is still a member.
    pub(crate) fn notify_if_removed(&self, addr: CoreAddr, from: ReplicaId, outbox: &mut TurnOutbox) {
        if self.descriptor.has_removed(from) {
            outbox.send(Some(addr), self.placement(from));
        }
    }

    /// Sends a leader's orders: to create the replicas that have never responded, and to destroy the removed ones.
    /// It is called whenever the leader's work list is served.
    pub(crate) fn order_placements(&mut self, peers: &Peers, outbox: &mut TurnOutbox) {
        for &ReplicaPlace { replica, role, .. } in &*self.descriptor.replicas {
            if (role == ReplicaRole::Learner || self.descriptor.has_split()) && self.raft.is_unheard(replica)
            {
                outbox.send(self.routes.to(replica), self.placement(replica));
            }
        }

        for at in 0..self.work.removal_notices.len() {
            if let Some(addr) = peers.route(self.work.removal_notices[at].node, self.shard) {
                outbox.send(Some(addr), self.placement(self.work.removal_notices[at].replica));
                self.work.removal_notices[at].sends_left -= 1;
            }
        }
        if !self.work.removal_notices.is_empty() {
            self.work.removal_notices.retain(|notice| notice.sends_left > 0);
        }
    }

    /// Whether a reachable removed replica still has to be notified. The leader stays on a work list until then,
    /// because a replica without a timer would never find out otherwise.
    pub(crate) fn owes_removal_notice(&self, peers: &Peers) -> bool {
        self.work.removal_notices.iter().any(|notice| peers.route(notice.node, self.shard).is_some())
    }
}
