//! The callers' and the nodes' part in transactions, batches across shards and snapshots.
//! `shard/src/transaction.rs` draws the protocol.
//!
//! Each of these is an async function over a `Port`, which gives it time, random numbers and the way to the shards.
//! So the simulator runs them as they are. They need no executor: the thread that brings an answer goes on with them
//! (`task.rs`).
//!
//! | where | module | its job |
//! |---|---|---|
//! | caller | `interactive`, `scan` | a transaction's calls and attempts, over its `write_set` |
//! | caller | `reader` | its reads, with their `read_set`, their common `moment`, and the call's `place` in line |
//! | caller | `caller`; `views` | sends a commit; holds a snapshot |
//! | node | `service` | takes their requests, once the cluster has enabled transactions |
//! | node | `coordinator` | the two-phase commit: `plan` cuts a batch, `turn` waits in line, `resolver` cleans up |
//! | node | `snapshot`, `sharing` | pauses the writers of some ranges, for all callers that wait |

mod caller;
mod coordinator;
mod interactive;
mod moment;
mod place;
mod plan;
mod read_set;
mod reader;
mod resolver;
mod scan;
mod service;
mod sharing;
mod snapshot;
#[cfg(test)]
mod tests;
mod turn;
mod views;
mod write_set;

pub use caller::{Caller, RECHECKED_ROWS_MAX, commit_outcome};
pub use coordinator::Coordinator;
pub use interactive::{Transaction, checked_key};
pub use scan::{TransactionPages, TransactionRows, TransactionScan, TransactionStream};
pub use service::Service;
pub use views::Views;
pub use write_set::Savepoint;
