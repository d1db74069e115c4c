//! [`Splits`] divides a shard at a key. The *parent* keeps the keys below it, and a new shard, the *child*, gets
//! the rest.
//!
//! A split is an entry in the parent's log. Each node applies it to its own replica, so no rows cross the network.
//!
//! ```text
//! leader:        Preflush ........ own flush is done: Split
//! each replica:     flushes                             applies: sends the child's state to its core
//! child's core:                                            first snapshot, first record; election; applies an entry
//! each replica:                                         does not truncate its log until ............ Finished
//! ```
//!
//! - `finder` chooses the split key of a shard that is too large or too busy.
//! - `order` decides when the leader proposes the log entries, which `crate::message::split` defines.
//! - `parent` applies the split to the parent's replica.
//! - `child` creates the child's replica.
//!
//! What each replica keeps meanwhile is in `crate::state::split`.
//!
//! For example, shard 3 owns `[a, z)` at range epoch 1, and applies a split at `m` as entry 100. It keeps `[a, m)`,
//! and the child gets `[m, z)`, both at epoch 2. The child has the parent's members and replica ids. Its log starts
//! at index 101, so the versions of its keys continue to increase without an offset in the descriptor.
//!
//! A split is *finished* on a node when the child's replica there has applied an entry, or has been destroyed. By
//! then a majority holds the child's state. Until then the parent's log is the only durable source of the child, so
//! three invariants hold: a restart replays the `Split`, no follower skips the `Split` by way of a snapshot, and
//! the parent's members do not change.

mod child;
mod finder;
mod order;
mod parent;
mod planted;

use crate::message::descriptor::Descriptor;
use crate::message::ids::ShardId;
use crate::replica::Replica;
use crate::state::output::{Event, Output};
use crate::state::split_event::SplitEvent;
use floe_raft::Index;
use std::collections::BTreeMap;

pub use finder::{IN_MEMORY_SPLIT_DIVISOR, SplitLimits};
pub(crate) use order::{advance_order, cancel_order};

/// The part of a request that reveals its keys, for sampling a shard's load.
pub(crate) enum SampledRequest<'a> {
    Command(&'a [u8]),
    Read(&'a [u8]),
    NoKey,
}

/// The splits in progress on one core.
#[derive(Default)]
pub(crate) struct Splits {
    events: Vec<SplitEvent>,
    /// For each child on this core whose split is not finished: its parent, and the index of the `Split` entry.
    unfinished_children: BTreeMap<ShardId, (ShardId, Index)>,
    spares: BTreeMap<ShardId, child::SpareHalf>,
    /// The replica that is taking its turn has applied a `Preflush`.
    needs_preflush: bool,
    pub(crate) finder: finder::SplitKeyFinder,
}

impl Splits {
    #[inline]
    pub(crate) fn move_events_to(&mut self, out: &mut Output) {
        if !self.events.is_empty() {
            out.events.extend(self.events.drain(..).map(Event::Split));
        }
    }

    /// Called after a replica's turn. Returns whether the replica should flush in preparation for a split.
    pub(crate) fn after_turn(&mut self, replica: &Replica) -> bool {
        self.on_progress(replica.shard, replica.applied.index);
        std::mem::take(&mut self.needs_preflush)
    }

    /// Whether the shard is a child whose split has not finished here.
    pub(crate) fn is_new_child(&self, shard: ShardId) -> bool {
        self.unfinished_children.contains_key(&shard)
    }

    /// Announces an applied descriptor to the routing maps, unless the shard still has its initial range.
    pub(crate) fn on_descriptor(&mut self, descriptor: &Descriptor) {
        if descriptor.has_split() {
            self.events.push(SplitEvent::Range(descriptor.clone()));
        }
    }

    /// Reports that another replica expects a voter here that does not exist.
    pub(crate) fn on_missed(&mut self, descriptor: Descriptor, is_ordered: bool) {
        if descriptor.has_split() {
            self.events.push(SplitEvent::Missed { descriptor, is_ordered });
        }
    }

    /// Finishes a split once the child has applied an entry of its own. `applied` is `Index::MAX` if the child's
    /// replica was destroyed.
    pub(crate) fn on_progress(&mut self, child: ShardId, applied: Index) {
        if let Some(&(parent, split_index)) = self.unfinished_children.get(&child)
            && applied > split_index
        {
            self.unfinished_children.remove(&child);
            self.spares.remove(&child);
            self.events.push(SplitEvent::Finished { parent, child });
        }
    }
}
