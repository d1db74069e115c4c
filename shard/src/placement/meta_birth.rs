//! The birth of the meta shard. The first shard decides it through its log, so it happens once in a cluster, also in
//! one whose founders are gone.
//!
//! 1. The first shard's leader proposes its descriptor anew, under the next membership epoch, with this epoch as its
//!    `feature_level`. That never changes again.
//! 2. Each voter whose descriptor has just that epoch founds a replica of the meta shard, with the same voters. It
//!    doesn't matter whether the descriptor came by the entry or by a snapshot, so snapshots need no rule for it.
//! 3. The first shard's members stay as they are until its leader knows that the meta shard has committed something. So
//!    a majority of the founders sees that descriptor.
//!
//! A founder that was away for longer than that makes no replica. The meta shard replaces it.

use super::Placement;
use crate::descriptor::{Descriptor, KeyRange, ReplicaRole};
use crate::group::{ADMIN_VERSION, Replica};
use crate::ids::{Epoch, ShardId};
use crate::table::Table;
use floe_raft::{EntryKind, Planted, if_planted, is_planted};

const FIRST: ShardId = ShardId(1);

fn names_founders(first: &Descriptor) -> bool {
    if_planted!(Planted::MetaBornTwice if first.feature_level > 0 => return true);
    u64::from(first.feature_level) == first.epoch.membership
}

/// The first descriptor of the meta shard, if the first shard's replica here knows it.
pub(crate) fn meta_founders(table: &Table) -> Option<Descriptor> {
    let Replica { descriptor: first, id, .. } = table.get(FIRST)?;
    // A later replica may be fed a state that names an earlier one of its node, in a directory that is lost.
    (names_founders(first) && first.node_of(*id).is_some()).then(|| Descriptor {
        shard: ShardId::META,
        range: KeyRange::all(),
        epoch: Epoch { range: 1, membership: 1 },
        replicas: first.replicas.iter().copied().filter(|place| place.role == ReplicaRole::Voter).collect(),
        next_replica_id: first.next_replica_id,
        feature_level: 0,
    })
}

impl Placement {
    /// Step 1, if the first shard is led here and hasn't decided yet.
    pub(crate) fn maybe_propose_meta(&self, table: &mut Table) {
        let Some(slot) = table.running(FIRST) else { return };
        let (now, replica) = (table.now(), &mut table[slot]);
        let (first, may_propose) =
            (&replica.descriptor, replica.raft.is_leader() && replica.has_final_members());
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

    /// Whether this node is a founder, and has never had a replica of the meta shard.
    pub(crate) fn may_found_meta(&self, founders: &Descriptor, table: &Table) -> bool {
        let had_one = self.has_tombstone(ShardId::META) && !is_planted(Planted::MetaTombstoneIgnored);
        founders.replica_on(self.me.node).is_some() && table.slot(ShardId::META).is_none() && !had_one
    }

    pub(crate) fn note_meta_alive(&mut self) {
        self.is_meta_alive = true;
    }

    /// Whether the replica's members must stay as they are, because they are about to found the meta shard.
    pub(crate) fn awaits_meta(&self, replica: &Replica) -> bool {
        replica.shard == FIRST
            && !self.is_meta_alive
            && (names_founders(&replica.descriptor) || replica.has_unapplied(ADMIN_VERSION))
    }
}
