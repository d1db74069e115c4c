//! How the replica of a split child comes to be.
//!
//! Mostly it is made from its part of the parent's state ([`Half`]). That is saved as its first snapshot, a `Reset`
//! names the snapshot, and once this record is durable the replica takes part. It then greets the others. The *heir*,
//! on the node of the parent's leader, campaigns with each greeting.
//!
//! A node that was away may get past the split by a snapshot of the parent. It has *missed* the split, and its voter is
//! created empty when another replica asks for it. No replica and no tombstone show that this voter has never voted or
//! acknowledged anything, so it is one that lags. It doesn't campaign before it has a state. Replacing it would need a
//! leader, and the shard may need this very vote to get one. So a split needn't wait for laggards either.
//!
//! The parent's replica may apply the split after all. Its half is then a *spare*: it is kept until a leader has fed
//! the voter, since it may be the last copy that a recovery finds.

use std::collections::BTreeSet;

use floe_raft::{Index, Planted, if_planted, is_planted};

use super::parent::SavedState;
use super::{SplitEvent, Splits};
use crate::descriptor::Descriptor;
use crate::group::Replica;
use crate::ids::ShardId;
use crate::ownership::{Ownership, Service};
use crate::table::Table;

/// Campaigns that an heir may begin ahead of time: at its start, with greetings, and with heartbeats.
const HEIR_STARTS: u8 = 16;

/// A split child's part of its parent's state, on its way to the child's core.
#[doc(alias = "SplitChild")]
pub struct Half {
    pub(super) parent: ShardId,
    pub(super) state: SavedState,
    /// The parent is led on this node, so the child is to be.
    pub(super) is_heir: bool,
}

impl Half {
    /// The child.
    pub fn shard(&self) -> ShardId {
        self.state.descriptor.shard
    }
}

/// The half of a child whose voter here has no state.
pub(super) struct Spare {
    state: SavedState,
    /// Shards that were salvaged from it, and may still read the parent's files.
    copies: BTreeSet<ShardId>,
}

impl Splits {
    /// Waits for the child to apply an entry. Returns its state and head starts, unless this core has or had a replica.
    pub(crate) fn adopt(
        &mut self,
        child: Half,
        had_one: bool,
        table: &mut Table,
    ) -> Option<(SavedState, u8)> {
        let (shard, mut state) = (child.shard(), child.state);
        self.awaited.insert(shard, (child.parent, state.mark.index));
        if_planted!(Planted::HalfReplacesReplica => state = crate::planted::replace(state, table)?);
        let destroyed = (had_one && !is_planted(Planted::HalfIgnoresTombstone)).then_some(Index::MAX);
        if let Some(applied) = table.get(shard).map(|replica| replica.applied.index).or(destroyed) {
            if applied == 0 {
                self.spares.insert(shard, Spare { state, copies: BTreeSet::new() });
            }
            self.on_progress(shard, applied);
            return None;
        }
        if_planted!(Planted::VersionsBeginAnew => state.mark = crate::FOUNDED_AT);
        if_planted!(Planted::ResultsNotInherited => state.system = Default::default());
        Some((state, if child.is_heir { HEIR_STARTS } else { 0 }))
    }

    /// The spare half of a replica without a state.
    pub(crate) fn spare_of(&self, replica: &Replica) -> Option<&SavedState> {
        self.spares.get(&replica.shard).filter(|_| !replica.is_fed()).map(|spare| &spare.state)
    }

    /// Makes a held shard, on this node alone, of a part of the replica's state or of its spare half. These stay.
    pub(crate) fn copy_off(&mut self, replica: &Replica, part: Descriptor) {
        let (copy, held) = (part.shard, |it: Ownership| Ownership { service: Service::Held, ..it });
        let state = match self.spare_of(replica) {
            Some(spare) if spare.descriptor.range.covers(&part.range) => {
                let machine = spare.machine.lock().expect("only this core locks it");
                SavedState::cut(&**machine, &spare.system, spare.mark, (part, held(spare.system.ownership)))
            }
            None if replica.is_fed() && replica.descriptor.range.covers(&part.range) => {
                SavedState::of(replica, replica.applied, (part, held(replica.system.ownership)))
            }
            _ => None,
        };
        let Some(state) = state else { return };
        self.spares.entry(replica.shard).and_modify(|spare| _ = spare.copies.insert(copy));
        self.events.push(SplitEvent::Half(Box::new(Half { parent: replica.shard, state, is_heir: true })));
    }

    /// Whether the shard's voter has to stay for copies of its spare half. Its end lets the parent drop their rows.
    pub(crate) fn awaits_copies(&self, shard: ShardId) -> bool {
        self.spares.get(&shard).is_some_and(|spare| !spare.copies.is_empty())
    }

    /// A shard that was made of another one has applied an entry, or is gone.
    pub(crate) fn on_finished(&mut self, parent: ShardId, child: ShardId) {
        self.spares.entry(parent).and_modify(|spare| _ = spare.copies.remove(&child));
    }
}
