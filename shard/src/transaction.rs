//! A shard's part in transactions and in snapshots across shards. There are no timestamps, and one version per key.
//!
//! A batch across shards is a two-phase commit. One shard, the *primary*, decides. Each other shard first judges and
//! locks its [`Part`].
//!
//! ```text
//! coordinator          other shard                       primary
//!
//! Prepare  --------->  judges, locks
//! Commit   ------------------------------------------->  judges, writes, notes a commit record
//!                      writes, unlocks  <-- Resolve ---  |
//!                                                        Forget: drops the record
//! (dies instead)       after a while  -- CheckStatus ->  no record: raises the coordinator's abort watermark
//! ```
//!
//! | state | where | module |
//! |---|---|---|
//! | prepared parts, commit records, watermarks | replicated, and saved with the session table | `lock_table` |
//! | what transactions have read | the leader's memory | `optimistic` |
//! | requests that wait for a lock or a pause | the leader's memory | `waiting` |
//! | ranges whose writers a snapshot has paused | the leader's memory | `pauses` |
//! | the age of parts and records | each replica's memory | `watch` |
//!
//! `step` has the log entries, and `apply` applies them. `request` has what else a leader is asked, and `leader` serves
//! it. The engine has the coordinator.
//!
//! Invariants:
//! - A commit rests on no leader's memory: every replica judges its conditions and locks when it applies the entry.
//! - No timer aborts a part. Only the primary's log does, or a coordinator whose `Commit` surely has no effect.
//! - Whoever may hold locks never waits, so there is no deadlock.

mod apply;
mod judge;
mod leader;
mod lock_table;
mod optimistic;
mod part;
mod pauses;
mod request;
mod small_bytes;
mod span;
mod span_index;
mod step;
mod tenure;
#[cfg(test)]
mod tests;
mod waiting;
mod watch;

pub(crate) use apply::AwaitedVerdict;
pub(crate) use leader::PageUnderWay;
pub(crate) use lock_table::{LOCKS_ENCODED_BYTES_MAX, LockTable};
pub use part::{Change, Check, Part, RANGE_DELETES_MAX, TRANSACTION_BYTES_MAX};
pub use request::{Checkpoint, Event, LeaderReply, LeaderRequest, Page, Recovery, Resumed, Token};
pub use small_bytes::SmallBytes;
pub use span::Span;
pub(crate) use step::unarchive;
pub use step::{Cleanup, STEP_VERSION, Step, TransactionId};
pub(crate) use tenure::Tenure;
pub(crate) use watch::Watch;
pub use watch::{LockStats, OverdueLock};
