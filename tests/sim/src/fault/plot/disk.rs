//! A multi-stage fault in which a disk is so slow that log entries are overwritten while they are still being
//! written.

use super::Act;
use crate::cluster::{Cluster, Event};
use crate::disk::Crash;
use crate::fault::Fault;
use crate::plan::FaultKind;
use floe_raft::{Index, Raft, Term};
use floe_shard::ShardId;

/// The latency of a disk call, in election timeouts.
const CALL_TIMEOUTS: u64 = 4;

/// A leader is isolated with many writes in flight to its disk. It is reconnected once it has a successor, whose
/// log overwrites its own. It then loses power as soon as its durable index advances, when some of the older writes
/// have completed.
#[derive(Clone, Debug)]
pub(crate) struct Outrun {
    shard: ShardId,
    leader: usize,
    term: Term,
    /// The old leader's durable index at the time its log was overwritten.
    durable: Index,
}

impl Cluster {
    pub(super) fn outrun(&mut self) -> Option<Act> {
        let shard = self.shards[self.random.index(self.shards.len())].shard;
        let leader = self.leader(shard)?;
        let term = self.raft_on(leader, shard)?.term();
        self.count_fault(FaultKind::Outrun, leader);
        let timeout = self.plan.election_timeout_ns();
        let slowness = CALL_TIMEOUTS * timeout / self.plan.disk.latency_ns.max(1);
        self.slow_disk(leader, slowness.max(1), 4 * CALL_TIMEOUTS * timeout);
        self.isolate(leader, false, false, 4 * CALL_TIMEOUTS * timeout);
        Some(Act::Outrun(Outrun { shard, leader, term, durable: 0 }))
    }

    pub(super) fn bring_back_outrun(&mut self, outrun: Outrun) -> Act {
        let successor = self.leader(outrun.shard).filter(|leader| *leader != outrun.leader);
        let term = successor.and_then(|node| Some(self.raft_on(node, outrun.shard)?.term()));
        match term {
            Some(term) if term > outrun.term => {
                let now = self.now();
                self.network.open_all(now);
                self.pump_network();
                Act::Overwritten(Outrun { term, ..outrun })
            }
            _ => Act::Outrun(outrun),
        }
    }

    pub(super) fn watch_overwritten(&mut self, outrun: Outrun) -> Act {
        match self.raft_on(outrun.leader, outrun.shard) {
            Some(raft) if raft.last_mark().term >= outrun.term => {
                Act::Vouched(Outrun { durable: raft.durable(), ..outrun })
            }
            _ => Act::Overwritten(outrun),
        }
    }

    pub(super) fn strike_outrun(&mut self, outrun: Outrun) -> Option<Act> {
        let durable = self.raft_on(outrun.leader, outrun.shard).map(Raft::durable);
        if durable.is_some_and(|durable| durable <= outrun.durable) {
            return Some(Act::Vouched(outrun));
        }
        let down = self.random.skewed(2 * self.plan.fault_for_ns);
        self.crash_node(outrun.leader, Crash::Power, down);
        self.queue.after(0, Event::Undo(Fault::Disk(outrun.leader)));
        None
    }
}
