//! What a split needs from the core's worker, which alone can reach the node's other cores and its routing table.

use crate::message::descriptor::Descriptor;
use crate::message::ids::ShardId;
use crate::state::split::SavedState;

/// Work that a split needs from the core's worker.
pub enum SplitEvent {
    /// A range has changed. The worker should add this descriptor to its routing maps.
    Range(Descriptor),
    /// A split child's state. Pass it to [`crate::MultiRaft::adopt`] on the child's core, once that core has
    /// replayed its WAL.
    Half(Box<Half>),
    /// A split has finished on this node. Call [`crate::MultiRaft::finish_split`] on the parent's core.
    Finished {
        /// The shard that has split.
        parent: ShardId,
        /// The shard that was split off.
        child: ShardId,
    },
    /// A shard should have a voter on this node, but it does not exist. See [`crate::MultiRaft::create_missed`].
    Missed {
        /// The descriptor that lists the voter.
        descriptor: Descriptor,
        /// Whether this information is an order from the shard's leader.
        is_ordered: bool,
    },
}

/// A split child's part of its parent's state, on its way to the child's core.
#[doc(alias = "SplitChild")]
pub struct Half {
    pub(crate) parent: ShardId,
    pub(crate) state: SavedState,
    /// The parent's leader is on this node, so the child should be led here, too.
    pub(crate) inherits_leadership: bool,
}

impl Half {
    /// The id of the child.
    pub fn shard(&self) -> ShardId {
        self.state.descriptor.shard
    }
}
