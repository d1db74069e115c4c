//! The memory budget for the Raft logs of all shards of a core. It consists of the core's share of the node's
//! budget, and what the core borrows from others.
//!
//! A log normally stays in memory until every follower has it. On a node with many shards, one slow follower per
//! shard could therefore exhaust the memory although each shard is within its own limit. When memory runs short,
//! the core reacts in three stages:
//!
//! 1. From half of the budget on, the core is *pressed*. Leaders send less to followers that are behind the commit
//!    index ([`floe_raft::Raft::set_pressed`]). Log that is covered by a snapshot and that only such followers need
//!    is dropped, starting with the shards that have the most, and those followers get a snapshot instead. Shards
//!    with log that no snapshot covers yet are saved, largest first. From three quarters on, snapshot transfers
//!    that pin log are aborted as well.
//! 2. At the whole budget, the core is *full*, and callers get `Busy`.
//! 3. Followers on a full core reject further commands, but only if committed entries take half of the budget. The
//!    core can free those on its own, by saving snapshots. Uncommitted entries depend on other cores, which may in
//!    turn be full of entries that wait for this one, so rejecting commands because of them could deadlock.
//!
//! The transfer of a large shard under load can pin more log than the budget holds. If it ended while the core is
//! pressed, the log that the follower needs next would be dropped, and the whole shard sent again, perhaps forever. A
//! transfer of files is therefore restarted from a newer snapshot before that, at three eighths of the budget. This is
//! cheap, because the follower keeps the files that it has.
//!
//! The first two stages end only at three quarters of the level at which they begin, so that they do not flap with
//! every entry. The byte count is updated after each replica's step, and these two stages after each turn of the
//! core. The third stage and the search for log to drop run once per heartbeat interval.

use super::log_truncation::maybe_compact;
use super::schedule::SnapshotSchedule;
use super::sender;
use crate::replica::Replica;
use crate::replica::table::ReplicaTable;
use crate::state::outbox::TurnOutbox;
use crate::state::snapshot::Transfer;
use std::cmp::Reverse;

/// The memory use of the logs, and the backpressure that results from it.
#[derive(Debug, Default)]
pub(crate) struct LogBudget {
    /// The total size of the logs of all replicas, as of their last turns.
    bytes: usize,
    /// The bytes that the core may use beyond its own share.
    pub(crate) borrowed: usize,
    is_under_pressure: bool,
    is_full: bool,
    rejects_appends: bool,
}

impl LogBudget {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether proposals from callers are rejected.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Whether followers reject commands.
    pub(crate) fn rejects_appends(&self) -> bool {
        self.rejects_appends
    }

    /// Truncates the replica's in-memory log where possible ([`maybe_compact`]), and updates the count.
    #[inline]
    pub(crate) fn compact(&mut self, replica: &mut Replica, log_bytes_max: Option<usize>) {
        self.forget(replica);
        maybe_compact(replica, log_bytes_max);
        replica.save.log_bytes_counted = replica.raft.log_bytes();
        self.bytes += replica.save.log_bytes_counted;
    }

    /// Removes the replica's log from the count.
    pub(crate) fn forget(&mut self, replica: &mut Replica) {
        let counted = std::mem::take(&mut replica.save.log_bytes_counted);
        assert!(counted <= self.bytes, "{}: {counted} of {self:?}", replica.shard);
        self.bytes -= counted;
    }

    /// Updates the pressed and full flags from the count. It takes O(shards of this core) when the pressed flag
    /// changes.
    pub(crate) fn update_levels(&mut self, table: &mut ReplicaTable) {
        let max = table.config().core_log_bytes_max + self.borrowed;
        let is_above = |was_above, level: usize| {
            let threshold = if was_above { level / 4 * 3 } else { level };
            self.bytes >= threshold
        };
        self.is_full = is_above(self.is_full, max);
        self.is_under_pressure = is_above(self.is_under_pressure, max / 2);
        table.set_pressed(self.is_under_pressure);
    }

