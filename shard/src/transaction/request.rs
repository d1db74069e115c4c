//! What transactions and snapshots ask of a shard's leader, and what it hands out. The
//! archived layouts are part of the protocol.

// The derive makes types for the variants' fields without carrying the docs over.
#![allow(missing_docs)]

use super::part::Check;
use super::small_bytes::SmallBytes;
use super::span::{Access, Span};
use super::step::TransactionId;
use crate::machine::{DumpHead, StateMachine, StateView};
use floe_raft::{Index, Nanos, Term};
use rkyv::{Archive, Deserialize, Serialize};
use std::sync::{Arc, Mutex};

/// Names an optimistic lock or a pause. A shard never gives the same one twice.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Token(pub(super) Term, pub(super) u64);

/// Most keys that a leader reads for one request.
pub const READ_KEYS_MAX: usize = 256;

/// A call's place in line. The lower one comes first.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    /// One above the highest number that the call had heard of.
    pub number: u64,
    /// A random number, which breaks ties.
    pub call: u64,
}

/// A transaction's read of some keys, or of the first page of one range.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Reads {
    /// Whose optimistic lock is to cover the rows, if any.
    pub reader: Option<u128>,
    /// With a ticket the read claims its rows.
    pub ticket: Option<Ticket>,
    /// Each with what the transaction is going to do there.
    pub spans: Vec<(Span, Access)>,
    /// Most rows of a range; 0 = any number.
    pub limit: u32,
    pub reverse: bool,
    pub is_keys_only: bool,
    /// It is the first request of a call's repeated attempt. The metrics count those.
    pub begins_retry: bool,
}

/// The reply to [`Reads`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Pages {
    /// One for each of the first spans, and at least one. All are of one state.
    pub pages: Vec<Page>,
    /// For how long they have surely been unchanged.
    pub age_ns: Nanos,
    /// The highest number of a ticket that the leader's core has seen.
    pub highest_ticket: u64,
    /// The read has no ticket, and a call with one is going to write these rows.
    pub are_claimed: bool,
}

impl Pages {
    /// Pages of which nothing more is known.
    pub fn undated(pages: Vec<Page>) -> Self {
        Self { pages, age_ns: 0, highest_ticket: 0, are_claimed: false }
    }
}

/// A commit that was refused waits for its turn in one shard.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub ticket: Ticket,
    /// A key that is to be locked for writing counts as read, too.
    pub spans: Vec<(Span, Access)>,
    /// What a transaction has read. If that has changed, or is about to, waiting is of no use.
    pub reads: Vec<Check>,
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
