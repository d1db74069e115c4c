//! Floe's durable store: a key-value state machine backed by one log-structured merge tree (LSM tree) per shard.
//!
//! Applying a command changes only the shard's memtable. The store has no WAL of its own, because Raft log entries
//! are replayed after a crash. A background flush writes the memtable to SSTables, together with the header of a
//! Raft snapshot, so that the rows, the applied position (the *mark*), the membership and the state hash become
//! durable atomically. Size-tiered compaction keeps the number of sorted runs small. The manual's page on the store
//! (`docs/src/internals/store.md`) explains the design.
//!
//! A node opens one `Stores`, which holds everything that its shards share, and creates an `LsmStore` for each
//! replica.
//!
//! | modules | purpose |
//! |---|---|
//! | `lsm_store`, `state_hash` | the state machine, which runs on the shard's core |
//! | `memtable`, `ranges` | rows and range tombstones in memory, and the node's write buffer |
//! | `view`, `estimate` | point-in-time views that any thread can read, and size estimates for key ranges |
//! | `gaps` | *gaps*: key ranges known to contain only deleted rows, which scans skip |
//! | `flush`, `snapshot_format` | writing a memtable to SSTables, and the snapshot formats |
//! | `transfer` | sending a snapshot to a follower, and staging it there |
//! | `shrinkage` | noticing that a small memtable deletes or replaces much data |
//! | `checkpoint` | saving a small memtable without creating an SSTable |
//! | `tree`, `format`, `limiter` | the SSTables of a shard, their file format, and the rate limit for writing them |
//! | `error`, `salvage` | classifying errors, and dropping unreadable rows |
//! | `stores`, `compactors`, `removal` | resources shared by a node's shards, compaction threads, and deleting trees |
//!
//! In this crate's names, a *table* is an SSTable. The `Dump` of the `StateMachine` interface is a Raft snapshot, and
//! the *merges* of the `store_*` metrics are compactions.
//!
//! # Invariants
//!
//! - A core never waits for SSTable data.
//! - SSTables are published before the memtable whose rows they contain is released.
//! - A tree is live only if a snapshot recorded in the WAL refers to it. A tree that is behind its snapshot is
//!   corrupt. If it is ahead, the Raft log is replayed from the tree's own mark.
//!
//! Trees stay open for as long as they are in use. A shared file cache limits the number of open files.
//!
//! Each file has one owner that all its readers share, and no owner touches a file after the node has stopped.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests inspect and corrupt files"))]
#![deny(unsafe_code)]
#![allow(missing_docs, reason = "most of what is public here is so only for the other parts of floe")]

mod checkpoint;
mod compactors;
mod error;
mod estimate;
mod flush;
mod format;
mod gaps;
mod limiter;
mod lsm_store;
mod memtable;
mod ranges;
mod removal;
mod salvage;
mod settings;
mod shrinkage;
mod snapshot_format;
mod state_hash;
mod stores;
mod transfer;
mod tree;
mod view;

#[cfg(test)]
mod tests;

pub use lsm_store::LsmStore;
pub use salvage::salvage;
pub use settings::{Compaction, Compression, LsmSettings};
pub use stores::{BackgroundGuard, StoreMetrics, Stores};
pub use transfer::manifest;
pub use tree::{Corruption, tables_of_tree};
