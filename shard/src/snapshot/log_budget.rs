//! One budget for the logs in memory of all shards of a core. A node's budget is divided among its cores.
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
//!    This core can get rid of that much by itself, by dumping it. What isn't committed depends on other cores, which
//!    may be full of what waits for this one: if each waited for the others, none would go on.
//!
//! Both levels end at three quarters of where they begin, so that they don't come and go with every entry. The count
//! follows each replica's turn, and the levels follow each turn of the core. Refusing commands (3), and the search
//! for what to drop, follow each heartbeat.

use super::transfer::Outgoing;
use crate::group::Replica;
use crate::multi_raft::MultiRaft;
use std::cmp::Reverse;

/// The bytes that the logs take, and what follows from them.
#[derive(Debug, Default)]
pub(crate) struct LogBudget {
    /// Bytes of the logs of all replicas, as of their last turns.
    bytes: usize,
    is_pressed: bool,
    is_full: bool,
    /// Followers take no commands.
    pub(crate) refuses: bool,
}

impl LogBudget {
    /// Callers' proposals are refused.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Laggards are fed less.
    pub(crate) fn is_pressed(&self) -> bool {
        self.is_pressed
    }
}

/// Whether a level is reached. One that `was` reached before ends later.
fn is_above(was: bool, bytes: usize, level: usize) -> bool {
    bytes >= if was { level / 4 * 3 } else { level }
}

impl MultiRaft {
    /// Bytes of the logs in memory of all shards of this core.
    pub fn log_bytes(&self) -> usize {
        self.snapshots.log_budget.bytes
    }

    /// The replica's log may have changed.
    pub(crate) fn count_log(&mut self, slot: usize) {
        let replica = &mut self.replicas[slot];
        let now = replica.raft.log_bytes();
        let before = std::mem::replace(&mut replica.log_bytes_counted, now);
        let all = self.snapshots.log_budget.bytes.checked_sub(before);
        let all =
            all.unwrap_or_else(|| panic!("{}: {before} of {:?}", replica.shard, self.snapshots.log_budget));
        self.snapshots.log_budget.bytes = all + now;
    }

    /// The replica is gone.
    pub(crate) fn uncount_log(&mut self, slot: usize) {
        let counted = std::mem::take(&mut self.replicas[slot].log_bytes_counted);
        self.snapshots.log_budget.bytes -= counted;
    }

    /// Follows the count. O(shards of this core) when memory begins or ceases to be short.
    pub(crate) fn weigh_logs(&mut self) {
        let (budget, max) = (&mut self.snapshots.log_budget, self.config.core_log_bytes_max);
        budget.is_full = is_above(budget.is_full, budget.bytes, max);
        let is_pressed = is_above(budget.is_pressed, budget.bytes, max / 2);
        if std::mem::replace(&mut budget.is_pressed, is_pressed) != is_pressed {
            for &slot in self.slots.values() {
                self.replicas[slot].raft.set_pressed(is_pressed);
                self.queue.push(slot);
            }
        }
    }

    /// Takes memory back, if it is short. O(shards of this core) then.
    pub(crate) fn relieve_logs(&mut self) {
        if !self.snapshots.log_budget.is_pressed && !self.snapshots.log_budget.refuses {
            return;
        }
        self.drop_for_laggards();
        self.give_up_a_transfer();
        if self.snapshots.log_budget.bytes > self.log_aim() {
            self.snapshot_where_most(|replica| {
                replica.dumping.undumped_bytes.min(replica.raft.log_bytes()) as u64
            });
        }
        self.refuse_or_take_commands();
    }

    /// Memory is taken back until the logs take no more than this.
    fn log_aim(&self) -> usize {
        self.config.core_log_bytes_max / 8 * 3
    }

    /// Drops log that is saved and that only laggards need, first where it is most.
    fn drop_for_laggards(&mut self) {
        let saved = self.slots.values().map(|&slot| (self.replicas[slot].saved_bytes(), slot));
        let mut saved: Vec<_> = saved.filter(|(bytes, _)| *bytes > 0).collect();
        saved.sort_unstable_by_key(|&(bytes, slot)| (Reverse(bytes), slot));
        for (_, slot) in saved {
            if self.snapshots.log_budget.bytes <= self.log_aim() {
                return;
            }
            self.replicas[slot].maybe_compact(None);
            self.count_log(slot);
        }
    }

    /// Close to the end of the budget the shard that keeps most log for a transfer gives that up: a follower whose
    /// disk doesn't take its snapshot must not stop the others. It gets a newer one.
    fn give_up_a_transfer(&mut self) {
        if self.snapshots.log_budget.bytes < self.config.core_log_bytes_max / 4 * 3 {
            return;
        }
        let holds = |outgoing: &Outgoing| outgoing.holds_from().is_some();
        let holding =
            self.slots.values().filter(|slot| self.replicas[**slot].work.outgoing.iter().any(holds));
        let held = holding.map(|&slot| (self.replicas[slot].saved_bytes(), slot));
        // If the transfer holds no log, giving it up would gain nothing. And what isn't committed may wait for just
        // this follower.
        let Some((_, slot)) = held.filter(|(bytes, _)| *bytes > 0).max_by_key(|(bytes, _)| *bytes) else {
            return;
        };
        while let Some(at) = self.replicas[slot].work.outgoing.iter().position(holds) {
            self.end_outgoing_at(slot, at, Some(false));
        }
        self.replicas[slot].maybe_compact(None);
        self.count_log(slot);
    }

    fn refuse_or_take_commands(&mut self) {
        let mut refuses = self.snapshots.log_budget.is_full;
        if refuses {
            let uncommitted: usize =
                self.slots.values().map(|&slot| self.replicas[slot].raft.uncommitted_log_bytes()).sum();
            let committed = self.snapshots.log_budget.bytes.saturating_sub(uncommitted);
            refuses = committed >= self.config.core_log_bytes_max / 2;
        }
        self.snapshots.log_budget.refuses = refuses;
        self.tell_whether_full();
    }
}

impl Replica {
    /// Bytes of the log that are saved already; roughly, as entries that aren't applied count among them.
    fn saved_bytes(&self) -> usize {
        let is_any_saved = self.raft.first_index() <= self.base.flushed.index;
        if is_any_saved { self.raft.log_bytes().saturating_sub(self.dumping.undumped_bytes) } else { 0 }
    }
}
