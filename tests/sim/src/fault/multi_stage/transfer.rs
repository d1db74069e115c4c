//! A multi-stage fault that transfers a shard's leadership away and back again. The original leader must not
//! mistake the state from its earlier term for the current one.

use super::{FaultStage, MultiStageFault};
use crate::fault::FaultInjector;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::workload::Workload;
use crate::world::World;
use crate::world::event::Event;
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

impl FaultInjector {
    /// Arranges for the transfer that was just requested to be reversed, once the new leader has committed some
    /// writes.
    pub(crate) fn plan_transfer_back(&mut self, world: &mut World, shard: ShardId) {
        if self.multi_stage_fault.is_some() {
            return;
        }
        let Some(original_leader) = world.leader(shard) else { return };
        let commit = world.raft_on(original_leader, shard).map_or(0, Raft::commit);
        let until = world.now() + 2 * world.plan.election_timeout_ns();
        self.multi_stage_fault = Some(MultiStageFault {
            stage: FaultStage::AwaitCommitsAfterTransfer(TransferAndBack { shard, original_leader, commit }),
            until,
        });
        world.queue.after(0, Event::AdvanceMultiStageFault);
    }
}

pub(super) fn transfer_back(
    world: &mut World,
    checkers: &ReplicaCheckers,
    workload: &mut Workload,
    state: TransferAndBack,
) -> Option<FaultStage> {
    let TransferAndBack { shard, original_leader, commit } = state;
    let other = world.leader(shard).filter(|leader| *leader != original_leader);
    let has_written =
        |node: &usize| world.raft_on(*node, shard).is_some_and(|raft| raft.commit() >= commit + ENTRIES);
    let Some(other) = other.filter(has_written) else {
        return Some(FaultStage::AwaitCommitsAfterTransfer(state));
    };
    workload.transfer_leadership_to(world, checkers, other, shard, world.nodes[original_leader].id);
    None
}
