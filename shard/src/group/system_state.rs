//! [`SystemState`] is the replicated state that the state machine does not see: client sessions, transaction locks,
//! ownership, and whether changes are recorded for watches.
//!
//! It is saved together with the rows, at the same log entry. `compat/results.rs` has the encoding.

use crate::changes::ChangeBuffer;
use crate::descriptor::KeyRange;
use crate::ownership::Ownership;
use crate::session_table::SessionTable;
use crate::transaction::LockTable;
use floe_raft::{Lazy, Part};

#[derive(Clone, Debug, Default)]
pub(crate) struct SystemState {
    pub(crate) sessions: SessionTable,
    pub(crate) locks: Lazy<LockTable>,
    pub(crate) ownership: Ownership,
    /// Present while the shard records changes. Only its presence is replicated; the buffer's content is local.
    pub(crate) recording: Option<Box<ChangeBuffer>>,
}

impl SystemState {
    pub(crate) const EMPTY: Self = Self {
        sessions: SessionTable::EMPTY,
        locks: Lazy::NONE,
        ownership: Ownership::FIRST,
        recording: None,
    };

    /// Keeps what belongs to one side of a split. Both sides keep all sessions, because a result does not say which
    /// keys its write touched.
    pub(crate) fn narrow(&mut self, range: &KeyRange, ownership: Ownership) {
        *self.locks = self.locks.within(range);
        self.ownership = ownership;
        self.locks.give_back();
    }

    /// A cheap hash that is equal on all replicas at the same entry. It is 0 for an empty state.
    pub(crate) fn summary(&self) -> u64 {
        u64::from(self.recording.is_some())
            ^ self.sessions.summary()
            ^ self.locks.summary()
            ^ self.ownership.version_offset.rotate_left(8)
    }
}

impl PartialEq for SystemState {
    fn eq(&self, other: &Self) -> bool {
        self.recording.is_some() == other.recording.is_some()
            && self.sessions == other.sessions
            && self.ownership == other.ownership
            && *self.locks == *other.locks
    }
}

impl Eq for SystemState {}

impl Part for SystemState {
    fn empty() -> &'static Self {
        const { &Self::EMPTY }
    }

    fn is_empty(&self) -> bool {
        self == Self::empty()
    }
}
