//! What the caller has reported to be wrong with a replica's storage.

use crate::raft::{Raft, Role};
use crate::types::{Index, Nanos};

/// A set of flags. They share a byte, because an idle replica has none to spare.
#[derive(Debug, Default)]
pub(crate) struct Faults(u8);

impl Faults {
    /// The log can't be made durable at the moment: see [`Raft::set_wedged`].
    pub(crate) const WEDGED: u8 = 1;
    /// The applied state is to be replaced.
    const DAMAGED: u8 = 2;
    /// It must not lead with that state.
    pub(crate) const BARRED: u8 = 4;

    pub(crate) fn has_any(&self, flags: u8) -> bool {
        self.0 & flags != 0
    }

    pub(crate) fn set(&mut self, flag: u8, is_so: bool) {
        self.0 = if is_so { self.0 | flag } else { self.0 & !flag };
    }
}

impl Raft {
    /// Says whether the applied state is damaged. If so, a snapshot may replace it although the log is ahead. Without
    /// `may_lead` the replica steps down and doesn't campaign, even as the only voter.
    #[doc(hidden)]
    pub fn set_damaged(&mut self, now: Nanos, damaged: bool, may_lead: bool) {
        self.advance_clock(now);
        self.faults.set(Faults::DAMAGED, damaged);
        self.faults.set(Faults::BARRED, !may_lead);
        if !may_lead && !matches!(self.role, Role::Follower(_)) {
            self.wake(now, now);
            self.become_follower(self.term, None);
        }
    }

    /// Whether a snapshot is replacing a damaged state, and the log stays. The commit index must go on rising then: the
    /// leader sees a level follower, and tells it only once.
    pub(crate) fn is_repairing_below_log(&self) -> bool {
        self.faults.has_any(Faults::DAMAGED)
            && self.installing.as_ref().is_some_and(|it| it.install.keep_suffix)
    }

    /// Whether a snapshot at `index` is of use here.
    #[doc(hidden)]
    pub fn takes_snapshot_at(&self, index: Index) -> bool {
        index > self.commit || self.faults.has_any(Faults::DAMAGED) && index >= self.applied
    }
}
