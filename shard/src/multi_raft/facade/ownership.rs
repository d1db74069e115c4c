//! The methods of `MultiRaft` for merges and recoveries. The protocols are described in `ownership.rs` and its
//! submodules.

use super::MultiRaft;
use crate::machine::{StateMachine, StateView};
use crate::message::descriptor::Descriptor;
use crate::message::ids::ShardId;
use crate::message::ownership::{RecoveryOrder, ReplicaReport, Service};
use crate::replica::Lifecycle;
use floe_raft::Nanos;

impl MultiRaft {
    /// Whether the shard is serving, frozen or held, as far as its local replica knows.
    pub fn service(&self, shard: ShardId) -> Option<Service> {
        self.table.get(shard).map(|replica| replica.system.ownership.service)
    }

    /// The replica's rows, including those that transactions have locked. Consistency checkers use this.
    pub fn rows(&self, shard: ShardId) -> Option<StateView> {
        self.table.get(shard)?.view()
    }

    /// The version of the last entry that the local replica has applied.
    pub fn version(&self, shard: ShardId) -> Option<u64> {
        self.table.get(shard).map(|replica| replica.system.ownership.versioned(replica.applied).index)
    }

    /// Whether the local replica records its writes for watches.
    pub fn is_recording(&self, shard: ShardId) -> bool {
        self.table.get(shard).is_some_and(|replica| replica.system.recording.is_some())
    }

    /// Whether this core leads the shard, and the shard gets too many requests for an automatic merge.
    pub fn is_busy(&self, shard: ShardId) -> bool {
        self.splits.finder.is_busy(shard)
    }

    /// Destroys the shard's local replica if `owner` supersedes it, for example after a merge. `owner` must be a
    /// descriptor that some replica has applied.
    pub fn maybe_leave_if_superseded(&mut self, shard: ShardId, owner: &Descriptor) {
        if let Some(slot) = self.table.running(shard)
            && owner.supersedes(&self.table[slot].descriptor)
            && !self.table[slot].incoming.is_installing()
            && !self.splits.awaits_rescued_shards(shard)
        {
            self.leave(slot, "another shard now owns its keys");
        }
    }

    /// Surveys this core for a recovery. It takes O(shards of this core).
    ///
    /// Returns a report for each replica that is running or booting. For every other shard that has had a replica
    /// here, it returns the shard id and the lowest replica id that may still be created.
    pub fn survey(&self) -> (Vec<ReplicaReport>, Vec<(u64, u64)>) {
        let mut reports = Vec::new();
        let mut tombstones = Vec::from_iter(self.placement.tombstones());
        for (_, replica) in self.table.range(..) {
            match replica.lifecycle {
                _ if replica.is_lost() => tombstones.push((replica.shard.0, u64::MAX)),
                Lifecycle::Booting | Lifecycle::Running => {
                    let mut report = ReplicaReport::of(replica, self.table.now());
                    if let Some(spare) = self.splits.spare_of(replica) {
                        report.add_spare(spare);
                    }
                    reports.push(report);
                    // Its log is still worth recovering, but it does not vote.
                    if !replica.raft.awaited_voters().is_empty() {
                        tombstones.push((replica.shard.0, u64::MAX));
                    }
                }
                Lifecycle::Leaving | Lifecycle::Broken => tombstones.push((replica.shard.0, u64::MAX)),
            }
        }
        (reports, tombstones)
    }

    /// Carries out a recovery order, unless the order is out of date. `version_floor` is the version from which
    /// recovered shards continue. `machine` is called only if the order creates an empty shard.
    pub fn recover(
        &mut self,
        now: Nanos,
        shard: ShardId,
        order: &RecoveryOrder,
        version_floor: Option<u64>,
        machine: impl FnOnce() -> Box<dyn StateMachine>,
    ) {
        let now = self.advance_clock(now);
        let me = self.leadership.peers.me().node;
        let slot = self.table.running(shard);
        match (order, slot) {
            (RecoveryOrder::CreateEmpty(descriptor), _) => {
                if let Ok(descriptor) = Descriptor::decode(descriptor)
                    && descriptor.shard == shard
                {
                    self.bootstrap_held(descriptor, machine());
                }
            }
            (_, Some(slot)) => order.execute(now, me, version_floor, &mut self.table[slot], &mut self.splits),
            (_, None) => {}
        }
        if let Some(slot) = slot {
            self.table.touch(slot);
        }
    }
}
