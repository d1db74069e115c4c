//! For the simulator only: turns that are put off.

impl super::Table {
    /// The replica counts as queued, but gets no turn before [`Self::resume_turns`]. O(slots).
    pub(crate) fn put_off_turn(&mut self, slot: usize) {
        self.queue.push(slot);
        self.queue.order.retain(|&other| other != slot);
    }

    /// Those replicas go to the end of the queue. O(slots * length).
    pub(crate) fn resume_turns(&mut self) {
        for slot in 0..self.slot_count() {
            if self.queue.contains(slot) && !self.queue.order.contains(&slot) {
                self.queue.order.push_back(slot);
            }
        }
    }
}
