//! The messages between the cores of two nodes.
//!
//! Everything that one core sends to another in one turn forms a `PeerBatch`, which is one frame on the wire. The
//! heartbeats of all groups are coalesced into one `Beat`.

mod chunk_position;

pub(crate) use chunk_position::ChunkPosition;
pub use chunk_position::FilePosition;

use crate::message::descriptor::Descriptor;
use crate::message::ids::{Epoch, ShardId};
use bytes::Bytes;
use floe_raft::{FollowerStamp, LeaderStamp, Mark, Message, ReplicaId, Term};

/// Everything that one core sends to another in one turn. It is one frame on the wire.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerBatch {
    /// The coalesced heartbeats of all groups that need one. It also shows that the sending core is alive.
    pub beat: Option<Beat>,
    /// The responses to heartbeats.
    pub beat_response: Option<BeatResponse>,
    /// All other messages, in order.
    pub messages: Vec<PeerMessage>,
}

impl PeerBatch {
    /// Whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        self.beat.is_none() && self.beat_response.is_none() && self.messages.is_empty()
    }
}

/// A coalesced heartbeat. It carries the Raft heartbeats of all groups between two cores in one turn.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(alias = "Heartbeat")]
pub struct Beat {
    /// The boot epoch of the sending node.
    pub boot_epoch: u64,
    /// One entry for each group that needs a heartbeat, because it has a pending ReadIndex round, or because it is
    /// active and has sent no append to this peer in the last interval.
    pub groups: Vec<GroupBeat>,
}

impl Beat {
    /// A heartbeat without any groups.
    pub fn of(boot_epoch: u64) -> Self {
        Self { boot_epoch, groups: Vec::new() }
    }
}

/// A leader's heartbeat to one follower ([`floe_raft::Body::Heartbeat`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(alias = "GroupHeartbeat")]
pub struct GroupBeat {
    /// The group.
    pub shard: ShardId,
    /// The leader.
    pub from: ReplicaId,
    /// The follower.
    pub to: ReplicaId,
    /// The leader's term.
    pub term: Term,
    /// The commit index, capped at the follower's match index.
    pub commit: u64,
    /// The newest pending ReadIndex round, or 0 if there is none.
    pub read_round: u64,
    /// Timestamps for leases and stale reads.
    pub stamp: LeaderStamp,
}

/// The responses for the groups of one or more heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(alias = "HeartbeatReply")]
pub struct BeatResponse {
    /// The boot epoch of the responding node.
    pub boot_epoch: u64,
    /// One entry for each group that was in the heartbeat.
    pub groups: Vec<GroupBeatResponse>,
}

/// A follower's response to a heartbeat ([`floe_raft::Body::HeartbeatReply`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(alias = "GroupHeartbeatReply")]
pub struct GroupBeatResponse {
    /// The group.
    pub shard: ShardId,
    /// The follower.
    pub from: ReplicaId,
    /// The leader.
    pub to: ReplicaId,
    /// The follower's term.
    pub term: Term,
    /// The `read_round` of the heartbeat.
    pub read_round: u64,
    /// Timestamps for leases and stale reads.
    pub stamp: FollowerStamp,
}

/// One message between replicas on two nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    /// A Raft message of one group. Heartbeats and their replies travel in [`Beat`] and [`BeatResponse`] instead.
    Raft {
        /// The group.
        shard: ShardId,
        /// The epoch of the sender's descriptor.
        epoch: Epoch,
        /// The message.
        message: Message,
    },
    /// A leader offers a snapshot to a follower whose next entry is no longer in the leader's log.
    SnapshotOffer {
        /// The group.
        shard: ShardId,
        /// The leader.
        from: ReplicaId,
        /// The follower.
        to: ReplicaId,
        /// The leader's term.
        term: Term,
        /// The leader's number for the snapshot.
        generation: u64,
        /// The last entry that it covers.
        mark: Mark,
        /// Its length in bytes.
        len: u64,
    },
    /// A follower requests a chunk of the snapshot.
    ///
    /// A `len` of 0 is a keepalive. If `offset` is also the snapshot's length, it means that the follower has the
    /// snapshot. If the snapshot is a manifest, offsets from 2^40 on refer to the files that it lists.
    SnapshotPull {
        /// The group.
        shard: ShardId,
        /// The follower.
        from: ReplicaId,
        /// The leader.
        to: ReplicaId,
        /// The leader's number for the snapshot.
        generation: u64,
        /// The offset of the chunk.
        offset: u64,
        /// The length of the chunk.
        len: u32,
    },
    /// A leader sends a chunk of the snapshot. Empty `data` means that the snapshot no longer exists, and the
    /// follower has to wait for a new offer.
    SnapshotChunk {
        /// The group.
        shard: ShardId,
        /// The leader.
        from: ReplicaId,
        /// The follower.
        to: ReplicaId,
        /// The leader's number for the snapshot.
        generation: u64,
        /// The offset of the chunk.
        offset: u64,
        /// The bytes.
        data: Bytes,
    },
    /// A leader tells a node the shard's committed and applied membership. If `to` is a learner in it and does not
    /// exist, the node creates it. If `to` has been removed from it, the node destroys it.
    ///
    /// A replica that may have been removed sends its own descriptor, with its own id as both `from` and `to`. If
    /// the receiver has a newer descriptor without that replica, it sends that back.
    Placement {
        /// The group.
        shard: ShardId,
        /// The leader.
        from: ReplicaId,
        /// The replica that the order is about.
        to: ReplicaId,
        /// The shard's descriptor.
        descriptor: Box<Descriptor>,
    },
}
