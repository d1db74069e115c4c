//! Benchmarks of transactions and exactly-once counters. Each can kill nodes, and checks its results afterwards.

pub mod bank;
pub mod counters;
pub mod tpcc;
