//! Deliberately wrong code for the planted bugs, which test that the simulator's checkers detect them.

use super::{SnapshotBatcher, Waiter};

impl SnapshotBatcher {
    /// Gives a finished snapshot also to a caller that arrived while it was being taken.
    pub(super) fn add_late_waiter(&self, waiters: &mut Vec<Waiter>) {
        if let Some(queue) = &mut *self.waiters.lock()
            && let Some(late) = queue.pop_front_if(|late| late.shards == waiters[0].shards)
        {
            waiters.push(late);
        }
    }
}
