//! The calls with which the worker stores snapshots in the WAL. `replica/wal_snapshot.rs` explains the protocol.

use super::MultiRaft;
use crate::message::ids::ShardId;
use crate::multi_raft::snapshot::SavedSnapshot;
use crate::state::output::SnapshotSave;
use bytes::Bytes;
use floe_raft::ReplicaId;

impl MultiRaft {
    /// Allows snapshots of up to `bytes_max` in the WAL. Turns must then use [`MultiRaft::collect`].
    pub fn allow_wal_snapshots(&mut self, bytes_max: usize) {
        self.snapshots.schedule.wal_snapshot_bytes_max = bytes_max;
    }

    /// Frees the copies of the snapshots that were read from the WAL at startup. A replica whose state is lost keeps
    /// its copy, because it cannot take a new snapshot.
    pub fn drop_wal_snapshots(&mut self) {
        let holders = self
            .table
            .range(..)
            .filter(|(_, replica)| replica.work.wal_snapshot.is_some() && !replica.is_lost());
        for slot in Vec::from_iter(holders.map(|(slot, _)| slot)) {
            self.table[slot].drop_wal_snapshot();
            self.table[slot].work.give_back();
        }
    }

    /// Whether this snapshot may end up in the WAL, and should therefore be serialized in memory first.
    pub fn is_wal_candidate(&self, save: &SnapshotSave) -> bool {
        let slot = self.table.slot_of(save.shard, save.replica);
        slot.is_some_and(|slot| self.table[slot].is_saving_for_wal(save.generation))
    }

    /// Whether this snapshot is a small flush or checkpoint, which should run in parallel with others.
    pub fn is_small_save(&self, save: &SnapshotSave) -> bool {
        let slot = self.table.slot_of(save.shard, save.replica);
        let saving = slot.and_then(|slot| self.table[slot].save.saving.as_ref());
        saving.is_some_and(|saving| saving.generation == save.generation && saving.is_small)
    }

    /// Completes a `SnapshotSave` by storing its serialized snapshot in the WAL. Returns false if the snapshot is too
    /// large or no longer qualifies, in which case the caller must save it as a file.
    #[must_use]
    pub fn keep_in_wal(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        generation: u64,
        snapshot: &Bytes,
    ) -> bool {
        let bytes_max = self.snapshots.schedule.wal_snapshot_bytes_max;
        let Some(slot) = self.table.slot_of(shard, replica) else { return false };
        let fits = snapshot.len() <= bytes_max
            && self.table[slot].is_saving_for_wal(generation)
            && self.table[slot].is_reset_cheap(bytes_max);
        if fits {
            self.on_snapshot_saved(shard, replica, generation, Some(SavedSnapshot::ForWal(snapshot.clone())));
        }
        fits
    }
}
