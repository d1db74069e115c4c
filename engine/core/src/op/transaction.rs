//! What the ops of transactions and snapshots carry. The archived layouts are part of the protocol.

use floe_shard::LeaderRequest;
use floe_shard::ownership::MergeRequest;
use floe_shard::transaction::{Check, Cleanup, Part, SmallBytes, Span, Ticket};
use rkyv::{Archive, Deserialize, Serialize};

/// A batch on any keys.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Transact {
    pub batch: Part,
    /// The shard with this key decides.
    pub primary: SmallBytes,
    /// The fields of the caller's `Stamp`, if the batch is exactly-once.
    pub stamp: Option<(u128, u64, u64)>,
}

/// Comes with the commit of a transaction, whose conditions are its reads.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Line {
    /// The call's ticket. Its claims stay after a failure, until the caller leaves.
    pub ticket: Ticket,
    /// Otherwise the ticket is used only once the commit has been refused.
    pub is_joined: bool,
}

/// What a node is asked about the views that it holds.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum HolderRequest {
    /// Lets go of this snapshot's views.
    Release(u128),
    /// Which checkpoints has this backup? They count as used.
    ListCheckpoints(u128),
    /// Drops these checkpoints of a backup; `None` = all.
    DropCheckpoints(u128, Option<Vec<u64>>),
    /// The snapshot's client is still there. Since protocol 7.
    Renew(u128),
    /// Replaces a snapshot by several, each with some of its views. Since protocol 7.
    Share(u128, Vec<(u128, Vec<u64>)>),
}

/// A shard's state that a node holds for a snapshot.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HeldView {
    pub shard: u64,
    /// The shard's range.
    pub span: Span,
    /// The last log entry in the state.
    pub index: u64,
    pub node: u64,
    /// The view's number on that node.
    pub number: u64,
}

/// Bytes of the keys and rows in a request to a leader.
pub(super) fn size_of_leader_request(request: &LeaderRequest) -> usize {
    match request {
        LeaderRequest::Pause { spans, .. } => spans.iter().map(Span::size).sum(),
        LeaderRequest::Read { span, .. } => span.size(),
        LeaderRequest::Cleanup(Cleanup::CheckStatus { primary, .. }) => primary.len(),
        LeaderRequest::Cleanup(Cleanup::Forget(ids) | Cleanup::CommitAll(ids)) => size_of_val(&ids[..]),
        LeaderRequest::Merge(MergeRequest::MayAbsorb(bytes, _) | MergeRequest::Absorb(bytes)) => bytes.len(),
        LeaderRequest::ReadMany(reads) => reads.spans.iter().map(|(span, _)| span.size()).sum(),
        LeaderRequest::Claim(claim) => {
            claim.spans.iter().map(|(span, _)| span.size()).chain(claim.reads.iter().map(Check::size)).sum()
        }
        LeaderRequest::Changes(request) => request.spans().map(Span::size).sum(),
        LeaderRequest::Propose(_, command) => command.len(),
        _ => 0,
    }
}
