//! Faults that the simulator can't cause from outside with a few shards.

use super::MultiRaft;
use crate::ids::ShardId;

impl MultiRaft {
    /// The replica gets no turn before [`MultiRaft::resume_turns`], as if a long queue were ahead of it. It still takes
    /// messages and requests.
    #[doc(hidden)]
    pub fn put_off_turn(&mut self, shard: ShardId) {
        if let Some(slot) = self.running(shard) {
            self.queue.hold(slot);
        }
    }

    /// Ends every [`MultiRaft::put_off_turn`].
    #[doc(hidden)]
    pub fn resume_turns(&mut self) {
        self.queue.release_held();
    }

    /// A leader breaks down, as at an entry that it can't apply. It takes no part until its node restarts.
    #[doc(hidden)]
    pub fn break_leader(&mut self, shard: ShardId) {
        if let Some(slot) = self.running(shard).filter(|&slot| self.replicas[slot].raft.is_leader()) {
            self.replicas[slot].break_down("a test has broken it".to_owned());
            self.touch(slot);
        }
    }
}