    /// If memory is short, frees it down to three eighths of the budget. That takes O(shards of this core).
    pub(crate) fn reclaim_memory(
        &mut self,
        schedule: &mut SnapshotSchedule,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        let max = table.config().core_log_bytes_max + self.borrowed;
        let target_bytes = max / 8 * 3;
        if self.bytes >= target_bytes {
            self.restart_long_transfer(max / 8, schedule, table, outbox);
        }
        if !self.is_under_pressure && !self.rejects_appends {
            return;
        }

        self.drop_for_laggards(target_bytes, table);
        if self.bytes >= max / 4 * 3 {
            self.abort_costliest_transfer(table, outbox);
        }
        if self.bytes > target_bytes {
            schedule.request_largest(
                |replica| replica.save.unsaved_bytes.min(replica.raft.log_bytes()) as u64,
                table,
            );
        }

        let uncommitted = || table.range(..).map(|(_, replica)| replica.raft.uncommitted_log_bytes()).sum();
        self.rejects_appends = self.is_full && self.bytes.saturating_sub(uncommitted()) >= max / 2;
    }

    /// Drops log that a snapshot covers and that only lagging followers need, starting with the shards that have
    /// the most.
    fn drop_for_laggards(&mut self, target_bytes: usize, table: &mut ReplicaTable) {
        let saved = table.range(..).map(|(slot, replica)| (saved_bytes(replica), slot));
        let mut saved: Vec<_> = saved.filter(|(bytes, _)| *bytes > 0).collect();
        saved.sort_unstable_by_key(|&(bytes, slot)| (Reverse(bytes), slot));
        for (_, slot) in saved {
            if self.bytes <= target_bytes {
                return;
            }
            self.compact(&mut table[slot], None);
        }
    }

    /// Restarts the transfers of files of the shard with the most log, if that is at least `log_bytes_min`.
    fn restart_long_transfer(
        &mut self,
        log_bytes_min: usize,
        schedule: &mut SnapshotSchedule,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        let sending = table.range(..).filter(|(_, replica)| replica.work.outgoing.is_sending_files());
        let largest = sending.map(|(slot, replica)| (replica.raft.log_bytes(), slot)).max();
        let Some((log_bytes, slot)) = largest.filter(|&(bytes, _)| bytes >= log_bytes_min) else { return };
        // Another follower that is catching up from this log would have to copy the whole shard.
        let Replica { raft, base, .. } = &table[slot];
        if (raft.first_index()..=base.flushed.index).contains(&raft.held_by_all().saturating_add(1)) {
            return;
        }
        if saved_bytes(&table[slot]) >= log_bytes / 2 {
            let reason = "the transfer continues from a newer snapshot, to free the Raft log";
            sender::fail(slot, Transfer::is_pulling_files, reason, table, outbox);
            self.compact(&mut table[slot], None);
        } else if table[slot].save.unsaved_bytes >= log_bytes / 2 && table[slot].save.may_queue(table.now()) {
            // Only log that the shard's own snapshot covers can be dropped.
            schedule.request(slot, table);
        }
    }

    /// Aborts the transfers of the shard that pins the most log for them. A follower whose disk is too slow for its
    /// snapshot must not stall the other shards. It gets a newer snapshot later.
    fn abort_costliest_transfer(&mut self, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        let holding = table.range(..).filter(|(_, replica)| replica.work.outgoing.is_sending());
        let held = holding.map(|(slot, replica)| (saved_bytes(replica), slot));
        // Aborting a transfer that pins no log would gain nothing, and uncommitted entries may be waiting for
        // exactly this follower.
        if let Some((_, slot)) = held.filter(|(bytes, _)| *bytes > 0).max_by_key(|(bytes, _)| *bytes) {
            let reason = "the transfer holds too much of the Raft log in memory";
            sender::fail(slot, |transfer| !transfer.is_waiting(), reason, table, outbox);
            self.compact(&mut table[slot], None);
        }
    }
}

/// The bytes of in-memory log that a snapshot already covers. This is an overestimate, because it includes
/// unapplied entries.
fn saved_bytes(Replica { raft, base, save, .. }: &Replica) -> usize {
    let is_any_saved = raft.first_index() <= base.flushed.index;
    if is_any_saved { raft.log_bytes().saturating_sub(save.unsaved_bytes) } else { 0 }
}
