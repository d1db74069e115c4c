//! The two lists that take the place of all timers of leaders. They also make up for lost messages.
//!
//! - *Retry:* groups in which somebody waits for the followers. Each gets heartbeats of its own, and only here does a
//!   leader miss its quorum. The list is no longer than the requests under way, plus the groups that have a member on
//!   an older node.
//! - *Settle:* groups with a follower that is unconfirmed, lags, or hasn't answered the newest commit index. Nobody
//!   waits for that, so only some of them are served in each interval. A group that was written again meanwhile goes
//!   round once more, since its next append may make the message needless.
//!
//! A leader on neither list costs nothing.

use crate::multi_raft::{MultiRaft, ReadyQueue};
use floe_raft::Nanos;

/// Groups that each interval settles at least.
const SETTLED_MIN: usize = 64;
/// The longest time that a group may wait to be settled, whatever the settings say.
const SETTLE_NS_MAX: Nanos = 1_000_000_000;

/// Slots of leaders, the oldest first. A slot may stay on a list after its leadership has ended.
#[derive(Default)]
pub(crate) struct Lists {
    retry: ReadyQueue,
    settle: ReadyQueue,
    /// The longest that the settle list has been since it was empty.
    settle_peak: usize,
    /// By slot.
    marks: Vec<Marks>,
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

    pub(crate) fn contains(&self, slot: usize) -> bool {
        self.retry.contains(slot) || self.settle.contains(slot)
    }

    pub(crate) fn retried(&self) -> impl Iterator<Item = usize> {
        self.retry.iter()
    }

    /// The lengths of the retry list and the settle list.
    pub(crate) fn lengths(&self) -> (usize, usize) {
        (self.retry.len(), self.settle.len())
    }
}

impl MultiRaft {
    /// Puts a leader on the list that it needs. One that needs none gives back its spare memory.
    pub(crate) fn list(&mut self, slot: usize) {
        if !self.leads_awake(slot) {
            return;
        }
        if slot >= self.lists.marks.len() {
            self.lists.marks.resize(self.replicas.len(), Marks::default());
        }
        let waits = self.needs_retry(slot);
        let has_waited = std::mem::replace(&mut self.lists.marks[slot].waits, waits);
        if waits {
            self.lists.retry.push(slot);
            if !has_waited {
                self.replicas[slot].raft.begin_waiting(self.now);
            }
        } else if self.lists.settle.contains(slot) {
            self.lists.marks[slot].is_flowing |= has_waited && self.replicas[slot].raft.is_flowing();
        } else if self.needs_settling(slot) {
            self.lists.settle.push(slot);
        } else if !self.lists.retry.contains(slot) {
            self.trim_log(slot);
            self.replicas[slot].shrink();
        }
    }

    /// Serves both lists. Called with each beat.
    pub(crate) fn serve_lists(&mut self) {
        for _ in 0..self.lists.retry.len() {
            let Some(slot) = self.lists.retry.pop() else { break };
            if !self.lists.marks[slot].waits && self.lists.settle.contains(slot) {
                continue;
            }
            if self.leads_awake(slot) && self.needs_retry(slot) && !self.maybe_quiesce(slot) {
                self.list(slot);
                self.retry(slot);
            } else {
                self.lists.marks[slot].waits = false;
                self.list(slot);
            }
        }
        for _ in
            0..self.lists.settle_share(self.config.raft.heartbeat_interval_ns, self.config.quiet_after_ns)
        {
            let Some(slot) = self.lists.settle.pop() else { break };
            if std::mem::take(&mut self.lists.marks[slot].is_flowing) || self.lists.marks[slot].waits {
                self.lists.settle.push(slot);
            } else if self.leads_awake(slot) {
                if self.needs_settling(slot) {
                    self.replicas[slot].raft.settle(self.now);
                    self.order_placements(slot);
                }
                self.touch_if_ready(slot);
            }
        }
        self.lists.retry.shrink();
        self.lists.settle.shrink();
    }

    fn retry(&mut self, slot: usize) {
        self.replicas[slot].raft.beat(self.now);
        self.order_placements(slot);
        if self.replicas[slot].raft.deadline() <= self.now {
            self.vouch(slot);
            let raft = &mut self.replicas[slot].raft;
            raft.tick(self.now);
            // A leader that succeeds itself finishes a hand-over.
            self.stats.hand_overs += u64::from(raft.is_candidate());
            self.release_early(slot);
        }
        self.touch_if_ready(slot);
    }

    fn leads_awake(&self, slot: usize) -> bool {
        let replica = &self.replicas[slot];
        replica.takes_part() && replica.raft.is_leader() && !replica.raft.is_quiet()
    }

    fn needs_retry(&self, slot: usize) -> bool {
        let replica = &self.replicas[slot];
        replica.raft.is_waiting() || replica.has_business() || self.older.has_member_of(replica)
    }

    /// A follower on a core that doesn't answer is left alone. The pass at that core's return lists the group again.
    fn needs_settling(&self, slot: usize) -> bool {
        let replica = &self.replicas[slot];
        let answers = |id| replica.route(id).is_some_and(|core| self.supports.answers(core));
        replica.raft.unsettled().any(answers) || self.owes_farewell(slot)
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
