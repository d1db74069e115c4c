//! The basics that all benchmarks share: options, errors, the data directory, the allocator and terminal output.

pub mod allocator;
pub mod error;
pub mod home;
pub mod options;
pub mod progress;
pub mod setup;
pub mod text;
