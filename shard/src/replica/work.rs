//! [`PendingWork`] holds everything that a replica has in progress apart from Raft and plain writes.
//!
//! Most replicas have none of it most of the time, so it is allocated on first write, and freed when the replica is
//! idle again. `is_empty` names every field, so that a new one cannot be freed while it is still in use.

use super::members::{RemovalNotice, RequestedChange};
use super::reads::Reads;
use super::requests::HeldCommand;
use super::state::OnDurable;
use crate::message::moves::Move;
use crate::message::record::{Record, ShardState};
use crate::message::request::RequestId;
use crate::state::merge::Merge;
use crate::state::parked_polls::ParkedPolls;
use crate::state::repair::Impairment;
use crate::state::snapshot::Outgoing;
use crate::state::split::{SplitOrder, Splitting};
use crate::state::transaction::Participant;
use bytes::Bytes;
use floe_raft::{Nanos, Part, ReplicaId, WriteId};
use std::collections::{BTreeMap, VecDeque};

/// A replica's work in progress.
#[derive(Default)]
pub(crate) struct PendingWork {
    /// WAL records for the next turn that come from this crate and not from Raft, in order.
    pub(crate) own_records: Vec<OwnRecord>,
    /// The base's snapshot, while it is in the WAL and may have to be written again (`replica/wal_snapshot.rs`).
    pub(crate) wal_snapshot: Option<Bytes>,
    /// The actions that wait for such records to become durable, oldest first.
    pub(crate) own_writes: VecDeque<(WriteId, OnDurable)>,
    /// Reads that wait for their read index.
    pub(crate) reads: Reads,
    /// Commands that wait to be proposed in a later turn, and their total size.
    pub(crate) held: VecDeque<HeldCommand>,
    pub(super) held_bytes: usize,
    /// The first held command, while a job reads its rows (`preread.rs`).
    pub(super) prereading: Option<RequestId>,
    /// What the entry after `applied` is waiting for.
    pub(crate) apply_wait: Option<ApplyWait>,
    /// Why the replica is [`super::Lifecycle::Broken`], if it is.
    pub(crate) broken_reason: String,
    /// What is wrong with the replica's state, until a snapshot replaces it.
    pub(crate) impairment: Option<Box<Impairment>>,
    /// The members that have asked for a repair, and until when they count as corrupt.
    pub(crate) corrupt_members: BTreeMap<ReplicaId, Nanos>,
    /// The request that asked for a leadership transfer, and the transfer's target.
    pub(super) leadership_transfer: Option<(RequestId, ReplicaId)>,
    /// A membership change that cannot be proposed yet, for example because some voters have not responded.
    pub(crate) requested_change: Option<RequestedChange>,
    /// The move that this replica carries out as the leader.
    pub(crate) current_move: Option<Move>,
    /// The split that this replica prepares as the leader.
    pub(crate) split_order: Option<Box<SplitOrder>>,
    /// Splits that the replica has applied, and that have not finished on this node.
    pub(crate) splitting: Option<Box<Splitting>>,
    pub(crate) merge: Merge,
    /// The replica is a split child whose first snapshot is not saved yet.
    pub(crate) awaits_first_snapshot: bool,
    pub(crate) outgoing: Outgoing,
    /// Removed replicas that this replica has to notify if it is the leader.
    pub(crate) removal_notices: Vec<RemovalNotice>,
    pub(crate) participant: Participant,
    pub(crate) polls: Option<Box<ParkedPolls>>,
}

/// A WAL record that comes from this crate and not from Raft.
pub(crate) enum OwnRecord {
    Plain(Record),
    /// A [`Record::ShardReset`] that contains its snapshot.
    WithSnapshot(Box<ShardState>, Bytes),
}

/// What keeps a replica from applying its next entry.
pub(crate) enum ApplyWait {
    /// The job with this token is reading the entry's rows.
    Fetching(u64),
    /// That job has failed, and will be retried at `retry_at`.
    FetchFailed { why: String, retry_at: Nanos },
    /// The node has no memory for the entry's results.
    Room,
}

impl PendingWork {
    /// Whether something is waiting that only a step on the general path handles.
    pub(crate) fn needs_general_step(&self) -> bool {
        !self.own_records.is_empty() || !self.held.is_empty() || self.reads.len() > 0
    }
}

impl Part for PendingWork {
    fn empty() -> &'static Self {
        static EMPTY: PendingWork = PendingWork {
            own_records: Vec::new(),
            wal_snapshot: None,
            own_writes: VecDeque::new(),
            reads: Reads::new(),
            held: VecDeque::new(),
            held_bytes: 0,
            prereading: None,
            apply_wait: None,
            broken_reason: String::new(),
            impairment: None,
            corrupt_members: BTreeMap::new(),
            leadership_transfer: None,
            requested_change: None,
            current_move: None,
            split_order: None,
            splitting: None,
            merge: Merge::IDLE,
            awaits_first_snapshot: false,
            outgoing: Outgoing::IDLE,
            removal_notices: Vec::new(),
            participant: Participant::IDLE,
            polls: None,
        };
        &EMPTY
    }

    fn is_empty(&self) -> bool {
        let Self {
            own_records,
            wal_snapshot,
            own_writes,
            reads,
            held,
            held_bytes,
            prereading,
            apply_wait,
            broken_reason,
            impairment,
            corrupt_members,
            leadership_transfer,
            requested_change,
            current_move,
            split_order,
            splitting,
            merge,
            awaits_first_snapshot,
            outgoing,
            removal_notices,
            participant,
            polls,
        } = self;
        debug_assert!(!held.is_empty() || *held_bytes == 0, "{held_bytes} bytes are held, but no command is");
        own_records.is_empty()
            && wal_snapshot.is_none()
            && own_writes.is_empty()
            && reads.len() == 0
            && held.is_empty()
            && prereading.is_none()
            && apply_wait.is_none()
            && broken_reason.is_empty()
            && impairment.is_none()
            && corrupt_members.is_empty()
            && leadership_transfer.is_none()
            && requested_change.is_none()
            && current_move.is_none()
            && split_order.is_none()
            && splitting.is_none()
            && !merge.is_in_progress()
            && !awaits_first_snapshot
            && outgoing.is_idle()
            && removal_notices.is_empty()
            && participant.is_idle()
            && polls.is_none()
    }
}
