//! One replica: its Raft group, its state machine, and the requests that are waiting for either.
//!
//! - `state` defines `Replica`, and applies log entries.
//! - `requests` validates, proposes and answers requests, and `leader_requests` dispatches those of other features.
//! - `proposals` matches writes to log entries, and `reads` matches reads to read indexes.
//! - `preread` checks that a sole voter will be able to apply a command before it proposes it.
//! - `members` changes the membership, and `announcements` sends the descriptor to new and removed members.
//! - `work` holds everything that is in progress, which an idle replica does not allocate.
//! - `transactions`, `changes` and `merges` lend the replica to those features' state, and propose their entries.
//! - `wal_snapshot` keeps a snapshot that is stored in the WAL, and `health` says what a corrupt replica may do.
//! - `reports` builds the replica's status.
//! - `detach` copies long-lived entries out of shared buffers.
//! - `interner` deduplicates values that many replicas of a core have in common.
//!
//! The core's `ReplicaTable` owns the replicas. Code in this module never looks at another replica of the core.
//!
//! Invariant: `flushed <= applied <= min(commit, own durable index)`.

mod announcements;
mod changes;
mod detach;
mod health;
mod interner;
mod leader_requests;
mod members;
mod merges;
mod preread;
mod proposals;
mod reads;
mod reports;
mod requests;
mod state;
pub(crate) mod table;
mod transactions;
mod wal_snapshot;
mod work;

pub(crate) use interner::Interner;
pub use members::FOUNDED_AT;
pub(crate) use members::{ChangeAttempt, RequestedChange, encode_newcomers};
pub(crate) use state::{ADMIN_VERSION, Lifecycle, OWN_WRITE, OnDurable, Replica};
pub(crate) use work::{ApplyWait, OwnRecord};
