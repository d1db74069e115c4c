//! What becomes of a dump that was saved.
//!
//! A `TruncatePrefix` record names the dump, and the log in memory is dropped as far as nobody needs it. The dump
//! before it is removed once that record is durable and no follower is sent it any more. A dump for followers is never
//! named: it goes when the last of them has it, or with the process.
//!
//! Invariant: a dump is removed, and never named, if a leader's dump has taken the state's place meanwhile.

use super::schedule::{DumpKind, SavingDump};
use crate::group::{OnDurable, Replica};
use crate::ids::ShardId;
use crate::multi_raft::MultiRaft;
use crate::output::{DumpRemove, LogWrite};
use floe_raft::{Mark, ReplicaId};
use std::num::NonZeroU64;

impl MultiRaft {
    /// A dump was saved durably, and has this length in bytes; or it couldn't be saved.
    pub fn dump_saved(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        generation: u64,
        ok: Result<u64, String>,
    ) {
        let Some(slot) = self.slot_of(shard, replica) else {
            // The replica was destroyed meanwhile: nothing will ever name its dump.
            return self.next_output.dump_removes.push(DumpRemove { shard, replica, generation });
        };
        let dumping = &mut self.replicas[slot].dumping;
        match dumping.saving.take_if(|saving| saving.generation == generation) {
            Some(saved) => {
                self.dumps.queue_of(saved.kind).on_ended();
                self.replicas[slot].machine.flush_ended();
                self.finish_dump(slot, *saved, ok);
                self.check_split(slot);
            }
            None => self.on_transfer_saved(slot, generation, ok),
        }
        self.touch(slot);
    }

    fn finish_dump(&mut self, slot: usize, saved: SavingDump, ok: Result<u64, String>) {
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
        if saved.kind == DumpKind::ForFollower {
            return self.offer_unnamed(slot, saved.generation, saved.mark, len);
        }
        replica.name_dump(saved, len);
        if std::mem::take(&mut replica.dumping.reset_after) && replica.install.is_none() {
            replica.write_reset();
        }
        replica.maybe_compact(Some(self.config.log_bytes_max));
        if replica.base.dump_len.is_some() {
            self.offer_base_or_give_up(slot);
        } else if replica.awaits_dump() {
            self.want_dump(slot);
        }
    }

    /// No record names a dump that was made for followers: it goes with the last of them that takes it.
    fn offer_unnamed(&mut self, slot: usize, generation: u64, mark: Mark, len: u64) {
        self.offer_or_give_up(slot, Some((generation, mark, len)));
        self.remove_dump(slot, generation);
        if std::mem::take(&mut self.replicas[slot].dumping.reset_after) {
            self.want_dump(slot);
        }
    }

    /// No record names the dump any more: it goes, at once or when the last follower has it.
    pub(crate) fn remove_dump(&mut self, slot: usize, generation: u64) {
        let replica = &mut self.replicas[slot];
        match replica.work.outgoing.iter_mut().find(|outgoing| outgoing.sends(generation)) {
            Some(outgoing) => outgoing.remove_after = true,
            None => self.push_remove(slot, generation),
        }
    }

    /// Neither a record nor a transfer needs the dump any more.
    pub(crate) fn push_remove(&mut self, slot: usize, generation: u64) {
        let Replica { shard, id, .. } = *self.replicas[slot];
        self.next_output.dump_removes.push(DumpRemove { shard, replica: id, generation });
    }
}

impl Replica {
    /// The dump is durable: from now on it is the shard's base.
    fn name_dump(&mut self, saved: SavingDump, len: u64) {
        let SavingDump { generation, mark, descriptor, covered_bytes, kind } = saved;
        let before = std::mem::replace(&mut self.base.generation, generation);
        self.base.flushed = mark;
        self.set_base_descriptor(descriptor);
        self.base.dump_len = NonZeroU64::new(len).filter(|_| kind == DumpKind::WholeState);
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
