//! The seam: a core is a function from [`Input`]s to [`Effects`].
//!
//! Four drivers carry these to and from the world: the simulator, a bare io_uring, epoll and glommio. Everything on the
//! core's side is deterministic: the same inputs at the same times give the same effects. See
//! [`crate::worker::Worker`].
//!
//! The kinds of effects don't depend on each other, so a driver carries them out in any order. Whatever must wait for a
//! disk call is held back inside the core.

use crate::op::{Op, Reply};
use crate::placement::MergeOrder;
pub use crate::protocol::codec::OutFrame;
use crate::protocol::codec::{CodecError, FrameKind};
use crate::tuning::CoreTuning;
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::ownership::Frozen;
use floe_shard::request::{Refusal, RequestId};
use floe_shard::transaction::{Checkpoint, Recovery};
use floe_shard::{CoreAddr, Half, NodeId, ShardId};
use floe_wal::disk::{DiskCalls, DiskResult, OpId};
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;

/// A command up to this size may share its buffer with others.
pub const SHARED_COMMAND_BYTES_MAX: usize = 4 << 10;

/// Something that happened to a core.
#[derive(Debug)]
pub enum Input {
    /// A client of this node asks for something. It comes back in `Effects::answers` or
    /// `Effects::misrouted`, with this id.
    Request {
        /// The driver's number for it; never reused while unanswered.
        id: RequestId,
        /// When the caller stops waiting.
        deadline: Nanos,
        /// Until when the request may wait here for a leader to be known.
        park_until: Nanos,
        /// What is asked.
        request: Op,
    },
    /// A connection to a core of another node is up, hellos exchanged and accepted.
    PeerUp {
        /// The other end.
        peer: CoreAddr,
        /// How many cores its node has.
        cores: u16,
        /// The newest protocol version that it speaks.
        version: u16,
    },
    /// The connection is gone; frames in either direction may be lost.
    PeerDown {
        /// The other end.
        peer: CoreAddr,
    },
    /// What waits to be sent to a peer has grown or shrunk. It comes before a turn's other inputs.
    SendQueue {
        /// The peer.
        peer: CoreAddr,
        /// Bytes that wait, rounded down to whole MiB.
        bytes: usize,
    },
    /// A frame for a peer was dropped: too much waits to be sent there.
    FrameDropped {
        /// The peer that the frame was for.
        peer: CoreAddr,
    },
    /// A whole frame whose header and checksum are right ([`crate::protocol::codec`]).
    Frame {
        /// Who sent it.
        from: CoreAddr,
        /// The frame's body, aligned to 8 bytes.
        body: Bytes,
    },
    /// As `Frame`, for a heartbeat or its answer.
    Support {
        /// Who sent it.
        from: CoreAddr,
        /// The frame's body, aligned to 8 bytes.
        body: Bytes,
    },
    /// As `Frame`, for a control message.
    Control {
        /// Who sent it.
        from: CoreAddr,
        /// The frame's body, aligned to 16 bytes.
        body: Bytes,
    },
    /// Bytes came in that complete no frame yet. They show that the peer is alive while a long frame arrives.
    Arriving {
        /// Who sent them.
        from: CoreAddr,
    },
    /// A disk call came back.
    Disk {
        /// Which call.
        op: OpId,
        /// Its result.
        result: DiskResult,
    },
    /// Another core of this node says something.
    Core {
        /// The other core's number.
        from: u16,
        /// What it says.
        message: CoreMessage,
    },
    /// The core has these settings from now on.
    Tune(Arc<CoreTuning>),
    /// Shut down cleanly: refuse new requests, seal the log, then report `Event::Stopped`.
    Shutdown,
}

impl Input {
    /// The shard that a request is for.
    pub(crate) fn shard(&self) -> Option<ShardId> {
        if let Self::Request { request, .. } = self { Some(request.shard()) } else { None }
    }

    /// The input for a frame between cores.
    pub fn of_frame(from: CoreAddr, kind: FrameKind, body: Bytes) -> Self {
        match kind {
            FrameKind::Support => Self::Support { from, body },
            FrameKind::Control => Self::Control { from, body },
            FrameKind::Batch | FrameKind::Info => Self::Frame { from, body },
        }
    }
}

/// What cores of one node say to each other. Always delivered, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CoreMessage {
    /// From core 0 to the others: the node's boot record is durable, so recover and start. It comes once more when the
    /// node's founding is decided: create the shards that the record says.
    Boot(Arc<crate::boot_record::BootRecord>),
    /// To core 0: every shard that has its home on this core is durable in this core's own stream.
    Settled,
    /// From the core of a shard that has split to that of its child.
    Half(SplitChildMessage),
    /// The way back: the split is finished on this node.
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

