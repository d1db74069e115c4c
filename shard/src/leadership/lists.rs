//! The two lists that take the place of all timers of leaders. They also make up for lost messages.
//!
//! - *Retry:* groups in which somebody waits for the followers. Each gets heartbeats of its own, and only here does a
//!   leader miss its quorum. The list is no longer than the requests under way, plus the groups that have a member on
//!   an older node.
//! - *Settle:* groups with a follower that is unconfirmed, lags, or hasn't answered the newest commit index. Nobody
//!   waits for that, so only some of them are served in each interval. A group that was written again meanwhile goes
//!   round once more, since its next append may make the message needless.
//!
//! The commit index travels with the next append, or by the settle list. It is told at once only for entries that
//! aren't commands, and to a follower that reads.
//!
//! A leader on neither list costs nothing.

use super::Leadership;
use crate::group::Replica;
use crate::outbox::Outbox;
use crate::table::{ReadyQueue, Table};
use floe_raft::Nanos;

/// Groups that each interval settles at least.
const SETTLED_MIN: usize = 64;
/// The longest time that a group may wait to be settled, whatever the settings say.
const SETTLE_NS_MAX: Nanos = 1_000_000_000;

/// Slots of leaders, the oldest first. A slot may stay on a list after its leadership has ended.
#[derive(Default)]
pub(super) struct Lists {
    retry: ReadyQueue,
    settle: ReadyQueue,
    /// The longest that the settle list has been since it was empty.
    settle_peak: usize,
    /// By slot.
    marks: Vec<Marks>,
    /// Leaders that have left both lists in a tick, and can give back their spare memory.
    idle: Vec<usize>,
}

/// What the lists know of a leader without looking at it.
#[derive(Clone, Copy, Default)]
struct Marks {
    /// It still needs the retry list.
    waits: bool,
    /// It has committed something since it went on the settle list, and its followers lack only the news of that.
    is_flowing: bool,
}

impl Lists {
    /// How many groups to settle in this interval, so that two laps take `within_ns` at most.
    fn settle_share(&mut self, interval_ns: Nanos, within_ns: Nanos) -> usize {
        let len = self.settle.len();
        self.settle_peak = if len == 0 { 0 } else { self.settle_peak.max(len) };
        let intervals = (within_ns.min(SETTLE_NS_MAX) / 2 / interval_ns).max(1) as usize;
        self.settle_peak.div_ceil(intervals).max(SETTLED_MIN).min(len)
    }

    pub(super) fn retried(&self) -> impl Iterator<Item = usize> {
        self.retry.iter()
    }

    /// The lengths of the retry list and the settle list.
    pub(super) fn lengths(&self) -> (usize, usize) {
        (self.retry.len(), self.settle.len())
    }
}

impl Leadership {
    /// Whether the replica takes part, is on no list and has no timer.
    pub(crate) fn is_quiet(&self, slot: usize, replica: &Replica) -> bool {
        let (raft, is_listed) =
            (&replica.raft, self.lists.retry.contains(slot) || self.lists.settle.contains(slot));
        let is_idle = if raft.is_leader() {
            replica.leads && !is_listed
        } else {
            raft.is_supporting() && raft.leader().is_some()
        };
        replica.takes_part() && (raft.is_quiet() || is_idle)
    }

    /// The leaders that timers and heartbeats have found idle since the last call.
    pub(crate) fn take_idle(&mut self) -> Vec<usize> {
        std::mem::take(&mut self.lists.idle)
    }

    /// Puts a leader on the list that it needs. Returns whether it is idle, and can give back its spare memory.
    #[must_use]
    pub(crate) fn list(&mut self, slot: usize, table: &mut Table) -> bool {
        let (now, replica) = (table.now(), &mut table[slot]);
        if !replica.leads_awake() {
            return false;
        }
        if slot >= self.lists.marks.len() {
            self.lists.marks.resize(slot + 1, Marks::default());
        }
        let waits = self.needs_retry(replica);
        let has_waited = std::mem::replace(&mut self.lists.marks[slot].waits, waits);
        if waits {
            self.lists.retry.push(slot);
            if !has_waited {
                replica.raft.begin_waiting(now);
            }
        } else if self.lists.settle.contains(slot) {
            self.lists.marks[slot].is_flowing |= has_waited && replica.raft.is_flowing();
        } else if self.needs_settling(replica) {
            self.lists.settle.push(slot);
        } else {
            return !self.lists.retry.contains(slot);
        }
        false
    }

