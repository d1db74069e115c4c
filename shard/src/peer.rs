//! What the cores of two nodes say to each other: the content of one frame per peer and turn.

use crate::descriptor::Descriptor;
use crate::ids::{Epoch, NodeId, ShardId};
use crate::request::{Answer, Request};
use bytes::Bytes;
use floe_raft::{FollowerStamp, LeaderStamp, Mark, Message, ReplicaId, Term};

/// Instead of the asker's number in an answer: the answer is one to every request that has none yet, and to all that
/// come later. Nodes say so before they close a connection.
pub const ALL_OTHERS: u64 = u64::MAX;

/// Everything that one core has for another in one turn. On the wire it is one frame.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerBatch {
    /// Heartbeats of all groups that need one, and the sign that this core is alive.
    pub beat: Option<Beat>,
    /// Answers to heartbeats.
    pub beat_reply: Option<BeatReply>,
    /// Everything else, in order.
    pub messages: Vec<PeerMessage>,
}

impl PeerBatch {
    /// Whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        self.beat.is_none() && self.beat_reply.is_none() && self.messages.is_empty()
    }

    /// Takes out heartbeats and messages of elections. Leaderships depend on them, so they mustn't wait behind
    /// long messages. A [`GroupQuiet`] stays in its place, because a message that it overtook would wake the group.
    pub fn take_urgent(&mut self) -> Self {
        let mut beat = self.beat.take();
        if let Some(heartbeat) = beat.as_mut().filter(|it| !it.quiet.is_empty()) {
            let quiet = std::mem::take(&mut heartbeat.quiet);
            self.beat = Some(Beat { quiet, ..Beat::of(heartbeat.boot_epoch) });
        }
        let is_urgent = |message: &mut PeerMessage| match message {
            PeerMessage::Raft { message, .. } => message.body.is_of_election(),
            _ => false,
        };
        let messages = self.messages.extract_if(.., is_urgent).collect();
        Self { beat, beat_reply: self.beat_reply.take(), messages }
    }
}

/// One heartbeat per core pair and interval, whatever the number of groups.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(alias = "Heartbeat")]
pub struct Beat {
    /// Boot epoch of the sending node.
    pub boot_epoch: u64,
    /// A row for each group that needs one. It has a ReadIndex round that waits, or it is active and sent no append
    /// to that peer in the last interval.
    pub groups: Vec<GroupBeat>,
    /// Groups that go quiet. From then on heartbeats without them are their leaders' sign of life.
    pub quiet: Vec<GroupQuiet>,
}

impl Beat {
    /// A heartbeat without rows.
    pub fn of(boot_epoch: u64) -> Self {
        Self { boot_epoch, groups: Vec::new(), quiet: Vec::new() }
    }
}

/// A leader tells one follower that the group goes quiet ([`floe_raft::Body::Quiesce`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupQuiet {
    /// The group.
    pub shard: ShardId,
    /// The leader.
    pub from: ReplicaId,
    /// The follower.
    pub to: ReplicaId,
    /// The leader's term.
    pub term: Term,
    /// The leader's last mark, committed.
    pub last: Mark,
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
    /// Commit index, capped at what is known to match.
    pub commit: u64,
    /// Newest ReadIndex round that waits; 0 = none.
    pub read_round: u64,
    /// Lease and stale-read stamps.
    pub stamp: LeaderStamp,
}

/// Answers to the groups of one or several heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(alias = "HeartbeatReply")]
pub struct BeatReply {
    /// Boot epoch of the answering node.
    pub boot_epoch: u64,
    /// One row per group that was in the heartbeat.
    pub groups: Vec<GroupBeatReply>,
}

/// A follower's answer ([`floe_raft::Body::HeartbeatReply`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(alias = "GroupHeartbeatReply")]
pub struct GroupBeatReply {
    /// The group.
    pub shard: ShardId,
    /// The follower.
    pub from: ReplicaId,
    /// The leader.
    pub to: ReplicaId,
    /// The follower's term.
    pub term: Term,
    /// `read_round` of the heartbeat.
    pub read_round: u64,
    /// Lease and stale-read stamps.
    pub stamp: FollowerStamp,
}

/// One message between cores of two nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    /// A message of one group (never a heartbeat or its reply: those travel in [`Beat`] and [`BeatReply`]).
    Raft {
        /// The group.
        shard: ShardId,
        /// Epoch of the sender's descriptor.
        epoch: Epoch,
        /// The message.
        message: Message,
    },
    /// Leader to follower: your next entry is no longer in my log; pull this snapshot.
    #[doc(alias = "SnapshotOffer")]
    DumpOffer {
        /// The group.
        shard: ShardId,
        /// The leader.
        from: ReplicaId,
        /// The follower.
        to: ReplicaId,
        /// The leader's term.
        term: Term,
        /// Which snapshot of the leader's.
        generation: u64,
        /// The last entry that it covers.
        mark: Mark,
        /// Its length in bytes.
        len: u64,
    },
    /// Follower to leader: send me this chunk of the snapshot. With `len` 0: I am still at it; or, if `offset` is the
    /// snapshot's length, I have it. If the snapshot lists files, offsets from 2^40 on lie in these.
    #[doc(alias = "SnapshotPull")]
    DumpPull {
        /// The group.
        shard: ShardId,
        /// The follower.
        from: ReplicaId,
        /// The leader.
        to: ReplicaId,
        /// Which snapshot.
        generation: u64,
        /// From where.
        offset: u64,
        /// How much.
        len: u32,
    },
    /// Leader to follower: a chunk of the snapshot. If `data` is empty, the snapshot is gone, and the follower has to
    /// wait for a new offer.
    #[doc(alias = "SnapshotChunk")]
    DumpChunk {
        /// The group.
        shard: ShardId,
        /// The leader.
        from: ReplicaId,
        /// The follower.
        to: ReplicaId,
        /// Which snapshot.
        generation: u64,
        /// From where.
        offset: u64,
        /// The bytes.
        data: Bytes,
    },
    /// Leader to the node of a replica: these are the shard's members, as committed and applied. If `to` is a learner
    /// among them and doesn't exist, it is to be created. If `to` is not among them, it is to be destroyed.
    ///
    /// A replica that may have been removed sends its own descriptor, with its own id as `from` and `to`. It gets a
    /// newer one that doesn't name it, if there is one.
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
    /// A client's request, forwarded to the node that leads.
    Request {
        /// The sender's number for it.
        id: u64,
        /// The node where it came in.
        origin: NodeId,
        /// Nanoseconds left until its deadline.
        remaining_ns: u64,
        /// What is asked.
        request: Request,
    },
    /// The answer to a forwarded request.
    Answer {
        /// The asker's number, or [`ALL_OTHERS`].
        id: u64,
        /// What came of it.
        answer: Answer,
    },
}
