//! The callers' and the nodes' part in transactions, batches across shards and snapshots.
//! `shard/src/transaction.rs` draws the protocol.
//!
//! Each of these is an async function over a `Port`, which gives it time, random numbers and the way to the shards.
//! So the simulator runs them as they are. They need no executor: the thread that brings an answer goes on with them
//! (`task.rs`).
//!
//! - `interactive`: a caller's transaction, with its `read_set` and `write_set`; `caller` sends its commit;
//! - `service`: where a node takes these, once the cluster has enabled transactions;
//! - `coordinator`: the two-phase commit, and recovery; `plan` cuts a batch into its shards' parts;
//! - `snapshot`: pauses the writers of some ranges, and has their leaders keep views.

mod caller;
mod coordinator;
mod interactive;
mod plan;
mod read_set;
mod service;
mod snapshot;
mod write_set;

pub use caller::{Caller, commit_outcome};
pub use coordinator::Coordinator;
pub use interactive::Transaction;
pub use service::Service;
pub use snapshot::{normalized, release_views};
