//! Requests to a shard's leader other than plain reads and writes.
//!
//! Transactions, snapshots across shards, watches, merges and restores send these through
//! `MultiRaft::submit_to_leader`. All of them except `Propose` are safe to retry. Their rkyv layouts are part of
//! the wire protocol, so new variants must be added at the end.

// The derive generates types for the variants' fields, and does not copy the doc comments to them.
#![allow(missing_docs)]

mod changes;
mod transaction;

pub use changes::{
    ChangesFound, ChangesRequest, ChangesResponse, PIECES_MAX, PollPiece, SHORT_RESPONSE_BYTES, WaitPolicy,
};
pub use transaction::{Claim, Page, Pages, READ_KEYS_MAX, Reads, RecoveryKind, Ticket, TransactionRecovery};

use crate::message::command::transaction::{Cleanup, Span, Token};
use crate::message::ownership::MergeRequest;
use bytes::Bytes;
use floe_raft::{Nanos, if_planted};
use rkyv::{Archive, Deserialize, Serialize};

/// A request to a shard's leader. `reader` is a random number that identifies a transaction.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum LeaderRequest {
    /// `ReadMany` for one span, which a node of the previous release sends while its registry is stale. `lock` is the
    /// optimistic lock that the reader already holds.
    Read { reader: u128, lock: Option<Token>, span: Span, limit: u32, reverse: bool },
    /// Checks that nothing that was read under this optimistic lock has changed.
    Validate { reader: u128, lock: Token },
    /// Releases an optimistic lock.
    Release { reader: u128 },
    /// Succeeds once the shard has a leader that can serve, and its writers have had their turn since the last pause.
    Ping,
    /// Blocks writes to these spans for at most `limit_ns`, and takes a view.
    Pause { spans: Vec<Span>, limit_ns: Nanos, snapshot: u128, is_for_backup: bool },
    /// Ends a pause. If the pause was never interrupted and `keeps_view` is set, the node retains the view.
    Resume { pause: Token, keeps_view: bool },
    /// A cleanup step of a transaction, which the leader proposes as a log entry.
    Cleanup(Cleanup),
    /// A step of a merge.
    Merge(MergeRequest),
    /// Ensures that all later versions are above this one. Only [`LeaderResponse::Done`] confirms that. In any other
    /// case the leader proposes an entry and the caller must ask again, because a split may have come before that
    /// entry.
    RaiseVersions(u64),
    /// Estimates the size of the rows from the first key (inclusive) to the second (exclusive). An empty second key
    /// means no upper bound.
    Size(Vec<u8>, Vec<u8>),
    /// Reads keys or a page, and adds them to the reader's optimistic lock.
    ReadMany(Box<Reads>),
    /// Waits until a commit is at the front of the queue for its keys.
    Claim(Claim),
    /// A write of a call that holds a place in the queue. It never waits.
    Propose(Ticket, Bytes),
    /// Releases a call's claims, which are its places in the queue.
    Leave(Ticket),
    /// Keeps a call's claims alive while it reads from other shards.
    Renew(Ticket),
    /// A request of a watch or of TTL expiry. If the shard must start recording changes first, the response is only
    /// `Done`, and the caller asks again.
    Changes(ChangesRequest),
}

impl LeaderRequest {
    /// Whether the leader must confirm its leadership first, as for a linearizable read.
    pub(crate) fn needs_leadership_check(&self) -> bool {
        if_planted!(Bug::ValidatedByOldLeader if matches!(self, Self::Validate { .. }) => return false);
        match self {
            Self::Validate { .. }
            | Self::Read { .. }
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

    /// Whether the request may wait for locks and claims.
    pub(crate) fn may_wait(&self) -> bool {
        matches!(self, Self::Read { .. } | Self::ReadMany(_) | Self::Claim(_))
    }

    /// The ticket whose claims the request renews.
    pub fn ticket(&self) -> Option<Ticket> {
        match self {
            Self::ReadMany(reads) => reads.ticket,
            Self::Claim(Claim { ticket, .. }) | Self::Propose(ticket, _) | Self::Renew(ticket) => {
                Some(*ticket)
            }
            _ => None,
        }
    }

    /// Whether the request releases a lock, a pause or frozen keys. Such requests are exempt from backpressure.
    pub fn releases_resources(&self) -> bool {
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

/// The response to a [`LeaderRequest`] that was not rejected.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum LeaderResponse {
    /// The request succeeded, or the answer is yes.
    Done,
    /// The optimistic lock or the pause no longer exists, or a transaction's reads are out of date. For a commit,
    /// `read` is the position of such a read among its conditions.
    Broken { read: Option<u32> },
    /// The response to `Read`.
    Page(Page),
    /// The response to `Pause`, once the view has been taken.
    Paused(Token),
    /// The response to `Size`.
    Size { bytes: u64, rows: u64 },
    /// The response to `ReadMany`.
    Pages(Pages),
    /// The response to `Claim`: nothing blocks the commit any longer.
    ClaimGranted { highest_ticket: u64 },
    /// The request has waited for a while. It keeps its place in the queue if the caller repeats it.
    Resend,
    /// The response to `Changes`.
    Changes(Box<ChangesResponse>),
    /// The wire form of [`ShardResponse::Written`](crate::ShardResponse::Written) in a control frame. Only the codec
    /// uses it.
    Written(u64),
}

// Both types are parts of larger archives on the wire, so their sizes must not change.
const _: () = assert!(size_of::<ArchivedLeaderRequest>() == 96 && size_of::<ArchivedLeaderResponse>() == 56);

impl LeaderResponse {
    /// The size of the rows in this response, for byte budgets.
    pub fn row_bytes(&self) -> usize {
        match self {
            Self::Changes(response) => response.found.size(),
            Self::Page(page) => page.size(),
            Self::Pages(found) => found.pages.iter().map(Page::size).sum(),
            _ => 0,
        }
    }
}
