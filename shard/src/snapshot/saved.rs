//! What becomes of a snapshot that was saved.
//!
//! A `TruncatePrefix` record names the snapshot, and the log in memory is dropped as far as nobody needs it. The
//! snapshot before it is removed once that record is durable and no follower is sent it any more. A snapshot for
//! followers is never named: it goes when the last of them has it, or with the process.
//!
//! Invariant: a snapshot is removed, and never named, if a leader's snapshot has taken the state's place meanwhile.

use super::schedule::{SavingSnapshot, SnapshotKind};
use crate::group::{OnDurable, Replica};
use crate::ids::ShardId;
use crate::multi_raft::MultiRaft;
use crate::output::{DumpRemove, LogWrite};
use floe_raft::{Mark, ReplicaId};
use std::num::NonZeroU64;

impl MultiRaft {
    /// A snapshot was saved durably, and has this length in bytes; or it couldn't be saved.
    pub fn dump_saved(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        generation: u64,
        ok: Result<u64, String>,
    ) {
        let Some(slot) = self.slot_of(shard, replica) else {
            // The replica was destroyed meanwhile: nothing will ever name its snapshot.
            return self.next_output.dump_removes.push(DumpRemove { shard, replica, generation });
        };
        let dumping = &mut self.replicas[slot].dumping;
        match dumping.saving.take_if(|saving| saving.generation == generation) {
            Some(saved) => {
                self.snapshots.queue_of(saved.kind).on_ended();
                self.replicas[slot].machine.flush_ended();
                self.finish_snapshot(slot, *saved, ok);
                self.check_split(slot);
            }
            None => self.on_transfer_saved(slot, generation, ok),
        }
        self.touch(slot);
    }

    fn finish_snapshot(&mut self, slot: usize, saved: SavingSnapshot, ok: Result<u64, String>) {
        let replica = &mut self.replicas[slot];
        let is_overtaken = replica.install.is_some() || saved.mark.index < replica.base.flushed.index;
        if is_overtaken {
            return self.push_remove(slot, saved.generation);
        }
        let Ok(len) = ok else {
            replica.dumping.not_before = self.now.saturating_add(super::RETRY_AFTER_NS);
            self.push_remove(slot, saved.generation);
            return self.offer_or_give_up(slot, None);
        };
        if saved.kind == SnapshotKind::ForFollower {
            return self.offer_unnamed(slot, saved.generation, saved.mark, len);
        }
        replica.name_snapshot(saved, len);
        if std::mem::take(&mut replica.dumping.reset_after) && replica.install.is_none() {
            replica.write_reset();
        }
        replica.maybe_compact(Some(self.config.log_bytes_max));
        if replica.base.snapshot_len.is_some() {
            self.offer_base_or_give_up(slot);
        } else if replica.awaits_snapshot() {
            self.want_snapshot(slot);
        }
    }

    /// No record names a snapshot that was made for followers: it goes with the last of them that takes it.
    fn offer_unnamed(&mut self, slot: usize, generation: u64, mark: Mark, len: u64) {
        self.offer_or_give_up(slot, Some((generation, mark, len)));
        self.remove_snapshot(slot, generation);
        if std::mem::take(&mut self.replicas[slot].dumping.reset_after) {
            self.want_snapshot(slot);
        }
    }

    /// No record names the snapshot any more: it goes, at once or when the last follower has it.
    pub(crate) fn remove_snapshot(&mut self, slot: usize, generation: u64) {
        let replica = &mut self.replicas[slot];
        match replica.work.outgoing.iter_mut().find(|outgoing| outgoing.sends(generation)) {
            Some(outgoing) => outgoing.remove_after = true,
            None => self.push_remove(slot, generation),
        }
    }

    /// Neither a record nor a transfer needs the snapshot any more.
    pub(crate) fn push_remove(&mut self, slot: usize, generation: u64) {
        let Replica { shard, id, .. } = *self.replicas[slot];
        self.next_output.dump_removes.push(DumpRemove { shard, replica: id, generation });
    }
}

impl Replica {
    /// The snapshot is durable: from now on it is the shard's base.
    fn name_snapshot(&mut self, saved: SavingSnapshot, len: u64) {
        let SavingSnapshot { generation, mark, descriptor, covered_bytes, kind } = saved;
        let before = std::mem::replace(&mut self.base.generation, generation);
        self.base.flushed = mark;
        self.set_base_descriptor(descriptor);
        self.base.snapshot_len = NonZeroU64::new(len).filter(|_| kind == SnapshotKind::WholeState);
        self.dumping.undumped_bytes -= covered_bytes;
        self.dumping.is_copied = false;
        if std::mem::take(&mut self.work.is_unborn) {
            return self.write_own(LogWrite::Reset(Box::new(self.state())), Some(OnDurable::Boot));
        }
        let record =
            LogWrite::TruncatePrefix { shard: self.shard, replica: self.id, flushed: mark, generation };
        self.write_own(record, (before > 0).then_some(OnDurable::Remove(before)));
    }
}
