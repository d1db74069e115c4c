//! The registry holds the cluster's metadata: its nodes, settings, pins and orders. It is a single row of the meta
//! shard. Only the placement driver changes it, and every node keeps a copy that may be out of date.
//!
//! Its archived layout is a format on disk and on the wire, so newer fields occupy what used to be padding. A stored
//! registry begins with the magic `floemet4`. `upgrade.rs` reads those with an older magic.

pub(super) mod upgrade;

use super::error::MergeError;
use super::error::{NodeError, PlacementError};
use super::limits::SPLIT_MIB_MIN;
use super::range_pin::RangePin;
use super::version::{ClusterVersion, Releases, VersionError};
use crate::boot_record::{Founding, INITIAL_SHARDS_MAX};
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::archive::{decode_with_magic, encode_with_magic};
use floe_shard::{Descriptor, Move, NodeId, ReplicaRole, ShardId, Split, is_pre_split_boundary};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// The balancing mode, which determines which replicas a cluster moves automatically. Drains and manual moves are
/// executed in every mode.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Balance {
    /// Replicas are not moved automatically.
    Off,
    /// Replicas on dead nodes are replaced, under-replicated shards get more replicas, and voters are spread over
    /// zones. This is the default for a cluster that was bootstrapped from a list of members, but see
    /// [`Policy::balance_after_split`].
    RepairOnly,
    /// Like `RepairOnly`, and in addition the load is balanced across nodes. This is the default for a cluster that
    /// grew from a single node.
    Full,
}

impl fmt::Display for Balance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Off => "off",
            Self::RepairOnly => "repair-only",
            Self::Full => "full",
        })
    }
}

/// The cluster-wide settings. They are stored in the meta shard, so they survive restarts.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Eq)]
#[non_exhaustive]
pub struct Policy {
    /// Which replicas the cluster moves automatically.
    pub balance: Balance,
    /// The number of voters that each shard should have, from 1 to 7. Its initial value is the `replication`
    /// setting with which the cluster was bootstrapped.
    pub replication: u32,
    /// How long a node must be silent before it is considered dead. The minimum is 1 s, and the default is ten
    /// minutes.
    pub dead_after: Duration,
    /// How many moves a node may send concurrently, and how many it may receive, from 1 to 64. Eight shards below 1
    /// MiB count as one move. The default is 2.
    pub moves_per_node: u32,
    /// Two adjacent shards merge once they have been far below the size and load limits for this many seconds. The
    /// cluster's initial boundaries are never removed in this way, and neither are those created by `Admin::split`
    /// or by pins.
    ///
    /// 0 disables automatic merges. The default is 3,600, or 0 in a cluster that an earlier release created.
    // A registry that was stored without this field has zeroed padding in its place.
    pub merge_after_seconds: u32,
    /// The rate at which a node may send data for moves, and at which it may receive, in bytes per second. It
    /// limits the average over several moves, not the speed of a single one. The minimum is 1 MiB, and the default
    /// is 64 MiB.
    pub move_bytes_per_second: u64,
    /// A shard splits when it reaches this size, or an eighth of it if its state machine keeps everything in
    /// memory.
    ///
    /// 0 disables splitting by size. Any other value must be at least 1 MiB. By default a new cluster
    /// [chooses the size](Policy::has_automatic_split_size), until it is changed here or with
    /// [`Policy::set_split_bytes`]. With a custom state machine and in [`Policy::new`] it is a fixed 512 MiB, and on a
    /// node without an address it is 0. A cluster that an earlier release created keeps its size.
    pub split_bytes: u64,
    /// A shard splits if its leader gets this many requests per second for ten seconds, and some key divides those
    /// requests evenly. Reads that are served under a lease do not count.
    ///
    /// 0 disables splitting by load. Any other value must be at least 20. The default is 10,000 in a new cluster
    /// that grows from a single node, and 0 otherwise.
    pub split_load: u32,
    /// Whether `balance` changes to [`Balance::Full`] at the first automatic split. It is set in a new cluster that
    /// is bootstrapped from a list of members, and is cleared whenever `balance` is set to anything but
    /// `RepairOnly`.
    pub balance_after_split: bool,
    /// The split size that the cluster has chosen, or 0 (see `split_size.rs`).
    // A registry that was stored without this field has zeroed padding in its place.
    pub(crate) automatic_split_mib: u16,
}

