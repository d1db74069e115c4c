//! The interface between a core and its I/O driver. A core does no I/O itself: it is a function from [`Input`]s to
//! [`Effects`], a design often called sans-I/O. See [`crate::worker::Worker`].
//!
//! Four drivers implement the other side: the simulator, io_uring, epoll and glommio. The core is deterministic, so
//! the same inputs at the same times produce the same effects.
//!
//! Effects of different kinds do not depend on each other, so a driver may execute them in any order. Anything that
//! must wait for a disk operation, such as a vote, is held back inside the core until the operation has completed.

use crate::op::{Op, Response};
use crate::placement::MergeOrder;
pub use crate::protocol::codec::OutFrame;
use crate::protocol::codec::{CodecError, FrameKind};
use crate::tuning::CoreTuning;
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::ownership::Frozen;
use floe_shard::request::{Rejection, RequestId};
use floe_shard::transaction::{Checkpoint, TransactionRecovery};
use floe_shard::{CoreAddr, Half, NodeId, ShardId};
use floe_wal::disk::{DiskCalls, DiskResult, OpId};
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;

/// A command up to this size may share its buffer with others.
pub const SHARED_COMMAND_BYTES_MAX: usize = 4 << 10;

/// An event that the driver passes to a core.
#[derive(Debug)]
pub enum Input {
    /// A request from a client of this node. Its result appears under the same id in `Effects::answers` or
    /// `Effects::misrouted`.
    Request {
        /// The driver's id for the request. It is not reused before the request is answered.
        id: RequestId,
        /// When the caller stops waiting.
        deadline: Nanos,
        /// How long the request may wait here for a leader to become known.
        park_until: Nanos,
        /// The request.
        request: Op,
    },
    /// A connection to a core of another node is established, and both ends have accepted the handshake.
    PeerUp {
        /// The other end.
        peer: CoreAddr,
        /// How many cores its node has.
        cores: u16,
    },
    /// A connection was closed. Frames in either direction may have been lost.
    PeerDown {
        /// The other end.
        peer: CoreAddr,
    },
    /// The length of a peer's send queue has changed. This precedes the other inputs of a turn.
    SendQueue {
        /// The peer.
        peer: CoreAddr,
        /// The number of queued bytes, rounded down to a whole MiB.
        bytes: usize,
    },
    /// A frame for a peer was dropped because its send queue is full.
    FrameDropped {
        /// The peer that the frame was for.
        peer: CoreAddr,
    },
    /// A complete frame whose header and checksum have been verified ([`crate::protocol::codec`]).
    Frame {
        /// Who sent it.
        from: CoreAddr,
        /// The frame's body, aligned to 8 bytes.
        body: Bytes,
    },
    /// Like `Frame`, for a heartbeat between cores or its response.
    Support {
        /// Who sent it.
        from: CoreAddr,
        /// The frame's body, aligned to 8 bytes.
        body: Bytes,
    },
    /// Like `Frame`, for a control message.
    Control {
        /// Who sent it.
        from: CoreAddr,
        /// The frame's body, aligned to 16 bytes.
        body: Bytes,
    },
    /// Part of a frame has arrived. This shows that the peer is alive while a long frame is being received.
    Arriving {
        /// Who sent them.
        from: CoreAddr,
    },
    /// A disk operation has completed.
    Disk {
        /// The operation's id.
        op: OpId,
        /// Its result.
        result: DiskResult,
    },
    /// A message from another core of this node.
    Core {
        /// The other core's number.
        from: u16,
        /// The message.
        message: CoreMessage,
    },
    /// Replaces the core's settings.
    Tune(Arc<CoreTuning>),
    /// Starts a clean shutdown: the core rejects new requests, seals its WAL, and then reports `Event::Stopped`.
    Shutdown,
}

impl Input {
    /// The shard that a request is for.
    pub(crate) fn shard(&self) -> Option<ShardId> {
        if let Self::Request { request, .. } = self { Some(request.shard()) } else { None }
    }

    /// Wraps a frame from another node's core in the input for its kind.
    pub fn of_frame(from: CoreAddr, kind: FrameKind, body: Bytes) -> Self {
        match kind {
            FrameKind::Support => Self::Support { from, body },
            FrameKind::Control => Self::Control { from, body },
            FrameKind::Batch | FrameKind::Info => Self::Frame { from, body },
        }
    }
}

/// A message between the cores of one node. These are delivered reliably and in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CoreMessage {
    /// From core 0 to the others: the boot record is durable, so they can recover and start. It is sent again once
    /// the node has decided whether to bootstrap the cluster, so that they can create the initial shards.
    Boot(Arc<crate::boot_record::BootRecord>),
    /// To core 0: all shards that belong to the sender are durable in the sender's own WAL stream.
    Settled,
    /// From the core of a shard that has split to the core of its child: the child's half of the state.
    Half(SplitChildMessage),
    /// The response to `Half`: the split is complete on this node.
    SplitFinished {
        /// The shard that has split.
        parent: ShardId,
        /// The shard that was split off.
        child: ShardId,
    },
}

/// A split child ([`Half`]) on its way to its core. The receiver takes it out of the message.
#[derive(Clone)]
pub struct SplitChildMessage(pub(crate) Arc<Mutex<Option<Box<Half>>>>);

