//! The output of one turn of a core: responses, and the events that stand for all rare work.
//! Records and most messages go to the [`Sink`](crate::Sink) instead.
//!
//! It is plain data, in buffers that the worker reuses. `Output` says in which order the worker must carry it out.

use crate::machine::{Dump, Job};
use crate::message::activity::Activity;
use crate::message::check::CheckedState;
use crate::message::descriptor::Descriptor;
use crate::message::ids::{CoreAddr, NodeId, ShardId};
use crate::message::leader_request::{LeaderResponse, TransactionRecovery};
use crate::message::ownership::Frozen;
use crate::message::peer::{PeerBatch, PeerMessage};
use crate::message::request::{RequestId, ShardResponse};
use crate::state::pause_view::PauseView;
use crate::state::split_event::SplitEvent;
use floe_raft::{Nonsense, ReplicaId, WriteId};
use std::collections::BTreeMap;
use std::fmt;

/// Identifies a WAL write that a replica is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PersistToken {
    /// The shard.
    pub shard: ShardId,
    /// The replica's number for the write.
    pub write: WriteId,
}

/// A request to save a snapshot as a file, on a background thread.
pub struct SnapshotSave {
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
pub struct SnapshotRead {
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
pub struct SnapshotRemove {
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
pub struct RejectedMessage {
    /// The sender.
    pub peer: CoreAddr,
    /// The shard.
    pub shard: ShardId,
    /// The replica that the message claims to be from.
    pub from: ReplicaId,
    /// What is wrong with it.
    pub why: Fault,
}

/// Work or news that most turns do not have.
pub enum Event {
    /// The reply to a `LeaderRequest`. Rejections and the results of cleanups are delivered as answers instead.
    Response(RequestId, LeaderResponse),
    /// The worker must retain this view, and identify it in the reply to the `Resume` request.
    Resumed(RequestId, Box<PauseView>),
    /// A job to run in the background. Report its result with [`crate::MultiRaft::job_done`].
    Job {
        /// The token to pass back with the result.
        token: u64,
        /// The work.
        job: Job,
        /// Whether it stages a chunk of an incoming snapshot. That can take long, so reads should not queue behind it.
        is_long: bool,
    },
    /// A snapshot to save. Report the result with [`crate::MultiRaft::snapshot_saved`].
    SaveSnapshot(SnapshotSave),
    /// A snapshot chunk to read. Report the result with [`crate::MultiRaft::snapshot_read`].
    ReadSnapshot(SnapshotRead),
    /// A snapshot file to remove. No report is needed.
    RemoveSnapshot(SnapshotRemove),
    /// A leader has ordered this core to create a replica. See [`crate::MultiRaft::create`].
    Create(Descriptor),
    /// The shard's replica on this core was destroyed.
    Destroyed(ShardId),
    /// A step of a split. Handle these before the turn's answers, so that a rejected caller finds the new ranges.
    Split(SplitEvent),
    /// An unfinished transaction that the node's coordinator has to recover.
    Recover(TransactionRecovery),
    /// A frozen shard whose state must be sent to its left neighbour.
    Frozen(Box<Frozen>),
    /// A replica has applied the entry of a consistency check.
    Checked(Box<CheckedState>),
    /// An invalid message, for the operator. Only a few per turn are reported, and [`crate::Stats`] counts all.
    Rejected(RejectedMessage),
    /// This shard's follower on that core has lost entries that it had acknowledged.
    EntriesLost(ShardId, CoreAddr),
    /// The disk has no room for this shard's snapshot of that many bytes.
    OutOfRoom(ShardId, u64),
    /// The rows of an oversized shard could not be read, for this reason. The search for a split key is repeated.
    SplitFailed(ShardId, String),
    /// Something to write to the log output.
    Activity(Box<Activity>),
}

/// The output of one turn, apart from what the [`Sink`](crate::Sink) has received.
///
/// The worker must proceed in this order:
///
/// 1. Publish the views of the shards in `turned`.
/// 2. Keep `persists` and `sends_after` until everything appended so far is durable.
/// 3. Handle the remaining fields.
#[derive(Default)]
pub struct Output {
    /// Shards that had a turn, so that `ReplicaTable::readable` may have changed for them.
    pub turned: Vec<ShardId>,
    /// Tokens to pass to [`crate::MultiRaft::persisted`] once the turn's records are durable.
    pub persists: Vec<PersistToken>,
    /// Messages to send once everything appended to the WAL so far is durable.
    pub sends_after: Vec<(CoreAddr, PeerMessage)>,
    /// The coalesced Raft heartbeats and their responses, to send immediately.
    pub heartbeats: BTreeMap<CoreAddr, PeerBatch>,
    /// Answers for the callers.
    pub answers: Vec<(RequestId, ShardResponse)>,
    /// Shards whose leader has changed as far as this core knows, with the new leader's node if there is one.
    pub leaders: Vec<(ShardId, Option<NodeId>)>,
    /// Everything else, in the order in which it arose.
    pub events: Vec<Event>,
}