impl Policy {
    /// Returns the default settings with the given balancing mode and number of voters.
    pub fn new(balance: Balance, replication: u32) -> Self {
        let dead_after = Duration::from_secs(600);
        Self {
            balance,
            replication,
            dead_after,
            moves_per_node: 2,
            merge_after_seconds: 3600,
            move_bytes_per_second: 64 << 20,
            split_bytes: u64::from(SPLIT_MIB_MIN) << 20,
            split_load: 0,
            balance_after_split: false,
            automatic_split_mib: 0,
        }
    }

    pub(super) fn validate(&self) -> Result<(), PlacementError> {
        let rules = [
            ((1..=7).contains(&self.replication), "replication must be 1 to 7"),
            (self.dead_after >= Duration::from_secs(1), "dead_after must be at least 1 s"),
            ((1..=64).contains(&self.moves_per_node), "moves_per_node must be 1 to 64"),
            (self.move_bytes_per_second >= 1 << 20, "move_bytes_per_second must be at least 1 MiB"),
            (!(1..1 << 20).contains(&self.split_bytes), "split_bytes must be 0, or at least 1 MiB"),
            (!(1..20).contains(&self.split_load), "split_load must be 0, or at least 20"),
        ];
        for (holds, rule) in rules {
            if !holds {
                return Err(PlacementError::InvalidPolicy(rule));
            }
        }
        Ok(())
    }

    pub(super) fn dead_after_ns(&self) -> Nanos {
        Nanos::try_from(self.dead_after.as_nanos()).unwrap_or(Nanos::MAX)
    }
}

/// A node's membership state, which follows from the operator's commands.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// The node may get replicas.
    Active,
    /// The operator is removing the node from its shards.
    Evicting,
    /// The node is not in any shard, so its number may be reused with another data directory.
    Evicted,
    /// The node's replicas are being moved away.
    Draining,
    /// The node has been drained, or a recovery has declared it lost. Its number is never reused.
    Gone,
}

/// One node in the registry.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NodeRecord {
    /// The node's latest description of itself. A founder that has not reported yet has the directory id 0.
    pub node_info: NodeInfo,
    /// The node's membership state.
    pub state: MemberState,
}

impl NodeRecord {
    /// Whether the node's number is bound to a data directory other than `store`.
    pub fn has_other_store(&self, store: u128) -> bool {
        ![0, store].contains(&self.node_info.store) && self.state != MemberState::Evicted
    }

    /// Whether this data directory is known to have been started with a higher boot epoch than the given one.
    pub fn has_later_boot_epoch(&self, store: u128, boot_epoch: u64) -> bool {
        self.node_info.store == store && self.node_info.boot_epoch > boot_epoch
    }
}

/// A [`Move`] as it is stored.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct MoveRecord {
    pub shard: u64,
    pub epoch: u64,
    pub from: Option<u64>,
    pub to: Option<u64>,
    pub is_given_up: bool,
    pub reason: String,
}

impl MoveRecord {
    pub fn order(&self) -> Move {
        let Self { shard, epoch, from, to, is_given_up, .. } = *self;
        Move { shard: ShardId(shard), epoch, from: from.map(NodeId), to: to.map(NodeId), is_given_up }
    }

    /// Abandons a move whose learner has outlived the order.
    ///
    /// An order is valid for only two epochs after its own, so that an old copy of it cannot harm a later learner.
    /// If other membership changes have used those up and the learner still exists, the order is moved to a newer
    /// epoch and marked as given up, so that the leader removes the learner.
    pub fn maybe_follow_learner(&mut self, descriptor: &Descriptor) {
        let place = self.to.and_then(|to| descriptor.replica_on(NodeId(to)));
        let epoch = descriptor.epoch.membership;
        if epoch > self.epoch + 2 && place.is_some_and(|place| place.role == ReplicaRole::Learner) {
            self.epoch = epoch - 1;
            self.is_given_up = true;
            self.reason = "abandoned because the shard's members have changed".into();
        }
    }
}

/// A [`Split`] as it is stored.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct SplitRecord {
    pub shard: u64,
    pub range_epoch: u64,
    pub child: u64,
    /// The split key. It is cleared when the split is cancelled.
    pub key: Vec<u8>,
}

impl SplitRecord {
    pub fn is_cancelled(&self) -> bool {
        self.key.is_empty()
    }
}

