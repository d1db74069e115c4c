//! A replica's part in a recovery. The engine gathers the reports of all survivors, and plans the orders.
//!
//! A shard is recovered in place, so that needs nothing of its machine and no copy. The survivor with the newest log
//! forces a new quorum: it appends `Hold`, and a membership in which it votes alone. Raft then commits its whole log,
//! with the splits and merges in that. Only then is it known which keys are left to it, and `Release` says so.
//!
//! A replica that lags behind a split may have the last copy of a lost child's rows, which that would drop. It
//! *salvages* them first: it makes a held shard of them, as a split makes its child.

use bytes::Bytes;
use floe_raft::{Entry, EntryKind, Index, Mark, Nanos, ReplicaId, Term};
use rkyv::{Archive, Deserialize, Serialize};

use super::{OWNERSHIP_VERSION, Ownership, OwnershipEntry, Release};
use crate::descriptor::{Descriptor, KeyRange};
use crate::group::{Replica, encode_newcomers};
use crate::ids::NodeId;
use crate::snapshot::open_dump;
use crate::split::{SavedState, Split, Splits};

/// Prepared parts that one report names.
const PARTS_MAX: usize = 64;

/// What a survivor says of one replica.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ReplicaReport {
    /// The applied descriptor, encoded.
    pub descriptor: Bytes,
    /// What was applied of merges and recoveries.
    pub ownership: Ownership,
    /// The replica's id.
    pub replica: u64,
    /// Its term.
    pub term: Term,
    /// The end of its log; zeros if it has no state.
    pub last: (Term, Index),
    /// Entries that it doesn't know to be committed.
    pub uncommitted: u64,
    /// Id and node of each voter in its newest membership, and in the outgoing half of that.
    pub voters: [Vec<(u64, u64)>; 2],
    /// Whether it may ask for votes.
    pub may_stand: bool,
    /// Whether it leads. An idle leader does so without a majority, too.
    pub leads: bool,
    /// Whether it serves reads without asking anybody.
    pub has_lease: bool,
    /// It leads, has committed in its term, and has no change of its range or its members under way.
    pub is_settled: bool,
    /// The merges among its uncommitted entries.
    pub absorbs: Vec<PendingAbsorb>,
    /// The splits among them. A replica without a state names the split that has left it a spare half.
    pub splits: Vec<PendingSplit>,
    /// The index of its newest membership and the replicas that this removes, if it is uncommitted.
    pub removal: Option<(Index, Vec<u64>)>,
    /// A key and the primary key of some of its prepared parts.
    pub parts: Vec<(Bytes, Bytes)>,
}

/// An `Absorb` that a lost leader may have overwritten.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PendingAbsorb {
    /// Its place in the log.
    pub index: Index,
    /// The boundary that it removes.
    pub boundary: Bytes,
    /// The end of the range after it.
    pub end: Bytes,
    /// The range epochs before and after it.
    pub epochs: (u64, u64),
}

/// A `Split` that isn't known to be committed.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PendingSplit {
    /// Its place in the log.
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
    /// The end of its log.
    pub last: (Term, Index),
    /// Entries after this one are dropped.
    pub through: Index,
    /// Terms, membership epochs and replica ids go on from here.
    pub floor: u64,
}

/// An order to make a new shard of some of a replica's rows.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Salvage {
    /// The replica.
    pub replica: u64,
    /// The log is applied up to here first.
    pub through: Index,
    /// The new shard's descriptor, encoded.
    pub descriptor: Bytes,
}

/// What a recovery has one node do with one shard. Each may be repeated.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum RecoveryOrder {
    /// The node's replica becomes the only voter, and is held.
    ForceQuorum(ForcedQuorum),
    /// The node founds an empty shard with this encoded descriptor, which is held.
    Found(Bytes),
    /// The node's replica, which leads, proposes this.
    Release(Release),
    /// The node founds a shard with rows of its replica, which is held.
    Salvage(Salvage),
}

impl OwnershipEntry {
    /// The `Hold` that follows `index`. Its term is its floor.
    pub(crate) fn hold_after(index: Index, floor: u64) -> Entry {
        let (mark, data) = (Mark::new(floor, index + 1), Self::Hold(floor).encode());
        Entry { mark, kind: EntryKind::Admin, version: OWNERSHIP_VERSION, data }
    }
}

