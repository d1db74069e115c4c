//! Handles a snapshot of the replica's own state after it has been saved.
//!
//! A `TruncatePrefix` record makes the snapshot the shard's base, and the in-memory log is dropped as far as no
//! follower needs it. A snapshot without a file becomes the base through a `Reset` that contains it
//! (`replica/wal_snapshot.rs`). The previous snapshot is removed once that record is durable and it is no longer being
//! sent.
//!
//! No record ever refers to a snapshot that was made only for followers. It is removed when the last of them has
//! it, and is not kept across a restart.
//!
//! Invariant: if a leader's snapshot has replaced the state in the meantime, the saved snapshot is removed and no
//! record refers to it.

use super::schedule::{RETRY_AFTER_NS, SnapshotSchedule};
use super::sender::{self, with_outgoing};
use crate::message::record::Record;
use crate::replica::table::ReplicaTable;
use crate::replica::{OnDurable, Replica};
use crate::state::outbox::TurnOutbox;
use crate::state::snapshot::{Outgoing, SavingSnapshot, Sendable, SnapshotKind, Transfer};
use bytes::Bytes;
use std::num::NonZeroU64;

/// Where a snapshot is now.
pub(crate) enum SavedSnapshot {
    /// In a durable file of this length.
    File(u64),
    /// In memory, from where it goes into the WAL.
    ForWal(Bytes),
}

impl SnapshotSchedule {
    /// Handles the result of saving the replica's own snapshot, which is `None` if that failed.
    pub(crate) fn on_saved(
        &mut self,
        slot: usize,
        result: Option<SavedSnapshot>,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        let now = table.now();
        let (replica, config) = table.with_config(slot);
        let saved = self.forget(replica).expect("the replica was saving it");
        let SavingSnapshot { generation, mark, kind, .. } = *saved;
        replica.machine.flush_ended();

        // A leader's snapshot has overtaken this one.
        if replica.incoming.is_installing()
            || mark.index < replica.base.flushed.index
            || generation < replica.base.generation
        {
            return outbox.remove_snapshot(replica.shard, replica.id, generation);
        }

        let Some(result) = result else {
            replica.save.not_before = now.saturating_add(RETRY_AFTER_NS);
            outbox.remove_snapshot(replica.shard, replica.id, generation);
            return sender::fail(
                slot,
                Transfer::is_waiting,
                "the snapshot could not be saved",
                table,
                outbox,
            );
        };

        if let SavedSnapshot::File(len) = result
            && kind == SnapshotKind::ForFollower
        {
            let snapshot = Sendable { generation, mark, len, export: saved.export };
            with_outgoing(slot, table, outbox, |outgoing, leader| outgoing.offer_separate(snapshot, leader));
            if std::mem::take(&mut table[slot].save.reset_after) {
                self.request(slot, table);
            }
        } else {
            make_base(replica, *saved, result);
            maybe_reset_after_snapshot(replica);
            super::log_truncation::maybe_compact(replica, Some(config.log_bytes_max));
            with_outgoing(slot, table, outbox, Outgoing::offer_base);
        }

        if table[slot].work.outgoing.awaits_snapshot() {
            self.request_for_follower(slot, table);
        }
    }
}

/// Rewrites the replica's durable state on top of its new base, if an old WAL segment was waiting for that.
pub(super) fn maybe_reset_after_snapshot(replica: &mut Replica) {
    if std::mem::take(&mut replica.save.reset_after) {
        replica.write_reset(None);
    }
}

/// Makes a snapshot the shard's base, and queues the WAL record that says so.
fn make_base(replica: &mut Replica, saving: SavingSnapshot, saved: SavedSnapshot) {
    let SavingSnapshot { generation, mark, descriptor, covered_bytes, kind, .. } = saving;
    let len = match saved {
        SavedSnapshot::File(len) if kind == SnapshotKind::WholeState => NonZeroU64::new(len),
        _ => None,
    };
    let had_file = replica.base.generation > 0 && !replica.save.is_in_wal;
    let previous_generation = replica.set_base(generation, mark, descriptor, len);
    replica.save.unsaved_bytes -= covered_bytes;
    replica.save.is_copied = false;

    let is_first = std::mem::take(&mut replica.work.awaits_first_snapshot);
    let on_durable = if is_first {
        Some(OnDurable::Boot)
    } else {
        had_file.then_some(OnDurable::Remove(previous_generation))
    };
    match saved {
        SavedSnapshot::ForWal(snapshot) => {
            replica.save.reset_after = false;
            replica.set_wal_snapshot(Some(snapshot));
            replica.write_reset(on_durable);
            replica.drop_wal_snapshot();
        }
        // A split child has no record in the WAL yet, so it needs a complete one.
        SavedSnapshot::File(_) if is_first => replica.write_reset(on_durable),
        SavedSnapshot::File(_) => {
            let record = Record::TruncatePrefix {
                shard: replica.shard,
                replica: replica.id,
                flushed: mark,
                generation,
            };
            replica.write_own(record, on_durable);
        }
    }
}
