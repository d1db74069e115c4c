//! The client side and the coordinator side of transactions, cross-shard batches and cross-shard snapshots.
//! `shard/src/transaction.rs` describes the commit protocol and the shards' side of it.
//!
//! Transactions use optimistic concurrency control. The client reads from shard leaders, buffers its writes, and
//! sends one batch whose conditions are its reads. The node that receives the batch coordinates its commit.
//!
//! All of this is async code over a `Port`, which provides the clock, random numbers and access to the shards, so
//! the simulator runs it unchanged. It needs no executor, because the thread that delivers a response also resumes
//! the task that waits for it (`task.rs`).
//!
//! | runs in | module | purpose |
//! |---|---|---|
//! | client | `interactive`, `scan`, `writes`, `write_set`, `deleted_ranges` | the `Transaction` API and its write buffer |
//! | client | `commit` | turns the reads and writes into a batch, and its response into the outcome |
//! | client | `retry`, `conflict` | the retry loop, and the reasons for conflicts |
//! | client | `reader`, `read_set`, `read_validator` | sends reads, records them, and validates that they are consistent |
//! | client | `appends` | versionstamped keys |
//! | client | `reread` | repeats the reads whose locks were lost, for example in a split |
//! | client | `queue_position` | the call's ticket and claims, which order it on contended keys |
//! | client | `caller`, `views` | sends a commit; holds and renews a snapshot |
//! | node | `service` | admits requests once the cluster has enabled transactions |
//! | node | `coordinator`, `plan` | retries a commit, and divides its batch by shard |
//! | node | `attempt`, `staging` | the commit protocols, in one round and in two; the choice between them |
//! | node | `turn`, `resolver` | queues a rejected commit; resolves prepared parts |
//! | node | `silent_shards` | remembers which shard a stuck recovery waits for |
//! | node | `snapshot`, `sharing` | takes a snapshot by pausing writers, once for all waiting callers |

mod appends;
mod attempt;
mod caller;
mod commit;
mod conflict;
mod coordinator;
mod deleted_ranges;
mod interactive;
mod plan;
mod queue_position;
mod read_set;
mod read_validator;
mod reader;
mod reread;
mod resolver;
mod retry;
mod scan;
mod service;
mod sharing;
mod silent_shards;
mod snapshot;
mod staging;
#[cfg(test)]
mod tests;
mod turn;
mod views;
mod write_set;
mod writes;

pub use appends::AppendedKey;
pub use caller::{Caller, RECHECKED_ROWS_MAX, commit_outcome};
pub use conflict::{Conflict, ConflictReason};
pub use coordinator::Coordinator;
pub use interactive::{Transaction, checked_key};
pub use scan::{TransactionPages, TransactionRows, TransactionScan, TransactionStream};
pub use service::Service;
pub use views::Views;
pub use write_set::Savepoint;
pub use writes::{LimitUsage, TransactionUsage};
