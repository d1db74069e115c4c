//! The parent's side of a split.
//!
//! Until the split is finished, the parent's log is all that can make the child's replicas. So the parent names no
//! snapshot from after the split, and a follower that needs one gets the state just before it.

use std::sync::Mutex;

use floe_raft::{Bug, Entry, Mark, Planted, if_planted, is_planted};

use super::order::{Split, is_of_split};
use super::{Half, SplitEvent, Splits};
use crate::descriptor::Descriptor;
use crate::group::Replica;
use crate::group::SystemState;
use crate::ids::ShardId;
use crate::machine::StateMachine;
use crate::ownership::Ownership;

/// A shard's state at one mark, outside of any replica.
pub(crate) struct SavedState {
    pub(crate) mark: Mark,
    pub(crate) descriptor: Descriptor,
    /// The lock only makes it `Sync`, as all of a replica's `Work` has to be.
    pub(crate) machine: Mutex<Box<dyn StateMachine>>,
    pub(crate) system: SystemState,
}

/// Splits that a replica has applied, and that aren't finished. One that catches up may have several.
pub(crate) struct Splitting {
    children: Vec<ShardId>,
    /// The state just before the last of them, for followers. The others were finished where that one was proposed.
    pub(crate) before: SavedState,
}

impl SavedState {
    /// The part of a replica's state that the descriptor names; `None` if its machine can't split.
    pub(super) fn of(replica: &Replica, mark: Mark, part: (Descriptor, Ownership)) -> Option<Self> {
        let mut state = Self::cut(&*replica.machine, &replica.system, mark, part)?;
        let is_child = state.descriptor.shard != replica.shard;
        if_planted!(Bug::LocksNotInherited if is_child => state.system.locks = <_>::default());
        Some(state)
    }

    pub(super) fn cut(
        machine: &dyn StateMachine,
        system: &SystemState,
        mark: Mark,
        (descriptor, ownership): (Descriptor, Ownership),
    ) -> Option<Self> {
        let machine = Mutex::new(machine.split(descriptor.shard, &descriptor.range)?);
        let mut system = system.clone();
        system.narrow(&descriptor.range, ownership);
        Some(Self { mark, descriptor, machine, system })
    }
}

impl Splitting {
    /// The split that made `child` is finished on this node. Returns whether it was the last unfinished one.
    pub(crate) fn finish(&mut self, child: ShardId) -> bool {
        self.children.retain(|&other| other != child);
        self.children.is_empty()
    }
}

impl Splits {
    /// Does what the replica's next entry says, if that is one of a split. Returns false if the replica can't.
    #[inline]
    pub(crate) fn maybe_apply(&mut self, replica: &mut Replica, entry: &Entry) -> bool {
        if is_of_split(entry) {
            self.apply(replica, entry);
        }
        replica.takes_part()
    }

    fn apply(&mut self, replica: &mut Replica, entry: &Entry) {
        let Some([mut parent, child]) = Split::of(entry).and_then(|split| split.halves(&replica.descriptor))
        else {
            self.is_to_flush |= entry.data.is_empty();
            return;
        };
        parent.epoch.range -= u64::from(is_planted(Planted::SplitKeepsEpoch));
        // A shard that has never merged keeps the state that older releases know.
        let whole = replica.system.ownership;
        let end_epoch = if whole.end_epoch > 0 { child.epoch.range } else { 0 };
        self.divide(replica, entry.mark, vec![(parent, Ownership { end_epoch, ..whole }), (child, whole)]);
    }

    /// Leaves the first part to the replica, and makes a child of each other one. The replica breaks down if it can't.
    pub(crate) fn divide(
        &mut self,
        replica: &mut Replica,
        at: Mark,
        mut parts: Vec<(Descriptor, Ownership)>,
    ) {
        let (parent, ownership) = parts.remove(0);
        self.on_descriptor(&parent);
        if parts.into_iter().try_for_each(|child| self.split_off(replica, at, child)).is_none() {
            let why = "but this node's state machine lacks `split`: upgrade the program";
            return replica.break_down(format!("entry {at} splits the shard, {why}"));
        }
        replica.machine.shrink(&parent.range);
        replica.system.narrow(&parent.range, ownership);
        replica.change_descriptor(parent);
    }

    fn split_off(&mut self, replica: &mut Replica, at: Mark, child: (Descriptor, Ownership)) -> Option<()> {
        let whole = (replica.descriptor.clone(), replica.system.ownership);
        let before = SavedState::of(replica, replica.applied, whole)?;
        let state = SavedState::of(replica, at, child)?;
        self.on_descriptor(&state.descriptor);
        // A replica that came to the shard later may have been fed a state from before the split.
        if state.descriptor.node_of(replica.id).is_some() {
            let earlier = replica.work.splitting.take().filter(|_| !Bug::FirstChildForgotten.is_planted());
            let mut children = earlier.map_or_else(Vec::new, |earlier| earlier.children);
            children.push(state.descriptor.shard);
            replica.work.splitting = Some(Box::new(Splitting { children, before }));
            let child = Half { parent: replica.shard, state, is_heir: replica.raft.is_leader() };
            self.events.push(SplitEvent::Half(Box::new(child)));
        }
        Some(())
    }
}
