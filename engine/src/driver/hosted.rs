//! [`Hosted`]: what a driver runs. That is a core's [`Worker`], or a test's script.

use floe_core::seam::{Effects, Input};
use floe_core::worker::Worker;
use floe_raft::Nanos;
use floe_shard::{ShardId, ShardStatus};

/// A function from inputs to effects.
pub trait Hosted {
    /// Makes one turn.
    fn step(&mut self, now: Nanos, inputs: &mut Vec<Input>, effects: &mut Effects);
    /// When a turn is wanted without input.
    fn deadline(&self) -> Nanos;
    /// Whether another turn would do something at once.
    fn has_work(&self) -> bool;
    /// How many requests wait for a lock.
    fn blocked_requests(&self) -> usize {
        0
    }
    /// The statuses of so many replicas after this one; `None` if the core doesn't run.
    fn statuses_after(&self, _: Option<ShardId>, _count: usize) -> Option<Vec<ShardStatus>> {
        None
    }
}

impl Hosted for Worker {
    fn step(&mut self, now: Nanos, inputs: &mut Vec<Input>, effects: &mut Effects) {
        self.step(now, inputs, effects);
    }

    fn deadline(&self) -> Nanos {
        self.deadline()
    }

    fn has_work(&self) -> bool {
        self.has_work()
    }

    fn blocked_requests(&self) -> usize {
        self.multi().map_or(0, |multi| multi.blocked_requests())
    }

    fn statuses_after(&self, last: Option<ShardId>, count: usize) -> Option<Vec<ShardStatus>> {
        self.statuses_after(last, count)
    }
}
