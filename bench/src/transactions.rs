//! Benchmarks of transactions, snapshots and exactly-once counters. All but `reads` can kill nodes, and check their
//! results afterwards.

pub mod bank;
pub mod counters;
pub mod reads;
pub mod tpcc;
