//! One budget for the logs in memory of all shards of a core. It is its part of the node's, and what it borrows.
//!
//! A log is kept in memory at least until every follower has it. One slow follower per shard could thus fill
//! the memory of a node with many shards, though each shard is within its own bound. When memory runs short, it is
//! taken back in this order:
//!
//! 1. *From half of the budget on* (pressed) leaders send less to followers that hold less than what is committed
//!    without them ([`floe_raft::Raft::set_pressed`]). Log that is saved and that only such followers need is dropped,
//!    first where it is most, which is where the slowest are; they get the snapshot. What isn't saved yet is saved, the
//!    largest first. From three quarters on, transfers hold up nothing either.
//! 2. *At all of it* (full) callers are told `Busy`.
//! 3. Followers here take no further commands, and say so, but only if what is committed takes half of the budget.
//!    This core can get rid of that much by itself, by saving a snapshot. What isn't committed depends on other cores,
//!    which may be full of what waits for this one: if each waited for the others, none would go on.
//!
//! Both levels end at three quarters of where they begin, so that they don't come and go with every entry. The count
//! follows each replica's turn, and the levels follow each turn of the core. Refusing commands (3), and the search
//! for what to drop, follow each heartbeat.

use super::log_cut::maybe_compact;
use super::schedule::Schedule;
use super::sender;
use crate::group::Replica;
use crate::outbox::Outbox;
use crate::table::Table;
use std::cmp::Reverse;

/// The bytes that the logs take, and the backpressure that follows from them.
#[derive(Debug, Default)]
pub(crate) struct LogBudget {
    /// Bytes of the logs of all replicas, as of their last turns.
    bytes: usize,
    /// What the core may use beyond its own part.
    pub(crate) borrowed: usize,
    is_pressed: bool,
    is_full: bool,
    refuses_appends: bool,
}

impl LogBudget {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether callers' proposals are refused.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Whether followers take no commands.
    pub(crate) fn refuses_appends(&self) -> bool {
        self.refuses_appends
    }

    /// Drops log that is saved and that nobody needs ([`maybe_compact`]), and counts the rest.
    pub(crate) fn compact(&mut self, replica: &mut Replica, log_bytes_max: Option<usize>) {
        self.forget(replica);
        maybe_compact(replica, log_bytes_max);
        replica.save.log_bytes_counted = replica.raft.log_bytes();
        self.bytes += replica.save.log_bytes_counted;
    }

    /// The replica's log counts no more.
    pub(crate) fn forget(&mut self, replica: &mut Replica) {
        let counted = std::mem::take(&mut replica.save.log_bytes_counted);
        assert!(counted <= self.bytes, "{}: {counted} of {self:?}", replica.shard);
        self.bytes -= counted;
    }

    /// Sets the levels by the count. O(shards of this core) when memory begins or ceases to be short.
    pub(crate) fn update_levels(&mut self, table: &mut Table) {
        let max = table.config().core_log_bytes_max + self.borrowed;
        let is_above = |was, level: usize| self.bytes >= if was { level / 4 * 3 } else { level };
        (self.is_full, self.is_pressed) = (is_above(self.is_full, max), is_above(self.is_pressed, max / 2));
        table.set_pressed(self.is_pressed);
    }

    /// Takes memory back if it is short, down to three eighths of the budget. O(shards of this core) then.
    pub(crate) fn relieve(&mut self, schedule: &mut Schedule, table: &mut Table, outbox: &mut Outbox) {
        if !self.is_pressed && !self.refuses_appends {
            return;
        }
        let max = table.config().core_log_bytes_max + self.borrowed;
        let aim = max / 8 * 3;
        self.drop_for_laggards(aim, table);
        if self.bytes >= max / 4 * 3 {
            self.give_up_a_transfer(table, outbox);
        }
        if self.bytes > aim {
            schedule.want_largest(|it| it.save.unsaved_bytes.min(it.raft.log_bytes()) as u64, table);
        }
        let uncommitted = || table.range(..).map(|(_, replica)| replica.raft.uncommitted_log_bytes()).sum();
        self.refuses_appends = self.is_full && self.bytes.saturating_sub(uncommitted()) >= max / 2;
    }

    /// Drops log that is saved and that only laggards need, first where it is most.
    fn drop_for_laggards(&mut self, aim: usize, table: &mut Table) {
        let saved = table.range(..).map(|(slot, replica)| (saved_bytes(replica), slot));
        let mut saved: Vec<_> = saved.filter(|(bytes, _)| *bytes > 0).collect();
        saved.sort_unstable_by_key(|&(bytes, slot)| (Reverse(bytes), slot));
        for (_, slot) in saved {
            if self.bytes <= aim {
                return;
            }
            self.compact(&mut table[slot], None);
        }
    }

    /// The shard that keeps most log for a transfer gives that up: a follower whose disk doesn't take its snapshot
    /// must not stop the others. It gets a newer one.
    fn give_up_a_transfer(&mut self, table: &mut Table, outbox: &mut Outbox) {
        let holding = table.range(..).filter(|(_, replica)| replica.work.outgoing.is_sending());
        let held = holding.map(|(slot, replica)| (saved_bytes(replica), slot));
        // If the transfer holds no log, giving it up would gain nothing. And what isn't committed may wait for just
        // this follower.
        if let Some((_, slot)) = held.filter(|(bytes, _)| *bytes > 0).max_by_key(|(bytes, _)| *bytes) {
            sender::fail(slot, |transfer| !transfer.is_waiting(), table, outbox);
            self.compact(&mut table[slot], None);
        }
    }
}

/// Bytes of the log that are saved already; roughly, as entries that aren't applied count among them.
fn saved_bytes(Replica { raft, base, save, .. }: &Replica) -> usize {
    let is_any_saved = raft.first_index() <= base.flushed.index;
    if is_any_saved { raft.log_bytes().saturating_sub(save.unsaved_bytes) } else { 0 }
}