impl ReplicaReport {
    pub(crate) fn of(replica: &Replica, now: Nanos) -> Self {
        let (raft, last) = (&replica.raft, replica.raft.last_mark());
        let placed = |voters: &Vec<ReplicaId>| {
            let node_of =
                |id| replica.members().find(|(member, _)| *member == id).map_or(0, |(_, node)| node.0);
            Vec::from_iter(voters.iter().map(|&id| (id.get(), node_of(id))))
        };
        let uncommitted = || raft.slice(raft.commit() + 1..last.index + 1).into_iter().flatten();
        let absorbs = uncommitted().filter_map(|entry| {
            let OwnershipEntry::Absorb(before, snapshot) = OwnershipEntry::of(entry)? else { return None };
            let right = open_dump(&snapshot).ok()?.0.descriptor;
            let epochs = (before, before.max(right.epoch.range) + 1);
            let KeyRange { start: boundary, end } = right.range;
            Some(PendingAbsorb { index: entry.mark.index, boundary, end, epochs })
        });
        let splits = uncommitted().filter_map(|entry| {
            let Split { range_epoch, key, .. } = Split::of(entry)?;
            Some(PendingSplit { index: entry.mark.index, range_epoch, key })
        });
        let removal = Some(raft.membership_index()).filter(|&index| index > raft.commit()).map(|index| {
            let before = raft.membership_at(index - 1).members();
            let removed = before.into_iter().filter(|&id| !raft.membership().contains(id));
            (index, removed.map(ReplicaId::get).collect())
        });
        Self {
            descriptor: replica.descriptor.encode(),
            ownership: replica.system.ownership,
            replica: replica.id.get(),
            term: raft.term(),
            last: (last.term, last.index),
            uncommitted: last.index - raft.commit(),
            voters: [&raft.membership().voters, &raft.membership().voters_outgoing].map(placed),
            may_stand: replica.is_fed() && raft.may_stand(),
            leads: replica.is_leading(),
            has_lease: raft.lease().is_some_and(|lease| now < lease.until),
            is_settled: replica.is_leading() && replica.has_final_descriptor() && !replica.is_splitting(),
            absorbs: absorbs.collect(),
            splits: splits.collect(),
            removal,
            parts: replica.system.locks.keys_of_parts().take(PARTS_MAX).collect(),
        }
    }

    /// Makes the report of a replica without a state tell of its spare half.
    pub(crate) fn add_spare(&mut self, SavedState { mark, descriptor, system, .. }: &SavedState) {
        let (range_epoch, key) = (descriptor.epoch.range - 1, descriptor.range.start.clone());
        self.splits = vec![PendingSplit { index: mark.index, range_epoch, key }];
        (self.descriptor, self.ownership) = (descriptor.encode(), system.ownership);
        self.parts = system.locks.keys_of_parts().take(PARTS_MAX).collect();
    }
}

impl RecoveryOrder {
    /// Carries the order out on an existing replica. If that can't be done yet, the next plan has the order again.
    pub(crate) fn carry_out(&self, now: Nanos, me: NodeId, replica: &mut Replica, splits: &mut Splits) {
        let (id, last, ownership) = (replica.id, replica.raft.last_mark(), replica.system.ownership);
        match self {
            Self::ForceQuorum(order)
                if order.replica == id.get() && order.last == (last.term, last.index) =>
            {
                let hold = OwnershipEntry::hold_after(order.through, order.floor);
                replica.raft.force_quorum(now, hold, &encode_newcomers(&[(id, me)]));
            }
            Self::Release(release) if !ownership.is_serving() && replica.has_final_descriptor() => {
                let entry = OwnershipEntry::Release(release.clone()).encode();
                _ = replica.raft.propose(now, EntryKind::Admin, OWNERSHIP_VERSION, entry);
            }
            Self::Salvage(order) if order.replica == id.get() && order.through <= last.index => {
                replica.raft.assume_committed(now, order.through);
                if let Ok(descriptor) = Descriptor::decode(&order.descriptor)
                    && replica.applied.index >= order.through
                    && descriptor.replica_on(me).is_some()
                {
                    splits.copy_off(replica, descriptor);
                }
            }
            _ => {}
        }
    }
}
