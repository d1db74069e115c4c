//! One replica's part in a split: the order that its leader prepares, and what it keeps until the child has been saved.
//! `split.rs` describes the protocol.

use crate::machine::StateMachine;
use crate::message::descriptor::Descriptor;
use crate::message::ids::ShardId;
use crate::message::ownership::Ownership;
use crate::message::split::Split;
use crate::state::system_state::SystemState;
use floe_raft::{Mark, Nanos};
use std::sync::Mutex;

/// How long a split waits for flushes and for outgoing snapshot transfers.
const TIMEOUT_NS: Nanos = 5_000_000_000;

/// A split that a leader is about to propose.
pub(crate) struct SplitOrder {
    pub(crate) split: Split,
    pub(crate) preflushes: u8,
    pub(crate) wait_until: Nanos,
}

impl SplitOrder {
    pub(crate) fn new(now: Nanos, split: Split) -> Box<Self> {
        Box::new(Self { split, preflushes: 0, wait_until: now.saturating_add(TIMEOUT_NS) })
    }
}

/// A shard's state at one log entry, detached from any replica.
pub(crate) struct SavedState {
    pub(crate) mark: Mark,
    pub(crate) descriptor: Descriptor,
    /// The mutex only serves to make this `Sync`, which everything in a replica's `Work` has to be.
    pub(crate) machine: Mutex<Box<dyn StateMachine>>,
    pub(crate) system: SystemState,
}

/// The splits that a replica has applied but not finished. A replica that is catching up may have several.
pub(crate) struct Splitting {
    pub(crate) children: Vec<ShardId>,
    /// The state just before the latest split, for followers. The earlier splits had finished on the node that
    /// proposed it.
    pub(crate) before: SavedState,
}

impl SavedState {
    pub(crate) fn cut(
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
    /// Records that the split that created `child` has finished on this node. Returns whether no unfinished split
    /// remains.
    pub(crate) fn finish(&mut self, child: ShardId) -> bool {
        self.children.retain(|&other| other != child);
        self.children.is_empty()
    }
}
