//! Splits: a shard, the *parent*, keeps the keys below some key, and a new shard, the *child*, gets the others.
//!
//! ```text
//! leader:        Prepare ......... own flush is done: Split
//! each replica:     flushes                             applies: hands a Half to the child's core
//! child's core:                                            first dump, first record; election; applies an entry
//! each replica:                                         names no dump until ........................ Finished
//! ```
//!
//! - `finder`: where a shard should split that is too large or too busy;
//! - `order`: the entries, and when a leader proposes them;
//! - `parting`: what the parent's replica does;
//! - `birth`: how the child's replica comes to be.
//!
//! The child has the parent's members and replica ids, and its log goes on behind the `Split`, so versions go on
//! rising. Both get the next range epoch.
//!
//! Invariants: a split is *finished* on a node when the child's replica there has applied an entry, or was destroyed.
//! A majority holds the child's state then. Until that, a restart replays the `Split`, no follower gets past it by a
//! snapshot, and the parent's members stay as they are.

mod birth;
mod finder;
mod order;
mod parting;

use std::collections::BTreeMap;

use floe_raft::Index;

use crate::descriptor::Descriptor;
use crate::group::Replica;
use crate::ids::ShardId;
use crate::multi_raft::MultiRaft;

pub use finder::SplitLimits;
pub use order::Split;
pub(crate) use order::SplitOrder;
pub use parting::Half;
pub(crate) use parting::Splitting;

/// What splits ask of a core's worker.
pub enum SplitEvent {
    /// A range has changed: maps are to learn this descriptor.
    Range(Descriptor),
    /// For [`MultiRaft::adopt`] on the child's core, once that has read its log.
    Half(Box<Half>),
    /// For [`MultiRaft::finish_split`] on the parent's core.
    Finished {
        /// The shard that has split.
        parent: ShardId,
        /// The shard that was split off.
        child: ShardId,
    },
    /// A shard has a voter on this node that doesn't exist: see [`MultiRaft::create_missed`].
    Missed {
        /// The descriptor that names the voter.
        descriptor: Descriptor,
        /// Whether the shard's leader says so.
        is_ordered: bool,
    },
}

/// What a core has under way with splits.
#[derive(Default)]
pub(crate) struct Splits {
    events: Vec<SplitEvent>,
    /// For each child here whose split isn't finished: its parent, and the index of the `Split`.
    awaited: BTreeMap<ShardId, (ShardId, Index)>,
    /// The replica that has its turn has applied a `Prepare`.
    is_to_flush: bool,
    pub(crate) finder: finder::Finder,
}

impl Splits {
    /// A descriptor is in force here.
    pub(crate) fn on_descriptor(&mut self, descriptor: &Descriptor) {
        self.events.extend((descriptor.epoch.range > 1).then(|| SplitEvent::Range(descriptor.clone())));
    }

    /// Another replica counts on a voter here that doesn't exist.
    pub(crate) fn on_missed(&mut self, descriptor: Descriptor, is_ordered: bool) {
        self.events
            .extend((descriptor.epoch.range > 1).then_some(SplitEvent::Missed { descriptor, is_ordered }));
    }

    /// The shard's replica here has applied this much; `Index::MAX` = it was destroyed.
    pub(crate) fn on_progress(&mut self, child: ShardId, applied: Index) {
        if let Some(&(parent, _)) = self.awaited.get(&child).filter(|(_, split)| applied > *split) {
            self.awaited.remove(&child);
            self.events.push(SplitEvent::Finished { parent, child });
        }
    }
}

impl Replica {
    /// Whether the shard has split, or was split off.
    pub(crate) fn has_split(&self) -> bool {
        self.descriptor.epoch.range > 1
    }
}

impl MultiRaft {
    /// What has come up since the last call. Call it after each [`MultiRaft::collect`].
    pub fn take_split_events(&mut self) -> Vec<SplitEvent> {
        std::mem::take(&mut self.splits.events)
    }

    /// Called at the end of each replica's turn.
    pub(crate) fn go_on_splitting(&mut self, slot: usize) {
        self.splits.on_progress(self.replicas[slot].shard, self.replicas[slot].applied.index);
        if std::mem::take(&mut self.splits.is_to_flush) {
            self.want_snapshot(slot);
        }
    }
}
