//! What a shard's leader is asked besides reads and writes: by transactions, snapshots, watches, merges and restores.
//! All but `Propose` may be repeated. Their archived layouts are part of the protocol, so a new variant comes last.

// The derive makes types for the variants' fields without carrying the docs over.
#![allow(missing_docs)]

use crate::changes::{ChangesReply, ChangesRequest};
use crate::command::CommandHead;
use crate::descriptor::KeyRange;
use crate::group::Replica;
use crate::outbox::{Outbox, Waiter};
use crate::ownership::{MergeRequest, OWNERSHIP_VERSION, OwnershipEntry};
use crate::released::job::job;
use crate::request::{Refusal, RequestId};
use crate::transaction::{Claim, Cleanup, Page, Pages, Reads, Span, Step, Ticket, Token};
use bytes::Bytes;
use floe_raft::{Bug, EntryKind, Nanos};
use rkyv::{Archive, Deserialize, Serialize};

/// Versions are raised no further, so that they never overflow.
const VERSION_FLOOR_MAX: u64 = 1 << 62;

/// A request to a shard's leader. `reader` is a random number that names a transaction.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum LeaderRequest {
    /// What release 0.3 has for `ReadMany`. `lock` is the one that it knows of.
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
    /// Reads keys or a page, and adds them to the reader's optimistic lock.
    ReadMany(Box<Reads>),
    /// Waits until a commit has its turn.
    Claim(Claim),
    /// A write of a call that is in line. It never waits.
    Propose(Ticket, Bytes),
    /// Drops a call's claims.
    Leave(Ticket),
    /// Keeps a call's claims while it reads in other shards.
    Renew(Ticket),
    /// Of a watch, or of expiry. If the shard has to begin recording first, it is merely done, and is asked again.
    Changes(ChangesRequest),
}

impl LeaderRequest {
    /// Whether the leader has to confirm its term first.
    pub(crate) fn needs_confirming(&self) -> bool {
        match self {
            Self::Validate { .. } => !Bug::ValidatedByOldLeader.is_planted(),
            Self::Read { .. }
            | Self::ReadMany(_)
            | Self::Changes(_)
            | Self::Ping
            | Self::Merge(MergeRequest::MayAbsorb(..)) => true,
            Self::Resume { keeps_view, .. } => *keeps_view,
            Self::Release { .. }
            | Self::Pause { .. }
            | Self::Cleanup(_)
            | Self::RaiseVersions(_)
            | Self::Size(..)
            | Self::Claim(_)
            | Self::Propose(..)
            | Self::Leave(_)
            | Self::Renew(_)
            | Self::Merge(_) => false,
        }
    }

    /// Whether releases before 0.4.0 don't know it.
    pub fn is_of_0_4(&self) -> bool {
        matches!(
            self,
            Self::RaiseVersions(_)
                | Self::Size(..)
                | Self::ReadMany(_)
                | Self::Claim(_)
                | Self::Propose(..)
                | Self::Leave(_)
                | Self::Renew(_)
                | Self::Changes(_)
                | Self::Cleanup(Cleanup::CommitAll(_))
        )
    }

    /// Whether it waits for locks and claims.
    pub(crate) fn may_wait(&self) -> bool {
        matches!(self, Self::Read { .. } | Self::ReadMany(_) | Self::Claim(_))
    }

    /// The ticket whose claims it renews.
    pub fn ticket(&self) -> Option<Ticket> {
        match self {
            Self::ReadMany(reads) => reads.ticket,
            Self::Claim(Claim { ticket, .. }) | Self::Propose(ticket, _) | Self::Renew(ticket) => {
                Some(*ticket)
            }
            _ => None,
        }
    }

    /// Whether it frees a lock, a pause or frozen keys. No backpressure refuses it then.
    pub fn frees(&self) -> bool {
        matches!(
            self,
            Self::Release { .. }
                | Self::Leave(_)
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
    /// The optimistic lock or the pause is gone, or a transaction's reads are outdated.
    Broken,
    /// To a read.
    Page(Page),
    /// To a pause: the view is taken.
    Paused(Token),
    /// An estimate.
    Size { bytes: u64, rows: u64 },
    /// To `ReadMany`.
    Pages(Pages),
    /// To a claim: nothing is in its way.
    Turn { highest_ticket: u64 },
    /// The request has waited for a while, and keeps its place if it comes again.
    AskAgain,
    /// To `Changes`.
    Changes(Box<ChangesReply>),
}

// Release 0.3 reads both within larger archives.
const _: () = assert!(size_of::<ArchivedLeaderRequest>() == 96 && size_of::<ArchivedLeaderReply>() == 56);

impl LeaderReply {
    /// What its pages count for in byte budgets.
    pub fn row_bytes(&self) -> usize {
        match self {
            Self::Changes(reply) => reply.found.size(),
            Self::Page(page) => page.size(),
            Self::Pages(found) => found.pages.iter().map(Page::size).sum(),
            _ => 0,
        }
    }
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
            LeaderRequest::Changes(request) => self.serve_changes(now, id, request, outbox)?,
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
            LeaderRequest::Ping | LeaderRequest::Renew(_) | LeaderRequest::RaiseVersions(_) => {
                outbox.reply(id, LeaderReply::Done)
            }
            LeaderRequest::Size(start, end) => {
                let (start, end) =
                    self.descriptor.range.clip(&start, &end).ok_or_else(|| self.descriptor.out_of_range())?;
                let [start, end] = [start, end.unwrap_or_default()].map(Bytes::copy_from_slice);
                let (job, size) = job(self.machine.size_of(KeyRange { start, end }));
                outbox.start_job(Waiter::Size(id, size), job);
            }
            LeaderRequest::Cleanup(cleanup) => {
                let command = Step::Cleanup(cleanup).encode(self.descriptor.epoch.range, None);
                self.propose(now, id, EntryKind::Command, CommandHead::version_of(&command), command)?;
                outbox.stats.proposals += 1;
            }
            _ => self.with_participant(now, outbox, |it, cx| it.serve(id, request, cx))?,
        }
        Ok(())
    }
}
