//! The deliberately faulty logic of a planted bug.

impl super::Leadership {
    /// Releases the followers of a leader that has stepped down, without waiting for its turn.
    pub(crate) fn release_early(&mut self, replica: &crate::replica::Replica) {
        if replica.leads && !replica.raft.is_leader() {
            self.release_members(replica);
        }
    }
}
