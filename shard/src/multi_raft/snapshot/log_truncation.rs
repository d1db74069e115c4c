//! Truncates a shard's Raft log, both in memory and in the segments of the core's WAL.
//!
//! # On disk
//!
//! A WAL segment can be freed once no shard needs any of its records. A shard that is never written would pin its
//! last records in an old segment forever. Its few entries are therefore *copied forward*: one `Reset` record
//! restates the whole replica at the end of the WAL. That happens at most once between two snapshots. If the shard
//! pins the WAL again, it saves a snapshot. So does a shard whose snapshot is in the WAL (`replica/wal_snapshot.rs`).
//!
//! Uncommitted entries cannot go into a snapshot, so they are copied each time that they pin the WAL. If they fill
//! most of the WAL, each copy makes the next one due. Such copies are therefore rate-limited, or they would delay the
//! votes and appends that are needed to commit those entries.
//!
//! # In memory
//!
//! Copying forward needs the entries in memory, but a *busy* shard whose machine has files is never copied forward,
//! because a flush writes only what is new. Such a shard drops each entry from memory as soon as it is applied and
//! every replica has it. New entries then reuse the same memory, which is still in the CPU cache.
//!
//! Once the logs of a core take a few megabytes, every shard with files that is written counts as busy. Otherwise
//! each write to one of thousands of shards would take fresh memory, until all of them had to be flushed to free
//! it.
//!
//! Leaders tell their followers up to which index all members have the log. Followers therefore keep what a lagging
//! member lacks, so that a new leader can still send it.

use super::log_budget::LogBudget;
use super::schedule::{SnapshotReason, SnapshotSchedule};
use crate::message::config::ShardConfig;
use crate::message::ids::ShardId;
use crate::replica::table::ReplicaTable;
use crate::replica::{OwnRecord, Replica};
use floe_raft::Nanos;

/// A shard with at most this much log since its last snapshot is copied forward once before it has to save a
/// snapshot.
const RESET_BYTES_MAX: usize = 1 << 20;
/// A shard is busy once it has applied this many bytes since its last snapshot.
const BUSY_BYTES: usize = 128 << 10;
/// The busy threshold is at most `flush_log_bytes` divided by this. With a small setting, the shard would otherwise
/// be saved before it ever became busy.
const BUSY_DIVISOR: usize = 32;
/// When all logs in memory exceed this size, every shard that is written counts as busy.
const HIGH_USAGE_BYTES: usize = 4 << 20;
/// That threshold is at most the core's log budget divided by this.
const HIGH_USAGE_DIVISOR: usize = 4;
/// The most shards that one pass copies forward. At one pass every 20 ms, ten thousand cold shards take less than a
/// second.
const RESETS_PER_PASS: usize = 256;
/// A pass ends once it has copied this many bytes.
const RESET_BYTES_PER_PASS: usize = 4 << 20;
/// A core copies uncommitted entries at about 1 MB/s.
const UNCOMMITTED_NS_PER_BYTE: Nanos = 1_000;
/// It may get this far ahead of that rate, so that a few entries in flight never wait.
const UNCOMMITTED_BURST_NS: Nanos = 100_000_000;
/// It never pauses longer than this, because the WAL of the other shards grows meanwhile.
const UNCOMMITTED_PAUSE_NS_MAX: Nanos = 1_000_000_000;
/// An estimate of the fixed cost of a new base that needs no file, as an equivalent amount of WAL.
const RESET_COST_BYTES: u64 = 8 << 10;

impl SnapshotSchedule {
    /// Copies these shards forward, or queues them for a snapshot first, up to the limits of one pass.
    pub(crate) fn free_bases(&mut self, pinning: &[ShardId], table: &mut ReplicaTable) {
        let now = table.now();
        let mut resets = 0;
        let mut bytes = 0;
        for &shard in pinning {
            let Some(slot) = table.running(shard) else { continue };
            let replica = &mut table[slot];
            // The WAL does not know yet about a new base that is queued for this turn.
            if replica.work.own_records.iter().any(|record| matches!(record, OwnRecord::WithSnapshot(..))) {
                continue;
            }
            if let Some(copied) = copyable_bytes(replica)
                && !replica.incoming.is_installing()
            {
                let is_uncommitted = replica.save.unsaved_bytes == 0 && copied > 0;
                if is_uncommitted && !self.admit_uncommitted_copy(now, copied) {
                    continue;
                }
                replica.save.is_copied = replica.save.unsaved_bytes > 0;
                replica.write_reset(None);
                table.touch(slot);
                resets += 1;
                bytes += copied;
            } else {
                replica.save.reset_after = true;
                if !replica.incoming.is_installing() && replica.save.not_before <= now {
                    self.request_for(SnapshotReason::PinsLog, slot, replica);
                }
            }
            if resets == RESETS_PER_PASS || bytes >= RESET_BYTES_PER_PASS {
                return;
            }
        }
    }

