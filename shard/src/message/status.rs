//! The status that a core reports about its replicas to operators, to the placement driver, and to readers on other
//! threads.

use crate::message::descriptor::{Descriptor, ReplicaPlace};
use crate::message::ids::{Epoch, NodeId, ShardId};
use floe_raft::{Index, Lease, Mark, Nanos, ReplicaId, Term};
use std::sync::Arc;

/// Counters of what a core has done since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Commands that were proposed here.
    pub proposals: u64,
    /// Proposals from this core that were committed and applied.
    pub commits: u64,
    /// Entries applied, of all kinds.
    pub applied: u64,
    /// Campaigns started here, either by an election timeout or ahead of it.
    pub campaigns: u64,
    /// Elections won here, except those of the meta shard.
    pub elections: u64,
    /// Elections started here by a leadership transfer.
    pub hand_overs: u64,
    /// Reads served.
    pub reads: u64,
    /// ReadIndex rounds started.
    pub read_rounds: u64,
    /// Snapshots from leaders that were installed.
    pub installs: u64,
    /// Received snapshots that were corrupt or did not match their offer.
    pub bad_snapshots: u64,
    /// Flushes that had to be postponed, because the machine's files were waiting for something else.
    pub flushes_postponed: u64,
    /// Messages from peers that were rejected as invalid.
    pub messages_refused: u64,
}

/// The status of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardStatus {
    /// The shard.
    pub shard: ShardId,
    /// Its replica on this core.
    pub replica: ReplicaId,
    /// The epoch of its descriptor.
    pub epoch: Epoch,
    /// The shard's members, according to the applied descriptor.
    pub members: Arc<[ReplicaPlace]>,
    /// Its term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<ReplicaId>,
    /// The leader's node.
    pub leader_node: Option<NodeId>,
    /// Whether this replica leads.
    pub is_leader: bool,
    /// The highest index known to be committed.
    pub commit: Index,
    /// The last applied entry.
    pub applied: Mark,
    /// The last entry in the log.
    pub last: Mark,
    /// The first index of the in-memory log.
    pub first: Index,
    /// The last entry that the newest snapshot covers.
    pub flushed: Mark,
    /// That snapshot's number, or 0 if there is none.
    pub generation: u64,
    /// The size of the in-memory log in bytes.
    pub log_bytes: usize,
    /// The approximate size of the state in bytes.
    pub size_bytes: u64,
    /// The number of unanswered writes and reads.
    pub waiting: usize,
    /// Why the replica is impaired, has stopped, or does not apply committed entries. It is `None` for a healthy
    /// replica.
    pub fault: Option<String>,
}

/// A summary of a replica, with what the placement driver needs to plan moves and splits.
#[doc(alias = "ReplicaSummary")]
pub struct Glance<'a> {
    /// The descriptor that the replica has applied.
    pub descriptor: &'a Descriptor,
    /// The replica's term, if it leads.
    pub leads_in: Option<Term>,
    /// Whether the replica knows who leads.
    pub knows_leader: bool,
    /// The size of its state if it leads, and 0 otherwise.
    pub bytes: u64,
    /// The percentage of the state that it has sent to the new replica of a move.
    pub percent: u8,
    /// The key at which the shard should split, if it leads and is too large or too busy.
    pub split_at: Option<&'a [u8]>,
}

/// The conditions under which other threads may read a replica's newest view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Readable {
    /// A linearizable read may use the view while this lease is valid. With `None`, it may not.
    pub lease: Option<Lease>,
    /// The view contains every write that had been acknowledged at this time. It is 0 if that is unknown.
    pub fresh_at: Nanos,
    /// The range epoch of the applied descriptor.
    pub range_epoch: u64,
    /// The view contains the entries up to this index.
    pub applied: Index,
}

/// The supports that a lease rests on. See `ReplicaTable::lease_supports`.
#[non_exhaustive]
pub struct LeaseSupports<I> {
    /// The term in which the replica leads.
    pub term: Term,
    /// The number of these supports that must be active.
    pub needed: usize,
    /// One support for each confirmed voter.
    pub supports: I,
}
