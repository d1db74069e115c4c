//! Tests of the WAL as a whole. They check its guarantees with a simulated disk that loses unsynced writes, and a
//! simple model of the shards' states.

mod chain;
mod corruption;
pub(crate) mod crash;
mod disk;
mod model;
mod mutated;
mod parity;
mod progress;
mod space;
mod survey;
