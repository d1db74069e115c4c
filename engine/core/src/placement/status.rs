//! The types in which the placement driver describes the cluster to operators. `floe` re-exports them, and their
//! archived layouts are part of the protocol.

use super::limits::mebibytes;
use super::range_pin::RangePin;
use super::registry::Policy;
use super::version::ClusterVersion;
use rkyv::{Archive, Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// The state of a cluster, as known to its placement driver (the leader of the meta shard). The numbers come from
/// the nodes' periodic reports, so they can be about a second old.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The node that leads the meta shard.
    pub meta_leader: u64,
    /// The nodes that have a voting replica of the meta shard.
    pub meta_voters: Vec<u64>,
    /// The cluster-wide settings.
    pub policy: Policy,
    /// Every node that has ever been a member, including drained ones.
    pub nodes: Vec<ClusterNode>,
    /// The replica moves in progress.
    pub moves: Vec<MoveStatus>,
    /// The number of splits that have been requested or are in progress.
    pub splits_pending: u64,
    /// The placement rules for key ranges.
    pub pins: Vec<RangePin>,
    /// The number of shards, not counting the meta shard.
    pub shards: u64,
    /// The id that the next new shard will get. Ids have gaps: the id of a cancelled split is never used, and ids
    /// are skipped to spread shards evenly over cores.
    pub next_shard: u64,
    /// The number of shards that have fewer voters on live nodes than [`Policy::replication`], or their pin, asks
    /// for. With more than 2,048 shards it is updated incrementally, and can lag by several seconds.
    pub under_replicated: u64,
    /// Why a replica that should move cannot. It is empty if no move is blocked.
    pub hindrance: String,
    /// Whether every shard has a leader, and no move or split is in progress or waiting to start.
    pub is_settled: bool,
    /// The cluster version, which is the release whose formats the cluster writes.
    pub version: ClusterVersion,
}

impl ClusterStatus {
    /// Returns the node with this number, if there is one.
    pub fn node(&self, node: u64) -> Option<&ClusterNode> {
        self.nodes.iter().find(|other| other.node == node)
    }
}

/// An operation that the cluster has accepted but not finished.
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

/// An order that has made no progress for at least 30 s.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StuckOrder {
    /// The order.
    pub order: Order,
    /// How long it has made no progress. This timer restarts when the meta shard gets a new leader.
    pub stuck_for: Duration,
    /// A description of the order, what it is waiting for, and how to end it.
    pub reason: String,
}

impl fmt::Display for StuckOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stuck: {}", self.reason)
    }
}

/// One node of a cluster. Its counts and sizes exclude the meta shard.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterNode {
    /// The node's number.
    pub node: u64,
    /// The address at which other nodes and clients reach it.
    pub address: String,
    /// Its labels, such as `zone=a`.
    pub labels: Vec<String>,
    /// Its state.
    pub state: NodeState,
    /// The number of its replicas.
    pub replicas: u64,
    /// The number of shards that it leads.
    pub leads: u64,
    /// The total size of the shards that it has replicas of, as measured by their leaders.
    pub bytes: u64,
}

/// The state of a node.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeState {
    /// The node is sending its periodic reports.
    Up,
    /// The node has not reported for three seconds.
    Silent,
    /// The node has not reported for [`Policy::dead_after`], while at least two thirds of the nodes have. It can
    /// still come back.
    Dead,
    /// The node has been evicted, and gets no replicas until it is admitted again.
    Evicted,
    /// The node's replicas are being moved away.
    Draining,
    /// The node has been drained, or a recovery has declared it lost. It can be shut down permanently.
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
    /// The shard's id. Shard 0 is the meta shard.
    pub shard: u64,
    /// The node that loses its replica, or `None` if the move only adds a replica.
    pub from: Option<u64>,
    /// The node that gets a replica, or `None` if the move only removes a replica.
    pub to: Option<u64>,
    /// The shard's size in bytes.
    pub bytes: u64,
    /// How much of the shard has been sent, in percent.
    pub percent: u8,
    /// Why the replica is being moved.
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
    /// The start of the shard's key range, inclusive.
    pub start: Vec<u8>,
    /// The end of the shard's key range, exclusive. It is empty for the last shard.
    pub end: Vec<u8>,
    /// The pin that covers the shard, if there is one.
    pub pin: Option<RangePin>,
    /// The shard's membership epoch, which increases whenever its members change.
    pub epoch: u64,
    /// The nodes that have a voting replica.
    pub voters: Vec<u64>,
    /// The node that leads it, if that is known.
    pub leader: Option<u64>,
    /// The shard's size in bytes.
    pub bytes: u64,
    /// The shard's move, if one is in progress.
    pub moving: Option<MoveStatus>,
    /// A description of what will happen to the shard next, and why.
    pub verdict: String,
    /// One line of text per node, with its load and whether it has a replica or could get one.
    pub nodes: Vec<String>,
}
