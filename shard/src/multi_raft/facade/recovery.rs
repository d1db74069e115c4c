//! Builds a replica's report for a recovery, and carries out the orders. `message/ownership/recovery.rs` describes
//! both.

use crate::message::descriptor::{Descriptor, KeyRange};
use crate::message::ids::NodeId;
use crate::message::ownership::{
    ForcedQuorum, OWNERSHIP_VERSION, OwnershipEntry, PendingAbsorb, PendingSplit, RecoveryOrder,
    ReplicaReport, Service,
};
use crate::message::split::Split;
use crate::multi_raft::split::Splits;
use crate::replica::{Replica, encode_newcomers};
use crate::state::snapshot_file::open_snapshot;
use crate::state::split::SavedState;
use floe_raft::{Entry, EntryKind, Mark, Nanos, ReplicaId};

/// The most prepared parts that one report lists.
const PARTS_MAX: usize = 64;

impl ForcedQuorum {
    /// The entries that replace the replica's log after `through`.
    fn entries(&self, replica: &Replica, version_floor: Option<u64>) -> Vec<Entry> {
        let mut unapplied =
            replica.raft.slice(replica.applied.index + 1..self.through + 1).into_iter().flatten();
        let may_freeze = replica.system.ownership.service == Service::Frozen
            || unapplied.any(|entry| matches!(OwnershipEntry::of(entry), Some(OwnershipEntry::Freeze(_))));

        let mut entries = vec![OwnershipEntry::hold_after(self.through, self.floor)];
        if may_freeze && let Some(floor) = version_floor {
            entries.push(OwnershipEntry::RaiseVersions(floor).at(Mark::new(self.floor, self.through + 2)));
        }
        entries
    }
}

impl ReplicaReport {
    pub(crate) fn of(replica: &Replica, now: Nanos) -> Self {
        let raft = &replica.raft;
        let last = replica.raft.last_mark();
        let with_nodes = |voters: &Vec<ReplicaId>| {
            let node_of =
                |id| replica.members().find(|(member, _)| *member == id).map_or(0, |(_, node)| node.0);
            Vec::from_iter(voters.iter().map(|&id| (id.get(), node_of(id))))
        };
        let uncommitted = || raft.slice(raft.commit() + 1..last.index + 1).into_iter().flatten();
        let absorbs = uncommitted().filter_map(|entry| {
            let OwnershipEntry::Absorb(before, snapshot) = OwnershipEntry::of(entry)? else { return None };
            let right = open_snapshot(&snapshot).ok()?.0.descriptor;
            let epochs = (before, before.max(right.epoch.range) + 1);
            let KeyRange { start: boundary, end } = right.range;
            Some(PendingAbsorb { index: entry.mark.index, boundary, end, epochs })
        });
        let splits = uncommitted().filter_map(|entry| {
            let Split { range_epoch, key, .. } = Split::of(entry)?;
            Some(PendingSplit { index: entry.mark.index, range_epoch, key })
        });
        let index = raft.membership_index();
        let removal = (index > raft.commit()).then(|| {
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
            voters: [&raft.membership().voters, &raft.membership().voters_outgoing].map(with_nodes),
            may_campaign: replica.has_state() && raft.is_eligible_candidate(),
            leads: replica.is_leading(),
            has_lease: raft.lease().is_some_and(|lease| now < lease.until),
            is_settled: replica.is_leading() && replica.has_final_descriptor() && !replica.is_splitting(),
            absorbs: absorbs.collect(),
            splits: splits.collect(),
            removal,
            parts: replica.system.locks.keys_of_parts().take(PARTS_MAX).collect(),
        }
    }

    /// Makes the report of a replica without a state describe its spare half (see `multi_raft/split/child.rs`).
    pub(crate) fn add_spare(&mut self, SavedState { mark, descriptor, system, .. }: &SavedState) {
        let range_epoch = descriptor.epoch.range - 1;
        let key = descriptor.range.start.clone();
        self.splits = vec![PendingSplit { index: mark.index, range_epoch, key }];
        self.descriptor = descriptor.encode();
        self.ownership = system.ownership;
        self.parts = system.locks.keys_of_parts().take(PARTS_MAX).collect();
    }
}

impl RecoveryOrder {
    /// Carries out the order on an existing replica. If that is not possible yet, the next plan will contain the
    /// order again.
    pub(crate) fn execute(
        &self,
        now: Nanos,
        me: NodeId,
        version_floor: Option<u64>,
        replica: &mut Replica,
        splits: &mut Splits,
    ) {
        let id = replica.id;
        let last = replica.raft.last_mark();
        let ownership = replica.system.ownership;
        match self {
            Self::ForceQuorum(order)
                if order.replica == id.get() && order.last == (last.term, last.index) =>
            {
                let entries = order.entries(replica, version_floor);
                replica.raft.force_quorum(now, entries, &encode_newcomers(&[(id, me)]));
            }
            Self::Release(release) if !ownership.is_serving() && replica.has_final_descriptor() => {
                let entry = OwnershipEntry::Release(release.clone()).encode();
                _ = replica.raft.propose(now, EntryKind::Admin, OWNERSHIP_VERSION, entry);
            }
            Self::RescueRows(order) if order.replica == id.get() && order.through <= last.index => {
                replica.raft.assume_committed(now, order.through);
                if let Ok(descriptor) = Descriptor::decode(&order.descriptor)
                    && replica.applied.index >= order.through
                    && descriptor.replica_on(me).is_some()
                {
                    splits.rescue_rows(replica, descriptor);
                }
            }
            _ => {}
        }
    }
}
