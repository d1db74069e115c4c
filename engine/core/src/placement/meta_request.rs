//! Meta requests to the placement driver, and their replies. Their archived layouts are part of the protocol.
//!
//! A meta request may be sent again when its answer is late, so copies of it can arrive at any time. A copy of a
//! [`MetaRequest::ChangeAt`] or a [`MetaRequest::SplitAt`] has no effect once the registry has changed. Each accepted
//! change raises the registry's version, even one that finds nothing to do.

use super::Load;
use super::range_pin::RangePin;
use super::registry::{Policy, Registry};
use super::status::{ClusterStatus, Explanation, MoveStatus, StuckOrder};
use super::ttl::Rule;
use crate::placement::{PROTOCOL_0_4, PROTOCOL_0_5};
use bytes::Bytes;
use floe_shard::archive::{pack_behind, unpack_behind};
use floe_shard::transaction::Span;
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::{Failure, Panic};
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

const MAGIC: &[u8] = b"floemet2";

/// What a node says of itself.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeInfo {
    /// Its number. While it joins, that is the one which its certificate names, or 0.
    pub node: u64,
    /// Its directory id.
    pub store: u128,
    /// The boot epoch of its start.
    pub boot_epoch: u64,
    /// Where others reach it.
    pub address: String,
    /// Such as `zone=a`, the widest first.
    pub labels: Vec<String>,
}

/// What a node tells the placement driver regularly.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub(crate) node_info: NodeInfo,
    /// The version of the node's copy of the registry.
    pub(crate) known: u64,
    /// Bytes that moves may take of its disk.
    pub(crate) room: u64,
    pub(crate) replicas: u64,
    pub(crate) has_meta_replica: bool,
    /// Whether the node's state machine implements `split`.
    pub(crate) can_split: bool,
    /// Whether it implements `merge`. It lies in what was padding.
    pub(crate) can_merge: bool,
    /// Shards that it leads and that have changed, and those of which it knows no leader.
    pub(crate) shards: Vec<ShardReport>,
}

/// What a node knows of one shard.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardReport {
    /// The encoded descriptor that the node has applied.
    pub(crate) descriptor: Vec<u8>,
    /// The term in which the node leads; `None` = it knows no leader.
    pub(crate) term: Option<u64>,
    pub(crate) bytes: u64,
    /// How far the newcomer of a move has been fed.
    pub(crate) percent: u8,
    /// The shard has too many requests to merge by itself. It lies in what was padding.
    pub(crate) is_busy: bool,
    /// Where the shard should split, by size or by load.
    pub(crate) split_at: Option<Vec<u8>>,
}

/// What nodes and operators ask.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a box would change the archived layout, which is released")]
pub enum MetaRequest {
    /// A node reports.
    Report(Report),
    /// The registry is to change, whatever has happened since this was sent. The reply is a committed registry that has
    /// the change. Nodes join with this; operators use it only with older releases.
    Change(Change),
    /// What is the cluster's status?
    Status,
    /// Why is this shard where it is?
    Explain(u64),
    /// Which moves would begin now under [`Balance::Full`](super::Balance)?
    Plan,
    /// A node shows the node infos that it has and its copy of the registry to another one, which answers with its own.
    Swap(Vec<NodeInfo>, Option<Registry>),
    /// Shards are to begin at these keys, whatever has happened since this was sent. The reply comes when they do.
    /// Operators use it only with older releases.
    Split(Vec<Vec<u8>>),
    /// Stands for `ControlRequest::Ranges` up to protocol 5.
    Ranges(u64),
    /// The registry is to change if it still has this version. `None` only asks for the version.
    ChangeAt(Option<u64>, Change),
    /// Which orders make no progress?
    Stuck,
    /// [`MetaRequest::Split`], but new boundaries are noted only if the registry still has this version. `None` only
    /// asks for the version.
    SplitAt(Option<u64>, Vec<Vec<u8>>),
    /// The boundary at this key is to go, if this shard still begins there. The reply comes when it is gone.
    Merge(Option<u64>, Vec<u8>),
    /// At which of these keys may shards merge by themselves? Needs cluster version 0.4.
    AutomaticAmong(Vec<Vec<u8>>),
    /// The boundaries at these keys count as if the cluster had made them. Needs cluster version 0.4.
    MakeAutomatic(Vec<Vec<u8>>),
    /// A node tells its load. Needs cluster version 0.4.
    Load(Load),
    /// Which rows expire?
    Ttls,
    /// A range is to have this TTL in nanoseconds, or none, if the rules still have this version. `None` only asks for
    /// the version. Needs cluster version 0.4.
    SetTtl(Option<u64>, Span, Option<u64>),
    /// A restore is about to raise the versions of some range to this floor. The meta shard raises its own first, so
    /// that a recovery knows of the floor even if the range is lost. Needs cluster version 0.5.
    RecordVersions(u64),
}

