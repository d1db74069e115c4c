//! Benchmarks of transactions and snapshots. All but `reads` can kill nodes, and check their results afterwards.

pub mod bank;
pub mod reads;
pub mod tpcc;
