//! The deterministic part of a Floe node, built on the replicas (`floe-shard`) and the write-ahead log
//! (`floe-wal`). It knows nothing about sockets, TLS or SSTables, so the simulator runs it unchanged.
//!
//! Start with `Op`, which lists everything that a caller can ask for, and `Worker::step`, which is one iteration of
//! a core's event loop.
//!
//! | module | responsibility |
//! |---|---|
//! | [`worker`] | one core: startup, the event loop, request routing and shutdown |
//! | [`seam`] | the interface between a core and its I/O driver: inputs and effects |
//! | [`watch`] | the consumer's side of a watch |
//! | [`expiry`] | finds and deletes the rows whose TTL has passed |
//! | [`transaction`] | transactions, batches across shards and snapshots, for callers and coordinators |
//! | [`health`] | what can be wrong with a node, and how its file calls are judged |
//! | [`merge`] | executes the shard merges that the placement driver orders |
//! | [`views`] | the read-only states that a core publishes or holds for readers |
//! | [`routing`] | finds a key's shard, retries requests, and delivers responses to callers |
//! | [`protocol`] | the messages between processes, and their encodings |
//! | [`progress`] | the file that exposes a WAL without its end, or an older copy of a directory |
//! | [`op`] | requests and their responses |
//! | [`placement`] | cluster management: the registry, the placement driver, the planner and recovery |
//!
//! Each module depends only on those below it in the table. This crate is an internal part of `floe` and has no
//! stable interface, apart from the types that `floe` re-exports.

#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "most items are public only for floe's other crates")]

pub mod boot_record;
pub mod bounds;
pub mod error;
pub mod expiry;
pub mod health;
pub mod initial_ids;
pub mod key_text;
pub mod merge;
pub mod metrics;
pub mod op;
pub mod placement;
pub mod progress;
pub mod protocol;
pub mod routing;
pub mod scan_options;
pub mod seam;
pub mod transaction;
pub mod tuning;
pub mod views;
pub mod watch;
pub mod worker;
