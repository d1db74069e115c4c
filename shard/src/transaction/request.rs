//! What transactions, snapshots and merges ask a shard's leader, besides `Prepare` and `Commit`, and what comes of it.
//! Each of these requests may be repeated. Their archived layouts are part of the protocol.

// The derive makes types for the variants' fields without carrying the docs over.
#![allow(missing_docs)]

use super::small_bytes::SmallBytes;
use super::span::Span;
use super::step::{Cleanup, TransactionId};
use crate::machine::{DumpHead, StateMachine, StateView};
use crate::ownership::MergeRequest;
use crate::request::RequestId;
use floe_raft::{Bug, Index, Nanos, Term};
use rkyv::{Archive, Deserialize, Serialize};
use std::sync::{Arc, Mutex};

/// Names an optimistic lock or a pause. A shard never gives the same one twice.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Token(pub(super) Term, pub(super) u64);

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
            | Self::Merge(_) => false,
        }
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

/// What a transaction has read.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The optimistic lock under which it was read.
    pub lock: Token,
    /// The part of the asked span of which these are all rows.
    pub covered: Span,
    /// Key, version and value of each row, in the order that was asked for.
    pub rows: Vec<(SmallBytes, u64, SmallBytes)>,
}

impl Page {
    /// What it counts for in byte budgets.
    pub fn size(&self) -> usize {
        self.covered.size()
            + self.rows.iter().map(|(key, _, value)| 32 + key.len() + value.len()).sum::<usize>()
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
}

/// The state that an unbroken pause has kept.
pub struct Resumed {
    /// The snapshot that it belongs to.
    pub snapshot: u128,
    /// The last log entry in it.
    pub index: Index,
    /// Its rows.
    pub state: StateView,
    /// The same state for a backup, to be made durable.
    pub checkpoint: Option<Checkpoint>,
}

/// A copy of a shard's state that shares the shard's files until it is flushed.
pub struct Checkpoint {
    /// Where the state stands.
    pub head: DumpHead,
    /// The state. The lock only makes it `Sync`.
    pub machine: Mutex<Box<dyn StateMachine>>,
    /// The shard doesn't flush until this is dropped: the copy would link newer rows.
    pub flush_guard: Arc<()>,
}

/// What a leader needs other shards for. It is asked for again after `patience_ns`, until it is done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    pub id: TransactionId,
    pub primary: SmallBytes,
    /// Where the parts lie that are to be resolved.
    pub spans: Vec<Span>,
    /// The leader has the commit record, which is forgotten in the end. Else it has a part, and the primary is asked.
    pub has_record: bool,
    pub patience_ns: Nanos,
}

/// What transactions ask of a core's worker.
pub enum Event {
    /// A [`LeaderRequest`] has its reply. Refusals, and the results of cleanups, come as answers instead.
    Reply(RequestId, LeaderReply),
    /// The state is to be held, and the reply to this `Resume` is to name it.
    Resumed(RequestId, Box<Resumed>),
    /// For the node's coordinator.
    Recover(Recovery),
}
