//! [`Activity`] tells the worker about something that an operator wants to find in the log output, such as a
//! membership change or a snapshot transfer. Changes of leader are in [`Output::leaders`](crate::Output::leaders)
//! instead.
//!
//! An activity is only a report. It requires no action and causes no turn.

use crate::message::descriptor::ReplicaPlace;
use crate::message::ids::{NodeId, ShardId};
use bytes::Bytes;
use floe_raft::{Index, Nanos, Term};
use std::sync::Arc;

/// Something that has happened to a replica on this core.
pub struct Activity {
    /// The replica's shard.
    pub shard: ShardId,
    /// The term of the applied entry, if there is one, and otherwise the term in which it happened.
    pub term: Term,
    /// What has happened.
    pub kind: ActivityKind,
}

/// The kinds of [`Activity`]. An `index` is that of the applied entry, or of the last entry in the snapshot. A `peer`
/// is the node at the other end of a transfer.
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum ActivityKind {
    /// An empty replica was created here, and waits for its first snapshot.
    Created,
    /// The leader has transferred its leadership to this replica, which now campaigns in the reported term.
    TakingOver { peer: NodeId },
    /// The replica is being destroyed.
    Removed { reason: &'static str },
    /// The replica has applied a membership change.
    MembersChanged { index: Index, before: Arc<[ReplicaPlace]>, after: Arc<[ReplicaPlace]> },
    /// The keys from `boundary` on now belong to the new shard `child`.
    Split { index: Index, child: ShardId, boundary: Bytes },
    /// The shard has stopped serving, in order to merge into its left neighbor.
    Frozen { index: Index },
    /// The shard has absorbed its neighbor `right`, which started at `boundary`.
    Merged { index: Index, right: ShardId, boundary: Bytes },
    /// The leader has offered a snapshot.
    SendStarted { peer: NodeId, index: Index },
    /// The follower needs no more of the snapshot. `bytes` includes the files that a manifest lists.
    Sent { peer: NodeId, index: Index, bytes: u64, duration_ns: Nanos },
    /// The leader has abandoned the transfer. `peer` is `None` if no snapshot was offered and the follower is
    /// unreachable.
    SendFailed { peer: Option<NodeId>, reason: &'static str },
    /// The follower has accepted an offer.
    ReceiveStarted { peer: NodeId, index: Index },
    /// The snapshot is installed and durable.
    Received { peer: NodeId, index: Index, bytes: u64, duration_ns: Nanos },
    /// The follower has abandoned the transfer.
    ReceiveFailed { peer: NodeId, reason: &'static str },
}
