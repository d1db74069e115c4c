//! A shard's part in transactions and in snapshots across shards. There are no timestamps, and one version per key.
//!
//! A batch across shards is a two-phase commit. One shard, the *primary*, decides. Each other shard first evaluates and
//! locks its [`Part`]: its conditions and write intents.
//!
//! ```text
//! coordinator          other shard                       primary
//!
//! Prepare  --------->  evaluates, locks
//! Commit   ------------------------------------------->  evaluates, writes, notes a commit record
//!                      writes, unlocks  <-- Resolve ---  |
//!                                                        Forget: drops the record
//! (dies instead)       after a while  -- CheckStatus ->  no record: raises the coordinator's abort watermark
//! ```
//!
//! | state | where | module |
//! |---|---|---|
//! | prepared parts, commit records, watermarks | replicated, and saved with the rows | `lock_table` |
//! | what transactions have read | the leader's memory | `optimistic` |
//! | the places in line of calls that have lost once | the leader's memory | `claims` |
//! | when versions were applied; what is in flight | the leader's memory | `history`, `tail` |
//! | requests that wait for a lock, a claim or a pause | the leader's memory | `waiting` |
//! | ranges whose writers a snapshot has paused | the leader's memory | `pauses` |
//! | the age of parts and records | each replica's memory | `watch` |
//!
//! `step` has the log entries, and `apply` applies them. `request` has what else a leader is asked, and a replica's
//! `Participant` serves it. `leader_locks` says what waits for what. The engine has the coordinator.
//!
//! Invariants:
//! - A commit rests on no leader's memory: every replica evaluates its conditions and locks when it applies the entry.
//!   Only for large reads does the leader vouch instead, by the log that comes before the entry.
//! - No timer aborts a part. Only the primary's log does, or a coordinator whose `Commit` surely has no effect.
//! - Whoever may hold locks never waits, so there is no deadlock.

mod apply;
mod archived;
mod claims;
mod contention;
mod evaluate;
mod few_keys;
mod footprint;
mod history;
mod leader_locks;
mod lock_table;
mod optimistic;
mod page;
mod part;
mod participant;
mod pauses;
mod replica;
mod request;
mod small_bytes;
mod span;
mod span_index;
mod step;
mod tail;
#[cfg(test)]
mod tests;
mod waiting;
mod watch;

pub(crate) use contention::Contention;
pub use footprint::Footprint;
pub(crate) use lock_table::{LOCKS_ENCODED_BYTES_MAX, LockTable};
pub(crate) use page::PageUnderWay;
pub use part::{
    Change, Check, LOCKED_PART_BYTES_MAX, Part, RANGE_DELETES_MAX, TRANSACTION_BYTES_MAX, Voucher,
};
pub(crate) use participant::Participant;
pub use request::{Checkpoint, Claim, Page, Pages, READ_KEYS_MAX, Reads, Recovery, Resumed, Ticket, Token};
pub use small_bytes::SmallBytes;
pub use span::{Access, Span};
pub(crate) use span_index::SpanIndex;
pub use step::{Cleanup, STEP_VERSION, Step, TransactionId};
pub(crate) use watch::Watch;
pub use watch::{LockStats, OverdueLock};
