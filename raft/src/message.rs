//! The messages between the replicas of one group. Each kind of message has its own variant, and no field is reused
//! with another meaning.
//!
//! Every message carries the sender's term, and the receiver adopts a higher one. The exceptions are
//! [`Body::PreVote`] and a reply that grants it, which carry the term in which the candidate *would* campaign.

use crate::membership::Membership;
use crate::types::{Entry, Index, Mark, Nanos, ReplicaId, Term};

/// One message between two replicas of the same group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The replica that sent it.
    pub from: ReplicaId,
    /// The replica that it is meant for. Any other replica, such as a later one on the same node, drops it.
    pub to: ReplicaId,
    /// The sender's term. In [`Body::PreVote`] and a reply that grants it, the term in which the candidate would
    /// campaign.
    pub term: Term,
    /// The kind of message, with its fields.
    pub body: Body,
}

/// Timestamps on a leader's appends, heartbeats and snapshots, for leases and bounded stale reads. Each side uses its
/// own clock. The other side only echoes a time, and never compares it with its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct LeaderStamp {
    /// The leader's clock when it built the message. The follower echoes it.
    pub sent_at_ns: Nanos,
    /// One of the receiver's own [`FollowerStamp::stamp`]s, or 0 for none. Every write that was acknowledged before
    /// that stamp was made is at or below this message's commit index.
    pub echo: u64,
}

/// Timestamps and the lease promise on a follower's replies to its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct FollowerStamp {
    /// `sent_at_ns` of the message that this answers.
    pub echo_ns: Nanos,
    /// The follower's lease promise: for how long after receiving that message it will not help to elect anybody
    /// else. It is 0 for learners, and for voters whose promise is not durable yet.
    pub promise_ns: Nanos,
    /// The follower's `now` when it replied, plus an offset that differs for each incarnation. The leader echoes it.
    pub stamp: u64,
}

/// The kinds of messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Asks whether the receiver would vote for the sender in the message's term, without changing any term or vote
    /// (thesis §9.6).
    PreVote {
        /// The sender's last mark.
        last: Mark,
    },
    /// The response to `PreVote`. If granted, the message's term is the one asked about.
    PreVoteReply {
        /// Whether the sender would vote for the receiver.
        granted: bool,
    },
    /// RequestVote (paper §5.2).
    Vote {
        /// The candidate's last mark.
        last: Mark,
        /// Whether the leader told the candidate to campaign (TimeoutNow). This overrides leader stickiness and
        /// lease promises.
        transfer: bool,
    },
    /// The response to `Vote`, sent only when the vote is durable.
    VoteReply {
        /// Whether the vote was given.
        granted: bool,
    },
    /// AppendEntries (paper §5.3).
    Append {
        /// The mark right before the first entry.
        prev: Mark,
        /// The leader's commit index.
        commit: Index,
        /// The leader's [`crate::Raft::held_by_all`]. A follower keeps the entries after it, in case it becomes leader.
        /// Nothing else depends on it.
        held_by_all: Index,
        /// The entries, contiguous from `prev.index + 1`. May be empty, for a probe or to announce the commit
        /// index.
        entries: Vec<Entry>,
        /// Lease and stale-read stamps.
        stamp: LeaderStamp,
    },
    /// Acknowledges that the follower's log durably matches the leader's up to `matched`.
    AppendAccepted {
        /// Last index that is both durable here and known to be the leader's.
        matched: Index,
        /// Lease and stale-read stamps.
        stamp: FollowerStamp,
    },
    /// As `AppendAccepted`, but the follower's disk is full, and it accepts no more commands
    /// ([`crate::Raft::set_full`]).
    AppendFull {
        /// Last index that is both durable here and known to be the leader's.
        matched: Index,
        /// Lease and stale-read stamps.
        stamp: FollowerStamp,
    },
    /// The consistency check of an append failed: its `prev` is not in the follower's log.
    AppendRejected {
        /// The `prev` of the rejected append.
        prev: Mark,
        /// The follower's best guess of where the logs agree: its last mark at or below `prev.index` whose term is
        /// at most `prev.term`.
        hint: Mark,
        /// Lease and stale-read stamps.
        stamp: FollowerStamp,
    },
    /// Tells a follower that the leader is alive. It is sent if the follower got no append in the last interval,
    /// and for ReadIndex rounds. The layer above packs the heartbeats of all groups into one message per pair of
    /// cores.
    Heartbeat {
        /// The leader's commit index, never above what is known to match on the receiver.
        commit: Index,
        /// The number of the newest ReadIndex round that is waiting for confirmation, or 0 for none.
        read_round: u64,
        /// Lease and stale-read stamps.
        stamp: LeaderStamp,
    },
    /// The response to `Heartbeat`.
    HeartbeatReply {
        /// `read_round` of the heartbeat.
        read_round: u64,
        /// Lease and stale-read stamps.
        stamp: FollowerStamp,
    },
    /// Tells the target of a leadership transfer to campaign immediately (thesis §3.10).
    TimeoutNow,
    /// A follower asks the leader for a read index (thesis §6.4).
    ReadIndex {
        /// The follower's id for the request.
        context: u64,
    },
    /// Response to `ReadIndex`: the follower may read once it has applied `index`.
    ReadIndexReply {
        /// The `context` of the request.
        context: u64,
        /// The leader's commit index at a time after the request arrived, when it is known to have been the leader.
        index: Index,
    },
    /// Rejects a `ReadIndex`, because too many reads of this follower are already waiting
    /// ([`crate::Config::peer_reads_max`]). The follower may retry later.
    ReadIndexRejected {
        /// The `context` of the request.
        context: u64,
    },
    /// Tells the receiver to install the snapshot at `mark`, whose data the layer above has already transferred and
    /// staged there. The receiver ignores a snapshot that is not ahead of its commit index, unless its state is
    /// corrupt.
    InstallSnapshot {
        /// The last entry that the snapshot includes.
        mark: Mark,
        /// The membership in effect at `mark`.
        membership: Membership,
        /// Lease and stale-read stamps.
        stamp: LeaderStamp,
    },
}

impl Body {
    /// Whether the message belongs to an election. Such messages are short, and should be sent ahead of others.
    pub fn is_of_election(&self) -> bool {
        matches!(
            self,
            Self::PreVote { .. }
                | Self::PreVoteReply { .. }
                | Self::Vote { .. }
                | Self::VoteReply { .. }
                | Self::TimeoutNow
        )
    }
}
