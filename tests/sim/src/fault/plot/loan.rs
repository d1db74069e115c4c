//! A multi-stage fault that transfers a shard's leadership away and back again. The original leader must not
//! mistake the state from its earlier term for the current one.

use super::{FaultStage, MultiStageFault};
use crate::cluster::{Cluster, Event};
use floe_raft::{Index, Raft};
use floe_shard::ShardId;

/// The number of entries that the other leader commits before the transfer back: its first entry and some writes.
const ENTRIES: Index = 4;

/// A leadership that was transferred away from `original_leader`.
#[derive(Clone, Debug)]
pub(crate) struct TransferAndBack {
    shard: ShardId,
    original_leader: usize,
    /// The commit index before the transfer.
    commit: Index,
}

impl Cluster {
    /// Arranges for the transfer that was just requested to be reversed, once the new leader has committed some
    /// writes.
    pub(crate) fn plan_transfer_back(&mut self, shard: ShardId) {
        if self.multi_stage_fault.is_some() {
            return;
        }
        let Some(original_leader) = self.leader(shard) else { return };
        let commit = self.raft_on(original_leader, shard).map_or(0, Raft::commit);
        let until = self.now() + 2 * self.plan.election_timeout_ns();
        self.multi_stage_fault = Some(MultiStageFault {
            stage: FaultStage::AwaitCommitsAfterTransfer(TransferAndBack { shard, original_leader, commit }),
            until,
        });
        self.queue.after(0, Event::AdvanceMultiStageFault);
    }

    pub(super) fn transfer_back(&mut self, state: TransferAndBack) -> Option<FaultStage> {
        let TransferAndBack { shard, original_leader, commit } = state;
        let other = self.leader(shard).filter(|leader| *leader != original_leader);
        let has_written =
            |node: &usize| self.raft_on(*node, shard).is_some_and(|raft| raft.commit() >= commit + ENTRIES);
        let Some(other) = other.filter(has_written) else {
            return Some(FaultStage::AwaitCommitsAfterTransfer(state));
        };
        self.transfer_leadership_to(other, shard, self.nodes[original_leader].id);
        None
    }
}
