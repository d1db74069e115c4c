//! What a shard's leader is asked besides reads and writes: by transactions, snapshots, merges and restores. Each of
//! these requests may be repeated. Their archived layouts are part of the protocol, so a new variant comes last.

// The derive makes types for the variants' fields without carrying the docs over.
#![allow(missing_docs)]

use crate::descriptor::KeyRange;
use crate::group::Replica;
use crate::outbox::{Outbox, Waiter};
use crate::ownership::{MergeRequest, OWNERSHIP_VERSION, OwnershipEntry};
use crate::released::job::job;
use crate::request::{Refusal, RequestId};
use crate::transaction::{Blocker, Cleanup, Page, STEP_VERSION, Span, Step, Token};
use bytes::Bytes;
use floe_raft::{Bug, EntryKind, Nanos};
use rkyv::{Archive, Deserialize, Serialize};

/// Versions are raised no further, so that they never overflow.
const VERSION_FLOOR_MAX: u64 = 1 << 62;

/// A request to a shard's leader. `reader` is a random number that names a transaction.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum LeaderRequest {
    /// Reads a key or a page, and adds that to the reader's optimistic lock. `lock` is the one that it knows of.
    Read { reader: u128, lock: Option<Token>, span: Span, limit: u32, reverse: bool },
    /// Is all that was read under this lock still true?
    Validate { reader: u128, lock: Token },
    /// Drops an optimistic lock.
    Release { reader: u128 },
    /// Succeeds if the shard has a leader that can serve.
    Ping,
    /// Holds the writers of these spans back, for `limit_ns` at most, and takes a view.
    Pause { spans: Vec<Span>, limit_ns: Nanos, snapshot: u128, is_for_backup: bool },
    /// Ends a pause. If the pause was unbroken and `keeps_view`, the node holds its view from now on.
    Resume { pause: Token, keeps_view: bool },
    /// Is proposed as a log entry.
    Cleanup(Cleanup),
    /// A step of a merge.
    Merge(MergeRequest),
    /// Versions are to go on above this one. Only [`LeaderReply::Done`] says that they do. Otherwise an entry is
    /// proposed, and the asker asks again: a split may have come before that entry.
    RaiseVersions(u64),
    /// Estimates the shard's rows from the first key, inclusive, to the second, exclusive; empty = without an end.
    Size(Vec<u8>, Vec<u8>),
}

impl LeaderRequest {
    /// Whether the leader has to confirm its term first.
    pub(crate) fn needs_confirming(&self) -> bool {
        match self {
            Self::Validate { .. } => !Bug::ValidatedByOldLeader.is_planted(),
            Self::Read { .. } | Self::Ping | Self::Merge(MergeRequest::MayAbsorb(..)) => true,
            Self::Resume { keeps_view, .. } => *keeps_view,
            Self::Release { .. }
            | Self::Pause { .. }
            | Self::Cleanup(_)
            | Self::RaiseVersions(_)
            | Self::Size(..)
            | Self::Merge(_) => false,
        }
    }

    /// Whether releases before 0.4.0 don't know it.
    pub fn is_of_0_4(&self) -> bool {
        matches!(self, Self::RaiseVersions(_) | Self::Size(..))
    }

    /// Whether it frees a lock, a pause or frozen keys. No backpressure refuses it then.
    pub fn frees(&self) -> bool {
        matches!(
            self,
            Self::Release { .. }
                | Self::Resume { .. }
                | Self::Cleanup(_)
                | Self::Merge(MergeRequest::Absorb(_))
        )
    }
}

/// The reply to a [`LeaderRequest`] that isn't refused.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum LeaderReply {
    /// Yes, or done.
    Done,
    /// The optimistic lock or the pause is gone.
    Broken,
    /// To a read.
    Page(Page),
    /// To a pause: the view is taken.
    Paused(Token),
    /// An estimate.
    Size { bytes: u64, rows: u64 },
}

impl Replica {
    /// Serves a request that has passed the range epoch and the locks. Its reply follows as an event.
    pub(crate) fn serve_as_leader(
        &mut self,
        now: Nanos,
        id: RequestId,
        request: LeaderRequest,
        outbox: &mut Outbox,
    ) -> Result<(), Refusal> {
        self.check_leads()?;
        match request {
            LeaderRequest::Merge(request) => self.serve_merge(now, id, request, outbox)?,
            LeaderRequest::RaiseVersions(floor) if floor > VERSION_FLOOR_MAX => {
                return Err(Refusal::BadCommand { reason: format!("versions can't be raised to {floor}") });
            }
            LeaderRequest::RaiseVersions(floor)
                if floor > self.system.ownership.versioned(self.applied).index =>
            {
                let entry = OwnershipEntry::RaiseVersions(floor).encode();
                self.propose(now, id, EntryKind::Admin, OWNERSHIP_VERSION, entry)?;
            }
            LeaderRequest::Ping | LeaderRequest::RaiseVersions(_) => outbox.reply(id, LeaderReply::Done),
            LeaderRequest::Size(start, end) => {
                let (start, end) =
                    self.descriptor.range.clip(&start, &end).ok_or_else(|| self.descriptor.out_of_range())?;
                let [start, end] = [start, end.unwrap_or_default()].map(Bytes::copy_from_slice);
                let (job, size) = job(self.machine.size_of(KeyRange { start, end }));
                outbox.start_job(Waiter::Size(id, size), job);
            }
            LeaderRequest::Cleanup(cleanup) => {
                let command = Step::Cleanup(cleanup).encode(self.descriptor.epoch.range, None);
                self.propose(now, id, EntryKind::Command, STEP_VERSION, command)?;
                outbox.stats.proposals += 1;
            }
            LeaderRequest::Read { span, .. } if !span.lies_in(&self.descriptor.range) => {
                return Err(self.descriptor.out_of_range());
            }
            LeaderRequest::Resume { pause, .. } => {
                self.with_participant(now, outbox, |it, cx| it.serve(id, request, cx))?;
                self.wake(now, Blocker::Pause(pause), outbox);
            }
            _ => self.with_participant(now, outbox, |it, cx| it.serve(id, request, cx))?,
        }
        Ok(())
    }
}
