//! The way back from a lost majority. It needs no leader: the operator's process asks each survivor by itself.
//!
//! ```text
//! survey all survivors --> Recoverer::next --> store a plan on all --> carry it out, with the next survey --+
//!          ^                                                                                                |
//!          +--------------------------------------- store a plan without orders on all <--------------------+
//! ```
//!
//! The first plan only bars the lost nodes. Later ones force new quorums, and then release the shards with the keys
//! that no newer shard has (`shard/src/ownership/recovery.rs`).
//!
//! - `node`: what a survivor keeps and answers;
//! - `losses`: how lost nodes that come back learn that they are out;
//! - `report`: what all surveys together say of each shard, and whose each key is;
//! - `stale copy`: rows of a lost child that are left only in a replica of its parent;
//! - `floors`: the ids, epochs and versions from which recovered shards continue;
//! - `recoverer`: which step comes next;
//! - `assessment`: what the operator is shown.
//!
//! Invariants:
//! - A node carries out only the plan that it has stored, and only once all survivors have stored it.
//! - Orders are made only while all survivors have a plan without any. So no order of a run that was cut comes late.
//! - Nodes are surveyed one after another, so an order needs two surveys in a row that agree on it.

mod assessment;
mod floors;
mod losses;
mod node;
mod recoverer;
mod report;
mod stale_copy;
#[cfg(test)]
mod tests;

use floe_shard::ownership::{RecoveryOrder, ReplicaReport};
use rkyv::{Archive, Deserialize, Serialize};

use super::registry::{Balance, MemberState, Registry, Transactions};

pub use assessment::{LostShard, RecoveryPlan};
pub use losses::{GIVEN_UP, Losses, given_up};
pub(crate) use node::NodeRecovery;
pub use recoverer::{Recoverer, RecoveryOptions, Step};

/// The next node that joins gets a number this far above all known ones.
const NODES_AHEAD: u32 = 1_000;

/// What every survivor stores, in `recovery.floe`. Its archived layout is a format.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Rises with each plan, also from one recovery to the next. A plan that raises versions takes their floor as its
    /// number, which is how later recoveries know of it.
    pub number: u64,
    /// The nodes that are barred for good.
    pub lost: Vec<u64>,
    /// No split may give a lower shard id.
    next_shard: u64,
    /// If the meta shard was lost: the newest copy of the registry, and the version that the registry goes on with.
    registry: Option<(Registry, u64)>,
    /// Node, shard and order.
    pub orders: Vec<(u64, u64, RecoveryOrder)>,
}

/// What a survivor is asked. Both are repeated while the reply is [`RecoveryReply::NotYet`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum RecoveryRequest {
    /// Makes a plan durable, and bars its lost nodes.
    Store(Box<Plan>),
    /// Asks for a page of a survey.
    Survey(SurveyPage),
}

/// Names a page of a survey.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct SurveyPage {
    /// A number that no earlier survey had.
    pub round: u64,
    /// The cores first carry out the plan with this number.
    pub carries_out: Option<u64>,
    /// Replicas that earlier pages had.
    pub skipped: u64,
}

/// The reply to a [`RecoveryRequest`] that isn't refused.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum RecoveryReply {
    /// The disk or the cores are at it.
    NotYet,
    /// The plan is durable.
    Stored,
    /// A page, and whether it is the last one. Only that has more than replicas.
    Survey(Box<Survey>, bool),
}

/// What one survivor has.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// The survivor.
    pub node: u64,
    /// Its copy of the registry.
    pub registry: Option<Registry>,
    /// The nodes that it knows of, with their addresses.
    pub members: Vec<(u64, String)>,
    /// Those that a core is connected to.
    pub connected: Vec<u64>,
    /// Its plan.
    pub plan: Plan,
    /// Its replicas.
    pub replicas: Vec<ReplicaReport>,
    /// Other shards, each with the lowest replica that may come.
    pub tombstones: Vec<(u64, u64)>,
}

impl Plan {
    /// The identity of its cluster, if it has a copy of the registry.
    pub fn origin(&self) -> Option<u128> {
        self.registry.as_ref().map(|(copy, _)| copy.origin)
    }

    /// The copy that the registry begins anew with, if the meta shard was founded empty. Which boundaries were made by
    /// hand is lost then, so no shards merge by themselves.
    pub(crate) fn first_registry(&self) -> Option<Registry> {
        let mut registry = self.amended(&self.registry.as_ref()?.0)?;
        registry.policy.merge_after_seconds = 0;
        Some(registry)
    }

    /// The registry with what the plan says; `None` if it has that.
    pub(crate) fn amended(&self, stored: &Registry) -> Option<Registry> {
        let mut next = stored.clone();
        if let Some((copy, version)) = self.registry.as_ref().filter(|(_, version)| stored.version < *version)
        {
            next = Registry {
                version: *version,
                ..if copy.version > stored.version { copy.clone() } else { next }
            };
            next.numbers_to_skip += NODES_AHEAD;
        }
        next.next_shard = next.next_shard.max(self.next_shard);
        for record in next.nodes.iter_mut().filter(|it| self.lost.contains(&it.node_info.node)) {
            record.standing = MemberState::Gone;
        }
        if next == *stored {
            return None;
        }
        // A recovered shard has one voter, and entries that no earlier release knows.
        (next.policy.balance, next.policy.balance_after_split) =
            (next.policy.balance.max(Balance::RepairOnly), false);
        Some(Registry { transactions: Transactions::On, has_merges: true, ..next })
    }
}
