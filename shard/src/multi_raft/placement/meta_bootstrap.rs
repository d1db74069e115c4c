//! Bootstraps the meta shard.
//!
//! Shard 1 makes the decision through its log. It therefore happens exactly once per cluster, even in a cluster
//! whose original nodes have all been replaced.
//!
//! 1. The leader of shard 1 proposes its descriptor again under the next membership epoch, and stores that epoch in
//!    `feature_level`. That field never changes afterwards.
//! 2. Each voter whose descriptor has exactly that epoch creates a replica of the meta shard, with the same voters.
//!    It does not matter whether the descriptor arrived in the entry or in a snapshot, so snapshots need no special
//!    rule.
//! 3. The members of shard 1 do not change until its leader knows that the meta shard has committed an entry. A
//!    majority of those voters therefore sees the descriptor.
//!
//! A voter that was down for longer than that creates no replica, and the meta shard replaces it.

use super::Placement;
use crate::message::descriptor::{Descriptor, KeyRange, ReplicaRole};
use crate::message::ids::{Epoch, ShardId};
use crate::replica::table::ReplicaTable;
use crate::replica::{ADMIN_VERSION, Replica};
use floe_raft::{EntryKind, if_planted};

const FIRST_SHARD: ShardId = ShardId(1);

/// Whether this descriptor of shard 1 is the one whose voters bootstrap the meta shard.
fn lists_meta_voters(first: &Descriptor) -> bool {
    if_planted!(Bug::MetaBornTwice if first.feature_level > 0 => return true);
    u64::from(first.feature_level) == first.epoch.membership
}

/// The initial descriptor of the meta shard, if the local replica of shard 1 knows it.
pub(crate) fn meta_founders(table: &ReplicaTable) -> Option<Descriptor> {
    let Replica { descriptor: first, id, .. } = table.get(FIRST_SHARD)?;
    // A replica that joined later may receive a snapshot whose descriptor lists an earlier replica on the same
    // node, from a lost directory. It must not act for that one.
    (lists_meta_voters(first) && first.node_of(*id).is_some()).then(|| Descriptor {
        shard: ShardId::META,
        range: KeyRange::all(),
        epoch: Epoch { range: 1, membership: 1 },
        replicas: first.replicas.iter().copied().filter(|place| place.role == ReplicaRole::Voter).collect(),
        next_replica_id: first.next_replica_id,
        feature_level: 0,
    })
}

impl Placement {
    /// Performs step 1, if this core leads shard 1 and the shard has not decided yet.
    pub(crate) fn maybe_propose_meta(&self, table: &mut ReplicaTable) {
        let Some(slot) = table.running(FIRST_SHARD) else { return };
        let now = table.now();
        let replica = &mut table[slot];
        let first = &replica.descriptor;
        let may_propose = replica.raft.is_leader() && replica.has_final_members();
        if first.feature_level > 0 || !may_propose || self.awaits_meta(replica) {
            return;
        }
        let epoch = Epoch { membership: first.epoch.membership + 1, ..first.epoch };
        let Ok(feature_level) = u32::try_from(epoch.membership) else { return };
        let data = Descriptor { epoch, feature_level, ..first.clone() }.encode();
        if replica.raft.propose(now, EntryKind::Admin, ADMIN_VERSION, data).is_ok() {
            table.touch(slot);
        }
    }

    /// Whether this node is one of the meta shard's initial voters, and has never had a replica of it.
    pub(crate) fn may_bootstrap_meta(&self, founders: &Descriptor, table: &ReplicaTable) -> bool {
        let mut has_tombstone = self.has_tombstone(ShardId::META);
        if_planted!(Bug::MetaTombstoneIgnored if has_tombstone => has_tombstone = false);
        founders.replica_on(self.me.node).is_some() && table.slot(ShardId::META).is_none() && !has_tombstone
    }

    /// Reports that the meta shard has committed an entry. From then on the members of shard 1 may change again.
    pub fn record_meta_alive(&mut self) {
        self.is_meta_alive = true;
    }

    /// Whether the replica's members must not change, because they are about to bootstrap the meta shard.
    pub(crate) fn awaits_meta(&self, replica: &Replica) -> bool {
        replica.shard == FIRST_SHARD
            && !self.is_meta_alive
            && (lists_meta_voters(&replica.descriptor) || replica.has_unapplied(ADMIN_VERSION))
    }
}
