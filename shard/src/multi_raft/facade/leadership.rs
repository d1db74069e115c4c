//! The calls that lend the table to [`Leadership`](crate::multi_raft::leadership::Leadership).

use super::MultiRaft;
use crate::message::ids::{CoreAddr, ShardId};
use crate::multi_raft::leadership::support::SupportMessage;
use floe_raft::Nanos;

impl MultiRaft {
    /// Makes the local replica campaign now. Leader stickiness still applies, so this cannot depose a healthy
    /// leader.
    pub fn campaign(&mut self, now: Nanos, shard: ShardId) {
        let now = self.advance_clock(now);
        if let Some(slot) = self.table.running(shard) {
            self.table[slot].raft.campaign(now);
            self.table.touch(slot);
        }
    }

    /// Passes the pending support heartbeats and their responses to `send`. Call it after [`MultiRaft::collect`],
    /// once the turn's views are published.
    pub fn take_support(&mut self, send: impl FnMut(CoreAddr, SupportMessage)) {
        self.leadership.take_support(&mut self.table, send);
    }

    /// Reports that part of a long frame has arrived from a peer core. That counts as a sign of life, because the
    /// peer's other messages may be queued behind the rest of the frame.
    pub fn on_arriving(&mut self, now: Nanos, core: CoreAddr) {
        let now = self.advance_clock(now);
        self.leadership.peers.record_arriving(core, now);
    }

    /// Starts transferring all leaderships to other nodes, because this node is about to stop.
    /// `Leadership::has_retired` reports when nothing more can be transferred.
    pub fn retire(&mut self, now: Nanos) {
        self.advance_clock(now);
        self.leadership.transfers.retire(&self.table);
    }

    /// Reports whether the WAL's disk is stalled. If it is, and other nodes do better for `timeout_ns`, the core
    /// gives up leading until the stall ends. Writes in flight continue to wait for their outcome.
    pub fn set_stalled(&mut self, now: Nanos, is_stalled: bool, timeout_ns: Nanos) {
        if is_stalled != self.leadership.is_stalled() {
            self.advance_clock(now);
            self.leadership.set_stalled(is_stalled, timeout_ns, &mut self.table);
        }
    }

    /// Reports whether the node's file calls hang or keep failing. Healthier cores then take over the leaderships.
    pub fn set_files_impaired(&mut self, are_impaired: bool) {
        self.admission.are_files_impaired = are_impaired;
    }

    /// Proposes an empty entry in one group that has a leadership to give away, so that an idle WAL is written.
    pub fn probe_wal(&mut self, now: Nanos) {
        self.advance_clock(now);
        crate::multi_raft::leadership::probe_wal(&mut self.table);
    }

    /// Reports that the core's WAL currently cannot be made durable (it is *wedged*), or that it works again. It
    /// takes O(shards of this core).
    ///
    /// A wedged core asks for no support, its replicas do not campaign, and its leaders step down so that others
    /// can take over. Sole voters continue to lead ([`Raft::set_wedged`](floe_raft::Raft::set_wedged)). Pending
    /// proposals continue to wait, because the replica will learn their outcome as a follower once its disk
    /// responds.
    pub fn set_wedged(&mut self, now: Nanos, wedged: bool) {
        self.advance_clock(now);
        self.leadership.set_wedged(wedged, &mut self.table);
    }

    /// The busiest shards that this core led in the last sampling window, with their requests per second.
    pub fn hottest(&self) -> &[(ShardId, u64)] {
        &self.splits.finder.hottest
    }

    /// The number of stalled replicas. A replica is stalled if it does not apply committed entries or has stopped
    /// running. Replicas that are corrupt or have I/O errors count as well.
    #[doc(alias = "stalled_replicas")]
    pub fn standing_still(&self) -> usize {
        let stalls = &self.leadership.apply_stalls;
        stalls.count(&self.table)
            + self.repairs.slots().filter(|&slot| stalls.check(slot, &self.table).is_ok()).count()
    }

    /// The number of idle replicas, which are on no work list and have no timer. It takes O(shards of this core).
    pub fn idle_replicas(&self) -> usize {
        self.table.range(..).filter(|&(slot, replica)| self.leadership.is_idle(slot, replica)).count()
    }
}
