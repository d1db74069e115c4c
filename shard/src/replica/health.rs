//! What follows from a replica's `Impairment`, or from that of its members, for the requests that it accepts.
//! `multi_raft/repair.rs` describes the repair.

use super::state::Replica;
use super::work::ApplyWait;
use crate::message::request::Rejection;
use crate::state::repair::Severity;
use floe_raft::{Body, Change, EntryKind, Membership, ReplicaId};
use std::collections::BTreeSet;

impl Replica {
    /// Whether its state is corrupt or lost. I/O errors do not count.
    #[inline]
    pub(crate) fn is_corrupt(&self) -> bool {
        self.work.impairment.as_ref().is_some_and(|impairment| impairment.severity > Severity::IoErrors)
    }

    #[inline]
    pub(crate) fn is_lost(&self) -> bool {
        self.work.impairment.as_ref().is_some_and(|impairment| impairment.severity == Severity::Lost)
    }

    /// Whether it is corrupt or has I/O errors, and leaves reads to other replicas.
    #[inline]
    pub(crate) fn defers_to_others(&self) -> bool {
        self.work.impairment.as_ref().is_some_and(|impairment| !impairment.is_last_resort)
    }

    /// Whether it has stopped applying until a snapshot replaces its state.
    #[inline]
    pub(crate) fn awaits_repair(&self) -> bool {
        self.work
            .impairment
            .as_ref()
            .is_some_and(|impairment| impairment.severity == Severity::Lost || impairment.awaits_snapshot)
    }

    /// Whether it has stopped applying because the rows that the next entry needs could not be read.
    pub(crate) fn has_failed_fetch(&self) -> bool {
        matches!(self.work.apply_wait, Some(ApplyWait::FetchFailed { .. }))
    }

    /// Whether the message is an append with an uncommitted change that would make this replica the only voter.
    /// Such a change cannot be committed without it.
    #[cold]
    pub(crate) fn would_become_sole_voter(&self, body: &Body) -> bool {
        let Body::Append { entries, commit, .. } = body else { return false };
        let changes =
            entries.iter().filter(|entry| entry.kind == EntryKind::Membership && entry.mark.index > *commit);
        changes.filter_map(|entry| Membership::decode(&entry.data)).any(|(next, _)| next.voters == [self.id])
    }

    /// Rejects a membership change that removes voters and leaves only corrupt ones.
    pub(crate) fn check_keeps_healthy_voter(&self, changes: &[Change], force: bool) -> Result<(), Rejection> {
        let before = &self.raft.membership().voters;
        let mut after = BTreeSet::from_iter(before.iter().copied());
        for change in changes {
            match change {
                Change::AddVoter(id) => after.insert(*id),
                Change::AddLearner(id) | Change::Remove(id) => after.remove(id),
            };
        }

        let is_corrupt = |id: &ReplicaId| {
            if *id == self.id { self.is_corrupt() } else { self.work.corrupt_members.contains_key(id) }
        };
        let removed = Vec::from_iter(before.iter().copied().filter(|id| !after.contains(id)));
        if removed.is_empty() || after.is_empty() || !after.iter().all(is_corrupt) {
            return Ok(());
        }

        // A corrupt leader keeps serving what it can, so it may remove voters that are no better off. A corrupt
        // follower may never be able to lead, and not even `force` can change that.
        if after.contains(&self.id) && (force || removed.iter().all(is_corrupt)) {
            return Ok(());
        }

        let nodes = after.iter().filter_map(|&id| self.descriptor.node_of(id));
        let nodes = Vec::from_iter(nodes.map(|node| format!("node {}", node.0))).join(", ");
        let reason = format!(
            "only damaged voters would remain ({nodes}): wait for their repair, or remove them instead"
        );
        Err(Rejection::BadChange { reason })
    }

    /// Describes the replica's impairment for operators.
    pub(crate) fn impairment_report(&self) -> Option<String> {
        let impairment = self.work.impairment.as_ref()?;
        if impairment.severity == Severity::IoErrors {
            let reason = &impairment.reason;
            return Some(format!(
                "its files fail with I/O errors: {reason}; it recovers once the cause is fixed"
            ));
        }
        let is_declined = self.raft.leader().is_some_and(|leader| impairment.unable.contains_key(&leader));
        let outlook = if impairment.is_last_resort || is_declined {
            "no healthy replica can replace it now: bring one back, restore the file and restart the node, \
                 restore a backup, or see `floe salvage`"
        } else {
            "a healthy replica's snapshot will replace it"
        };
        Some(format!("the replica is damaged: {}; {outlook}", impairment.reason))
    }

    /// The rejection for a request that the replica cannot serve because it is impaired.
    pub(crate) fn impairment_rejection(&self) -> Rejection {
        if self.defers_to_others() {
            return Rejection::AskAnother { shard: self.shard };
        }
        Rejection::Unavailable { reason: self.impairment_report().unwrap_or_default() }
    }

    pub(crate) fn other_voters(&self) -> impl Iterator<Item = ReplicaId> {
        self.raft.membership().voters.iter().copied().filter(|&id| id != self.id)
    }
}
