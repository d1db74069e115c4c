//! The parent's side of a split.

use std::sync::Mutex;

use floe_raft::{Bug, Entry, Mark, Planted, is_planted};

use super::order::{Split, is_of_split};
use super::{SplitEvent, Splits};
use crate::descriptor::Descriptor;
use crate::group::Replica;
use crate::ids::ShardId;
use crate::machine::StateMachine;
use crate::multi_raft::MultiRaft;
use crate::results::Results;

/// A shard's state at one mark, outside of any replica.
pub(crate) struct Picture {
    pub(crate) mark: Mark,
    pub(crate) descriptor: Descriptor,
    /// The lock only makes it `Sync`, as all of a replica's `Work` has to be.
    pub(crate) machine: Mutex<Box<dyn StateMachine>>,
    pub(crate) results: Results,
}

/// The child's part of a state, on its way to the child's core.
pub struct Half {
    pub(super) parent: ShardId,
    pub(super) state: Picture,
    /// The parent is led on this node, so the child is to be.
    pub(super) is_heir: bool,
}

impl Half {
    /// The child.
    pub fn shard(&self) -> ShardId {
        self.state.descriptor.shard
    }
}

/// Splits that a replica has applied, and that aren't finished. One that catches up may have several.
pub(crate) struct Splitting {
    children: Vec<ShardId>,
    /// The state just before the last of them, for followers. The others were finished where that one was proposed.
    pub(crate) before: Picture,
}

impl Replica {
    fn picture(&self, mark: Mark, descriptor: Descriptor) -> Option<Picture> {
        let machine = Mutex::new(self.machine.split(descriptor.shard, &descriptor.range)?);
        Some(Picture { mark, descriptor, machine, results: self.results.clone() })
    }
}

impl Splits {
    /// Does what the replica's next entry says, if that is one of a split. Returns false if the replica can't.
    #[inline]
    pub(crate) fn maybe_apply(&mut self, replica: &mut Replica, entry: &Entry) -> bool {
        if is_of_split(entry) && self.apply(replica, entry).is_none() {
            let why = "but this node's state machine lacks `split`: upgrade the program";
            replica.break_down(format!("entry {} splits the shard, {why}", entry.mark));
        }
        replica.takes_part()
    }

    fn apply(&mut self, replica: &mut Replica, entry: &Entry) -> Option<()> {
        let Some([mut parent, child]) = Split::of(entry).and_then(|split| split.halves(&replica.descriptor))
        else {
            self.is_to_flush |= entry.data.is_empty();
            return Some(());
        };
        parent.epoch.range -= u64::from(is_planted(Planted::SplitKeepsEpoch));
        let before = replica.picture(replica.applied, replica.descriptor.clone())?;
        let state = replica.picture(entry.mark, child)?;
        self.on_descriptor(&parent);
        self.on_descriptor(&state.descriptor);
        // A replica that came to the shard later may have been fed a state from before the split.
        if parent.node_of(replica.id).is_some() {
            let earlier = replica.work.splitting.take().filter(|_| !Bug::FirstChildForgotten.is_planted());
            let mut children = earlier.map_or_else(Vec::new, |earlier| earlier.children);
            children.push(state.descriptor.shard);
            replica.work.splitting = Some(Box::new(Splitting { children, before }));
            let half = Half { parent: parent.shard, state, is_heir: replica.raft.is_leader() };
            self.events.push(SplitEvent::Half(Box::new(half)));
        }
        replica.machine.shrink(&parent.range);
        replica.change_descriptor(parent);
        Some(())
    }
}

impl MultiRaft {
    /// A split is finished on this node.
    pub fn finish_split(&mut self, parent: ShardId, child: ShardId) {
        let Some(slot) = self.running(parent) else { return };
        let replica = &mut self.replicas[slot];
        let finished = replica.work.splitting.take_if(|splitting| {
            splitting.children.retain(|&other| other != child);
            splitting.children.is_empty()
        });
        if finished.is_some() && replica.machine.has_files() {
            // A flush lets the machine drop the child's rows from its files.
            self.want_snapshot(slot);
        }
        self.touch(slot);
    }
}
