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
//! | requests that wait for a lock or a pause | the leader's memory | `waiting` |
//! | ranges whose writers a snapshot has paused | the leader's memory | `pauses` |
//! | the age of parts and records | each replica's memory | `watch` |
//!
//! `step` has the log entries, and `apply` applies them. `request` has what else a leader is asked, and a replica's
//! `Participant` serves it. That owns all that is in the leader's memory. The engine has the coordinator.
//!
//! Invariants:
//! - A commit rests on no leader's memory: every replica evaluates its conditions and locks when it applies the entry.
//! - No timer aborts a part. Only the primary's log does, or a coordinator whose `Commit` surely has no effect.
//! - Whoever may hold locks never waits, so there is no deadlock.

mod apply;
mod evaluate;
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
#[cfg(test)]
mod tests;
mod waiting;
mod watch;

pub(crate) use lock_table::{LOCKS_ENCODED_BYTES_MAX, LockTable};
pub(crate) use page::PageUnderWay;
pub use part::{Change, Check, Part, RANGE_DELETES_MAX, TRANSACTION_BYTES_MAX};
pub(crate) use participant::Participant;
pub use request::{Checkpoint, Page, Recovery, Resumed, Token};
pub use small_bytes::SmallBytes;
pub use span::Span;
pub use step::{Cleanup, STEP_VERSION, Step, TransactionId};
pub(crate) use waiting::Blocker;
pub(crate) use watch::Watch;
pub use watch::{LockStats, OverdueLock};
