//! Recovers a cluster whose shards have permanently lost their majority. The meta shard may be one of them, so a
//! recovery needs no leader: the operator's process talks to each surviving node directly.
//!
//! It works in a loop. The process *surveys* the survivors' replicas, computes a *plan*, stores the plan on every
//! survivor, and has them execute it:
//!
//! ```text
//! survey all survivors --> Recoverer::next --> store a plan on all --> carry it out, with the next survey --+
//!          ^                                                                                                |
//!          +--------------------------------------- store a plan without orders on all <--------------------+
//! ```
//!
//! # Example
//!
//! Shard 7 had voters on nodes 1, 2 and 3, and nodes 2 and 3 are lost.
//!
//! 1. The first plan only bars nodes 2 and 3, so that the survivors reject them from now on.
//! 2. The next plan with orders forces a new quorum. Node 1 has the newest surviving log, so it becomes the only
//!    voter and commits its whole log. The shard serves nothing yet.
//! 3. That log may have contained splits and merges, so only the next survey shows the shard's final range. A
//!    further plan *releases* the shard with the keys that no newer shard owns, and it serves again.
//! 4. The placement driver adds replicas as usual.
//!
//! `shard/src/message/ownership/recovery.rs` has the replica's side of these steps.
//!
//! # Invariants
//!
//! - A node executes only the plan that it has stored, and only after all survivors have stored it.
//! - New orders are made only while all survivors have a plan without orders. So no order of an interrupted run can
//!   take effect late.
//! - Nodes are surveyed one after another, so a survey is not an atomic snapshot. An order is therefore made only
//!   if two consecutive surveys agree on it.
//! - A recovery begins only if the survivors that have data are connected to each other. Otherwise it could hold some
//!   shards and then wait in vain for others to elect a leader.
//!
//! # Submodules
//!
//! | module | responsibility |
//! |---|---|
//! | `../cluster_state/recovery.rs` | what a survivor stores and responds |
//! | `losses` | how a lost node that comes back learns that it is excluded |
//! | `report` | combines the surveys into the state of each shard and the owner of each key |
//! | `stale_copy` | rows of a lost child that survive only in a replica of its parent |
//! | `floors` | the ids, epochs and versions from which recovered shards continue |
//! | `recoverer` | decides the next step |
//! | `assessment` | the summary that the operator sees |

mod assessment;
mod floors;
mod losses;
mod recoverer;
mod report;
mod stale_copy;
#[cfg(test)]
mod tests;

use floe_shard::BadDescriptor;
use floe_shard::ownership::{RecoveryOrder, ReplicaReport};
use rkyv::{Archive, Deserialize, Serialize};

use super::registry::{Balance, MemberState, Registry};

pub use assessment::{LostShard, RecoveryPlan};
pub(crate) use floors::VERSIONS_AHEAD;
pub use losses::{LOST_NODE_TEXT, Losses, lost_node_message};
pub use recoverer::{Recoverer, RecoveryOptions, RecoveryStep};

/// After the meta shard was recovered, the next node that joins skips this many numbers, because the lost majority
/// may have assigned some.
const NODES_AHEAD: u32 = 1_000;

/// Why a recovery cannot start or continue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    #[error("no survivor has a copy of the cluster's registry: the cluster never had a meta shard")]
    NoRegistry,
    /// A node that is listed as lost does not exist.
    #[error("there is no node {0}; `floe status` shows the cluster's nodes")]
    UnknownNode(u64),
    #[error("node {0} has replicas, but no survivor knows its address: list it as an endpoint, or as lost")]
    UnknownAddress(u64),
    /// Two survivors with data have no connection, so the majorities that the plan counts on may not exist.
    #[error(
        "nodes {0} and {1} are not connected: see their logs. If one is rejected, for example as an older copy, stop \
         it and name it as lost"
    )]
    NotConnected(u64, u64),
    /// A node's survey contains a descriptor that cannot be decoded.
    #[error("node {node}: {error}")]
    InvalidSurvey { node: u64, error: BadDescriptor },
    #[error("another recovery is in progress: wait for it to finish, then run this one again")]
    Concurrent,
}

