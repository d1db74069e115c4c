//! What a shard's leader hands out to transactions and snapshots. The archived layouts are part of the protocol.

// The derive makes types for the variants' fields without carrying the docs over.
#![allow(missing_docs)]

use super::small_bytes::SmallBytes;
use super::span::Span;
use super::step::TransactionId;
use crate::machine::{DumpHead, StateMachine, StateView};
use floe_raft::{Index, Nanos, Term};
use rkyv::{Archive, Deserialize, Serialize};
use std::sync::{Arc, Mutex};

/// Names an optimistic lock or a pause. A shard never gives the same one twice.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Token(pub(super) Term, pub(super) u64);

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