/// What a core wants done. Buffers are drained and reused by the driver. The kinds are independent:
/// whatever must wait for a disk call is held back by the core itself.
#[derive(Default)]
pub struct Effects {
    /// Disk calls to start.
    pub disk: DiskCalls,
    /// Frames to send, in order per peer. A frame for a peer that isn't connected is
    /// dropped.
    pub sends: Vec<(CoreAddr, OutFrame)>,
    /// Frames with heartbeats or election messages. They are short, and overtake those of `sends`.
    pub urgent_sends: Vec<(CoreAddr, OutFrame)>,
    /// Answers for this node's clients.
    pub answers: Vec<(RequestId, Reply)>,
    /// Their requests that took an outdated route.
    pub misrouted: Vec<(RequestId, Misrouted)>,
    /// What the node is to do for the core.
    pub tasks: Vec<BackgroundTask>,
    /// Messages for other cores of this node.
    pub to_cores: Vec<(u16, CoreMessage)>,
    /// Connections to close.
    pub disconnects: Vec<(CoreAddr, DisconnectReason)>,
    /// What the node must know.
    pub events: Vec<Event>,
}

/// Work for transactions, merges and backups that reaches beyond one core. The core waits for none of it.
pub enum BackgroundTask {
    /// For the node's coordinator.
    Recover(Vec<Recovery>),
    /// A merge is to begin.
    Merge(Arc<MergeOrder>),
    /// Shards are to be asked or swept.
    Expiry(crate::expiry::ExpiryTask),
    /// A frozen shard is to go to its left neighbour.
    Absorb(Frozen),
    /// This backup's checkpoint with this number is to be made durable.
    SaveCheckpoint(u128, u64, Box<Checkpoint>),
    /// The files of the checkpoint with this number are to be removed.
    RemoveCheckpoint(u64),
}

/// A request that is handed back with its refusal, so that its caller needn't keep a copy for another try.
#[derive(Debug)]
pub struct Misrouted {
    /// What was asked.
    pub request: Op,
    /// When the caller stops waiting.
    pub deadline: Nanos,
    /// [`Refusal::WrongEpoch`] or [`Refusal::NoSuchShard`].
    pub refusal: Refusal,
}

/// Why a connection is to be closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DisconnectReason {
    /// The bytes that came in are no valid frame.
    #[error(transparent)]
    BadFrame(#[from] CodecError),
    /// Nothing has come in for long, although the peer should send heartbeats: the peer or the connection is stuck.
    #[error("nothing has come in for five election timeouts: the peer or the connection is stuck")]
    Silent,
    /// A recovery has given the peer up.
    #[error("the node was given up as lost")]
    Barred,
}

/// A change in a core's life that its node must know.
#[derive(Clone, Debug)]
pub enum Event {
    /// Recovery is done; requests are served from now on.
    Started(StartReport),
    /// A shard has a new leader as seen from here.
    Leader {
        /// The shard.
        shard: ShardId,
        /// The leading node, if known.
        leader: Option<NodeId>,
    },
    /// Shut down; nothing is in flight any more.
    Stopped,
    /// This core can't start or go on; it acknowledges nothing from now on. Reads and writes are
    /// refused.
    Failed(Failure),
}

/// What a node, or one of its cores, recovered at its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartReport {
    /// Replicas restored from the log.
    pub shards: usize,
    /// Log frames replayed.
    pub frames: u64,
    /// Bytes of log read.
    pub bytes: u64,
    /// Bytes of a torn tail that were cut off (never acknowledged).
    pub torn_bytes: u64,
    /// Replicas that were moved to another core's log, because the number of cores has changed.
    pub rehomed: usize,
    /// Boot epoch of this start. It rises with every start of the node.
    pub boot_epoch: u64,
    /// The directory id: a random number that the data directory got at its first start.
    pub store_uuid: u128,
}

impl StartReport {
    /// Adds what another core of the same node found.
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

/// Why a core can't go on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The data directory belongs to another cluster or node, or is damaged.
    #[error("{0}")]
    Boot(String),
    /// The log is damaged: which file, where, whose data, and what to do.
    #[error("{0}")]
    Corrupt(String),
    /// A write or sync failed. What was not acknowledged may be lost; what was is not.
    #[error("{0}")]
    Disk(String),
}
