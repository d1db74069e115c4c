//! State machines of simulated nodes.
//!
//! ```text
//! shelf       a state machine with files of its own, like the durable store
//! files       those files: of all the shelves of a node, on its disk
//! stage       a leader's snapshot on its way into them
//! export      a state as files, for a follower
//! checkpoint  a snapshot that leaves them as they are
//! ```

mod checkpoint;
mod export;
mod files;
mod shelf;
mod stage;
#[cfg(test)]
mod tests;

pub(crate) use files::Applied;
pub use files::Files;
pub use shelf::Shelf;

use crate::clock::MS;
use crate::plan::{FaultKind, Plan};
use bytes::Bytes;
use floe_core::worker::MachineFactory;
use floe_shard::{MemoryStore, open_dump};
use std::sync::Arc;

/// Which state machines the shards of a run have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Machine {
    /// [`MemoryStore`].
    Memory,
    /// [`Shelf`].
    Shelf,
}

impl Machine {
    /// The swarm's.
    pub(crate) fn of_seed(seed: u64) -> Self {
        if seed % 2 == 1 { Self::Shelf } else { Self::Memory }
    }

    /// Sets what a run with such machines needs, and what makes it worth while.
    pub(crate) fn suit(self, plan: &mut Plan) {
        if plan.faults.iter().any(|(kind, _)| *kind == FaultKind::BitRot) {
            // Bits rot in the snapshots on the disk: so the rows are to be there.
            plan.machine = Self::Memory;
        } else if self == Self::Shelf {
            // Writes for which more than one row must be fetched.
            plan.load.several_percent = 50;
            // A replica that comes back applies a log in which every sixth command waits for the disk.
            plan.disk.latency_ns = plan.disk.latency_ns.min(MS);
            // Often, files are flushed, and replaced by a leader's: who has just removed some is struck.
            if plan.seed % 4 == 1 && plan.stops_are_felt && !plan.faults.is_empty() {
                plan.shard.flush_log_bytes = 4 << 10;
                plan.shard.log_bytes_max = 4 << 10;
                plan.faults.push((FaultKind::NewState, 4));
            }
        }
    }

    /// What makes the machines of a process that starts on a disk with these files.
    pub(crate) fn factory(self, plan: &Plan, files: &Files) -> MachineFactory {
        match self {
            Self::Memory => Arc::new(|_| Box::new(MemoryStore::new())),
            Self::Shelf => {
                let written_max =
                    (64 * plan.shard.flush_log_bytes).max(128 * plan.load.value_bytes_max as usize);
                let files = files.open(written_max as u64);
                Arc::new(move |shard| Box::new(Shelf::new(shard, &files)))
            }
        }
    }
}

/// The tree that a snapshot's file names, if it names one.
pub(crate) fn tree_of(snapshot: &Bytes) -> Option<u64> {
    let (_, body) = open_dump(snapshot).ok()?;
    shelf::Name::decode(&body).map(|name| name.tree).or_else(|| checkpoint::Checkpoint::decode(&body)?.tree)
}
