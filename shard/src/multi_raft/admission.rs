//! Whether there is room for commands: on the disk, and in memory.

use super::MultiRaft;
use crate::request::BusyReason;

/// Which commands are taken.
#[derive(Default)]
pub(crate) struct Admission {
    /// All proposals are refused for this reason.
    pub(super) refused_for: Option<BusyReason>,
    /// The disk is nearly full: of callers' commands only those that delete are taken.
    pub(super) only_deletes: bool,
    /// Whether the replicas were last told that there is no room.
    told_full: bool,
}

impl MultiRaft {
    /// While there is a reason, callers' proposals are refused with it, and followers take no commands either
    /// ([`Raft::set_full`](floe_raft::Raft::set_full)). Everything else goes on. O(shards of this core) when that
    /// changes.
    pub fn refuse_proposals(&mut self, reason: Option<BusyReason>) {
        self.admission.refused_for = reason;
        self.tell_whether_full();
    }

    /// The disk is nearly full, or has room again. Meanwhile only those of callers' commands are taken that delete.
    /// Followers take all commands: their leaders have taken them in, so they are to be committed.
    pub fn refuse_growth(&mut self, refuses: bool) {
        self.admission.only_deletes = refuses;
    }

    /// Whether followers take no commands.
    pub(super) fn is_full(&self) -> bool {
        self.admission.refused_for.is_some() || self.snapshots.log_budget.refuses
    }

    /// Tells the replicas whether there is room for commands, if that has changed.
    pub(crate) fn tell_whether_full(&mut self) {
        let is_full = self.is_full();
        if std::mem::replace(&mut self.admission.told_full, is_full) != is_full {
            self.replicas.iter_mut().for_each(|replica| replica.raft.set_full(is_full));
        }
    }
}
