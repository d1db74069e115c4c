//! What operators see of a cluster. The archived layouts are part of the protocol.

use super::range_pin::RangePin;
use super::registry::Policy;
use super::version::ClusterVersion;
use rkyv::{Archive, Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// The state of a cluster, as the leader of its meta shard knows it. Figures are up to a second old.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The node that leads the meta shard.
    pub meta_leader: u64,
    /// The nodes of the meta shard's voters.
    pub meta_voters: Vec<u64>,
    /// The settings of the cluster.
    pub policy: Policy,
    /// All nodes that ever were members.
    pub nodes: Vec<ClusterNode>,
    /// The moves under way.
    pub moves: Vec<MoveStatus>,
    /// Splits that were requested or are in progress.
    pub splits_pending: u64,
    /// The rules for ranges.
    pub pins: Vec<RangePin>,
    /// The number of shards, without the meta shard.
    pub shards: u64,
    /// The id that the next new shard gets. Some stay unused: that of a cancelled split, and those of crowded cores.
    pub next_shard: u64,
    /// Shards that have fewer than [`Policy::replication`] voters on live nodes. In a cluster of more than 2,048
    /// shards, counting them takes some seconds.
    pub under_replicated: u64,
    /// Why a replica that should move can't; empty if no move is blocked.
    pub hindrance: String,
    /// Whether every shard has a leader, no move or split is under way, and none waits for its turn.
    pub is_settled: bool,
    /// The release whose formats the cluster writes.
    // It lies in what was padding.
    pub version: ClusterVersion,
}

impl ClusterStatus {
    /// The node with this number.
    pub fn node(&self, node: u64) -> Option<&ClusterNode> {
        self.nodes.iter().find(|other| other.node == node)
    }
}

/// An operation that the cluster has to carry out.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Order {
    /// A write to the meta shard.
    MetaWrite,
    /// The drain or the eviction of this node.
    Leave(u64),
    /// The requested shard boundaries for which no split has begun.
    Boundaries,
    /// The split of this shard.
    Split(u64),
    /// The move of this shard.
    Move(u64),
}

/// An order that has made no progress for 30 s.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StuckOrder {
    /// The order.
    pub order: Order,
    /// For how long it has made no progress. The time restarts with each new leader of the meta shard.
    pub stuck_for: Duration,
    /// The order, what it waits for and how to end it, in words.
    pub reason: String,
}

impl fmt::Display for StuckOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stuck: {}", self.reason)
    }
}

/// One node of a cluster. Its figures leave the meta shard out.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterNode {
    /// Its number.
    pub node: u64,
    /// Where others reach it.
    pub address: String,
    /// Its labels, such as `zone=a`.
    pub labels: Vec<String>,
    /// Its state.
    pub state: NodeState,
    /// The number of its replicas.
    pub replicas: u64,
    /// The number of shards that it leads.
    pub leads: u64,
    /// The size of the shards that it has replicas of, as their leaders measure it.
    pub bytes: u64,
}

/// The state of a node.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeState {
    /// The node sends its regular reports.
    Up,
    /// The node hasn't reported for three seconds.
    Silent,
    /// The node hasn't reported for [`Policy::dead_after`], although two thirds of the nodes have. It may come back.
    Dead,
    /// The node was evicted, and gets no replicas until it is admitted.
    Evicted,
    /// The node's replicas are being moved away.
    Draining,
    /// The node was drained, and may be switched off for good.
    Gone,
}

impl NodeState {
    /// All states.
    pub const ALL: &[Self] = &[Self::Up, Self::Silent, Self::Dead, Self::Evicted, Self::Draining, Self::Gone];
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}

/// The progress of one replica's move.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MoveStatus {
    /// The shard; 0 is the meta shard.
    pub shard: u64,
    /// The node that loses its replica; `None` = the shard gets one more.
    pub from: Option<u64>,
    /// The node that gets a replica; `None` = the shard has one less afterwards.
    pub to: Option<u64>,
    /// The shard's size.
    pub bytes: u64,
    /// How much of the shard has been sent, in percent.
    pub percent: u8,
    /// Why the replica moves.
    pub reason: String,
}

impl fmt::Display for MoveStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shard, percent, reason, .. } = self;
        match (self.from, self.to) {
            (Some(from), Some(to)) => write!(f, "shard {shard} moves from node {from} to node {to}")?,
            (None, Some(to)) => write!(f, "shard {shard} gets a replica on node {to}")?,
            (from, None) => return write!(f, "shard {shard} leaves node {}: {reason}", from.unwrap_or(0)),
        }
        write!(f, " ({percent} % of {}): {reason}", mebibytes(self.bytes))
    }
}

/// Where a shard's replicas are placed, and why.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Explanation {
    /// The shard's first key.
    pub start: Vec<u8>,
    /// The first key after the shard; empty = it is the last one.
    pub end: Vec<u8>,
    /// The pin that the shard lies within.
    pub pin: Option<RangePin>,
    /// The shard's membership epoch.
    pub epoch: u64,
    /// The nodes of its voters.
    pub voters: Vec<u64>,
    /// The node that leads it, if that is known.
    pub leader: Option<u64>,
    /// Its size.
    pub bytes: u64,
    /// Its move, if one is under way.
    pub moving: Option<MoveStatus>,
    /// What happens to the shard next, and why, in words.
    pub verdict: String,
    /// For each node, in words: its load, and whether it has a replica or could get one.
    pub nodes: Vec<String>,
}

pub(super) fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
