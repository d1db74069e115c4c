//! The shard's side of transactions and of cross-shard snapshots. The client and the coordinator are in
//! `engine/core/src/transaction.rs`.
//!
//! Floe has no timestamps and keeps one version per key. A transaction's reads become the conditions of one batch,
//! and a batch that spans shards uses two-phase commit. Each shard receives a [`Part`]: its conditions and writes.
//! One shard, the *primary*, decides the outcome. Every other shard first *prepares* its part: it checks the
//! conditions, locks the keys, and stores the writes as intents.
//!
//! ```text
//! coordinator         other shard                        primary
//!
//! Prepare  ---------> checks and locks
//! Commit   --------------------------------------------> checks, writes, stores a commit record
//!                     writes and unlocks <-- Resolve --- (sent by its leader)
//!                                                        Forget: removes the record
//!
//! If the coordinator dies before Commit:
//!                     after the part's time to live
//!                     -------- CheckStatus ------------> no record: raises the abort watermark
//!                     discards and unlocks
//! ```
//!
//! A *staged* commit takes one round instead of two. Every shard, including the primary, receives `Stage` at once,
//! and the transaction has committed when all of them have confirmed that to the coordinator. If a confirmation is
//! missing, the first `Decide` in the primary's log settles the outcome (`locks/lock_table.rs`).
//!
//! | state | location | module |
//! |---|---|---|
//! | prepared parts, commit records, abort watermarks | replicated, and saved with the rows | `crate::state::locks` |
//! | optimistic locks on what transactions have read | the leader's memory | `optimistic` |
//! | claims, which queue the calls that have conflicted | the leader's memory | `claims` |
//! | outcomes whose `Resolve` is not applied yet | the leader's memory | `decisions` |
//! | when versions were applied; writes in flight | the leader's memory | `history`, `inflight_writes` |
//! | requests that wait for a lock, a claim or a pause | the leader's memory | `waiting` |
//! | ranges whose writers a snapshot has paused | the leader's memory | `pauses` |
//! | the age of parts and records | each replica's memory | `crate::multi_raft::transaction` |
//!
//! `message/command/transaction/step.rs` defines the log entries, and `apply` applies them.
//! `message/leader_request/transaction.rs` defines the requests that need no log entry, which a replica's `Participant`
//! serves. `leader_locks` decides what waits for what. This module re-exports the types of those entries and requests
//! for the engine.
//!
//! Invariants:
//!
//! - A commit does not depend on a leader's memory, because every replica checks the conditions and locks when it
//!   applies the entry. The exception is a large scan, which the leader validates against the log that precedes the
//!   entry (`LeaderValidatedRange`).
//! - A timeout never aborts a part. Only the primary's log does, or a coordinator whose `Commit`, or one of whose
//!   `Stage` entries, is guaranteed not to have been applied.
//! - A transaction that may hold locks never waits, so there are no deadlocks.
//!
//! `Prepare`, `Stage` and `Commit` travel as ordinary writes, or inside `Propose` if they have a ticket. The
//! cleanups, such as `Resolve`, are separate requests. Every store checks conditions with the same code, directly on
//! the log entry's archive. If the rows are on disk, a background job evaluates the conditions and returns only the
//! result.

mod apply;
mod claims;
mod decisions;
mod evaluate;
mod footprint;
mod history;
mod inflight_writes;
mod leader_locks;
mod lock_stats;
mod optimistic;
mod page;
mod participant;
mod pauses;
mod planted;
#[cfg(test)]
mod tests;
mod waiting;

pub use crate::message::command::transaction::{
    Access, Append, Change, Check, Cleanup, LOCKED_PART_BYTES_MAX, LeaderValidatedRange, MUTATED_BYTES_MAX,
    Mutation, PART_BYTES_MAX, Part, RANGE_DELETES_MAX, STEP_VERSION, STEP_VERSION_MUTATIONS, SmallBytes,
    Span, TRANSACTION_BYTES_MAX, Token, TransactionId, TransactionStep, decode_mutating_batch,
    with_checked_appends, with_keys_read, with_precise_mutations, witness_of,
};
pub use crate::message::leader_request::{
    Claim, Page, Pages, READ_KEYS_MAX, Reads, RecoveryKind, Ticket, TransactionRecovery,
};
pub use crate::state::locks::LockTableItem;
pub use crate::state::pause_view::{Checkpoint, PauseView};
pub(crate) use apply::{StepEntry, TIMEOUT_MIN_NS};
pub use footprint::Footprint;
pub use history::ViewNote;
pub use lock_stats::{LockStats, OverdueLock};
pub(crate) use participant::Participant;
pub(crate) use waiting::Blocked;
