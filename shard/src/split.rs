//! [`Splits`]: a shard, the *parent*, keeps the keys below some key, and a new shard, the *child*, gets the others.
//!
//! ```text
//! leader:        Preflush ........ own flush is done: Split
//! each replica:     flushes                             applies: sends the child's state to its core
//! child's core:                                            first snapshot, first record; election; applies an entry
//! each replica:                                         names no snapshot until .................... Finished
//! ```
//!
//! - `finder`: where a shard should split that is too large or too busy;
//! - `order`: the entries, and when a leader proposes them;
//! - `parent`: what the parent's replica does;
//! - `child`: how the child's replica comes to be.
//!
//! The child has the parent's members and replica ids, and its log goes on behind the `Split`, so versions go on
//! rising without a base in the descriptor. Both get the next range epoch.
//!
//! Invariants: a split is *finished* on a node when the child's replica there has applied an entry, or was destroyed.
//! A majority holds the child's state then. Until that, a restart replays the `Split`, no follower gets past it by a
//! snapshot, and the parent's members stay as they are.

mod child;
mod finder;
mod order;
mod parent;

use std::collections::BTreeMap;

use floe_raft::Index;

use crate::descriptor::Descriptor;
use crate::group::Replica;
use crate::ids::ShardId;

pub use child::Half;
pub use finder::{IN_MEMORY_PART, SplitLimits};
pub use order::Split;
pub(crate) use order::{SPLIT_VERSION, SplitOrder, advance_order, cancel_order};
pub(crate) use parent::{SavedState, Splitting};

/// What shows the keys of a request, for the sample of a shard's load.
pub(crate) enum Touched<'a> {
    Command(&'a [u8]),
    Read(&'a [u8]),
    NoKey,
}

/// What splits ask of a core's worker.
pub enum SplitEvent {
    /// A range has changed: maps are to learn this descriptor.
    Range(Descriptor),
    /// A split child's state, for [`crate::MultiRaft::adopt`] on the child's core, once that has read its log.
    Half(Box<Half>),
    /// For [`crate::MultiRaft::finish_split`] on the parent's core.
    Finished {
        /// The shard that has split.
        parent: ShardId,
        /// The shard that was split off.
        child: ShardId,
    },
    /// A shard has a voter on this node that doesn't exist: see [`crate::MultiRaft::create_missed`].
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
    spares: BTreeMap<ShardId, child::Spare>,
    /// The replica that has its turn has applied a `Preflush`.
    is_to_flush: bool,
    pub(crate) finder: finder::Finder,
}

impl Splits {
    pub(crate) fn take_events(&mut self) -> Vec<SplitEvent> {
        std::mem::take(&mut self.events)
    }

    /// The replica has had its turn. Returns whether it is to flush ahead of a split.
    pub(crate) fn after_turn(&mut self, replica: &Replica) -> bool {
        self.on_progress(replica.shard, replica.applied.index);
        std::mem::take(&mut self.is_to_flush)
    }

    /// Whether the shard is a child whose split isn't finished here.
    pub(crate) fn is_new_child(&self, shard: ShardId) -> bool {
        self.awaited.contains_key(&shard)
    }

    /// A descriptor is in force here.
    pub(crate) fn on_descriptor(&mut self, descriptor: &Descriptor) {
        self.events.extend(descriptor.has_split().then(|| SplitEvent::Range(descriptor.clone())));
    }

    /// Another replica counts on a voter here that doesn't exist.
    pub(crate) fn on_missed(&mut self, descriptor: Descriptor, is_ordered: bool) {
        self.events.extend(descriptor.has_split().then_some(SplitEvent::Missed { descriptor, is_ordered }));
    }

    /// The shard's replica here has applied this much; `Index::MAX` = it was destroyed.
    pub(crate) fn on_progress(&mut self, child: ShardId, applied: Index) {
        if let Some(&(parent, _)) = self.awaited.get(&child).filter(|(_, split)| applied > *split) {
            self.awaited.remove(&child);
            self.spares.remove(&child);
            self.events.push(SplitEvent::Finished { parent, child });
        }
    }
}
