//! Benchmarks of single components, and the baselines that Floe is compared with.

pub mod peer;
pub mod put_floor;
pub mod raft;
pub mod store;
