//! The requests that transactions and snapshots send to a shard's leader, and their responses. The archived layouts
//! are part of the wire protocol.

// The rkyv derive generates types for the fields of variants, but does not copy their documentation.
#![allow(missing_docs)]

use crate::message::command::transaction::{Access, Check, SmallBytes, Span, Token, TransactionId};
use crate::message::ids::Route;
use floe_raft::Nanos;
use rkyv::{Archive, Deserialize, Serialize};

/// The maximum number of keys in one read request.
pub const READ_KEYS_MAX: usize = 256;

/// A call's priority on contended keys. The lower ticket goes first.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    /// One more than the highest number that the caller had seen when it drew the ticket.
    pub number: u64,
    /// A random number, which breaks ties.
    pub call: u64,
}

/// A transaction's read of some keys, or of the first page of one range.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Reads {
    /// The reader whose optimistic lock should cover the rows, or `None` for an unchecked read.
    pub reader: Option<u128>,
    /// If set, the read claims its rows.
    pub ticket: Option<Ticket>,
    /// The spans to read, each with the access that the transaction intends.
    pub spans: Vec<(Span, Access)>,
    /// The maximum number of rows from a range, or 0 for no limit.
    pub limit: u32,
    pub reverse: bool,
    pub is_keys_only: bool,
    /// Marks the first request of a retried attempt, which the metrics count.
    pub begins_retry: bool,
    /// A key may be read from a committed part that is not written yet. Such a row has version 0.
    pub accepts_decided: bool,
    /// A node may serve the keys from a published view if their rows are old. It then takes no lock, and the pages have
    /// [`Token::NONE`].
    pub accepts_unlocked: bool,
}

const _: () = assert!(size_of::<ArchivedReads>() == 80, "the archived layout is part of the protocol");

/// The response to [`Reads`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Pages {
    /// One page for each of the first spans, and at least one. All are read from the same state.
    pub pages: Vec<Page>,
    /// A lower bound on how long the pages have been unchanged.
    pub age_ns: Nanos,
    /// The highest ticket number that the leader's core has seen.
    pub highest_ticket: u64,
    /// If the read has no ticket, the position of a page whose rows a call with a ticket intends to write. Release
    /// 0.4 has a `bool` and zeroed padding here, which read as `None` or as the first page.
    pub claimed: Option<u8>,
}

impl Pages {
    /// Wraps pages without an age or claim information.
    pub fn without_age(pages: Vec<Page>) -> Self {
        Self { pages, age_ns: 0, highest_ticket: 0, claimed: None }
    }
}

/// Queues a rejected commit in one shard. The leader responds when nothing blocks the commit any more.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub ticket: Ticket,
    /// The spans to claim. A key that will be locked for writing is also listed as read.
    pub spans: Vec<(Span, Access)>,
    /// The transaction's reads. If one has changed or is about to, the leader reports a conflict instead of
    /// waiting.
    pub reads: Vec<Check>,
}

/// The result of reading one key, or the first part of a range.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The optimistic lock under which it was read.
    pub lock: Token,
    /// The part of the requested span for which `rows` is complete.
    pub covered: Span,
    /// The key, version and value of each row, in the requested order.
    pub rows: Vec<(SmallBytes, u64, SmallBytes)>,
}

impl Page {
    /// The size that counts against byte budgets.
    pub fn size(&self) -> usize {
        self.covered.size()
            + self.rows.iter().map(|(key, _, value)| 32 + key.len() + value.len()).sum::<usize>()
    }
}

/// A leader's request to finish a transaction, which involves other shards. The node's `Resolver` carries it out.
/// The leader repeats it after `timeout_ns` until the part or record is gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionRecovery {
    pub id: TransactionId,
    /// The shard that has the part or record, at its current range epoch.
    pub route: Route,
    /// The key of the commit record, or the primary key of the part.
    pub key: SmallBytes,
    /// The spans of the parts to resolve.
    pub spans: Vec<Span>,
    pub kind: RecoveryKind,
    pub timeout_ns: Nanos,
}

/// What the leader has of the transaction that it asks to be finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryKind {
    /// A commit record, which is removed at the end.
    Record,
    /// A part whose outcome only the primary knows.
    Part,
    /// The primary's staged part. The outcome depends on whether all other parts are staged.
    StagedPrimary,
}
