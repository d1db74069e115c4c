//! One replica: its Raft group, its state machine, and the requests that are waiting for either.
//!
//! - `replica` defines `Replica`, and applies log entries.
//! - `requests` validates, proposes and answers requests, and `refusals` builds the rejections.
//! - `proposals` matches writes to log entries, and `reads` matches reads to read indexes.
//! - `preread` checks that a sole voter will be able to apply a command before it proposes it.
//! - `system_state` holds the replicated sessions, locks and ownership.
//! - `members` changes the membership, and `routes` says where the members can be reached.
//! - `work` holds everything that is in progress, which an idle replica does not allocate. `context` is what that
//!   work may borrow from the replica.
//! - `detach` copies long-lived entries out of shared buffers.
//! - `interner` deduplicates values that many replicas of a core have in common.
//!
//! The core's `ReplicaTable` owns the replicas. Code in this module never looks at another replica of the core.
//!
//! Invariant: `flushed <= applied <= min(commit, own durable index)`.

mod context;
mod detach;
mod interner;
mod members;
mod preread;
mod proposals;
mod reads;
mod refusals;
mod replica;
mod requests;
mod routes;
mod system_state;
mod work;

pub(crate) use context::ReplicaContext;
pub(crate) use interner::Interner;
pub use members::FOUNDED_AT;
pub(crate) use members::{ChangeAttempt, RequestedChange, encode_newcomers};
pub(crate) use reads::{PendingRead, ReadKind};
pub(crate) use replica::{ADMIN_VERSION, ApplyOutcome, Base, Lifecycle, OWN_WRITE, OnDurable, Replica};
pub(crate) use routes::Routes;
pub(crate) use system_state::SystemState;
pub(crate) use work::{Fetching, OwnRecord};
