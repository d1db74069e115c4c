//! The registry: one row of the meta shard. Its archived layout is a format on disk and on the wire.

mod first;

use super::meta_request::{NodeInfo, pack, unpack};
use super::range_pin::RangePin;
use super::version::ClusterVersion;
use crate::boot_record::{FIRST_SHARDS_MAX, Founding};
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::archive::{pack_behind, unpack_behind};
use floe_shard::{Descriptor, Move, NodeId, ReplicaRole, ShardId, Split};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// Which replicas a cluster moves automatically. Drains and manual moves are carried out in every mode.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Balance {
    /// None. The default of a cluster that was founded from a list of members, but see
    /// [`Policy::balance_after_split`].
    Off,
    /// Replicas of dead nodes are replaced, shards with too few replicas get more, and voters are spread over zones.
    RepairOnly,
    /// As `RepairOnly`, and the nodes' loads are evened out. The default of a cluster that grew from one node.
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

/// The cluster-wide settings. They are stored in the meta shard, and survive restarts.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Policy {
    /// Which replicas the cluster moves automatically.
    pub balance: Balance,
    /// Voters that each shard should have: 1 to 7. It begins as the founders' `replication`.
    pub replication: u32,
    /// A node counts as dead after it has been silent for this long. At least 1 s; default ten minutes.
    pub dead_after: Duration,
    /// Concurrent moves that a node sends, and that it receives: 1 to 64 each. Eight shards below 1 MiB count as one.
    /// Default 2.
    pub moves_per_node: u32,
    /// Two neighbours merge when they have been far below the limits of size and load for so many seconds. The first
    /// boundaries stay, and so do those of `Admin::split` and of pins. 0 = never. Default
    /// 3,600; 0 in a cluster that an earlier release has founded.
    // It lies in what was padding, so older releases ignore it, and write 0.
    pub merge_after_seconds: u32,
    /// Bytes per second that a node sends for moves, and that it receives, as a mean over several moves. At least 1
    /// MiB; default 64 MiB.
    pub move_bytes_per_second: u64,
    /// A shard splits at this size, or at an eighth of it if its state machine keeps everything in memory. 0 = never,
    /// else at least 1 MiB. Default 512 MiB; 0 in a cluster that an earlier release has founded, or a node without an
    /// address.
    pub split_bytes: u64,
    /// A shard splits if its leader gets this many requests per second for ten seconds, and some key divides them
    /// evenly. Reads under a lease don't count. 0 = never, else at least 20. Default 10,000 in a new cluster that grows
    /// from one node, and 0 in others.
    pub split_load: u32,
    /// Whether `balance` becomes [`Balance::Full`] at the first automatic split. It is set in a new cluster that is
    /// founded from a list of members, and is cleared whenever `balance` isn't off. While it is set, voters are spread
    /// over zones.
    pub balance_after_split: bool,
}

impl Policy {
    /// The defaults.
    pub fn new(balance: Balance, replication: u32) -> Self {
        let dead_after = Duration::from_secs(600);
        Self {
            balance,
            replication,
            dead_after,
            moves_per_node: 2,
            merge_after_seconds: 3600,
            move_bytes_per_second: 64 << 20,
            split_bytes: 512 << 20,
            split_load: 0,
            balance_after_split: false,
        }
    }

    /// Programs of an earlier release may rely on keys that stay in one shard.
    pub(super) fn taken_over(self) -> Self {
        Self { split_bytes: 0, merge_after_seconds: 0, split_load: 0, balance_after_split: false, ..self }
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        let rules = [
            ((1..=7).contains(&self.replication), "replication must be 1 to 7"),
            (self.dead_after >= Duration::from_secs(1), "dead_after must be at least 1 s"),
            ((1..=64).contains(&self.moves_per_node), "moves_per_node must be 1 to 64"),
            (self.move_bytes_per_second >= 1 << 20, "move_bytes_per_second must be at least 1 MiB"),
            (!(1..1 << 20).contains(&self.split_bytes), "split_bytes must be 0, or at least 1 MiB"),
            (!(1..20).contains(&self.split_load), "split_load must be 0, or at least 20"),
        ];
        rules.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, rule)| Err(rule.into()))
    }

    pub(super) fn dead_after_ns(&self) -> Nanos {
        Nanos::try_from(self.dead_after.as_nanos()).unwrap_or(Nanos::MAX)
    }
}

