//! A cluster that changes: which nodes it has, and where its replicas should be. Nothing here does I/O or reads a
//! clock.
//!
//! ```text
//!  every node                                        the node that leads the meta shard
//!
//!  cores -- what they lead --> cluster -- Report -->  placement driver: knows live nodes, all descriptors
//!        <-- moves ------------ state  <- Registry -    | planner: which moves come next
//!                                 |                     v
//!  transport, clients <-- nodes --+                   rows of the meta shard: registry, directory
//! ```
//!
//! - `registry`: nodes, settings and moves; every node has a copy.
//! - `directory`: the newest descriptor of each shard that a leader has reported.
//! - `meta_request`: what nodes and operators ask.
//! - `placement_driver`: answers meta requests, and changes the registry.
//! - `planner`: finds moves that repair, drain and spread, among the shards that `sweep` picks.
//! - `leaders`, `slowness`: which node should lead which shard.
//! - `splits`, `range_pin`: which shards split next, and rules for ranges.
//! - `merges`, `kept`: which shards merge next, and the boundaries that stay.
//! - `recovery`: the way back from a lost majority, also of the meta shard.
//! - `ttl`: the ranges whose rows expire.
//! - `version`: which release's formats the cluster may write.
//! - `stalls`: which orders make no progress.
//! - `status`: what operators see.
//! - `cluster_state`: what the threads of one node share of all this.
//!
//! `worker/agent.rs` and `worker/placement.rs` drive it. No data depends on any of it: a move is made for one
//! membership epoch of its shard, and the shard's leader decides each step by what it knows itself.
//!
//! - Each node reports to the placement driver every second, and ten times as often while something moves. The reply
//!   brings a newer registry. Reports aren't logged, so the logs of an idle cluster come to rest.
//! - The registry decides who may connect and what should move, never who votes. So an old copy of it harms no data.
//! - A move is an order in the registry, and not a part of the shard's descriptor, because that is a released format.
//!   The price is that a leader which has just started needs the meta shard to go on with a move.
//! - An order acts within two membership epochs of its own. If its learner outlasts them, the placement driver gives
//!   the move up under the current epoch. An order that only removes a voter can be withdrawn, because it is one step
//!   under one epoch. The registry holds a bounded number of orders.
//! - A node's number belongs to one data directory until the node is in no shard.
//! - A replica that all others have left knows no leader, and reports that. The placement driver replies with the
//!   applied descriptor that has removed it.
//! - The meta shard, shard 0, is left out of `Engine::status`, `Engine::leaders` and the map, because released programs
//!   count their shards there.

mod cluster_state;
mod directory;
mod kept;
mod leaders;
mod merges;
mod meta_request;
mod placement_driver;
mod planner;
mod range_pin;
pub mod recovery;
mod registry;
pub mod slowness;
mod splits;
mod stalls;
mod status;
mod sweep;
#[cfg(test)]
mod tests;
pub mod ttl;
mod version;

pub(crate) use cluster_state::Missed;
pub use cluster_state::{ClusterState, ClusterStateSetup};
pub(crate) use directory::{DIRECTORY_END, DIRECTORY_START};
pub(crate) use kept::KEPT_PREFIX;
pub use leaders::Load;
pub use merges::MergeOrder;
pub use meta_request::{Change, MetaReply, MetaRequest, NodeInfo, Report, ShardReport, pack, unpack};
pub(crate) use placement_driver::PlacementDriver;
pub use range_pin::RangePin;
pub use registry::{Balance, MemberState, NodeRecord, Policy, Registry, Transactions};
pub use status::{ClusterNode, ClusterStatus, Explanation, MoveStatus, NodeState, Order, StuckOrder};
pub use version::{ClusterVersion, PROTOCOL_0_4, PROTOCOL_0_5};
