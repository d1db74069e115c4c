//! Tests of the log as a whole. They check its promises against a disk that loses unsynced writes and a simple model of
//! the shards' states.

mod chain;
mod corruption;
mod crash;
mod disk;
mod model;
mod mutated;
mod space;
mod survey;