    /// [`Leadership::list`] within a tick.
    pub(super) fn list_in(&mut self, slot: usize, table: &mut Table) {
        if self.list(slot, table) {
            self.lists.idle.push(slot);
        }
    }

    /// Serves both lists. Called with each heartbeat.
    pub(super) fn serve_lists(&mut self, table: &mut Table, outbox: &mut Outbox) {
        // Most groups have long been answered. Those that are left are looked at together.
        let Lists { retry, settle, marks, .. } = &mut self.lists;
        let due = Vec::from_iter(
            std::iter::from_fn(|| retry.pop()).filter(|&slot| marks[slot].waits || !settle.contains(slot)),
        );
        for (at, &slot) in due.iter().enumerate() {
            table.prefetch_slots(at == 0, |ahead| due.get(at + ahead).copied());
            self.retry(slot, table, outbox);
        }
        let config = table.config();
        for _ in 0..self.lists.settle_share(config.raft.heartbeat_interval_ns, config.quiet_after_ns) {
            let Lists { settle, marks, .. } = &self.lists;
            table.prefetch_slots(false, |ahead| settle.get(ahead).filter(|&slot| !marks[slot].is_flowing));
            let Some(slot) = self.lists.settle.pop() else { break };
            if std::mem::take(&mut self.lists.marks[slot].is_flowing) || self.lists.marks[slot].waits {
                self.lists.settle.push(slot);
            } else if table[slot].leads_awake() {
                self.settle(slot, table, outbox);
            }
        }
        self.lists.retry.shrink();
        self.lists.settle.shrink();
    }

    fn retry(&mut self, slot: usize, table: &mut Table, outbox: &mut Outbox) {
        let (now, replica) = (table.now(), &table[slot]);
        if !replica.leads_awake()
            || !self.needs_retry(replica)
            || self.older.maybe_quiesce(slot, &self.peers, table)
        {
            self.lists.marks[slot].waits = false;
            return self.list_in(slot, table);
        }
        self.list_in(slot, table);
        table[slot].raft.beat(now);
        table[slot].order_placements(&self.peers, outbox);
        if table[slot].raft.deadline() <= now {
            self.vouch(slot, table);
            let replica = &mut table[slot];
            replica.raft.tick(now);
            // A leader that succeeds itself finishes a hand-over.
            outbox.stats.hand_overs += u64::from(replica.raft.is_candidate());
            floe_raft::if_planted!(Bug::ReleaseBeforePublish => self.release_early(replica));
        }
        self.list_or_touch(slot, table);
    }

    fn settle(&mut self, slot: usize, table: &mut Table, outbox: &mut Outbox) {
        let (now, replica) = (table.now(), &mut table[slot]);
        if self.needs_settling(replica) {
            replica.raft.settle(now);
            replica.order_placements(&self.peers, outbox);
        }
        self.list_or_touch(slot, table);
    }

    fn list_or_touch(&mut self, slot: usize, table: &mut Table) {
        if table[slot].needs_turn() { table.touch(slot) } else { self.list_in(slot, table) }
    }

    fn needs_retry(&self, replica: &Replica) -> bool {
        replica.raft.is_waiting() || replica.has_business() || self.older.has_member_of(replica)
    }

    /// A follower on a core that doesn't answer is left alone. The pass at that core's return lists the group again.
    fn needs_settling(&self, replica: &Replica) -> bool {
        let answers = |id| replica.routes.to(id).is_some_and(|core| self.supports.answers(core));
        replica.raft.unsettled().any(answers) || replica.owes_farewell(&self.peers)
    }
}

impl Replica {
    /// Whether it needs a turn after an input for Raft alone. A leader that has nothing to do for it needs none.
    pub(crate) fn needs_turn(&self) -> bool {
        !self.leads || !self.raft.is_leader() || self.raft.has_ready()
    }

    fn leads_awake(&self) -> bool {
        self.is_leading() && !self.raft.is_quiet()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lap_of_the_settle_list_takes_half_a_second_at_most() {
        for (groups, intervals) in [(10, 1), (640, 10), (30_000, 16)] {
            let mut lists = Lists::default();
            (0..groups).for_each(|slot| lists.settle.push(slot));
            let shares = std::iter::from_fn(|| {
                let share = lists.settle_share(30_000_000, Nanos::MAX);
                (0..share).for_each(|_| assert!(lists.settle.pop().is_some()));
                (share > 0).then_some(share)
            });
            assert_eq!(shares.count(), intervals, "{groups} groups");
        }
    }
}