/// What the operator wants of a node, and how far that is.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// The node may get replicas.
    Active,
    /// The operator takes the node out of its shards.
    Evicting,
    /// The node is in no shard, so its number may come back with another data directory.
    Evicted,
    /// The node's replicas move away.
    Draining,
    /// The node was drained. Its number is never given again.
    Gone,
}

/// One node in the registry.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NodeRecord {
    /// What the node said of itself last. A founder that hasn't reported yet has the directory id 0.
    pub node_info: NodeInfo,
    /// What the operator wants of it.
    pub standing: MemberState,
}

impl NodeRecord {
    /// Whether the node's number belongs to another data directory than this one.
    pub fn has_other_store(&self, store: u128) -> bool {
        ![0, store].contains(&self.node_info.store) && self.standing != MemberState::Evicted
    }

    /// Whether this data directory has been started later than under this boot epoch.
    pub fn has_later_start(&self, store: u128, boot_epoch: u64) -> bool {
        self.node_info.store == store && self.node_info.boot_epoch > boot_epoch
    }
}

/// A [`Move`] as it is stored.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(super) struct MoveRecord {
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

    /// An order says nothing beyond two epochs after its own, so that an old copy of it harms no later learner. If
    /// other changes have used these up and the learner is still there, the order is given up under a newer epoch.
    pub fn maybe_follow_learner(&mut self, descriptor: &Descriptor) {
        let place = self.to.and_then(|to| descriptor.replica_on(NodeId(to)));
        let epoch = descriptor.epoch.membership;
        if epoch > self.epoch + 2 && place.is_some_and(|place| place.role == ReplicaRole::Learner) {
            (self.epoch, self.is_given_up) = (epoch - 1, true);
            self.reason = "given up, since the shard's members have changed meanwhile".into();
        }
    }
}

/// A [`Split`] as it is stored.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(super) struct SplitRecord {
    pub shard: u64,
    pub range_epoch: u64,
    pub child: u64,
    /// Empty once the split is cancelled.
    pub key: Vec<u8>,
}

impl SplitRecord {
    pub fn is_cancelled(&self) -> bool {
        self.key.is_empty()
    }
}

/// Whether a cluster takes transactions.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transactions {
    /// Not before an operator says so: an earlier release has run it.
    Off,
    /// As soon as all members are known to run a release that has them.
    Wanted,
    /// For good.
    On,
}

/// A registry with transactions is stored behind this, so that no earlier release runs its cluster.
const MAGIC_WITH_TRANSACTIONS: &[u8] = b"floemet3";
/// The same from version 0.4 on.
const MAGIC_WITH_VERSION: &[u8] = b"floemet4";
const _: () = assert!(std::mem::offset_of!(ArchivedRegistry, origin) == 16, "`transactions` moves no field");
const _: () = assert!(size_of::<ArchivedPolicy>() == 56, "`merge_after_seconds` moves no field");

/// A cluster's nodes, settings, moves and splits.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Registry {
    /// Rises with each change.
    pub version: u64,
    /// This and the next four lie in what was padding in `floemet2`. So older nodes ignore them, and write zeros.
    pub transactions: Transactions,
    /// Shards may have merged, or were recovered. So a range may be wider than a map says, or have another shard.
    pub has_merges: bool,
    /// The cluster's version, if that is 0.4 or later. Read it through [`Self::cluster_version`].
    pub(super) finished: ClusterVersion,
    /// This release has founded the cluster, which gets the newest version once all founders are known to run it.
    pub(super) is_new: bool,
    /// Node numbers that a lost majority may have given. The next node that joins skips them.
    pub(super) numbers_to_skip: u32,
    /// The directory id of the first placement driver. It tells apart clusters that have the same number.
    pub origin: u128,
    pub cluster: u128,
    /// The fields of [`Founding`], for nodes that join.
    pub(super) founding: (Vec<u64>, u32, u32),
    pub(super) boundaries: Vec<Vec<u8>>,
    /// The kind of the shards' state machine.
    pub(super) machine: String,
    /// The id that the next split gets.
    pub(super) next_shard: u64,
    /// The settings of the cluster.
    pub policy: Policy,
    /// All nodes that ever were members, by ascending number.
    pub nodes: Vec<NodeRecord>,
    /// The moves under way; a shard has one at most.
    pub(super) moves: Vec<MoveRecord>,
    /// The splits under way.
    pub(super) splits: Vec<SplitRecord>,
    /// Boundaries that operators want, and that don't exist yet.
    pub(super) cuts: BTreeSet<Vec<u8>>,
    /// Rules for ranges that don't overlap, in order of their keys.
    pub(super) pins: Vec<RangePin>,
    /// The nodes that have run a release with splits, and whether their state machines can split.
    pub(super) can_split: BTreeMap<u64, bool>,
}

