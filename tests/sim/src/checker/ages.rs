//! Checks that a replica never dates new rows to the time of its older state.
//!
//! A leader tells transactions how long the rows that they read have been unchanged. It starts from the time by which
//! its applied state was published. If that state advances in any way, for example through a snapshot, the old time
//! must be discarded. Otherwise a transaction could combine the new rows with an older read from another shard.
//!
//! The opacity checker notices the mistake only if the replica leads again before it applies another entry, and a
//! transaction reads just then. This checker reports it at the step that makes it.

use crate::checker::Violation;
use floe_raft::{Index, Nanos};
use floe_shard::{NodeId, ShardId};
use std::collections::BTreeMap;

/// The checker.
#[derive(Debug, Default)]
pub struct AgeChecker {
    /// The last applied index that each replica has dated, and that date on the replica's own clock.
    dated: BTreeMap<(NodeId, ShardId), (Index, Nanos)>,
}

impl AgeChecker {
    /// Records that a replica claims to have published everything up to `applied` by the time `published_by`.
    ///
    /// # Errors
    /// If it has claimed the same time for an earlier state.
    pub fn observe(
        &mut self,
        node: NodeId,
        shard: ShardId,
        applied: Index,
        published_by: Nanos,
    ) -> Result<(), Violation> {
        match self.dated.insert((node, shard), (applied, published_by)) {
            Some((earlier, time)) if earlier < applied && time == published_by => {
                let detail =
                    format!("{shard} on {node} dates index {applied} to the time of index {earlier}");
                Err(Violation::new("age", detail))
            }
            _ => Ok(()),
        }
    }
}
