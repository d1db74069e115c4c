//! [`SystemState`]: the replicated state that the state machine knows nothing of. It is saved with the rows, at one
//! mark. `released/results.rs` encodes it.

use crate::changes::Buffer;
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
    /// Is there while the shard records. Only that is replicated, and the buffer is this replica's own.
    pub(crate) recording: Option<Box<Buffer>>,
}

impl SystemState {
    pub(crate) const EMPTY: Self = Self {
        sessions: SessionTable::EMPTY,
        locks: Lazy::NONE,
        ownership: Ownership::FIRST,
        recording: None,
    };

    /// Keeps what belongs to one side of a split. Each side keeps all sessions.
    pub(crate) fn narrow(&mut self, range: &KeyRange, ownership: Ownership) {
        (*self.locks, self.ownership) = (self.locks.within(range), ownership);
        self.locks.give_back();
    }

    /// A cheap summary, equal on all replicas at one mark; 0 if it is empty.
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