    /// Whether the rate limit allows a copy of uncommitted entries now. If so, the copy is charged against it.
    fn admit_uncommitted_copy(&mut self, now: Nanos, bytes: usize) -> bool {
        if self.uncommitted_copies_until > now + UNCOMMITTED_BURST_NS {
            return false;
        }
        let cost_ns = (bytes as Nanos * UNCOMMITTED_NS_PER_BYTE).min(UNCOMMITTED_PAUSE_NS_MAX);
        self.uncommitted_copies_until = self.uncommitted_copies_until.max(now) + cost_ns;
        true
    }
}

/// Estimates what a new base in the WAL would cost, in bytes. The syncs of a file count as `file_cost_bytes`.
pub(crate) fn rebase_bytes(replica: &Replica, file_cost_bytes: u64, wal_snapshot_bytes_max: usize) -> u64 {
    let record_cost_bytes = RESET_COST_BYTES.min(file_cost_bytes);
    if let Some(bytes) = copyable_bytes(replica) {
        return bytes as u64 + record_cost_bytes;
    }
    let machine = &replica.machine;
    let bytes = if machine.has_files() { machine.unflushed_bytes() } else { machine.size_bytes() };
    let fits_wal = replica.fits_wal(bytes, wal_snapshot_bytes_max);
    bytes + if fits_wal { record_cost_bytes } else { file_cost_bytes }
}

/// The size of the log since the last snapshot, if that log should be copied forward.
///
/// It should if it is small and has not been copied before, or if nothing was applied since the last snapshot,
/// so that a new one would gain nothing.
fn copyable_bytes(replica: &Replica) -> Option<usize> {
    if !replica.can_write_reset() {
        return None;
    }
    let has_applied = replica.save.unsaved_bytes > 0;
    if has_applied && replica.save.is_copied {
        return None;
    }
    let bytes_max = if has_applied { RESET_BYTES_MAX } else { usize::MAX };
    replica.log_bytes_after(replica.base.flushed, bytes_max)
}

impl LogBudget {
    /// Drops applied entries that no follower needs from memory, unless the shard may still be copied forward.
    #[inline]
    pub(crate) fn maybe_drop_applied(&self, slot: usize, table: &mut ReplicaTable) {
        if self.is_busy(&table[slot], table.config()) && table[slot].machine.has_files() {
            let Replica { raft, applied, save, work, incoming, .. } = &mut table[slot];
            if work.splitting.is_none() && !incoming.is_installing() && !work.outgoing.has_transfers() {
                // A `Reset` may follow the snapshot that is being saved, and needs all entries after that
                // snapshot's mark.
                let unneeded = save.saving.as_ref().map_or(*applied, |saving| saving.mark);
                raft.compact(unneeded.index.min(raft.held_by_all()));
            }
        }
    }

    /// Detaches the entries that were just applied, if the shard will keep them for copying forward. This is
    /// cheapest now, while they are in the CPU cache.
    #[inline]
    pub(crate) fn maybe_detach(&self, slot: usize, table: &mut ReplicaTable) {
        if !self.is_busy(&table[slot], table.config()) && table[slot].machine.has_files() {
            let Replica { attached, applied, raft, .. } = &mut table[slot];
            attached.detach(*applied, raft);
        }
    }

    /// Whether the shard has applied a lot since its last snapshot, or anything at all while the core's logs are
    /// large.
    #[inline]
    fn is_busy(&self, replica: &Replica, config: &ShardConfig) -> bool {
        let is_usage_high =
            self.bytes() > HIGH_USAGE_BYTES.min(config.core_log_bytes_max / HIGH_USAGE_DIVISOR);
        let has_dropped = replica.raft.first_index() > replica.base.flushed.index + 1;
        let busy_bytes = BUSY_BYTES.min(ShardConfig::flush_bytes_min(config.flush_log_bytes) / BUSY_DIVISOR);
        let kept_bytes = if is_usage_high || has_dropped { 0 } else { busy_bytes };
        replica.save.unsaved_bytes > kept_bytes
    }
}

/// Drops the in-memory log that a snapshot covers and that no follower will be sent. It keeps what any follower
/// lacks, and what follows the snapshots that are being transferred.
///
/// If the log exceeds both `log_bytes_max` and half the size of the state, lagging followers are ignored, because a
/// snapshot is cheaper for them. With `None` they are always ignored. Followers use the same rule as leaders,
/// because one of them will lead next.
#[inline]
pub(super) fn maybe_compact(replica: &mut Replica, log_bytes_max: Option<usize>) {
    let Replica { raft, base, machine, work, incoming, .. } = replica;
    if raft.first_index() <= base.flushed.index && !incoming.is_installing() {
        let log_bytes = raft.log_bytes();
        let is_worth_keeping = |max| log_bytes <= max || log_bytes as u64 <= machine.size_bytes() / 2;
        let held = if log_bytes_max.is_some_and(is_worth_keeping) { raft.held_by_all() } else { u64::MAX };
        let to = base.flushed.index.min(work.outgoing.log_needed_from()).min(held);
        if to >= raft.first_index() {
            raft.compact(to);
        }
    }
}
