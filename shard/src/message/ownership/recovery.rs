//! A replica's part in the recovery of a shard that has permanently lost its majority.
//!
//! The engine collects a `ReplicaReport` from every survivor, plans the recovery, and sends each node its
//! `RecoveryOrder`. The shard is recovered in place, so no copy and no help from the state machine is needed.
//!
//! For example, a shard had voters on nodes 1, 2 and 3, and only node 3 survives. Its replica, as the survivor with
//! the newest log, forces a new quorum: it appends `Hold`, and a membership in which it is the only voter. Raft
//! then commits its entire log, including any splits and merges. Only now is it known which keys the shard still
//! owns, and `Release` assigns them and resumes service.
//!
//! If the log contains a `Freeze`, the shard gets no `Release`, because its left neighbour absorbs it instead. The
//! lost nodes may have overwritten that `Freeze` and accepted more writes, so the forced quorum also raises the shard's
//! versions. The neighbour then continues above them, as it does after every merge.
//!
//! A replica that has not yet applied a split may hold the last copy of the rows of a lost child, and a forced
//! quorum could discard those. It therefore *rescues* them first, by creating a held shard from them in the same
//! way that a split creates its child.

use super::{OWNERSHIP_VERSION, Ownership, OwnershipEntry, Release};
use bytes::Bytes;
use floe_raft::{Entry, EntryKind, Index, Mark, Term};
use rkyv::{Archive, Deserialize, Serialize};

/// What a surviving node reports about one replica.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ReplicaReport {
    /// The applied descriptor, encoded.
    pub descriptor: Bytes,
    /// The applied state of merges and recoveries.
    pub ownership: Ownership,
    /// The replica's id.
    pub replica: u64,
    /// Its term.
    pub term: Term,
    /// The last entry of its log, or zeros if it has no state.
    pub last: (Term, Index),
    /// The number of entries that it does not know to be committed.
    pub uncommitted: u64,
    /// The replica id and node of each voter in its newest membership, and of each outgoing voter if that is joint.
    pub voters: [Vec<(u64, u64)>; 2],
    /// Whether it may campaign.
    pub may_campaign: bool,
    /// Whether it is the leader. An idle leader stays leader even without a majority.
    pub leads: bool,
    /// Whether it holds a lease, and so serves reads without contacting other replicas.
    pub has_lease: bool,
    /// Whether it leads, has committed an entry in its term, and has no range or membership change in progress.
    pub is_settled: bool,
    /// The merges among its uncommitted entries.
    pub absorbs: Vec<PendingAbsorb>,
    /// The splits among its uncommitted entries. A replica without a state lists the split that left it a spare
    /// half instead.
    pub splits: Vec<PendingSplit>,
    /// If its newest membership is uncommitted, the index of that entry and the replicas that it removes.
    pub removal: Option<(Index, Vec<u64>)>,
    /// For some of its prepared parts, one key of the part and the transaction's primary key. This includes the parts
    /// in other shards that a staged primary waits for.
    pub parts: Vec<(Bytes, Bytes)>,
}

/// An uncommitted `Absorb` entry, which a lost leader may have overwritten.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PendingAbsorb {
    /// Its log index.
    pub index: Index,
    /// The boundary that it removes.
    pub boundary: Bytes,
    /// The end of the range after it.
    pub end: Bytes,
    /// The range epochs before and after it.
    pub epochs: (u64, u64),
}

/// A `Split` entry that is not known to be committed.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PendingSplit {
    /// Its log index.
    pub index: Index,
    /// The range epoch before it.
    pub range_epoch: u64,
    /// The child's first key.
    pub key: Bytes,
}

/// An order to force a new quorum. It has no effect unless the replica's log still ends at `last`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ForcedQuorum {
    /// The replica.
    pub replica: u64,
    /// The last entry of its log when it was surveyed.
    pub last: (Term, Index),
    /// Entries after this one are dropped.
    pub through: Index,
    /// Terms, membership epochs and replica ids continue from this number.
    pub floor: u64,
}

/// An order to create a new shard from some of a replica's rows.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RescueRows {
    /// The replica.
    pub replica: u64,
    /// The replica first applies its log up to this index.
    pub through: Index,
    /// The new shard's descriptor, encoded.
    pub descriptor: Bytes,
}

/// What a recovery orders one node to do with one shard. All orders are safe to repeat.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum RecoveryOrder {
    /// The node's replica becomes the only voter, and the shard is held.
    ForceQuorum(ForcedQuorum),
    /// The node creates an empty, held shard with this encoded descriptor.
    CreateEmpty(Bytes),
    /// The node's replica, which is the leader, proposes this release.
    Release(Release),
    /// The node creates a held shard from rows of its replica.
    RescueRows(RescueRows),
}

impl OwnershipEntry {
    /// Builds the `Hold` entry that follows `index`. `floor` is also its term.
    pub(crate) fn hold_after(index: Index, floor: u64) -> Entry {
        Self::Hold(floor).at(Mark::new(floor, index + 1))
    }

    pub(crate) fn at(&self, mark: Mark) -> Entry {
        Entry { mark, kind: EntryKind::Admin, version: OWNERSHIP_VERSION, data: self.encode() }
    }
}
