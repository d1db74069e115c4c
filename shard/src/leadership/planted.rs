//! The wrong logic of a planted bug.

impl super::Leadership {
    /// Releases the followers of a leader that has stepped down, and doesn't wait for its turn.
    pub(crate) fn release_early(&mut self, replica: &crate::group::Replica) {
        if replica.leads && !replica.raft.is_leader() {
            self.release_members(replica);
        }
    }
}
