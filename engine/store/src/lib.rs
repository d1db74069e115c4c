//! The durable store: a state machine whose rows lie in tables on disk. Memtables above them hold what came since.
//!
//! - `lsm_store`, `state_hash`: the state machine, on the core;
//! - `memtable`, `ranges`: rows and deleted ranges in memory, and the node's budget for them;
//! - `view`: a state at one moment, for readers on any thread; `estimate`: the size of a range in it;
//! - `gaps`: key ranges that are empty because their rows were deleted; scans jump over them;
//! - `flush`, `staging`, `snapshot_format`: how a memtable or a leader's snapshot gets into the tables, and what
//!   snapshots look like;
//! - `manifest`, `export`, `unflushed`, `download`: how tables and memtables travel to a follower as they are;
//! - `checkpoint`: how a small memtable is saved without a table;
//! - `tree`, `format`, `limiter`: the tables, their bytes, and the pace at which they are written;
//! - `error`: tells corruption, a full disk and other I/O errors apart; `salvage`: drops unreadable rows;
//! - `stores`, `compactors`: what the shards of a node share, and the threads that compact.
//!
//! A command changes only the memtable. A flush writes the memtable into the shard's tables together with the
//! snapshot's head, so that mark, members, state hash and rows become durable at once.
//!
//! Invariants:
//! - A core never waits for tables.
//! - Tables are published before the memtable whose rows they hold is released.
//! - A tree is live only if a snapshot named in the log refers to it. A tree that is behind its snapshot is damaged.
//!   If it is ahead, the log is replayed from the tree's own mark.
//!
//! Trees stay open. A shared cache bounds the open files.

#![deny(unsafe_code)]
#![allow(missing_docs, reason = "most of what is public here is so only for the other parts of floe")]

mod checkpoint;
mod compactors;
mod download;
mod error;
mod estimate;
mod export;
mod flush;
mod format;
mod gaps;
mod limiter;
mod lsm_store;
pub mod manifest;
mod memtable;
mod ranges;
mod removal;
mod salvage;
mod settings;
mod snapshot_format;
mod staging;
mod state_hash;
mod stores;
mod tree;
mod unflushed;
mod view;

#[cfg(test)]
mod tests;

pub use lsm_store::LsmStore;
pub use salvage::salvage;
pub use settings::{Compaction, Compression, LsmSettings};
pub use stores::{Figures, Janitor, Stores};
pub use tree::{Corruption, tables_of_tree};
