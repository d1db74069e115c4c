//! How a shard's log becomes shorter: in memory, and in the segments of the core's log on the disk.
//!
//! A segment can go once no shard needs a record in it. A shard that nobody writes to would keep its last records in an
//! old segment for ever. So its few entries are *copied forward*: one `Reset` record states all of the shard anew. That
//! is done once between two snapshots; if the shard pins the log again, it is saved.
//!
//! A busy shard is never copied forward if its machine has files, because a flush writes only what is new. So it drops
//! an entry from memory as soon as the entry is applied and every replica holds it. The next entries then take the same
//! memory, which is still in the processor's cache.
//!
//! Once the logs of a core take a few megabytes, every such shard that has a turn does the same. Otherwise each write
//! to one of thousands of shards would take fresh memory, and in the end they would all be flushed for it.
//!
//! Leaders say up to where all members hold the log. So followers keep what laggards lack, and a new leader has it.

use super::log_budget::LogBudget;
use super::schedule::{Reason, SaveState, Schedule};
use crate::config::ShardConfig;
use crate::group::Replica;
use crate::ids::ShardId;
use crate::table::Table;
use floe_raft::{Entry, Mark, Raft};

/// A shard with at most this much log since its last snapshot is copied forward once, before it is saved.
const RESET_BYTES_MAX: usize = 1 << 20;
/// A shard is busy once this much was applied since its last snapshot.
const BUSY_BYTES: usize = 128 << 10;
/// The same, as a part of a small `flush_log_bytes`, at which the shard would be saved before it is busy.
const BUSY_PART: usize = 32;
/// Beyond so many bytes of logs in memory, every shard that is written counts as busy.
const CROWDED_BYTES: usize = 4 << 20;
/// The same, as a part of a small budget for logs.
const CROWDED_PART: usize = 4;
/// Shards that one pass copies forward at most. With a pass every 20 ms ten thousand cold ones take less than a second.
const RESETS_PER_PASS: usize = 256;
/// Bytes of log after which a pass copies no further shard.
const RESET_BYTES_PER_PASS: usize = 4 << 20;

impl Schedule {
    /// Copies these shards forward, or has them saved first, as far as one pass goes.
    pub(crate) fn free_bases(&mut self, pinning: &[ShardId], table: &mut Table) {
        let (now, mut resets, mut bytes) = (table.now(), 0, 0);
        for &shard in pinning {
            let Some(slot) = table.running(shard) else { continue };
            let replica = &mut table[slot];
            let copyable = replica.save.copyable_bytes(replica.base.flushed, &replica.raft);
            if let Some(copied) = copyable.filter(|_| !replica.incoming.is_installing()) {
                replica.save.is_copied = replica.save.unsaved_bytes > 0;
                replica.write_reset(None);
                table.touch(slot);
                (resets, bytes) = (resets + 1, bytes + copied);
            } else {
                replica.save.reset_after = true;
                if !replica.incoming.is_installing() && replica.save.not_before <= now {
                    self.want_for(Reason::PinsLog, slot, replica);
                }
            }
            if resets == RESETS_PER_PASS || bytes >= RESET_BYTES_PER_PASS {
                return;
            }
        }
    }
}

impl LogBudget {
    /// Drops applied entries from memory that no follower needs, unless the shard may yet be copied forward.
    pub(crate) fn maybe_drop_applied(&self, slot: usize, table: &mut Table) {
        if self.is_busy(&table[slot], table.config()) && table[slot].machine.has_files() {
            let Replica { raft, applied, save, work, incoming, .. } = &mut table[slot];
            if work.splitting.is_none() && !incoming.is_installing() && !work.outgoing.has_transfers() {
                // A `Reset` may follow the snapshot that is being saved, with all entries after the snapshot's mark.
                let unneeded = save.saving.as_ref().map_or(*applied, |saving| saving.mark);
                raft.compact(unneeded.index.min(raft.held_by_all()));
            }
        }
    }

    /// Entries were just applied. If the shard keeps them to be copied forward, they are detached while they are in the
    /// processor's cache.
    pub(crate) fn maybe_detach(&self, slot: usize, table: &mut Table) {
        if !self.is_busy(&table[slot], table.config()) && table[slot].machine.has_files() {
            let Replica { attached, applied, raft, .. } = &mut table[slot];
            attached.detach(*applied, raft);
        }
    }

    /// Whether the shard has applied much since its last snapshot, or anything while the logs of all shards take much.
    fn is_busy(&self, replica: &Replica, config: &ShardConfig) -> bool {
        let is_crowded = self.bytes() > CROWDED_BYTES.min(config.core_log_bytes_max / CROWDED_PART);
        let has_dropped = replica.raft.first_index() > replica.base.flushed.index + 1;
        let busy_bytes = BUSY_BYTES.min(ShardConfig::flush_bytes_min(config.flush_log_bytes) / BUSY_PART);
        let kept_bytes = if is_crowded || has_dropped { 0 } else { busy_bytes };
        replica.save.unsaved_bytes > kept_bytes
    }
}

impl SaveState {
    /// Bytes of the log since the last snapshot, if that is to be copied forward: because it is little and wasn't
    /// before, or because another snapshot would have the same mark as the last one.
    fn copyable_bytes(&self, flushed: Mark, raft: &Raft) -> Option<usize> {
        let bytes_max = match self {
            Self { unsaved_bytes: 0, .. } => usize::MAX,
            Self { is_copied: true, .. } => return None,
            _ => RESET_BYTES_MAX,
        };
        let log = flushed.index + 1..raft.last_mark().index + 1;
        let add = |sum: usize, entry: &Entry| Some(sum + entry.size()).filter(|&sum| sum <= bytes_max);
        // A busy shard has dropped a part of this log.
        raft.slice(log).ok()?.try_fold(0, add)
    }
}

/// Drops the log in memory that is saved and that nobody is going to be sent: up to what every follower has and
/// every running transfer ends at.
///
/// If the log is beyond `log_bytes_max` and beyond half of the state, followers that lag behind the snapshot don't
/// count: the snapshot costs them less. `None` = they never count. Followers drop as leaders do, since one of them
/// leads next.
pub(super) fn maybe_compact(replica: &mut Replica, log_bytes_max: Option<usize>) {
    let Replica { raft, base, machine, work, incoming, .. } = replica;
    if raft.first_index() <= base.flushed.index && !incoming.is_installing() {
        let log_bytes = raft.log_bytes();
        let is_worth_it = |max| log_bytes <= max || log_bytes as u64 <= machine.size_bytes() / 2;
        let held = if log_bytes_max.is_some_and(is_worth_it) { raft.held_by_all() } else { u64::MAX };
        let to = base.flushed.index.min(work.outgoing.holds_from()).min(held);
        if to >= raft.first_index() {
            raft.compact(to);
        }
    }
}
