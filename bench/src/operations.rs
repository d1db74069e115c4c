//! Benchmarks of cluster operations, such as imports, splits and moves, and of idle shards.

pub mod elastic;
pub mod idle;
pub mod import;
pub mod merge;
pub mod split;
