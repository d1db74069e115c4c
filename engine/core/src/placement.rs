//! Cluster management: which nodes the cluster has, and where its replicas and leaders should be. Nothing here does
//! I/O or reads a clock. `worker/cluster/` drives it.
//!
//! The *placement driver* has a role similar to TiKV's PD, but it is not a separate service. It runs on whichever
//! node leads shard 0, the *meta shard*, and keeps its durable state in that shard's rows.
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
//! # Reports and orders
//!
//! Each node reports to the placement driver once per second, and ten times as often while something is moving. If
//! the node's copy of the registry is out of date, the response carries the current one. Reports are not written to
//! the Raft log, so an idle cluster writes nothing.
//!
//! The registry contains *orders*, such as "move shard 7's replica from node 3 to node 4". A shard's leader finds
//! the order in its node's copy of the registry and executes it. Its reports show the progress, and the placement
//! driver removes the order when it is complete.
//!
//! # Safety
//!
//! The safety of user data does not depend on this module:
//!
//! - The registry decides who may connect and what should move, but never who votes. A stale copy therefore cannot
//!   harm any data.
//! - A move is valid for one membership epoch of its shard, and the shard's leader decides each step from its own
//!   state.
//! - An order has no effect beyond two membership epochs after its own. If its learner still exists then, the
//!   placement driver abandons the move under the current epoch. An order that only removes a voter can simply be
//!   withdrawn, because it is a single step under a single epoch. The number of orders in the registry is bounded.
//! - A node number stays bound to one data directory until the node is no longer a member of any shard.
//!
//! # Design notes
//!
//! - A move is stored in the registry instead of the shard's descriptor, because the descriptor is a stored
//!   format. The drawback is that a leader whose node has just started needs the meta shard in order to continue a
//!   move.
//! - A replica that was removed without noticing has no leader, and says so in its reports. The placement driver
//!   responds with the applied descriptor that removed it.
//! - `Engine::status`, `Engine::leaders` and the shard map omit the meta shard, because applications use them to count
//!   their own shards.
//!
//! # Submodules
//!
//! | module | responsibility |
//! |---|---|
//! | `registry` | nodes, settings and orders; every node has a copy |
//! | `directory` | the newest reported descriptor of each shard |
//! | `meta_request` | the requests that nodes and operators send |
//! | `placement_driver` | serves those requests and changes the registry |
//! | `error`, `limits` | why it rejects a request |
//! | `planner`, `sweep` | finds the moves that repair, drain and rebalance, among the shards that `sweep` selects |
//! | `leaders`, `slowness` | decides which node should lead each shard |
//! | `splits`, `range_pin` | decides which shards split next; placement rules for key ranges |
//! | `split_size` | adapts the automatic split size to the amount of data |
//! | `merges`, `kept` | decides which shards merge next; the boundaries that must stay |
//! | `recovery` | recovers shards that have lost their majority, including the meta shard |
//! | `ttl` | the key ranges whose rows expire |
//! | `version` | which release's formats the cluster may write |
//! | `stalls` | detects orders that make no progress |
//! | `status` | the types that operators see |
//! | `cluster_state` | the cluster state that the threads of one node share |
//! | `cluster_log` | logs the changes of nodes, moves and the cluster version |

mod cluster_log;
mod cluster_state;
mod directory;
mod error;
mod kept;
mod leaders;
mod limits;
mod merges;
mod meta_request;
mod placement_driver;
mod planner;
mod range_pin;
pub mod recovery;
mod registry;
pub mod slowness;
mod split_size;
mod splits;
mod stalls;
mod status;
mod sweep;
#[cfg(test)]
mod tests;
pub mod ttl;
mod version;

pub(crate) use cluster_log::ClusterLog;
pub(crate) use cluster_state::Missed;
pub use cluster_state::{ClusterState, ClusterStateSetup};
pub(crate) use directory::{DIRECTORY_END, DIRECTORY_START};
pub(crate) use error::{MetaShardError, PlacementError};
pub(crate) use kept::KEPT_PREFIX;
pub(crate) use merges::FreezeOutcome;
pub use merges::MergeOrder;
pub use meta_request::{Change, Load, MetaRequest, MetaResponse, Report, ShardReport, pack, unpack};
pub(crate) use placement_driver::PlacementDriver;
pub use range_pin::RangePin;
pub use registry::{Balance, MemberState, NodeInfo, NodeRecord, Policy, Registry};
pub use status::{ClusterNode, ClusterStatus, Explanation, MoveStatus, NodeState, Order, StuckOrder};
pub use version::{ClusterFeature, ClusterVersion, VersionError};
