//! The payloads of the ops for transactions and snapshots. The archived layouts are part of the protocol.

use floe_shard::ownership::MergeRequest;
use floe_shard::transaction::{Check, Cleanup, Part, STEP_VERSION, SmallBytes, Span, Ticket};
use floe_shard::{CommandHead, LeaderRequest, Rejection};
use rkyv::{Archive, Deserialize, Serialize};

/// An atomic batch whose keys may span shards.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Transact {
    pub batch: Part,
    /// The shard that owns this key is the primary, whose Raft log decides whether the batch commits.
    pub primary: SmallBytes,
    /// The fields of the caller's `Stamp`, if the batch is exactly-once.
    pub stamp: Option<(u128, u64, u64)>,
}

/// A transaction's place in the queue for contended keys. It accompanies the commit, whose conditions are the
/// transaction's reads.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueEntry {
    /// The call's ticket. Its claims remain after a failed commit, until the caller leaves the queue.
    pub ticket: Ticket,
    /// Whether the call has already joined the queue. If not, the ticket is used only after the commit has been
    /// rejected.
    pub has_joined: bool,
}

/// A request to a node about the views that it holds.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum HolderRequest {
    /// Releases the views of this snapshot.
    Release(u128),
    /// Lists the checkpoints of this backup, and marks them as still in use.
    ListCheckpoints(u128),
    /// Drops these checkpoints of a backup, or all of them if the list is `None`.
    DropCheckpoints(u128, Option<Vec<u64>>),
    /// Reports that the snapshot's client is still alive.
    Renew(u128),
    /// Replaces a snapshot with several new ones, each holding some of its views.
    Share(u128, Vec<(u128, Vec<u64>)>),
}

/// Identifies a shard's state that a node holds for a snapshot.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HeldView {
    pub shard: u64,
    /// The shard's range.
    pub span: Span,
    /// The index of the last Raft entry that the state includes.
    pub index: u64,
    pub node: u64,
    /// The view's number on that node.
    pub number: u64,
}

/// The size of the keys and rows in a request to a leader.
pub(super) fn size_of_leader_request(request: &LeaderRequest) -> usize {
    match request {
        LeaderRequest::Pause { spans, .. } => spans.iter().map(Span::size).sum(),
        LeaderRequest::Read { span, .. } => span.size(),
        LeaderRequest::Cleanup(Cleanup::CheckStatus { key, .. } | Cleanup::Decide { primary: key, .. }) => {
            key.len()
        }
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

/// Why a client may not send a request.
pub const NODES_ONLY_REASON: &str = "only a node may send the steps of a commit or of a snapshot";

/// Rejects a client's command if it is an internal step of a commit. Otherwise a client could abort a part of
/// someone else's transaction.
pub fn reject_internal_step(command: &[u8]) -> Result<(), Rejection> {
    match CommandHead::version_of(command) {
        STEP_VERSION.. => Err(Rejection::BadCommand { reason: NODES_ONLY_REASON.into() }),
        _ => Ok(()),
    }
}
