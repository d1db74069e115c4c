//! An inner part of `floe`, which promises no stable API.
//!
//! This crate decides what the files in a node's data directory mean, and carries out the disk calls of its cores. It
//! gets its files, time and threads only from `floe-os`, so the simulator runs it unchanged.
//!
//! | module | purpose |
//! |---|---|
//! | `startup` | the steps before and after the cores recover their replicas |
//! | `lock`, `machine_kind` | keep a second process, or another kind of state machine, out of the directory |
//! | `notes`, `cluster_notes`, `peers` | the small files with what a node knows about its cluster |
//! | `checkpoint_files` | the states of shards that a running backup needs, even after a restart |
//! | `calls`, `reads`, `zeros` | carry out a [`floe_wal::disk::DiskCall`] |
//! | `durable_dirs` | creates subdirectories so that they survive a power failure |
//! | `open_segments` | the cache of WAL files that are open for direct writes |

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests inspect and corrupt files"))]
#![deny(unsafe_code)]
#![allow(missing_docs, reason = "what is public here is so only for the other parts of floe")]

pub mod calls;
pub mod checkpoint_files;
pub mod cluster_notes;
mod durable_dirs;
pub mod lock;
mod machine_kind;
pub mod notes;
pub mod open_segments;
pub mod peers;
pub mod reads;
pub mod startup;
mod zeros;
