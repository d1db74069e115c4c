//! A cluster that changes: which nodes it has, and where its replicas should be. Nothing here does I/O or reads a
//! clock.
//!
//! ```text
//!  every node                                        the node that leads the meta shard
//!
//!  cores -- what they lead -->  Board  -- Report -->  Steward: knows who is heard, and all descriptors
//!        <-- moves ------------        <- Registry -    | planner: which moves come next
//!                                 |                     v
//!  transport, clients <-- nodes --+                   rows of the meta shard: registry, directory
//! ```
//!
//! - `registry`: nodes, settings and moves; every node has a copy.
//! - `directory`: the newest descriptor of each shard that a leader has reported.
//! - `meta_request`: what nodes and operators ask.
//! - `placement_driver`: answers meta requests, and changes the registry.
//! - `planner`: finds moves that repair, drain and spread, among the shards that `sweep` picks.
//! - `splits`, `range_pin`: which shards split next, and rules for ranges.
//! - `stalls`: which orders make no progress.
//! - `status`: what operators see.
//! - `cluster_state`: what the threads of one node share of all this.
//!
//! `worker/agent.rs` and `worker/placement.rs` drive it. No data depends on any of it: a move is made for one
//! membership epoch of its shard, and the shard's leader decides each step by what it knows itself.

mod cluster_state;
mod directory;
mod meta_request;
mod placement_driver;
mod planner;
mod range_pin;
mod registry;
mod splits;
mod stalls;
mod status;
mod sweep;
#[cfg(test)]
mod tests;

pub(crate) use cluster_state::Missed;
pub use cluster_state::{ClusterState, ClusterStateSetup};
pub(crate) use directory::{DIRECTORY_END, DIRECTORY_START};
pub use meta_request::{Change, MetaRequest, NodeInfo, Reply, Report, ShardReport};
pub(crate) use meta_request::{pack, pack_behind, unpack, unpack_behind};
pub(crate) use placement_driver::PlacementDriver;
pub use range_pin::RangePin;
pub use registry::{Balance, MemberState, NodeRecord, Policy, Registry};
pub use status::{ClusterNode, ClusterStatus, Explanation, MoveStatus, NodeState, Order, StuckOrder};
