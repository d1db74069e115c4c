//! Applies an [`OwnershipEntry`].
//!
//! Every precondition is checked again when the entry is applied, because other entries may have come first. An
//! entry whose precondition fails does nothing, and does so on all replicas alike. That makes late and repeated
//! requests harmless.

use crate::machine::BadPayload;
use crate::message::activity::ActivityKind;
use crate::message::ids::ShardId;
use crate::message::ownership::{Ownership, OwnershipEntry, Release, Service};
use crate::multi_raft::split::Splits;
use crate::replica::Replica;
use crate::state::merge::{may_absorb, may_freeze};
use crate::state::outbox::TurnOutbox;
use crate::state::snapshot_file::{SnapshotError, open_snapshot_with};
use bytes::Bytes;
use floe_raft::{Mark, if_planted};

impl OwnershipEntry {
    /// Applies the entry at `at`. Returns false if the replica could not, and has stopped.
    pub(crate) fn apply(
        self,
        at: Mark,
        replica: &mut Replica,
        splits: &mut Splits,
        outbox: &mut TurnOutbox,
    ) -> bool {
        let mut next = replica.descriptor.clone();
        let is_serving = replica.system.ownership.is_serving();
        match self {
            Self::Freeze(measured) if measured + 1 == at.index && may_freeze(&replica.system) => {
                next.epoch.range += 1;
                replica.system.ownership.service = Service::Frozen;
                replica.change_descriptor(next);
                outbox.report(replica.shard, at.term, ActivityKind::Frozen { index: at.index });
            }
            Self::Absorb(range_epoch, snapshot) if replica.serves(range_epoch) => {
                if let Err(why) = absorb(replica, at, &snapshot, outbox) {
                    replica.mark_broken(format!("entry {at} merges two shards, but {why}"));
                }
            }
            Self::Hold(floor) => {
                next.epoch.membership = next.epoch.membership.max(floor);
                next.next_replica_id = next.next_replica_id.max(floor);
                replica.change_descriptor(next);
                if replica.shard != ShardId::META && is_serving {
                    replica.system.ownership.service = Service::Held;
                }
            }
            Self::Release(release) if !is_serving => release.apply(at, replica, splits),
            // A frozen shard assigns no versions: its offset only travels in the `Absorb` entry, or is replaced by a
            // `Release`.
            Self::RaiseVersions(floor) if replica.system.ownership.service != Service::Held => {
                replica.system.ownership.raise_versions(at.index, floor);
            }
            _ => {}
        }
        splits.on_descriptor(&replica.descriptor);
        replica.is_participating()
    }
}

impl Release {
    fn apply(&self, at: Mark, replica: &mut Replica, splits: &mut Splits) {
        let Some(descriptors) = self.descriptors(&replica.descriptor) else { return };
        let mut ownership = Ownership { service: Service::Serving, ..replica.system.ownership };
        ownership.raise_versions(at.index, self.version);
        replica.forget_changes(ownership.versioned(at).index);
        let ownerships = self
            .pieces
            .iter()
            .map(|piece| Ownership { absorb_fence_epoch: piece.absorb_fence_epoch, ..ownership });
        splits.divide(replica, at, descriptors.into_iter().zip(ownerships).collect());
    }
}

/// Why an `Absorb` entry cannot be applied.
#[derive(Debug, thiserror::Error)]
enum AbsorbError {
    /// The entry does not contain a valid snapshot.
    #[error("it holds {0}")]
    Snapshot(#[from] SnapshotError),
    /// The state machine rejects the snapshot's rows.
    #[error("{0}")]
    Rows(BadPayload),
}

/// Adds the right shard's rows and system state to the left replica, and extends its range. An error stops the
/// replica.
fn absorb(
    replica: &mut Replica,
    at: Mark,
    snapshot: &Bytes,
    outbox: &mut TurnOutbox,
) -> Result<(), AbsorbError> {
    let (head, results, rows) = open_snapshot_with(snapshot)?;
    let right = head.descriptor;
    let mut right_system = results.0;
    // This ignores a late duplicate, even if a split has recreated the same boundary.
    if !may_absorb(&replica.descriptor, &replica.system, &right.range.start, right.epoch.range) {
        return Ok(());
    }

    // The absorbed rows keep their versions, so later writes here must get higher ones than any that the right
    // shard gave.
    let left_system = &mut *replica.system;
    let mut version = right_system.ownership.versioned(head.mark).index;
    if_planted!(Bug::VersionsNotRaised => version = 0);
    left_system.ownership.raise_versions(at.index, version);
    // The merged shard ends where the right one did, so it inherits the guard for that boundary. The value must not be
    // 0, which means "never merged": a later split would then not guard its new boundary
    // (`multi_raft/split/parent.rs`).
    left_system.ownership.absorb_fence_epoch = right_system.ownership.absorb_fence_epoch.max(1);
    if_planted!(Bug::SessionsNotAbsorbed => right_system = Default::default());
    left_system.sessions.absorb(at.index, right_system.sessions);
    // A frozen shard has no locks, but its abort watermarks must outlive it.
    left_system.locks.absorb(&right_system.locks);

    replica
        .machine
        .merge(left_system.ownership.versioned(at), &right.range, &rows)
        .map_err(AbsorbError::Rows)?;
    replica.on_absorbed(&right.range.start, replica.system.ownership.versioned(at).index);
    replica.change_descriptor(replica.descriptor.merged_with(&right));
    let merged = ActivityKind::Merged { index: at.index, right: right.shard, boundary: right.range.start };
    outbox.report(replica.shard, at.term, merged);
    Ok(())
}
