//! The state machines of simulated nodes.
//!
//! Most seeds run the real durable store (`store.rs`). `ModelStore` is a model of it, which keeps its rows in memory
//! but behaves towards the shard layer like a store with files. It takes the rare paths of that layer far more often,
//! such as a command that waits for the disk, so the named scenarios and most planted bugs use it.
//!
//! | module | purpose |
//! |---|---|
//! | `model_store` | the model store |
//! | `files` | the simulated files of all model stores on a node |
//! | `stage` | receives a leader's snapshot into those files |
//! | `export` | offers a state to a follower as a set of files |
//! | `checkpoint` | a snapshot that does not flush to the files |

mod checkpoint;
mod export;
mod files;
mod model_store;
mod stage;
#[cfg(test)]
mod tests;

pub use files::MachineFiles;
pub(crate) use files::{Applied, OpenedFiles};
pub use model_store::ModelStore;

use crate::plan::{FaultKind, RunPlan};
use crate::world::clock::MS;
use bytes::Bytes;
use floe_shard::open_snapshot;

/// Which state machines the shards of a run have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Machine {
    /// [`floe_shard::MemoryStore`].
    Memory,
    /// [`ModelStore`].
    ModelStore,
    /// The real durable store.
    RealStore,
}

impl Machine {
    /// Chooses the state machine of a seed.
    pub(crate) fn of_seed(seed: u64) -> Self {
        if seed % 2 == 1 { Self::ModelStore } else { Self::Memory }
    }

    /// Adjusts a plan to what these state machines need, and to exercise them well.
    pub(crate) fn adjust_plan(self, plan: &mut RunPlan) {
        if plan.faults.iter().any(|(kind, _)| *kind == FaultKind::BitRot) {
            // Bit rot strikes snapshot files, so these must contain the rows. A model store's snapshot usually only
            // names a tree.
            plan.machine = Self::Memory;
        } else if self == Self::ModelStore {
            // Include writes for which more than one row must be fetched.
            plan.load.batch_percent = 50;
            // Limit the latency, because a returning replica applies a log in which every sixth command waits for
            // the disk.
            plan.disk.latency_ns = plan.disk.latency_ns.min(MS);
            // In many seeds, flush often, replace trees with a leader's, and crash a node that has just removed
            // one.
            if plan.seed % 4 == 1 && plan.allows_unknown_outcomes && !plan.faults.is_empty() {
                plan.shard.flush_log_bytes = 4 << 10;
                plan.shard.log_bytes_max = 4 << 10;
                plan.faults.push((FaultKind::CrashAfterSnapshotInstall, 4));
            }
        }
    }
}

/// Returns the tree that a snapshot file names, if any.
pub(crate) fn tree_of(snapshot: &Bytes) -> Option<u64> {
    let (_, body) = open_snapshot(snapshot).ok()?;
    let of_model = model_store::TreeRef::decode(&body).map(|name| name.tree);
    of_model
        .or_else(|| checkpoint::Checkpoint::decode(&body)?.tree)
        .or_else(|| crate::world::store::tree_of(&body))
}
