//! Takes a core from its data directory to running replicas, in this order:
//!
//! | module | step |
//! |---|---|
//! | `boot`, `progress` | core 0 validates the boot record, replaces the progress file, and increments the boot epoch |
//! | `start` | each core reads its WAL streams and snapshots |
//! | `restore` | it opens its WAL for writing, and restores its replicas |
//! | `bootstrap` | a new node agrees with the other founders on whether to create the initial shards |
//! | `settle` | core 0 removes the WAL streams of earlier core counts |
//!
//! The core is already running during the last two steps.

pub mod boot;
pub(super) mod bootstrap;
mod progress;
pub(super) mod restore;
pub mod settle;
pub mod start;