impl MetaRequest {
    /// Whether a node of this protocol may be sent the request. One of protocol 6 closes the connection at a request
    /// that it doesn't know. Earlier ones refuse it.
    pub fn fits(&self, protocol: u16) -> bool {
        match self {
            Self::AutomaticAmong(_)
            | Self::MakeAutomatic(_)
            | Self::Load(_)
            | Self::Ttls
            | Self::SetTtl(..)
            | Self::Change(Change::FinishUpgrade)
            | Self::ChangeAt(_, Change::FinishUpgrade) => protocol >= PROTOCOL_0_4,
            Self::RecordVersions(_) => protocol >= PROTOCOL_0_5,
            _ => true,
        }
    }
}

/// A change of the registry.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A new data directory asks for a node number. It names its kind of state machine.
    Join(NodeInfo, String),
    /// This node's replicas are to move away.
    Drain(u64),
    /// This node is being taken out of its shards.
    Evict(u64),
    /// This node may have replicas again.
    Admit(u64),
    /// A replica is to move.
    Move {
        /// The shard.
        shard: u64,
        /// The membership epoch that the asker has seen.
        epoch: u64,
        /// The node that has the replica.
        from: u64,
        /// The node that is to have it.
        to: u64,
    },
    /// The cluster has these settings from now on.
    Policy(Policy),
    /// A range has these rules from now on.
    Pin(RangePin),
    /// The range that begins at this key has no rules any more.
    Unpin(Vec<u8>),
    /// This shard's move or split is to end, and the boundaries that wait within it are dropped. Only a
    /// [`MetaRequest::ChangeAt`] may ask for this.
    Cancel(u64),
    /// The cluster is to take transactions, and no older nodes. `true` = an operator asks. Else only a new cluster
    /// does, or a lone node without an address.
    EnableTransactions(bool),
    /// The cluster is to have the newest version that the placement driver knows, and no older nodes.
    FinishUpgrade,
}

/// The reply to a [`MetaRequest`] that isn't refused.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum MetaReply {
    /// To a report.
    Heard {
        /// The placement driver's term. A new placement driver has to be told everything.
        term: u64,
        /// The registry, if it is newer than the node's copy.
        registry: Option<Registry>,
        /// The cluster's status a moment ago.
        status: Box<ClusterStatus>,
        /// Encoded descriptors that are newer than those in the report.
        newer: Vec<Vec<u8>>,
    },
    /// To a change.
    Changed(Registry),
    /// To [`MetaRequest::Status`].
    Status(ClusterStatus),
    /// To [`MetaRequest::Explain`].
    Explanation(Explanation),
    /// To [`MetaRequest::Plan`].
    Plan(Vec<MoveStatus>),
    /// To a split and to [`MetaRequest::Ranges`]: where to go on asking, and encoded descriptors. A split's reply has a
    /// page of them. It counts the keys that the page is for, in their order and without duplicates; 0 = all.
    Ranges(u64, Vec<Vec<u8>>),
    /// The placement driver is to be asked again in a moment. This never leaves its core.
    NotYet,
    /// To [`MetaRequest::Swap`].
    Swap(Vec<NodeInfo>, Option<Registry>),
    /// To [`MetaRequest::ChangeAt`] and [`MetaRequest::SplitAt`]: nothing was changed, since the registry has this
    /// version.
    Version(u64),
    /// To [`MetaRequest::Stuck`].
    Stuck(Vec<StuckOrder>),
    /// To [`MetaRequest::Merge`]: nothing was changed, since this shard begins at the key.
    Shard(u64),
    /// To [`MetaRequest::AutomaticAmong`] and [`MetaRequest::MakeAutomatic`]: shards may merge at these of the keys.
    Automatic(Vec<Vec<u8>>),
    /// To [`MetaRequest::Load`]: shards of the node, each with the node that should lead it.
    Leaders(Vec<(u64, u64)>),
    /// The rules, each with how long it is overdue, and those that a recovery has removed.
    Ttls(Vec<(Rule, u64)>, Vec<Rule>),
}

pub fn pack(value: &impl for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Panic>>) -> Bytes {
    pack_behind(MAGIC, value)
}

pub fn unpack<T: Archive>(bytes: &[u8]) -> Option<T>
where
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Failure>> + Deserialize<T, HighDeserializer<Failure>>,
{
    unpack_behind(MAGIC, bytes)
}
