//! A multi-stage fault in which a disk is so slow that log entries are overwritten while they are still being
//! written.

use super::FaultStage;
use crate::fault::Fault;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::plan::FaultKind;
use crate::world::World;
use crate::world::disk::Crash;
use crate::world::event::Event;
use floe_raft::{Index, Raft, Term};
use floe_shard::ShardId;

/// The latency of a disk call, in election timeouts.
const CALL_TIMEOUTS: u64 = 4;

/// A leader is isolated with many writes in flight to its disk. It is reconnected once it has a successor, whose
/// log overwrites its own. It then loses power as soon as its durable index advances, when some of the older writes
/// have completed.
#[derive(Clone, Debug)]
pub(crate) struct OverwriteUnsyncedLog {
    shard: ShardId,
    leader: usize,
    term: Term,
    /// The old leader's durable index at the time its log was overwritten.
    durable: Index,
}

pub(super) fn begin_overwriting_unsynced_log(world: &mut World) -> Option<FaultStage> {
    let shard = world.shards[world.random.index(world.shards.len())].shard;
    let leader = world.leader(shard)?;
    let term = world.raft_on(leader, shard)?.term();
    world.count_fault(FaultKind::OverwriteUnsyncedLog, leader);
    let timeout = world.plan.election_timeout_ns();
    let slowness = CALL_TIMEOUTS * timeout / world.plan.disk.latency_ns.max(1);
    world.slow_disk(leader, slowness.max(1), 4 * CALL_TIMEOUTS * timeout);
    world.isolate(leader, 4 * CALL_TIMEOUTS * timeout);
    Some(FaultStage::AwaitSuccessor(OverwriteUnsyncedLog { shard, leader, term, durable: 0 }))
}

pub(super) fn reconnect_old_leader(world: &mut World, state: OverwriteUnsyncedLog) -> FaultStage {
    let successor = world.leader(state.shard).filter(|leader| *leader != state.leader);
    let term = successor.and_then(|node| Some(world.raft_on(node, state.shard)?.term()));
    match term {
        Some(term) if term > state.term => {
            let now = world.now();
            world.network.open_all(now);
            world.pump_network();
            FaultStage::AwaitOverwrite(OverwriteUnsyncedLog { term, ..state })
        }
        _ => FaultStage::AwaitSuccessor(state),
    }
}

pub(super) fn await_log_overwrite(world: &World, state: OverwriteUnsyncedLog) -> FaultStage {
    match world.raft_on(state.leader, state.shard) {
        Some(raft) if raft.last_mark().term >= state.term => {
            FaultStage::AwaitDurableIndex(OverwriteUnsyncedLog { durable: raft.durable(), ..state })
        }
        _ => FaultStage::AwaitOverwrite(state),
    }
}

pub(super) fn cut_power_once_durable(
    world: &mut World,
    checkers: &mut ReplicaCheckers,
    state: OverwriteUnsyncedLog,
) -> Option<FaultStage> {
    let durable = world.raft_on(state.leader, state.shard).map(Raft::durable);
    if durable.is_some_and(|durable| durable <= state.durable) {
        return Some(FaultStage::AwaitDurableIndex(state));
    }
    let downtime_ns = world.random.skewed(2 * world.plan.fault_for_ns);
    world.crash_node(checkers, state.leader, Crash::Power, downtime_ns);
    world.queue.after(0, Event::EndFault(Fault::Disk(state.leader)));
    None
}
