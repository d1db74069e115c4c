//! What Floe needs of the operating system: clocks, threads, descriptors, free space and system calls.
//!
//! This crate is a part of `floe`, and promises no stable interface.

#![deny(unsafe_code)]
#![allow(missing_docs, reason = "most of what is public here is so only for the other parts of floe")]

pub mod clock;
pub mod latency;
pub mod open_files;
pub mod pool;
pub mod space;
pub mod sys;
