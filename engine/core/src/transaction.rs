//! The client side and the coordinator side of transactions, cross-shard batches and cross-shard snapshots.
//! `shard/src/state/transaction.rs` describes the commit protocol and the shards' side of it.
//!
//! Transactions use optimistic concurrency control. The client reads from shard leaders, buffers its writes, and
//! sends one batch whose conditions are its reads. The node that receives the batch coordinates its commit.
//!
//! All of this is async code over a `Port`, which provides the clock, random numbers and access to the shards, so
//! the simulator runs it unchanged. It needs no executor of its own: `routing/task.rs` says which thread runs what.
//!
//! The module `client` runs in the application's process, and `coordinator` in the node that receives a commit or a
//! snapshot request. Neither depends on the other. `common` has the few helpers that both use, and `view_list` the
//! form in which a very long list of views passes between them.

mod client;
mod common;
mod coordinator;
#[cfg(test)]
mod tests;
mod view_list;

pub use client::{
    AppendedKey, Caller, Conflict, ConflictReason, LimitUsage, RECHECKED_ROWS_MAX, Savepoint, SnapshotCache,
    Transaction, TransactionPages, TransactionRows, TransactionScan, TransactionStream, TransactionUsage,
    Views, checked_key, commit_outcome,
};
pub use coordinator::{Coordinator, Service};
