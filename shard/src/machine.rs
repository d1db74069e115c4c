//! The interface of a shard's state machine, and the in-memory implementation of it.
//!
//! - `state_machine` defines [`StateMachine`] and the things that it returns: [`Dump`], [`Stage`], [`Job`] and
//!   [`View`].
//! - `internals` defines [`StoreInternals`], which only the built-in stores implement.
//! - `job` runs other work as a job, and `kinds` names the built-in machines.
//! - `memory_store` and `memory_view` are the built-in in-memory store and its read path.
//! - `row_tree` and `stored_key` are its ordered map and key type, which the durable store's memtables use as well.
//! - `row_memory` limits the rows of a node's memory stores.
//! - `fetched` evaluates a command's conditions, for machines that keep rows on disk.
//! - `export` lets a follower copy a machine's files, and `maintenance` has the types for size estimates and manual
//!   compactions.
//!
//! Each replica owns one machine and calls it on the core's thread. The driver runs the machine's jobs and writes
//! its snapshots on background threads. This module knows nothing about Raft groups or cores.
//!
//! There are two invariants. The state is a function of the commands applied so far, and no method that is called
//! on the core blocks on the disk.

mod export;
mod fetched;
mod internals;
pub(crate) mod job;
pub mod kinds;
mod maintenance;
mod memory_store;
mod memory_view;
mod planted;
mod row_memory;
mod row_tree;
pub mod state_machine;
mod stored_key;

#[cfg(test)]
mod tests;

pub use crate::message::peer::FilePosition;
pub use crate::message::view::StateView;
pub use export::Export;
pub use fetched::Fetched;
pub use internals::StoreInternals;
pub use maintenance::{Compacting, Estimate};
pub use memory_store::{
    MEMORY_KIND, MEMORY_SNAPSHOT_MAGIC, MemoryStore, check_command, is_within, only_deletes,
};
pub(crate) use row_memory::ROW_OVERHEAD_BYTES;
pub use row_memory::RowMemory;
pub use row_tree::RowTree;
pub use state_machine::{
    BadPayload, CommandResult, Dump, DumpHead, Job, JobDone, Pressure, QueryResult, Rows, Stage,
    StateMachine, View,
};
pub use stored_key::StoredKey;
