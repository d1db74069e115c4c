//! Questions to the steward, and their replies.
//!
//! A question travels as a read of the meta shard, so it finds the leader as any read does. A read may be tried again,
//! so a question means the same however often it is asked.
//!
//! ```text
//! key of the read:      | "floemet2" | rkyv archive of `Question`                |
//! value of the answer:  | "floemet2" | rkyv archive of `Result<Reply, String>`   |
//! ```

use super::range_pin::RangePin;
use super::registry::{Policy, Registry};
use super::status::{ClusterStatus, Explanation, MoveStatus};
use bytes::Bytes;
use floe_shard::ShardId;
use floe_shard::request::{Answer, Consistency, Query, Request, Versioned};
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::{Failure, Panic, ResultExt};
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

const MAGIC: &[u8] = b"floemet2";
/// The range epoch of the meta shard. A read of shard 0 under epoch 0 asks a node about itself.
const RANGE_EPOCH: u64 = 1;

/// What a node says of itself.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Card {
    /// Its number. While it joins, that is the one which its certificate names, or 0.
    pub node: u64,
    /// Its data directory.
    pub store: u128,
    /// The boot epoch of its start.
    pub boot_epoch: u64,
    /// Where others reach it.
    pub address: String,
    /// Such as `zone=a`, the widest first.
    pub labels: Vec<String>,
}

/// What a node tells the steward regularly.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub(crate) card: Card,
    /// The version of the node's copy of the registry.
    pub(crate) known: u64,
    /// Bytes that moves may take of its disk.
    pub(crate) room: u64,
    pub(crate) replicas: u64,
    pub(crate) has_meta_replica: bool,
    /// Whether its state machine can.
    pub(crate) can_split: bool,
    /// Shards that it leads and that have changed, and those of which it knows no leader.
    pub(crate) shards: Vec<ShardReport>,
}

/// What a node knows of one shard.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ShardReport {
    /// The encoded descriptor that the node has applied.
    pub(crate) descriptor: Vec<u8>,
    /// The term in which the node leads; `None` = it knows no leader.
    pub(crate) term: Option<u64>,
    pub(crate) bytes: u64,
    /// How far the newcomer of a move has been fed.
    pub(crate) percent: u8,
    /// Where the shard should split, by size or by load.
    pub(crate) split_at: Option<Vec<u8>>,
}

/// What nodes and operators ask.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// A node reports.
    Report(Report),
    /// The registry is to change. The reply is a committed registry that has the change.
    Change(Change),
    /// How does the cluster stand?
    Status,
    /// Why is this shard where it is?
    Explain(u64),
    /// Which moves would begin now under [`Balance::Full`](super::Balance)?
    Plan,
    /// A node shows the cards that it has and its copy of the registry to another one, which answers with its own.
    Swap(Vec<Card>, Option<Registry>),
    /// Shards are to begin at these keys. The reply comes when they do.
    Split(Vec<Vec<u8>>),
    /// A node asks another one what that has learned of splits, after the first so many descriptors.
    Ranges(u64),
}

/// A change of the registry.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A store asks for a number. It names its kind of state machine.
    Join(Card, String),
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
}

/// The reply to a [`Question`] that isn't refused.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// To a report.
    Heard {
        /// The steward's term. A new steward has to be told everything.
        term: u64,
        /// The registry, if it is newer than the node's copy.
        registry: Option<Registry>,
        /// How the cluster stood a moment ago.
        status: Box<ClusterStatus>,
        /// Encoded descriptors that are newer than those in the report.
        newer: Vec<Vec<u8>>,
    },
    /// To a change.
    Changed(Registry),
    /// To [`Question::Status`].
    Status(ClusterStatus),
    /// To [`Question::Explain`].
    Explanation(Explanation),
    /// To [`Question::Plan`].
    Plan(Vec<MoveStatus>),
    /// To [`Question::Split`] and [`Question::Ranges`]: where to go on asking, and encoded descriptors.
    Ranges(u64, Vec<Vec<u8>>),
    /// The steward is to be asked again in a moment. This never leaves its core.
    NotYet,
    /// To [`Question::Swap`].
    Swap(Vec<Card>, Option<Registry>),
}

impl Question {
    /// The request that asks this.
    pub fn request(&self) -> Request {
        read_of(pack(self))
    }

    /// The question that a request asks, if it is one that this build knows.
    pub fn of(request: &Request) -> Option<Self> {
        let Request::Read { query: Query::Get { key }, .. } = request else { return None };
        unpack(key)
    }
}

impl Reply {
    /// The answer that carries a reply, or the reason of a refusal.
    pub fn answer(reply: &Result<Self, String>) -> Answer {
        Answer::Value(Some(Versioned { version: 1, value: pack(reply) }))
    }

    /// What an answer carries; `None` if it is another answer.
    pub fn of(answer: &Answer) -> Option<Result<Self, String>> {
        let Answer::Value(Some(Versioned { value, .. })) = answer else { return None };
        unpack(value)
    }
}

/// A linearizable read of the meta shard.
pub(crate) fn read_of(key: Bytes) -> Request {
    let (query, consistency) = (Query::Get { key }, Consistency::Linearizable);
    Request::Read { shard: ShardId::META, range_epoch: RANGE_EPOCH, query, consistency }
}

/// Whether a request has the form of a question.
pub(crate) fn is_question(request: &Request) -> bool {
    matches!(
        request,
        Request::Read { shard: ShardId::META, range_epoch: RANGE_EPOCH, query: Query::Get { .. }, .. }
    )
}

pub(crate) fn pack(
    value: &impl for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Panic>>,
) -> Bytes {
    [MAGIC, &rkyv::to_bytes::<Panic>(value).always_ok()].concat().into()
}

/// What can be read from an archive that may be anything.
pub(crate) trait Packed:
    Sized
    + Archive<
        Archived: for<'a> CheckBytes<HighValidator<'a, Failure>>
                      + Deserialize<Self, HighDeserializer<Failure>>,
    >
{
}

impl<
    T: Archive<
        Archived: for<'a> CheckBytes<HighValidator<'a, Failure>> + Deserialize<T, HighDeserializer<Failure>>,
    >,
> Packed for T
{
}

pub(crate) fn unpack<T: Packed>(bytes: &[u8]) -> Option<T> {
    unpack_behind(MAGIC, bytes)
}

pub(super) fn unpack_behind<T: Packed>(magic: &[u8], bytes: &[u8]) -> Option<T> {
    let mut archive = AlignedVec::<16>::new();
    archive.extend_from_slice(bytes.strip_prefix(magic)?);
    rkyv::from_bytes::<T, Failure>(&archive).ok()
}