const MAGIC: &[u8] = b"floemet4";
const _: () = assert!(
    std::mem::offset_of!(ArchivedRegistry, origin) == 16,
    "the fields before `origin` must fit into the padding"
);
const _: () = assert!(size_of::<ArchivedPolicy>() == 56, "newer fields must fit into the padding");

/// A cluster's nodes, settings, moves and splits.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Registry {
    /// Increases with each change.
    pub version: u64,
    /// Release 0.6 keeps a setting here, which it reads while the cluster has its version.
    pub(crate) reserved: u8,
    /// Whether shards may have been merged or recovered, or initial shards have other ids than the sequential ones.
    /// If so, a shard's range may be wider than a cached map says, or may belong to another shard.
    pub has_merges: bool,
    pub(crate) cluster_version: ClusterVersion,
    /// How many node numbers the next joining node skips, because a lost majority may have assigned them.
    pub(crate) numbers_to_skip: u32,
    /// The directory id of the first placement driver. It distinguishes clusters that have the same cluster number.
    pub origin: u128,
    pub cluster: u128,
    /// The fields of [`Founding`], for nodes that join.
    pub(crate) founding: (Vec<u64>, u32, u32),
    pub(crate) boundaries: Vec<Vec<u8>>,
    /// The kind of the shards' state machine.
    pub(crate) machine: String,
    /// The shard id that the next split assigns.
    pub(crate) next_shard: u64,
    /// The cluster-wide settings.
    pub policy: Policy,
    /// Every node that has ever been a member, in ascending order.
    pub nodes: Vec<NodeRecord>,
    /// The moves in progress, at most one per shard.
    pub(crate) moves: Vec<MoveRecord>,
    /// The splits in progress.
    pub(crate) splits: Vec<SplitRecord>,
    /// Boundaries that operators have requested and that do not exist yet.
    pub(crate) cuts: BTreeSet<Vec<u8>>,
    /// The pins, in key order. They do not overlap.
    pub(crate) pins: Vec<RangePin>,
    /// For each node that has reported, whether its state machine can split.
    pub(crate) can_split: BTreeMap<u64, bool>,
}

impl Registry {
    /// A registry without nodes or orders.
    pub(crate) fn empty(policy: Policy) -> Self {
        let (founding, boundaries, machine, nodes, moves, splits, cuts, pins, can_split) = Default::default();
        Self {
            version: 0,
            reserved: 0,
            has_merges: false,
            cluster_version: ClusterVersion::UNKNOWN,
            numbers_to_skip: 0,
            origin: 0,
            cluster: 0,
            founding,
            boundaries,
            machine,
            next_shard: 1,
            policy,
            nodes,
            moves,
            splits,
            cuts,
            pins,
            can_split,
        }
    }

