//! Test hooks: faults that the simulator cannot inject from outside, and the deliberately wrong logic of planted
//! bugs.

use super::MultiRaft;
use crate::message::ids::ShardId;
use crate::message::leader_request::LeaderRequest;
use crate::message::ownership::MergeRequest;

impl MultiRaft {
    /// Withholds turns from the replica until [`MultiRaft::resume_turns`], as if a long queue were ahead of it. The
    /// replica still accepts messages and requests.
    pub fn defer_turn(&mut self, shard: ShardId) {
        if let Some(slot) = self.table.running(shard) {
            self.table.defer_turn(slot);
        }
    }

    /// Ends every [`MultiRaft::defer_turn`].
    pub fn resume_turns(&mut self) {
        self.table.resume_turns();
    }

    /// Makes a leader fail as if it had reached an entry that it cannot apply. It stays stopped until its node
    /// restarts.
    pub fn break_leader(&mut self, shard: ShardId) {
        if let Some(slot) = self.table.running(shard).filter(|&slot| self.table[slot].raft.is_leader()) {
            self.table[slot].mark_broken("a test has broken it".to_owned());
            self.table.touch(slot);
        }
    }

    /// Planted bug: publishes the merged descriptor when the merge has only been requested.
    pub(super) fn publish_merge_early(&mut self, slot: usize, request: &LeaderRequest) {
        if let LeaderRequest::Merge(MergeRequest::Absorb(snapshot)) = request
            && let Ok((right, _)) = crate::state::snapshot_file::open_snapshot(snapshot)
        {
            self.splits.on_descriptor(&self.table[slot].descriptor.merged_with(&right.descriptor));
        }
    }
}