impl Registry {
    /// A registry of nothing.
    pub(super) fn empty(policy: Policy) -> Self {
        let (founding, boundaries, machine, nodes, moves, splits, cuts, pins, can_split) = Default::default();
        Self {
            version: 0,
            transactions: Transactions::Off,
            has_merges: false,
            finished: ClusterVersion::UNKNOWN,
            is_new: false,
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

    /// Reads a registry that this build or an earlier one has stored.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        unpack(bytes)
            .or_else(|| unpack_behind(MAGIC_WITH_TRANSACTIONS, bytes))
            .or_else(|| {
                unpack_behind(MAGIC_WITH_VERSION, bytes)
                    .filter(|it: &Self| it.finished <= ClusterVersion::NEWEST)
            })
            .or_else(|| unpack_behind::<first::FirstRegistry>(b"floemet1", bytes).map(Self::from))
    }

    /// The registry as it is stored.
    pub fn encode(&self) -> Bytes {
        match self.cluster_version() {
            ClusterVersion::V0_2 => pack(self),
            ClusterVersion::V0_3 => pack_behind(MAGIC_WITH_TRANSACTIONS, self),
            _ => pack_behind(MAGIC_WITH_VERSION, self),
        }
    }

    /// Whether the registry allows merges. If not, this draft of it does. That takes version 0.3.
    pub(super) fn allow_merges(&mut self, obstacle: Option<&String>) -> Result<bool, String> {
        obstacle.cloned().map_or(Ok(()), Err)?;
        self.raise_to(ClusterVersion::V0_3);
        Ok(std::mem::replace(&mut self.has_merges, true))
    }

    /// The node with this number.
    pub fn node(&self, node: u64) -> Option<&NodeRecord> {
        self.nodes.iter().find(|record| record.node_info.node == node)
    }

    pub(super) fn node_mut(&mut self, node: u64) -> Result<&mut NodeRecord, String> {
        let found = self.nodes.iter_mut().find(|record| record.node_info.node == node);
        found.ok_or_else(|| format!("there is no node {node}; `floe status` shows the cluster's nodes"))
    }

    /// The node that has this directory id.
    pub fn owner_of(&self, store: u128) -> Option<&NodeRecord> {
        self.nodes.iter().find(|record| record.node_info.store == store)
    }

    /// The nodes that aren't gone.
    pub fn members(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.iter().filter(|record| record.standing != MemberState::Gone)
    }

    /// The moves under way.
    pub fn moves(&self) -> impl Iterator<Item = Move> {
        self.moves.iter().map(MoveRecord::order)
    }

    /// The splits under way that aren't cancelled.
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

    /// The shards that are to move, or have a part in a split.
    pub(super) fn ordered(&self) -> BTreeSet<u64> {
        let splitting = self.splits.iter().flat_map(|order| [order.shard, order.child]);
        self.moves.iter().map(|record| record.shard).chain(splitting).collect()
    }

    /// Whether the shard is to move, or has a part in a split. O(orders): use [`Self::ordered`] for many shards.
    pub(super) fn has_order(&self, shard: u64) -> bool {
        self.move_of(shard).is_some()
            || self.splits.iter().any(|order| [order.shard, order.child].contains(&shard))
    }

    pub(super) fn move_of(&self, shard: u64) -> Option<&MoveRecord> {
        self.moves.iter().find(|record| record.shard == shard)
    }

    /// Whether somebody waits for the next change.
    pub(super) fn is_busy(&self) -> bool {
        let is_leaving =
            |record: &NodeRecord| matches!(record.standing, MemberState::Evicting | MemberState::Draining);
        !self.moves.is_empty() || self.splits_pending() > 0 || self.nodes.iter().any(is_leaving)
    }

    /// The settings that the first shards were made from; `None` if no shards can be made from them.
    pub fn founding(&self) -> Option<Founding> {
        let (ref members, shards, replication) = self.founding;
        let is_sound =
            (1..=FIRST_SHARDS_MAX).contains(&shards) && (1..=members.len()).contains(&(replication as usize));
        is_sound.then(|| Founding {
            members: members.iter().copied().map(NodeId).collect(),
            shards,
            replication,
            boundaries: self.boundaries.clone(),
        })
    }
}