    /// Decodes a registry that this build or an earlier one has stored. Returns `None` if it is invalid or has a
    /// newer cluster version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        decode_with_magic(MAGIC, bytes)
            .filter(|registry: &Self| registry.cluster_version <= ClusterVersion::NEWEST)
            .or_else(|| upgrade::decode_registry(bytes))
            .map(upgrade::repair_by_default)
    }

    pub fn encode(&self) -> Bytes {
        encode_with_magic(MAGIC, self)
    }

    /// Enables merges in this draft. Returns whether they were already enabled.
    pub(super) fn allow_merges(&mut self, obstacle: Option<&MergeError>) -> Result<bool, MergeError> {
        if let Some(obstacle) = obstacle {
            return Err(obstacle.clone());
        }
        Ok(std::mem::replace(&mut self.has_merges, true))
    }

    /// The node with this number.
    pub fn node(&self, node: u64) -> Option<&NodeRecord> {
        self.nodes.iter().find(|record| record.node_info.node == node)
    }

    pub(super) fn node_mut(&mut self, node: u64) -> Result<&mut NodeRecord, NodeError> {
        let found = self.nodes.iter_mut().find(|record| record.node_info.node == node);
        found.ok_or(NodeError::Unknown(node))
    }

    /// The node that has this directory id.
    pub fn owner_of(&self, store: u128) -> Option<&NodeRecord> {
        self.nodes.iter().find(|record| record.node_info.store == store)
    }

    /// The nodes that are not gone.
    pub fn members(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.iter().filter(|record| record.state != MemberState::Gone)
    }

    /// The moves in progress.
    pub fn moves(&self) -> impl Iterator<Item = Move> {
        self.moves.iter().map(MoveRecord::order)
    }

    /// The splits in progress that have not been cancelled.
    pub fn splits(&self) -> impl Iterator<Item = Split> {
        let wanted = self.splits.iter().filter(|order| !order.is_cancelled());
        wanted.map(|&SplitRecord { shard, range_epoch, child, ref key }| Split {
            shard: ShardId(shard),
            range_epoch,
            child: ShardId(child),
            key: key.clone().into(),
        })
    }

    /// The parent and the range epoch of each split that is being cancelled.
    pub(crate) fn cancelled_splits(&self) -> impl Iterator<Item = (ShardId, u64)> {
        let cancelled = self.splits.iter().filter(|order| order.is_cancelled());
        cancelled.map(|order| (ShardId(order.shard), order.range_epoch))
    }

    /// The shards that have a move order, or are the parent or the child in a split order.
    pub(super) fn ordered(&self) -> BTreeSet<u64> {
        let splitting = self.splits.iter().flat_map(|order| [order.shard, order.child]);
        self.moves.iter().map(|record| record.shard).chain(splitting).collect()
    }

    /// Whether the shard has a move order or takes part in a split. Takes O(orders) time, so use [`Self::ordered`]
    /// to check many shards.
    pub(super) fn has_order(&self, shard: u64) -> bool {
        self.move_of(shard).is_some()
            || self.splits.iter().any(|order| [order.shard, order.child].contains(&shard))
    }

    pub(super) fn move_of(&self, shard: u64) -> Option<&MoveRecord> {
        self.moves.iter().find(|record| record.shard == shard)
    }

    /// Whether any move, split, drain or eviction is in progress.
    pub(super) fn is_busy(&self) -> bool {
        let is_leaving =
            |record: &NodeRecord| matches!(record.state, MemberState::Evicting | MemberState::Draining);
        !self.moves.is_empty() || self.splits_pending() > 0 || self.nodes.iter().any(is_leaving)
    }

    /// Whether an initial shard other than the first began at this key.
    pub(super) fn is_initial_boundary(&self, key: &[u8]) -> bool {
        if self.boundaries.is_empty() {
            let (_, shards, _) = self.founding;
            return is_pre_split_boundary(shards, key);
        }
        self.boundaries.binary_search_by(|boundary| boundary[..].cmp(key)).is_ok()
    }

    /// The cluster's bootstrap settings, or `None` if they are invalid.
    pub fn founding(&self) -> Option<Founding> {
        let (ref members, shards, replication) = self.founding;
        let is_valid = (1..=INITIAL_SHARDS_MAX).contains(&shards)
            && (1..=members.len()).contains(&(replication as usize));
        is_valid.then(|| Founding {
            members: members.iter().copied().map(NodeId).collect(),
            shards,
            replication,
            boundaries: self.boundaries.clone(),
        })
    }
}

/// A node's description of itself.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node's number. While the node is joining, this is the number in its certificate, or 0.
    pub node: u64,
    /// Its directory id.
    pub store: u128,
    /// The boot epoch of its current start.
    pub boot_epoch: u64,
    /// The address at which others reach it.
    pub address: String,
    /// Its labels, such as `zone=a`, starting with the largest failure domain.
    pub labels: Vec<String>,
}

impl Registry {
    /// The cluster's version.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.cluster_version
    }

    /// Returns the registry with the newest version, if its own is one that this build does not serve.
    pub(crate) fn upgraded(&self) -> Option<Self> {
        (self.cluster_version < ClusterVersion::PREVIOUS)
            .then(|| Self { cluster_version: ClusterVersion::NEWEST, ..self.clone() })
    }

    /// Whether the cluster is a single node without an address, which no operator's command can reach.
    pub(super) fn is_embedded(&self) -> bool {
        matches!(&self.nodes[..], [only] if only.node_info.address.is_empty())
    }

    /// See [`Change::FinishUpgrade`](super::Change). The release of a node that is down counts as unknown, because
    /// it may be in the middle of a rollback.
    pub(super) fn finish_upgrade(
        &mut self,
        releases: &Releases,
        is_up: impl Fn(u64) -> bool,
    ) -> Result<(), VersionError> {
        let unready =
            releases.iter().find(|(node, release)| **release < ClusterVersion::NEWEST || !is_up(node.0));
        if self.cluster_version < ClusterVersion::NEWEST
            && let Some((node, _)) = unready
        {
            return Err(VersionError::NodeNotReady(node.0));
        }
        self.cluster_version = ClusterVersion::NEWEST;
        Ok(())
    }
}
