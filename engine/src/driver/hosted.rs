//! [`Hosted`]: the interface between a driver and what it runs, which is a core's [`Worker`] or a test script.

use floe_core::seam::{Effects, Input};
use floe_core::worker::Worker;
use floe_raft::Nanos;
use floe_shard::{ShardId, ShardStatus};

/// A state machine that turns inputs into effects, without doing I/O itself.
pub trait Hosted {
    /// Runs one turn, which consumes `inputs` and appends to `effects`.
    fn step(&mut self, now: Nanos, inputs: &mut Vec<Input>, effects: &mut Effects);
    /// Returns when a turn is needed even without input.
    fn deadline(&self) -> Nanos;
    /// Whether another turn would make progress immediately.
    fn has_work(&self) -> bool;
    /// Returns how many requests are waiting for a lock.
    fn blocked_requests(&self) -> usize {
        0
    }
    /// Returns the statuses of up to the given number of replicas after the given shard, or `None` if the core is
    /// not running.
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
        self.multi().map_or(0, |multi| multi.outbox().blocked_requests())
    }

    fn statuses_after(&self, last: Option<ShardId>, count: usize) -> Option<Vec<ShardStatus>> {
        self.statuses_after(last, count)
    }
}
