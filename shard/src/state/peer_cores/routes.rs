//! [`Routes`] maps the other replicas of a shard to the cores that host them. Replicas on disconnected nodes have
//! no entry.

use crate::message::descriptor::Descriptor;
use crate::message::ids::CoreAddr;
use floe_raft::{Index, ReplicaId};
use std::sync::Arc;

/// How far the number of routes may exceed the number of members, for senders that the descriptor does not list.
const UNLISTED_SENDERS_MAX: usize = 16;

#[derive(Default)]
pub(crate) struct Routes {
    pub(crate) all: Arc<[(ReplicaId, CoreAddr)]>,
    /// The index of the membership entry for which the routes were computed.
    pub(crate) membership_index: Index,
}

impl Routes {
    pub(crate) fn to(&self, replica: ReplicaId) -> Option<CoreAddr> {
        self.iter().find(|(id, _)| *id == replica).map(|&(_, addr)| addr)
    }

    pub(crate) fn member_at(&self, peer: CoreAddr) -> Option<ReplicaId> {
        self.iter().find(|(_, addr)| *addr == peer).map(|&(id, _)| id)
    }

    pub(crate) fn iter(&self) -> std::slice::Iter<'_, (ReplicaId, CoreAddr)> {
        self.all.iter()
    }

    /// Records that a message of another replica came from `addr`. A replica that is missing from the descriptor
    /// can still be the leader, because the entry that adds it may not be applied here yet.
    pub(crate) fn learn(&mut self, replica: ReplicaId, addr: CoreAddr, descriptor: &Descriptor) {
        if self.to(replica).is_none() && self.all.len() < descriptor.replicas.len() + UNLISTED_SENDERS_MAX {
            self.all = self.iter().copied().chain([(replica, addr)]).collect();
        }
    }

    pub(crate) fn forget(&mut self, peer: CoreAddr) {
        self.all = self.iter().copied().filter(|(_, addr)| *addr != peer).collect();
    }
}