/// The plan that every survivor stores in `recovery.floe`. Its archived layout is an on-disk format.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredPlan {
    /// Increases with each plan, including from one recovery to the next. A plan that forces quorums or releases
    /// shards uses the floor of row versions as its number, which is how later recoveries learn of that floor.
    pub number: u64,
    /// The nodes that are permanently barred.
    pub lost: Vec<u64>,
    /// The lowest shard id that a later split may assign.
    next_shard: u64,
    /// If the meta shard was lost: the newest surviving copy of the registry, and the version with which the
    /// registry continues.
    registry: Option<(Registry, u64)>,
    /// The orders, each preceded by its node and its shard.
    pub orders: Vec<(u64, u64, RecoveryOrder)>,
}

/// A request to a survivor. The sender repeats it as long as the response is [`RecoveryResponse::NotYet`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum RecoveryRequest {
    /// Makes a plan durable, and bars its lost nodes.
    Store(Box<StoredPlan>),
    /// Asks for a page of a survey.
    Survey(SurveyPage),
}

/// Identifies a page of a survey.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct SurveyPage {
    /// A number that no earlier survey has used.
    pub survey_id: u64,
    /// The number of the plan that the cores should execute before they report.
    pub plan_to_execute: Option<u64>,
    /// The number of replicas on earlier pages.
    pub skipped: u64,
}

/// The response to a successful [`RecoveryRequest`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum RecoveryResponse {
    /// The node is still working on the request.
    NotYet,
    /// The plan is durable.
    Stored,
    /// A page, and whether it is the last one. All other pages contain only replicas.
    Survey(Box<Survey>, bool),
}

/// The state of one survivor.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// The survivor.
    pub node: u64,
    /// Its copy of the registry.
    pub registry: Option<Registry>,
    /// The nodes that it knows of, with their addresses.
    pub members: Vec<(u64, String)>,
    /// The nodes that any of its cores is connected to.
    pub connected: Vec<u64>,
    /// Its plan.
    pub plan: StoredPlan,
    /// Its replicas.
    pub replicas: Vec<ReplicaReport>,
    /// Shards whose replicas it has destroyed or refuses to create, each with the lowest replica id that it would
    /// still accept. An unconfirmed replica that does not vote yet is also listed here, with `u64::MAX`.
    pub tombstones: Vec<(u64, u64)>,
}

impl Survey {
    /// Whether the node's directory has never had a replica. The node has either just joined, or has lost its
    /// directory and is rejected by its peers. A recovery relies on it for nothing.
    fn is_blank(&self) -> bool {
        self.replicas.is_empty() && self.tombstones.is_empty()
    }
}

impl StoredPlan {
    /// The identity of the plan's cluster, if the plan contains a copy of the registry.
    pub fn origin(&self) -> Option<u128> {
        self.registry.as_ref().map(|(copy, _)| copy.origin)
    }

    /// The registry with which a meta shard starts that was recreated empty. Automatic merges are turned off,
    /// because the record of which boundaries operators requested has been lost.
    pub(crate) fn first_registry(&self) -> Option<Registry> {
        let mut registry = self.amended(&self.registry.as_ref()?.0)?;
        registry.policy.merge_after_seconds = 0;
        Some(registry)
    }

    /// Applies the plan to a registry. Returns `None` if the registry already reflects it.
    pub(crate) fn amended(&self, stored: &Registry) -> Option<Registry> {
        let mut next = stored.clone();
        if let Some((copy, version)) = self.registry.as_ref().filter(|(_, version)| stored.version < *version)
        {
            if copy.version > stored.version {
                next = copy.clone();
            }
            next.version = *version;
            next.numbers_to_skip += NODES_AHEAD;
        }

        next.next_shard = next.next_shard.max(self.next_shard);
        for record in next.nodes.iter_mut().filter(|record| self.lost.contains(&record.node_info.node)) {
            record.state = MemberState::Gone;
        }
        if next == *stored {
            return None;
        }

        // A recovered shard has only one voter, so repairs must be on.
        next.policy.balance = next.policy.balance.max(Balance::RepairOnly);
        next.policy.balance_after_split = false;
        Some(Registry { has_merges: true, ..next })
    }
}
