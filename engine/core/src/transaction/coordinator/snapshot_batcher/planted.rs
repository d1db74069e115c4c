//! Deliberately wrong code for the planted bugs, which test that the simulator's checkers detect them.

use super::{Batch, Patience, SnapshotBatcher};

impl SnapshotBatcher {
    /// Gives a finished snapshot also to a caller that arrived while it was being taken.
    pub(super) fn add_late_waiter(&self, batch: &mut Batch, patience: Patience) {
        if let Some(queue) = &mut *self.queues[patience.level()].lock()
            && let Some(late) = queue.pop_front_if(|late| batch.positions.contains_key(&late.wanted))
        {
            batch.slots[batch.positions[&late.wanted]].push(late.slot);
            batch.callers += 1;
        }
    }
}
