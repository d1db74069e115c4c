//! The calls that compare replicas.

use super::MultiRaft;
use crate::check::{self, CHECK_VERSION, CheckedState};
use crate::ids::ShardId;
use floe_raft::{EntryKind, Nanos};

#[doc(hidden)]
impl MultiRaft {
    /// Proposes a check's entry, if the shard is led here. All nodes must know its version.
    pub fn maybe_propose_check(&mut self, now: Nanos, shard: ShardId, check: u128) {
        let (now, entry) = (self.advance_clock(now), check::encode(check));
        if let Some(slot) = self.table.running(shard)
            && self.table[slot].raft.propose(now, EntryKind::Admin, CHECK_VERSION, entry).is_ok()
        {
            self.table.touch(slot);
        }
    }

    /// The states at the entries of checks that were applied since the last call.
    pub fn take_checked(&mut self) -> Vec<CheckedState> {
        std::mem::take(&mut self.outbox.checked)
    }
}
