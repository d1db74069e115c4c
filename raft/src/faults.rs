//! Storage faults that the caller has reported for a replica. They decide whether it may lead, and whether it
//! accepts a snapshot that is behind its log.

use crate::raft::{Raft, Role};
use crate::types::{Index, Nanos};

/// A set of fault flags, packed into one byte to keep idle replicas small.
#[derive(Debug, Default)]
pub(crate) struct Faults(u8);

impl Faults {
    /// The log can't be made durable at the moment: see [`Raft::set_wedged`].
    pub(crate) const WEDGED: u8 = 1;
    /// The applied state is corrupt, and is to be replaced by a snapshot.
    const CORRUPT: u8 = 2;
    /// The replica must not lead with its current state.
    pub(crate) const MUST_NOT_LEAD: u8 = 4;

    pub(crate) fn has_any(&self, flags: u8) -> bool {
        self.0 & flags != 0
    }

    pub(crate) fn set(&mut self, flag: u8, is_set: bool) {
        self.0 = if is_set { self.0 | flag } else { self.0 & !flag };
    }
}

impl Raft {
    /// Reports whether the applied state is corrupt. If it is, a snapshot may replace it even though the log is
    /// ahead of that snapshot. If `may_lead` is false, the replica steps down and does not campaign, even as the
    /// only voter.
    #[doc(hidden)]
    pub fn set_corrupt(&mut self, now: Nanos, is_corrupt: bool, may_lead: bool) {
        self.advance_clock(now);
        self.faults.set(Faults::CORRUPT, is_corrupt);
        self.faults.set(Faults::MUST_NOT_LEAD, !may_lead);
        if !may_lead && !matches!(self.role, Role::Follower(_)) {
            self.become_follower(self.term, None);
        }
    }

    /// Whether a snapshot is replacing a corrupt state while the log is kept. The commit index must keep advancing
    /// in that case, because the leader sees an up-to-date follower and sends it each commit index only once.
    pub(crate) fn is_repairing_below_log(&self) -> bool {
        self.faults.has_any(Faults::CORRUPT)
            && self.installing.as_ref().is_some_and(|installing| installing.install.keep_suffix)
    }

    /// Whether the replica would install a snapshot at `index`. It does if the snapshot is ahead of the commit
    /// index, or if it can replace a corrupt state without going back behind the applied index.
    #[doc(hidden)]
    pub fn accepts_snapshot_at(&self, index: Index) -> bool {
        index > self.commit || (self.faults.has_any(Faults::CORRUPT) && index >= self.applied)
    }
}
