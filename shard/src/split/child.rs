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

use floe_raft::{Index, Planted, if_planted, is_planted};

use super::Splits;
use super::parent::SavedState;
use crate::ids::ShardId;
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
            self.on_progress(shard, applied);
            return None;
        }
        if_planted!(Planted::VersionsBeginAnew => state.mark = crate::FOUNDED_AT);
        if_planted!(Planted::ResultsNotInherited => state.system = Default::default());
        Some((state, if child.is_heir { HEIR_STARTS } else { 0 }))
    }
}
