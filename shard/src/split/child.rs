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
use crate::descriptor::Descriptor;
use crate::group::SystemState;
use crate::group::{FOUNDED_AT, Replica};
use crate::ids::{NodeId, ShardId};
use crate::machine::StateMachine;
use crate::output::ShardState;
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

/// What the replica of a split child is made of.
pub(crate) struct NewChild {
    pub(crate) state: ShardState,
    pub(crate) descriptor: Descriptor,
    pub(crate) machine: Box<dyn StateMachine>,
    pub(crate) system: SystemState,
    pub(crate) head_starts: u8,
}

impl Splits {
    /// Waits for the child to apply an entry. Returns its replica's parts, unless this core has one or had one.
    pub(crate) fn adopt(
        &mut self,
        child: Half,
        me: NodeId,
        had_one: bool,
        table: &mut Table,
    ) -> Option<NewChild> {
        let SavedState { mut mark, descriptor, machine, mut system } = child.state;
        let (shard, mut machine) = (descriptor.shard, machine.into_inner().expect("nobody has locked it"));
        self.awaited.insert(shard, (child.parent, mark.index));
        if_planted!(Planted::HalfReplacesReplica => machine = crate::planted::replace(shard, machine, table)?);
        if let Some(replica) = table.get(shard) {
            self.on_progress(shard, replica.applied.index);
        } else if had_one && !is_planted(Planted::HalfIgnoresTombstone) {
            self.on_progress(shard, Index::MAX);
        } else {
            if_planted!(Planted::VersionsBeginAnew => mark = FOUNDED_AT);
            if_planted!(Planted::ResultsNotInherited => system = SystemState::default());
            let place = descriptor.replica_on(me).expect("only a member makes a split child");
            let state = ShardState::first(&descriptor, place.replica, mark);
            let head_starts = if child.is_heir { HEIR_STARTS } else { 0 };
            return Some(NewChild { state, descriptor, machine, system, head_starts });
        }
        None
    }
}

impl Replica {
    /// Whether the replica may be a voter without a state.
    pub(crate) fn has_missed_split(&self) -> bool {
        self.has_split() && !self.is_fed()
    }
}
