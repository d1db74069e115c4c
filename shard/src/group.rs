//! One shard's copy on this core: its Raft group, its state machine, and what waits for either.
//!
//! - `replica`: the copy itself, and how it applies an entry;
//! - `requests`: what it does with callers' requests; `refusals`: how it says no;
//! - `system_state`: its sessions, locks and ownership;
//! - `proposals`, `reads`: which request waits for which entry, and which read for which index;
//! - `members`: who belongs to the shard, and how that changes; `routes`: where they are reached;
//! - `work`: what a replica has under way, of which an idle one has nothing; `context`: what that may use of it;
//! - `detach`: when an entry that stays in the log gets memory of its own;
//! - `interner`: what replicas of one core have in common and hold once.
//!
//! The core's `Table` owns the replicas. Nothing here knows of another replica.
//!
//! Invariant: flushed <= applied <= min(commit, own durable index).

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

pub(crate) use context::Context;
pub(crate) use interner::Interner;
pub use members::FOUNDED_AT;
pub(crate) use members::{Asked, AskedChange, encode_newcomers};
pub(crate) use reads::{PendingRead, Reading};
pub(crate) use replica::{ADMIN_VERSION, Applied, Base, Lifecycle, OWN_WRITE, OnDurable, Replica};
pub(crate) use routes::Routes;
pub(crate) use system_state::SystemState;
pub(crate) use work::Fetching;
