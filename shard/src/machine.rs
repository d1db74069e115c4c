//! What holds a shard's rows: the trait that a replicated state machine implements, and the machine in memory.
//!
//! - `state_machine`: [`StateMachine`] and what it hands out: [`Dump`], [`Stage`], [`Job`], [`View`];
//! - `state_view`: a state that readers hold;
//! - `memory_store`, `memory_view`: the built-in machine, an ordered map in memory, and how it is read;
//! - `row_tree`, `stored_key`: the map and its keys, which machines with files of their own use, too;
//! - `fetched`: what a command's conditions look at, for machines whose rows may lie on a disk.
//!
//! Each replica owns one machine and calls it on the core; a driver runs its jobs and writes its snapshots on threads
//! of their own. This module knows neither Raft groups nor cores.
//!
//! Invariants: a state is a function of the commands applied so far; nothing that is called on the core waits for a
//! disk.

mod export;
mod fetched;
mod memory_store;
mod memory_view;
mod row_tree;
pub mod state_machine;
mod state_view;
mod stored_key;
mod upkeep;

#[cfg(test)]
mod tests;

pub use export::{Export, FilePlace};
pub use fetched::Fetched;
pub use memory_store::{MEMORY_DUMP_MAGIC, MEMORY_KIND, MemoryStore, check_command, is_within, only_deletes};
pub use row_tree::RowTree;
pub use state_machine::{
    BadPayload, CommandResult, Dump, DumpHead, Job, JobDone, Pressure, QueryResult, Rows, Stage,
    StateMachine, View,
};
pub use state_view::StateView;
pub use stored_key::StoredKey;
pub use upkeep::{Compacting, Estimate};
