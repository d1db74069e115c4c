//! The birth of the meta shard. The first shard decides it through its log, so it happens once in a cluster, also in
//! one whose founders are gone.
//!
//! 1. The first shard's leader proposes its descriptor anew, under the next membership epoch, with this epoch as its
//!    `feature_level`. That never changes again.
//! 2. Each voter whose descriptor has just that epoch founds a replica of the meta shard, with the same voters. It
//!    doesn't matter whether the descriptor came by the entry or by a snapshot.
//! 3. The first shard's members stay as they are until its leader knows that the meta shard has committed something. So
//!    a majority of the founders sees that descriptor.
//!
//! A founder that was away for longer than that makes no replica. The meta shard replaces it.

use super::MultiRaft;
use crate::descriptor::{Descriptor, KeyRange, ReplicaRole};
use crate::group::ADMIN_VERSION;
use crate::ids::{Epoch, ShardId};
use crate::machine::MemoryStore;
use floe_raft::{EntryKind, Nanos, Planted, is_planted};

const FIRST: ShardId = ShardId(1);

fn names_founders(first: &Descriptor) -> bool {
    let is_any = is_planted(Planted::MetaBornTwice) && first.feature_level > 0;
    u64::from(first.feature_level) == first.epoch.membership || is_any
}

impl MultiRaft {
    /// Proposes the meta shard, if the first shard is led here and hasn't decided on it yet.
    pub fn maybe_propose_meta(&mut self, now: Nanos) {
        self.advance_clock(now);
        let Some(slot) = self.running(FIRST) else { return };
        let replica = &self.replicas[slot];
        let first = &replica.descriptor;
        let is_settled = replica.applied.term == replica.raft.term()
            && replica.raft.membership_index() <= replica.applied.index
            && !first.is_joint();
        if first.feature_level > 0 || !replica.raft.is_leader() || !is_settled || self.awaits_meta(slot) {
            return;
        }
        let epoch = Epoch { membership: first.epoch.membership + 1, ..first.epoch };
        let Ok(feature_level) = u32::try_from(epoch.membership) else { return };
        let data = Descriptor { epoch, feature_level, ..first.clone() }.encode();
        if self.replicas[slot].raft.propose(self.now, EntryKind::Admin, ADMIN_VERSION, data).is_ok() {
            self.touch(slot);
        }
    }

    /// The first descriptor of the meta shard, if the first shard's replica here knows it.
    pub fn meta_founders(&self) -> Option<Descriptor> {
        // A later replica may be fed a state that names an earlier one of its node, in a directory that is lost.
        let own = self.raft(FIRST)?.id();
        let first =
            self.descriptor(FIRST).filter(|first| names_founders(first) && first.node_of(own).is_some())?;
        Some(Descriptor {
            shard: ShardId::META,
            range: KeyRange::all(),
            epoch: Epoch { range: 1, membership: 1 },
            replicas: first
                .replicas
                .iter()
                .copied()
                .filter(|place| place.role == ReplicaRole::Voter)
                .collect(),
            next_replica_id: first.next_replica_id,
            feature_level: 0,
        })
    }

    /// Founds this node's replica of the meta shard, unless the node is no founder, has a replica, or had one. Call it
    /// on the core that owns the meta shard, once that has read its log.
    pub fn maybe_found_meta(&mut self, now: Nanos, founders: Descriptor) {
        let had_one = self.lowest.contains_key(&ShardId::META) && !is_planted(Planted::MetaTombstoneIgnored);
        if founders.replica_on(self.me.node).is_some() && !self.slots.contains_key(&ShardId::META) && !had_one
        {
            self.bootstrap(now, founders, Box::new(MemoryStore::new()));
        }
    }

    /// The meta shard is known to have committed something.
    pub fn note_meta_alive(&mut self) {
        self.is_meta_alive = true;
    }

    /// Whether the replica's members must stay as they are, because they are about to found the meta shard.
    pub(crate) fn awaits_meta(&self, slot: usize) -> bool {
        let replica = &self.replicas[slot];
        replica.shard == FIRST
            && !self.is_meta_alive
            && (names_founders(&replica.descriptor) || replica.has_unapplied(ADMIN_VERSION))
    }
}
