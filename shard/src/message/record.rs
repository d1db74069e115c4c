//! The records that a core appends to its WAL. All records of one turn form one group commit, and must be written in
//! order. `floe-wal` defines their bytes.

use crate::message::descriptor::Descriptor;
use crate::message::ids::ShardId;
use bytes::Bytes;
use floe_raft::{Entry, HardState, Mark, ReplicaId};

/// One change that the caller appends to the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// Replaces the suffix of a shard's log from the first entry's index on.
    Entries {
        /// The shard.
        shard: ShardId,
        /// The shard's replica on this node.
        replica: ReplicaId,
        /// The entries, without gaps. Each must fit into one record of the WAL.
        entries: Vec<Entry>,
    },
    /// Replaces a replica's hard state. Its term must not decrease.
    HardState {
        /// The shard.
        shard: ShardId,
        /// The shard's replica on this node.
        replica: ReplicaId,
        /// The new hard state.
        state: HardState,
    },
    /// Declares that the snapshot `generation` is durable and includes everything up to `flushed`, so the entries
    /// up to there can be dropped. The record is ignored if a snapshot of a newer generation was installed before
    /// it.
    TruncatePrefix {
        /// The shard.
        shard: ShardId,
        /// The shard's replica on this node.
        replica: ReplicaId,
        /// The shard's log starts after this mark from now on.
        flushed: Mark,
        /// The number of the snapshot that holds the state at `flushed`.
        generation: u64,
    },
    /// Replaces the shard's state with a snapshot. The snapshot's files are already durable, and this record is the
    /// commit point.
    SnapshotInstall {
        /// The shard.
        shard: ShardId,
        /// The shard's replica on this node.
        replica: ReplicaId,
        /// The shard's log starts after this mark from now on.
        mark: Mark,
        /// The number of the snapshot that holds the state at `mark`.
        generation: u64,
        /// The shard's descriptor at `mark`; opaque here.
        descriptor: Bytes,
        /// Whether the entries after `mark` are kept. They are if the log contains `mark`, because this replica has
        /// acknowledged them and a commit may depend on that. Otherwise the shard's whole log is dropped.
        keep_suffix: bool,
    },
    /// The complete live state of one shard, which becomes its new base. Every shard begins with such a record.
    ShardReset(Box<ShardState>),
    /// A `ShardReset` that contains the snapshot `generation`, which therefore has no file. The snapshot must not
    /// be empty.
    SnapshotReset(Box<ShardState>, Bytes),
    /// The shard's replica on this node is destroyed. Only replicas with higher ids are accepted from now on.
    ShardTombstone {
        /// The shard.
        shard: ShardId,
        /// The lowest replica id that is accepted from now on.
        lowest_replica: u64,
    },
    /// The longest lease promise that this core may give, which the next boot must wait out. The latest record
    /// applies.
    Promise {
        /// The promise's duration.
        largest_ns: u64,
    },
}

impl Record {
    /// Returns the name of the record's kind in the format.
    pub fn kind_name(&self) -> &'static str {
        match self {
            Self::Entries { .. } => "Entries",
            Self::HardState { .. } => "HardState",
            Self::TruncatePrefix { .. } => "TruncatePrefix",
            Self::SnapshotInstall { .. } => "SnapshotInstall",
            Self::ShardReset(_) => "ShardReset",
            Self::SnapshotReset(..) => "SnapshotReset",
            Self::ShardTombstone { .. } => "ShardTombstone",
            Self::Promise { .. } => "Promise",
        }
    }

    /// The record's shard; `None` if the record concerns the whole stream.
    pub fn shard(&self) -> Option<ShardId> {
        match self {
            Self::Entries { shard, .. }
            | Self::HardState { shard, .. }
            | Self::TruncatePrefix { shard, .. }
            | Self::SnapshotInstall { shard, .. }
            | Self::ShardTombstone { shard, .. } => Some(*shard),
            Self::ShardReset(state) | Self::SnapshotReset(state, _) => Some(state.shard),
            Self::Promise { .. } => None,
        }
    }
}

/// Everything that is durable about one replica, except for the snapshot file that it refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardState {
    /// The shard.
    pub shard: ShardId,
    /// Its replica here.
    pub replica: ReplicaId,
    /// Incremented each time the shard moves to another core's WAL stream. At startup, the copy with the highest
    /// wins.
    pub home_epoch: u64,
    /// Encoded descriptor as of `flushed`.
    pub descriptor: Bytes,
    /// Raft's term and vote, and a hint of the commit index.
    pub hard_state: HardState,
    /// The last entry that the snapshot `generation` covers. The log starts after it.
    pub flushed: Mark,
    /// The snapshot's number, or 0 if there is none because the state at `flushed` is empty.
    pub generation: u64,
    /// The log after `flushed`.
    pub entries: Vec<Entry>,
    /// The lowest replica id that is still accepted for this shard on this node.
    pub lowest_replica: u64,
}

impl ShardState {
    /// A new replica whose log begins after `flushed`, and that has no snapshot yet.
    pub(crate) fn first(descriptor: &Descriptor, replica: ReplicaId, flushed: Mark) -> Self {
        Self {
            shard: descriptor.shard,
            replica,
            home_epoch: 1,
            descriptor: descriptor.encode(),
            hard_state: HardState { term: flushed.term, ..HardState::default() },
            flushed,
            generation: 0,
            entries: Vec::new(),
            lowest_replica: replica.get(),
        }
    }
}
