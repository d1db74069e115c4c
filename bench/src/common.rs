//! The basics that all benchmarks share: options, errors, the data directory, the allocator and terminal output.

pub mod allocator;
pub mod data_dir;
pub mod error;
pub mod options;
pub mod progress;
pub mod setup;
pub mod text;
