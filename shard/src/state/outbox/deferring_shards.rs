//! [`DeferringShards`] lists the shards whose leaders have deferred cleanups (`state/transaction/decisions.rs`).

use crate::message::ids::ShardId;
use floe_raft::{Nanos, if_planted};

const DEFERRED_NS_MAX: Nanos = 5_000_000;

/// The shards of one core that have deferred cleanups.
#[derive(Default)]
pub(crate) struct DeferringShards {
    shards: Vec<ShardId>,
    due_at: Nanos,
    /// The number of the core's proposals at the end of its last turn.
    proposals: u64,
}

impl DeferringShards {
    pub(crate) fn add(&mut self, now: Nanos, shard: ShardId) {
        if_planted!(Bug::CleanupNeverDue => return);
        if self.shards.is_empty() {
            self.due_at = now + DEFERRED_NS_MAX;
        }
        self.shards.push(shard);
    }

    pub(crate) fn deadline(&self) -> Nanos {
        if self.shards.is_empty() { Nanos::MAX } else { self.due_at }
    }

    /// Whether the cleanups have waited long enough, or the next turn writes to the WAL anyway.
    #[inline]
    pub(crate) fn are_due(&self, now: Nanos, proposals: u64) -> bool {
        !self.shards.is_empty() && (proposals != self.proposals || now >= self.due_at)
    }

    pub(crate) fn take(&mut self) -> Vec<ShardId> {
        std::mem::take(&mut self.shards)
    }

    #[inline]
    pub(crate) fn on_turn_ended(&mut self, proposals: u64) {
        self.proposals = proposals;
    }
}
