//! [`Ready`]: the work that a replica hands to its caller, as plain data in reusable buffers.

use crate::membership::Membership;
use crate::message::Message;
use crate::types::{Entry, HardState, Index, Mark, ReplicaId, Term, WriteId};
use std::ops::Range;

/// One batch of work, filled by [`crate::Raft::ready`]. Reuse it to avoid allocations.
///
/// The caller must do the following, in any order and with any delay:
///
/// - Send `messages`.
/// - Persist `hard_state` and `entries`, in the order of the write ids, and report [`crate::Raft::persisted`].
/// - Send `messages_after_persist` once *this write and all earlier ones* are durable.
/// - Apply `committed` in order, and report [`crate::Raft::applied`].
#[derive(Debug, Default)]
pub struct Ready {
    /// Messages to send now. A leader's appends are among them, so that replication runs in parallel with its own
    /// write.
    pub messages: Vec<Message>,
    /// Messages to send once this batch and all earlier ones are durable, such as votes and rejections that carry a
    /// new term.
    pub messages_after_persist: Vec<Message>,
    /// The id of this batch's write. It is present if there is a `hard_state`, `entries` or a `snapshot` to
    /// persist.
    pub write: Option<WriteId>,
    /// The term and vote to persist, if they have changed. The commit index is included as a hint.
    pub hard_state: Option<HardState>,
    /// Contiguous entries to append to the durable log. They replace everything in that log from the first entry's
    /// index on.
    pub entries: Vec<Entry>,
    /// A staged snapshot to install. Persist a record of the installation, swap the state, and then call
    /// [`crate::Raft::snapshot_installed`]. A batch never has both a snapshot and `committed` entries.
    pub snapshot: Option<SnapshotInstall>,
    /// The entries to apply, which are both committed and durable here. Read them with [`crate::Raft::slice`]. They
    /// stay in the log until they are applied. If a snapshot replaces them first, it includes their effects, and they
    /// must be skipped.
    pub committed: Range<Index>,
    /// Reads that may be served once `index` is applied here.
    pub reads: Vec<ReadState>,
    /// The contexts of reads that cannot be served, for example because the leader has changed. The caller fails or
    /// retries them.
    pub reads_dropped: Vec<u64>,
    /// Followers whose next entry is no longer in the log. Start a snapshot transfer to each, and report its
    /// outcome with [`crate::Raft::report_snapshot`].
    pub snapshots_needed: Vec<ReplicaId>,
    /// The current term and leader, if either has changed since the last batch.
    pub leadership: Option<Leadership>,
}

/// A confirmed read index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadState {
    /// The `context` that the caller passed to `Raft::read_index`.
    pub context: u64,
    /// The read may be served once this index is applied.
    pub index: Index,
}

/// A change of leader as this replica sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// The current term.
    pub term: Term,
    /// The leader of that term, if known.
    pub leader: Option<ReplicaId>,
    /// Whether this replica is that leader.
    pub is_self: bool,
}

/// A snapshot that replaces the log up to its mark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInstall {
    /// The last entry that the snapshot includes.
    pub mark: Mark,
    /// The membership in effect at `mark`.
    pub membership: Membership,
    /// Whether the entries after `mark` stay in the log. They do if the log contains `mark`, because they may have
    /// been acknowledged and may count toward a commit. Otherwise the whole log is dropped.
    pub keep_suffix: bool,
}

impl Ready {
    /// Empties every buffer, keeping its capacity.
    pub fn clear(&mut self) {
        self.messages.clear();
        self.messages_after_persist.clear();
        self.write = None;
        self.hard_state = None;
        self.entries.clear();
        self.snapshot = None;
        self.committed = 0..0;
        self.reads.clear();
        self.reads_dropped.clear();
        self.snapshots_needed.clear();
        self.leadership = None;
    }
}
