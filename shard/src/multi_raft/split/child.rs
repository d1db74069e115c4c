//! Creates the replica of a split child.
//!
//! Normally the child is built from its part of the parent's state ([`Half`]). That part is saved as the child's
//! first snapshot, and a `Reset` record refers to it. Once the record is durable, the replica starts running and
//! announces itself to the other members. The replica on the node of the parent's leader inherits the leadership: it
//! campaigns at each announcement, so the child does not have to wait for an election timeout.
//!
//! A node that was down may skip the split by receiving a later snapshot of the parent. It has then *missed* the
//! split, and its voter of the child is created empty when another replica asks for it. That is safe because the
//! absence of both a replica and a tombstone shows that this voter has never voted or acknowledged anything. It is
//! simply a lagging voter, which does not campaign until it has a state. Replacing it through a membership change
//! would need a leader, and the shard may need this very vote to elect one. As a result, a split does not have to
//! wait for lagging replicas.
//!
//! The parent's replica may still apply the split after the empty voter was created. Its half is then a *spare*. It
//! is kept until a leader has sent the voter a snapshot, because it may be the last copy that a recovery can find.

use super::Splits;
use super::parent::saved_part;
use crate::message::descriptor::Descriptor;
use crate::message::ids::ShardId;
use crate::message::ownership::{Ownership, Service};
use crate::replica::Replica;
use crate::replica::table::ReplicaTable;
use crate::state::split::SavedState;
use crate::state::split_event::{Half, SplitEvent};
use floe_raft::{Index, if_planted};
use std::collections::BTreeSet;

/// How many early campaigns the replica that inherits the leadership may start: when it boots, when other members
/// announce themselves, and at heartbeats.
const EARLY_CAMPAIGNS_MAX: u8 = 16;

/// The half of a child whose local voter was created without a state.
pub(super) struct SpareHalf {
    state: SavedState,
    /// Shards that were rescued from this half, and may still read the parent's files.
    rescued: BTreeSet<ShardId>,
}

impl Splits {
    /// Starts waiting for the child to apply an entry. Returns the child's state and its number of early campaigns,
    /// or `None` if this core has or had a replica of it.
    pub(crate) fn adopt(
        &mut self,
        child: Half,
        had_replica: bool,
        table: &mut ReplicaTable,
    ) -> Option<(SavedState, u8)> {
        let shard = child.shard();
        let mut state = child.state;
        self.unfinished_children.insert(shard, (child.parent, state.mark.index));
        if_planted!(Bug::HalfReplacesReplica => state = super::planted::replace(state, table)?);
        let mut destroyed = had_replica.then_some(Index::MAX);
        if_planted!(Bug::HalfIgnoresTombstone if had_replica => destroyed = None);
        // The child may exist already, because a restart has replayed the split or because the voter was created
        // empty. Overwriting it, or reviving a destroyed one, would discard its votes and its log.
        if let Some(applied) = table.get(shard).map(|replica| replica.applied.index).or(destroyed) {
            if applied == 0 {
                self.spares.insert(shard, SpareHalf { state, rescued: BTreeSet::new() });
            }
            self.on_progress(shard, applied);
            return None;
        }
        if_planted!(Bug::VersionsBeginAnew => state.mark = crate::replica::FOUNDED_AT);
        Some((state, if child.inherits_leadership { EARLY_CAMPAIGNS_MAX } else { 0 }))
    }

    /// The spare half of a replica without a state.
    pub(crate) fn spare_of(&self, replica: &Replica) -> Option<&SavedState> {
        if replica.has_state() {
            return None;
        }
        self.spares.get(&replica.shard).map(|spare| &spare.state)
    }

    /// Rescues part of the replica's state, or of its spare half, into a held shard on this node alone. The source
    /// is left unchanged.
    pub(crate) fn rescue_rows(&mut self, replica: &Replica, part: Descriptor) {
        let rescued_shard = part.shard;
        let held = |ownership: Ownership| Ownership { service: Service::Held, ..ownership };
        let state = match self.spare_of(replica) {
            Some(spare) if spare.descriptor.range.covers(&part.range) => {
                let machine = spare.machine.lock().expect("only this core locks it");
                SavedState::cut(&**machine, &spare.system, spare.mark, (part, held(spare.system.ownership)))
            }
            None if replica.has_state() && replica.descriptor.range.covers(&part.range) => {
                saved_part(replica, replica.applied, (part, held(replica.system.ownership)))
            }
            _ => None,
        };
        let Some(state) = state else { return };
        if let Some(spare) = self.spares.get_mut(&replica.shard) {
            spare.rescued.insert(rescued_shard);
        }
        self.events.push(SplitEvent::Half(Box::new(Half {
            parent: replica.shard,
            state,
            inherits_leadership: true,
        })));
    }

    /// Whether the shard's voter must stay because of shards that were rescued from its spare half. Destroying it
    /// would finish the split, and let the parent drop rows that they still read.
    pub(crate) fn awaits_rescued_shards(&self, shard: ShardId) -> bool {
        self.spares.get(&shard).is_some_and(|spare| !spare.rescued.is_empty())
    }

    /// Records that a shard that was created from another one has applied an entry, or was destroyed.
    pub(crate) fn on_finished(&mut self, parent: ShardId, child: ShardId) {
        if let Some(spare) = self.spares.get_mut(&parent) {
            spare.rescued.remove(&child);
        }
    }
}
