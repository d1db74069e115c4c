//! The output of one turn of a core: WAL records, messages, answers and background work.
//!
//! It is plain data, in buffers that the worker reuses. `Output` says in which order the worker must carry it out.

use crate::descriptor::Descriptor;
use crate::ids::{CoreAddr, NodeId, ShardId};
use crate::machine::{Dump, Job};
use crate::peer::{PeerBatch, PeerMessage};
use crate::request::{Answer, RequestId};
use bytes::Bytes;
use floe_raft::{Entry, HardState, Mark, Nonsense, ReplicaId, WriteId};
use std::collections::BTreeMap;
use std::fmt;

/// A record for the core's WAL. All records of one turn form one group commit, and must be written in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogWrite {
    /// Appends entries to a shard's Raft log, replacing any existing entries from the first index on.
    Entries {
        /// The shard.
        shard: ShardId,
        /// Its replica here.
        replica: ReplicaId,
        /// Consecutive entries.
        entries: Vec<Entry>,
    },
    /// Raft's term and vote, and a hint of the commit index.
    HardState {
        /// The shard.
        shard: ShardId,
        /// Its replica here.
        replica: ReplicaId,
        /// The state.
        state: HardState,
    },
    /// Records that a snapshot at `flushed` is durable, so the Raft log up to that entry is no longer needed.
    TruncatePrefix {
        /// The shard.
        shard: ShardId,
        /// Its replica here.
        replica: ReplicaId,
        /// The last entry that the snapshot covers.
        flushed: Mark,
        /// The snapshot's number.
        generation: u64,
    },
    /// Replaces the state with a leader's snapshot, which is saved as `generation`. This record is the commit point
    /// of a snapshot transfer.
    SnapshotInstall {
        /// The shard.
        shard: ShardId,
        /// Its replica here.
        replica: ReplicaId,
        /// The last entry that the snapshot covers.
        mark: Mark,
        /// The snapshot's number on this node.
        generation: u64,
        /// The encoded descriptor at `mark`.
        descriptor: Bytes,
        /// Whether the entries after `mark` are kept.
        keep_suffix: bool,
    },
    /// Destroys the replica and its log permanently. Only replicas with higher ids may be created here later.
    Tombstone {
        /// The shard.
        shard: ShardId,
        /// The lowest replica id that may still be created. It is above that of the destroyed replica.
        lowest_replica: u64,
    },
    /// The complete durable state of one replica. It is written for a new replica, and to free old WAL segments by
    /// copying a replica's records forward.
    Reset(Box<ShardState>),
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

/// Identifies a WAL write that a replica is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PersistToken {
    /// The shard.
    pub shard: ShardId,
    /// The replica's number for the write.
    pub write: WriteId,
}

/// A request to save a snapshot as a file, on a background thread.
#[doc(alias = "SnapshotSave")]
pub struct DumpSave {
    /// The shard.
    pub shard: ShardId,
    /// Its replica here.
    pub replica: ReplicaId,
    /// The snapshot's number. Together with the shard and the replica, it identifies the file.
    pub generation: u64,
    /// The whole file's content, checksums included.
    pub data: Box<dyn Dump>,
    /// Whether the snapshot is made for a follower, and may be as large as the whole state of a machine with files.
    /// Other work should not queue behind it.
    pub is_long: bool,
}

/// A request to read a chunk of a saved snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(alias = "SnapshotRead")]
pub struct DumpRead {
    /// The token to pass back with the result.
    pub token: u64,
    /// The shard.
    pub shard: ShardId,
    /// Its replica here.
    pub replica: ReplicaId,
    /// The snapshot's number.
    pub generation: u64,
    /// The offset in the file, a multiple of 4096.
    pub offset: u64,
    /// The number of bytes to read.
    pub len: u32,
}

/// A request to remove a snapshot's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(alias = "SnapshotRemove")]
pub struct DumpRemove {
    /// The shard.
    pub shard: ShardId,
    /// Its replica here.
    pub replica: ReplicaId,
    /// The snapshot's number.
    pub generation: u64,
}

/// What is wrong with a message that no correct node would send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// The message failed Raft's validation.
    Nonsense(Nonsense),
    /// The sender speaks for a replica that the shard's descriptor places on another node.
    ForeignReplica {
        /// The node that hosts the replica.
        node: NodeId,
    },
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nonsense(nonsense) => nonsense.fmt(f),
            Self::ForeignReplica { node } => {
                write!(f, "it claims to be from a replica that is on node {node}")
            }
        }
    }
}

/// A peer's message that was rejected as invalid. It had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefusedMessage {
    /// The sender.
    pub peer: CoreAddr,
    /// The shard.
    pub shard: ShardId,
    /// The replica that the message claims to be from.
    pub from: ReplicaId,
    /// What is wrong with it.
    pub why: Fault,
}

/// The output of one turn.
///
/// The worker must proceed in this order:
///
/// 1. Append `writes` to the WAL.
/// 2. Keep `persists` and `sends_after` until everything appended so far is durable.
/// 3. Send `sends`.
/// 4. Handle the remaining fields.
#[derive(Default)]
pub struct Output {
    /// Records to append to the WAL.
    pub writes: Vec<LogWrite>,
    /// Tokens to pass to [`crate::MultiRaft::persisted`] once `writes` are durable.
    pub persists: Vec<PersistToken>,
    /// Messages to send immediately.
    pub sends: BTreeMap<CoreAddr, PeerBatch>,
    /// Messages to send once everything appended to the WAL so far is durable.
    pub sends_after: Vec<(CoreAddr, PeerMessage)>,
    /// Answers for the callers.
    pub answers: Vec<(RequestId, Answer)>,
    /// Shards whose leader has changed as far as this core knows, with the new leader's node if there is one.
    pub leaders: Vec<(ShardId, Option<NodeId>)>,
    /// Snapshots to save. Report each result with [`crate::MultiRaft::dump_saved`].
    pub dump_saves: Vec<DumpSave>,
    /// Snapshot chunks to read. Report each result with [`crate::MultiRaft::dump_read`].
    pub dump_reads: Vec<DumpRead>,
    /// Jobs to run in the background, with their tokens. Report each result with [`crate::MultiRaft::job_done`].
    pub jobs: Vec<(u64, Job)>,
    /// Jobs that stage chunks of incoming snapshots. Report them like other jobs. They can take long, so reads
    /// should not queue behind them.
    pub stagings: Vec<(u64, Job)>,
    /// Snapshot files to remove. No report is needed.
    pub dump_removes: Vec<DumpRemove>,
    /// Replicas that their leaders have ordered this core to create. See [`crate::MultiRaft::create`].
    pub creates: Vec<Descriptor>,
    /// Shards that had a turn, so that [`crate::MultiRaft::readable`] may have changed for them. The worker must
    /// publish those changes before it sends any message or answer of this output.
    pub turned: Vec<ShardId>,
    /// Invalid messages to report to the operator. This is only a sample; [`Stats::messages_refused`](crate::Stats)
    /// counts all of them.
    pub refused: Vec<RefusedMessage>,
}

impl Output {
    /// Whether there are snapshots, jobs, replicas to create or rejected messages. Most turns have none of them.
    #[doc(hidden)]
    #[inline]
    pub fn has_rare_work(&self) -> bool {
        !(self.dump_saves.is_empty()
            && self.dump_reads.is_empty()
            && self.dump_removes.is_empty()
            && self.jobs.is_empty()
            && self.stagings.is_empty()
            && self.creates.is_empty()
            && self.refused.is_empty())
    }
}
