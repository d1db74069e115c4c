//! [`SystemState`] is the replicated state that the state machine does not see: client sessions, transaction locks,
//! ownership, and whether changes are recorded for watches.
//!
//! It is saved together with the rows, at the same log entry. `system_state/results.rs` has the encoding.

mod results;

pub use results::Results;
pub(crate) use results::{ENCODED_BYTES_MAX, is_extended};

use crate::machine::StateMachine;
use crate::message::command::changes::RecordedChange;
use crate::message::command::transaction::Span;
use crate::message::command::{as_plain, with_batch};
use crate::message::descriptor::KeyRange;
use crate::message::ownership::Ownership;
use crate::state::locks::LockTable;
use crate::state::session::SessionTable;
use crate::state::watch::ChangeBuffer;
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

/// Records the changes of a plain command that the state machine has just applied, if the shard is recording.
#[inline]
pub(crate) fn record_write(
    system: &mut Lazy<SystemState>,
    machine: &dyn StateMachine,
    version: u64,
    payload: &[u8],
) {
    // Check through a shared reference first, because a mutable access would allocate the lazy state.
    if system.recording.is_some()
        && let Some(buffer) = &mut system.recording
    {
        match as_plain(payload) {
            Some((key, value)) => {
                let delete = RecordedChange::Delete(Span::Key(key));
                let change = value.map_or(delete, |value| RecordedChange::Put(key, value));
                buffer.add(version, change.encoded_len(), |out| change.append_to(out));
            }
            None => with_batch(payload, |batch| {
                // The payload's size would be a poor estimate, because most of it may be conditions.
                let sums = machine.reply();
                let mut len = 0;
                batch.visit_writes(&sums, |change| len += change.encoded_len());
                buffer.add(version, len, |out| batch.visit_writes(&sums, |change| change.append_to(out)));
            })
            .expect("the state machine has already decoded the command"),
        }
    }
}
