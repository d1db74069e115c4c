//! Floe's interface to the operating system: the file layer, clocks, thread pools, free disk space and system
//! calls. It also throttles the log output of the crates above it.
//!
//! This crate is internal to `floe`, and has no stable API.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests inspect and corrupt files"))]
#![deny(unsafe_code)]
#![allow(missing_docs, reason = "most of what is public here is so only for the other parts of floe")]

pub mod clock;
pub mod counter;
pub mod environment;
pub mod large_reads;
pub mod latency;
pub mod log_throttle;
pub mod open_files;
pub mod pool;
pub mod space;
pub mod sys;
pub mod vfs;
