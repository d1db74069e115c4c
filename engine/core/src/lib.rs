//! All of a node that the simulator runs, above the replicas and the log. It knows neither sockets, TLS nor tables.
//!
//! | module | its job |
//! |---|---|
//! | [`worker`] | one core: start, turns, routing of requests, stop |
//! | [`seam`] | a core's inputs and effects |
//! | [`watch`] | a consumer's side of a watch |
//! | [`expiry`] | marks and sweeps the rows that the placement driver's rules let expire |
//! | [`transaction`] | transactions, batches across shards and snapshots, for callers and coordinators |
//! | [`merge`] | carries out the merges that the placement driver orders |
//! | [`views`] | the states that a core publishes or holds for readers |
//! | [`routing`] | which shard has a key, when a request is sent again, and where its answer arrives |
//! | [`protocol`] | what travels between processes, and its encodings |
//! | [`op`] | what callers ask, and what comes of it |
//! | [`placement`] | a cluster that changes: registry, placement driver, planner, recovery |
//!
//! Each module uses only those below it. This crate is a part of `floe`, and promises no stable interface.

#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "most of what is public here is so only for the other parts of floe")]

pub mod boot_record;
pub mod bounds;
pub mod error;
pub mod expiry;
pub mod key_text;
pub mod merge;
pub mod metrics;
pub mod op;
pub mod placement;
pub mod protocol;
pub mod routing;
pub mod scan_options;
pub mod seam;
pub mod transaction;
pub mod tuning;
pub mod views;
pub mod watch;
pub mod worker;
