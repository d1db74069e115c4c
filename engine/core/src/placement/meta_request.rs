//! *Meta requests* are the requests to the placement driver. Their archived layouts, and those of their responses,
//! are part of the protocol.
//!
//! A meta request is sent again when its response is late, so duplicates can arrive at any time. A delayed "drain node
//! 3" must not undo a later "admit node 3", for example. Operators' changes therefore use compare-and-swap: the
//! sender first asks for the registry's version, and then sends a [`MetaRequest::ChangeAt`] or a
//! [`MetaRequest::SplitAt`] that has no effect unless the registry still has that version. Every accepted change
//! increments the version, even if it finds nothing to do.

use super::range_pin::RangePin;
use super::registry::NodeInfo;
use super::registry::{Policy, Registry};
use super::slowness::NodeLatencies;
use super::status::{ClusterStatus, Explanation, MoveStatus, StuckOrder};
use super::ttl::Rule;
use bytes::Bytes;
use floe_shard::archive::{decode_with_magic, encode_with_magic};
use floe_shard::transaction::Span;
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::{Failure, Panic};
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

const MAGIC: &[u8] = b"floemet2";

/// A node's periodic report to the placement driver.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub(crate) node_info: NodeInfo,
    /// The version of the node's copy of the registry.
    pub(crate) known: u64,
    /// The disk space that is available for incoming replicas, in bytes.
    pub(crate) room: u64,
    pub(crate) replicas: u64,
    pub(crate) has_meta_replica: bool,
    /// Whether the node's state machine implements `split`.
    pub(crate) can_split: bool,
    /// Whether it implements `merge`.
    pub(crate) can_merge: bool,
    /// The shards that the node leads and that have changed, and the shards for which it knows no leader.
    pub(crate) shards: Vec<ShardReport>,
}

/// A node's report about one shard.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardReport {
    /// The encoded descriptor that the node has applied.
    pub(crate) descriptor: Vec<u8>,
    /// The term in which the node leads the shard, or `None` if it does not.
    pub(crate) term: Option<u64>,
    pub(crate) bytes: u64,
    /// How much of the shard has been sent to the target of a move.
    pub(crate) percent: u8,
    /// The shard gets too many requests to merge automatically.
    pub(crate) is_busy: bool,
    /// The key at which the shard should split because of its size or load.
    pub(crate) split_at: Option<Vec<u8>>,
}

/// A request from a node or an operator to the placement driver.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a box would change the archived layout, which is released")]
pub enum MetaRequest {
    /// A node's periodic report.
    Report(Report),
    /// Changes the registry unconditionally. The response is a committed registry that includes the change. Nodes use
    /// this to join.
    Change(Change),
    /// Asks for the cluster's status.
    Status,
    /// Asks why this shard's replicas are where they are.
    Explain(u64),
    /// Asks which moves would start now under [`Balance::Full`](super::Balance).
    Plan,
    /// Gossip between two nodes: the sender's node infos and its copy of the registry. The receiver responses with
    /// its own.
    Gossip(Vec<NodeInfo>, Option<Registry>),
    /// Retired. These two keep the numbers of the later variants.
    RetiredSplit,
    RetiredRanges,
    /// Changes the registry if it still has this version. `None` only asks for the version.
    ChangeAt(Option<u64>, Change),
    /// Asks which orders are making no progress.
    Stuck,
    /// Requests shard boundaries at these keys, if the registry still has this version. `None` only asks for the
    /// version. The response is sent once they exist.
    SplitAt(Option<u64>, Vec<Vec<u8>>),
    /// Removes the boundary at this key, provided that the given shard still begins there. The response is sent once
    /// the boundary is gone.
    Merge(Option<u64>, Vec<u8>),
    /// Asks at which of these keys shards may merge automatically.
    AutomaticAmong(Vec<Vec<u8>>),
    /// Treats the boundaries at these keys as if automatic splits had created them.
    MakeAutomatic(Vec<Vec<u8>>),
    /// A node's load report.
    Load(Load),
    /// Asks for the TTL rules.
    Ttls,
    /// Sets a range's TTL in nanoseconds, or removes it, if the rules still have this version. `None` as the
    /// version only asks for it.
    SetTtl(Option<u64>, Span, Option<u64>),
    /// Announces that a restore is about to raise the row versions of some range to this floor. The meta shard
    /// raises its own versions first, so that a recovery knows of the floor even if that range is lost.
    RecordVersions(u64),
}

