//! Benchmarks of reads, writes and watches.

pub mod cluster;
pub mod overload;
pub mod soak;
pub mod watch;
