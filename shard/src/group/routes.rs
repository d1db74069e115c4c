//! [`Routes`]: where the other replicas of a shard can be reached. Those that can't be are missing.

use crate::descriptor::Descriptor;
use crate::ids::CoreAddr;
use floe_raft::{Index, ReplicaId};
use std::sync::Arc;

const STRANGERS_MAX: usize = 16;

#[derive(Default)]
pub(crate) struct Routes {
    pub(super) all: Arc<[(ReplicaId, CoreAddr)]>,
    /// They were made for the membership at this index.
    pub(crate) since: Index,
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

    /// A message of another replica came from `addr`. A replica that isn't in the descriptor may lead all the same: the
    /// entry that makes it a member may not be applied here yet.
    pub(crate) fn learn(&mut self, replica: ReplicaId, addr: CoreAddr, descriptor: &Descriptor) {
        if self.to(replica).is_none() && self.all.len() < descriptor.replicas.len() + STRANGERS_MAX {
            self.all = self.iter().copied().chain([(replica, addr)]).collect();
        }
    }

    pub(crate) fn forget(&mut self, peer: CoreAddr) {
        self.all = self.iter().copied().filter(|(_, addr)| *addr != peer).collect();
    }
}