impl PartialEq for SplitChildMessage {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SplitChildMessage {}

impl fmt::Debug for SplitChildMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.lock().as_ref().map(|half| half.shard()).fmt(f)
    }
}

/// The work that a core asks its driver to do. The driver drains the buffers and reuses them. It may process the
/// fields in any order, because the core itself holds back whatever must wait for a disk operation.
#[derive(Default)]
pub struct Effects {
    /// Disk operations to start.
    pub disk: DiskCalls,
    /// Frames to send, in order for each peer. A frame for a peer that is not connected is dropped.
    pub sends: Vec<(CoreAddr, OutFrame)>,
    /// Frames with heartbeats or election messages. They are short, and are sent ahead of those in `sends`.
    pub urgent_sends: Vec<(CoreAddr, OutFrame)>,
    /// Responses for this node's clients.
    pub answers: Vec<(RequestId, Response)>,
    /// Requests of this node's clients that used an outdated route.
    pub misrouted: Vec<(RequestId, Misrouted)>,
    /// Background work that the node runs for the core.
    pub tasks: Vec<BackgroundTask>,
    /// Messages for other cores of this node.
    pub to_cores: Vec<(u16, CoreMessage)>,
    /// Connections to close.
    pub disconnects: Vec<(CoreAddr, DisconnectReason)>,
    /// Events to report to the node.
    pub events: Vec<Event>,
}

/// Work for transactions, merges, expiry and backups that involves more than one core. The core does not wait for
/// it.
pub enum BackgroundTask {
    /// Hands unfinished transactions to the node's coordinator, which resolves them.
    Recover(Vec<TransactionRecovery>),
    /// Starts a shard merge.
    Merge(Arc<MergeOrder>),
    /// Surveys shards for expiry, or deletes their expired rows.
    Expiry(crate::expiry::ExpiryTask),
    /// Sends a frozen shard to its left neighbor.
    Absorb(Frozen),
    /// Makes a checkpoint durable. The fields are the backup's id, the checkpoint's number and its state.
    SaveCheckpoint(u128, u64, Box<Checkpoint>),
    /// Removes the files of the checkpoint with this number.
    RemoveCheckpoint(u64),
    /// Saves the current time as that of the checkpoints' last use.
    SaveCheckpointUse,
}

/// A request that is returned together with its rejection, so that the caller does not need to keep a copy for
/// retries.
#[derive(Debug)]
pub struct Misrouted {
    /// The original request.
    pub request: Op,
    /// When the caller stops waiting.
    pub deadline: Nanos,
    /// [`Rejection::WrongEpoch`] or [`Rejection::NoSuchShard`].
    pub rejection: Rejection,
}

/// Why a connection is to be closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DisconnectReason {
    /// The received bytes are not a valid frame.
    #[error(transparent)]
    BadFrame(#[from] CodecError),
    /// Nothing has arrived for a long time although the peer should be sending heartbeats, so the peer or the
    /// connection is stuck.
    #[error("nothing was received for five election timeouts: the peer or the connection is stuck")]
    Silent,
    /// A recovery has declared the peer permanently lost.
    #[error("the node was given up as lost")]
    DeclaredLost,
}

/// A change in a core's state that is reported to its node.
#[derive(Clone, Debug)]
pub enum Event {
    /// The core has recovered its WAL and now serves requests.
    Started(StartReport),
    /// This core's view of a shard's leader has changed.
    Leader {
        /// The shard.
        shard: ShardId,
        /// The leading node, if known.
        leader: Option<NodeId>,
    },
    /// The core has shut down, and nothing is in flight.
    Stopped,
    /// The core cannot start or cannot continue. From now on it acknowledges nothing, and rejects all reads and
    /// writes.
    Failed(Failure),
}

/// What a node, or one of its cores, recovered from disk at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartReport {
    /// The number of replicas restored from the write-ahead log (WAL).
    pub shards: usize,
    /// The number of WAL frames replayed.
    pub frames: u64,
    /// The number of WAL bytes read.
    pub bytes: u64,
    /// The number of bytes discarded from the end of the WAL because their write was incomplete. They were never
    /// acknowledged.
    pub torn_bytes: u64,
    /// The number of replicas moved to another core's WAL because the number of cores has changed.
    pub rehomed: usize,
    /// The boot epoch of this start. It increases with every start of the node.
    pub boot_epoch: u64,
    /// The directory id, a random number that was assigned to the data directory at its first start.
    pub store_uuid: u128,
}

impl StartReport {
    /// Adds the report of another core of the same node to this one.
    pub fn add(&mut self, other: &StartReport) {
        self.shards += other.shards;
        self.frames += other.frames;
        self.bytes += other.bytes;
        self.torn_bytes += other.torn_bytes;
        self.rehomed += other.rehomed;
        self.boot_epoch = other.boot_epoch;
        self.store_uuid = other.store_uuid;
    }
}

/// Why a core cannot continue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The data directory is corrupt, or belongs to another cluster or node.
    #[error("{0}")]
    Boot(String),
    /// The WAL is corrupt. The text names the file, the offset and the affected shards, and says what to do.
    #[error("{0}")]
    Corrupt(String),
    /// A write or a sync failed. Unacknowledged writes may be lost, but acknowledged ones are not.
    #[error("{0}")]
    Disk(String),
}