/// A change to the registry.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A new data directory asks for a node number. The string is its kind of state machine.
    Join(NodeInfo, String),
    /// Moves all replicas off this node.
    Drain(u64),
    /// Records that this node is being removed from its shards.
    Evict(u64),
    /// Allows this node to have replicas again.
    Admit(u64),
    /// Moves a replica.
    Move {
        /// The shard.
        shard: u64,
        /// The membership epoch that the sender has seen.
        epoch: u64,
        /// The node that has the replica.
        from: u64,
        /// The node that should get it.
        to: u64,
    },
    /// Replaces the cluster-wide settings.
    Policy(Policy),
    /// Sets the placement rules of a range.
    Pin(RangePin),
    /// Removes the placement rules of the range that begins at this key.
    Unpin(Vec<u8>),
    /// Cancels this shard's move or split, and drops the requested boundaries in its range. It is only allowed in a
    /// [`MetaRequest::ChangeAt`].
    Cancel(u64),
    /// Has no effect. A node of release 0.6 sends it if its copy of the registry is stale.
    EnableTransactions(bool),
    /// Raises the cluster version to the newest one that the placement driver knows, which locks out nodes of older
    /// releases.
    FinishUpgrade,
}

/// The response to a successful [`MetaRequest`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum MetaResponse {
    /// The response to a report.
    ReportAccepted {
        /// The placement driver's term. When it changes, the node must report all its shards again.
        term: u64,
        /// The registry, if it is newer than the node's copy.
        registry: Option<Registry>,
        /// A recent status of the cluster.
        status: Box<ClusterStatus>,
        /// Encoded descriptors that are newer than those in the report.
        newer: Vec<Vec<u8>>,
    },
    /// The response to a change.
    Changed(Registry),
    /// The response to [`MetaRequest::Status`].
    Status(ClusterStatus),
    /// The response to [`MetaRequest::Explain`].
    Explanation(Explanation),
    /// The response to [`MetaRequest::Plan`].
    Plan(Vec<MoveStatus>),
    /// The response to a split or a merge: the position at which to continue, and a page of encoded
    /// descriptors. For a split, the position is the number of requested keys that the page covers, after sorting
    /// them and removing duplicates. 0 means that it covers all of them.
    Ranges(u64, Vec<Vec<u8>>),
    /// The request must be evaluated again shortly. This never leaves the placement driver's core.
    NotYet,
    /// The response to [`MetaRequest::Gossip`].
    Gossip(Vec<NodeInfo>, Option<Registry>),
    /// A response to [`MetaRequest::ChangeAt`] or [`MetaRequest::SplitAt`]: nothing was changed, because the registry
    /// has this version.
    Version(u64),
    /// The response to [`MetaRequest::Stuck`].
    Stuck(Vec<StuckOrder>),
    /// A response to [`MetaRequest::Merge`]: nothing was changed, because this is the shard that begins at the key.
    Shard(u64),
    /// The response to [`MetaRequest::AutomaticAmong`] and [`MetaRequest::MakeAutomatic`]: the keys at which shards
    /// may merge automatically.
    Automatic(Vec<Vec<u8>>),
    /// The response to [`MetaRequest::Load`]: some of the node's shards, each with the node that should lead it.
    Leaders(Vec<(u64, u64)>),
    /// The TTL rules, each with how long it is overdue, followed by the rules that a recovery has removed.
    Ttls(Vec<(Rule, u64)>, Vec<Rule>),
}

pub fn pack(value: &impl for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Panic>>) -> Bytes {
    encode_with_magic(MAGIC, value)
}

pub fn unpack<T: Archive>(bytes: &[u8]) -> Option<T>
where
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Failure>> + Deserialize<T, HighDeserializer<Failure>>,
{
    decode_with_magic(MAGIC, bytes)
}

/// A node's load over the last few seconds. The archived layout is part of the protocol.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Load {
    pub(crate) node: u64,
    pub(crate) boot_epoch: u64,
    pub(crate) cores: u16,
    /// Whether all its cores accept writes and leaderships.
    pub(crate) is_fit: bool,
    pub(crate) times: NodeLatencies,
    pub(crate) requests_per_second: u32,
    /// The busiest shards of each core, with their requests per second.
    pub(crate) busiest: Vec<(u64, u32)>,
}
