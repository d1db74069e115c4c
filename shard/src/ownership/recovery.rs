//! A replica's part in a recovery. The engine gathers the reports of all survivors, and plans the orders.
//!
//! A shard is recovered in place, so that needs nothing of its machine and no copy. The survivor with the newest log
//! *seizes* it: it appends `Hold`, and a membership in which it votes alone. Raft then commits its whole log, with the
//! splits and merges in that. Only then is it known which keys are left to it, and `Release` says so.
//!
//! A replica that lags behind a split may have the last copy of a lost child's rows, which a seizure would drop. It
//! *salvages* them first: it makes a held shard of them, as a split makes its child.

use bytes::Bytes;
use floe_raft::{Entry, EntryKind, Index, Mark, Nanos, ReplicaId, Term};
use rkyv::{Archive, Deserialize, Serialize};

use super::{OWNERSHIP_VERSION, Ownership, OwnershipEntry, Release, Service};
use crate::descriptor::Descriptor;
use crate::group::{Replica, encode_newcomers};
use crate::ids::NodeId;
use crate::snapshot::open_dump;
use crate::split::{Split, Splits};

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
    /// The splits among them.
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

/// An order to seize a shard. It has no effect unless the replica's log still ends at `last`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Seizure {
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
    Seize(Seizure),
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

impl Replica {
    pub(crate) fn report(&self, now: Nanos) -> ReplicaReport {
        let (raft, last) = (&self.raft, self.raft.last_mark());
        let placed = |voters: &Vec<ReplicaId>| {
            let node_of = |id| self.members().find(|(member, _)| *member == id).map_or(0, |(_, node)| node.0);
            Vec::from_iter(voters.iter().map(|&id| (id.get(), node_of(id))))
        };
        let absorbs = self.uncommitted().filter_map(|entry| {
            let OwnershipEntry::Absorb(before, snapshot) = OwnershipEntry::of(entry)? else { return None };
            let right = open_dump(&snapshot).ok()?.0.descriptor;
            let epochs = (before, before.max(right.epoch.range) + 1);
            Some(PendingAbsorb {
                index: entry.mark.index,
                boundary: right.range.start,
                end: right.range.end,
                epochs,
            })
        });
        let splits = self.uncommitted().filter_map(|entry| {
            let Split { range_epoch, key, .. } = Split::of(entry)?;
            Some(PendingSplit { index: entry.mark.index, range_epoch, key })
        });
        let removal = Some(raft.membership_index()).filter(|&index| index > raft.commit()).map(|index| {
            let removed = raft
                .membership_at(index - 1)
                .members()
                .into_iter()
                .filter(|&id| !raft.membership().contains(id));
            (index, removed.map(ReplicaId::get).collect())
        });
        ReplicaReport {
            descriptor: self.descriptor.encode(),
            ownership: self.sessions.ownership,
            replica: self.id.get(),
            term: raft.term(),
            last: (last.term, last.index),
            uncommitted: last.index - raft.commit(),
            voters: [&raft.membership().voters, &raft.membership().voters_outgoing].map(placed),
            may_stand: self.is_fed() && raft.may_stand(),
            leads: self.is_leading(),
            has_lease: raft.lease().is_some_and(|lease| now < lease.until),
            is_settled: self.is_leading() && self.has_final_descriptor() && !self.is_splitting(),
            absorbs: absorbs.collect(),
            splits: splits.collect(),
            removal,
            parts: self
                .sessions
                .locks()
                .into_iter()
                .flat_map(|locks| locks.keys_of_parts())
                .take(PARTS_MAX)
                .collect(),
        }
    }

    fn uncommitted(&self) -> impl Iterator<Item = &Entry> {
        self.raft.slice(self.raft.commit() + 1..self.raft.last_mark().index + 1).into_iter().flatten()
    }

    /// If the log has to be applied first, the next plan has the order again.
    pub(crate) fn salvage(&mut self, now: Nanos, me: NodeId, order: &Salvage, splits: &mut Splits) {
        if self.id.get() != order.replica || order.through > self.raft.last_mark().index {
            return;
        }
        self.raft.assume_committed(now, order.through);
        if let Ok(descriptor) = Descriptor::decode(&order.descriptor)
            && self.applied.index >= order.through
            && descriptor.replica_on(me).is_some()
            && self.descriptor.range.covers(&descriptor.range)
        {
            splits.copy_off(
                self,
                descriptor,
                Ownership { service: Service::Held, ..self.sessions.ownership },
            );
        }
    }

    pub(crate) fn seize(&mut self, now: Nanos, me: NodeId, order: &Seizure) {
        if (self.id.get(), self.raft.last_mark()) == (order.replica, Mark::new(order.last.0, order.last.1)) {
            let hold = OwnershipEntry::hold_after(order.through, order.floor);
            self.raft.seize(now, hold, &encode_newcomers(&[(self.id, me)]));
        }
    }

    pub(crate) fn propose_release(&mut self, now: Nanos, release: &Release) {
        if self.service() != Service::Serving && self.has_final_descriptor() {
            // After a refusal the next plan has the order again.
            _ = self.raft.propose(
                now,
                EntryKind::Admin,
                OWNERSHIP_VERSION,
                OwnershipEntry::Release(release.clone()).encode(),
            );
        }
    }
}
