//! A hook for the simulator that delays a replica's turns.

impl super::ReplicaTable {
    /// The replica counts as queued, but gets no turn until [`Self::resume_turns`]. It takes O(slots).
    pub(crate) fn defer_turn(&mut self, slot: usize) {
        self.queue.push(slot);
        self.queue.order.retain(|&other| other != slot);
    }

    /// Moves the delayed replicas to the end of the queue. It takes O(slots * queue length).
    pub(crate) fn resume_turns(&mut self) {
        for slot in 0..self.slot_count() {
            if self.queue.contains(slot) && !self.queue.order.contains(&slot) {
                self.queue.order.push_back(slot);
            }
        }
    }
}
