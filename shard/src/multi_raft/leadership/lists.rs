//! Two work lists that replace all timers of leaders, and that also recover from lost messages. A leader that is on
//! neither list uses no CPU time.
//!
//! - The *retry list* holds the groups in which something is waiting for the followers. Each of them sends Raft
//!   heartbeats of its own, and only these leaders run CheckQuorum. The list is no longer than the number of
//!   requests in flight.
//! - The *settle list* holds the groups with a follower that is unconfirmed, is lagging, or has not responded to
//!   the newest commit index. Nothing is waiting for that, so only some of them are served in each interval. A
//!   group that was written again in the meantime goes to the back of the list, because its next append may make
//!   the extra message unnecessary.
//!
//! For example, a write puts its leader on the retry list until the entry is committed. The followers do not know
//! the new commit index yet, so the leader moves to the settle list. If another write comes, its append carries the
//! index. Otherwise the settle list sends an empty append, and the leader leaves the list once the followers have
//! responded.
//!
//! The commit index is sent immediately only for entries that are not commands, and to a follower that is waiting
//! to serve a read.

use super::Leadership;
use crate::replica::Replica;
use crate::replica::table::{ReadyQueue, ReplicaTable};
use crate::state::outbox::TurnOutbox;
use floe_raft::Nanos;

/// The minimum number of groups that are settled per interval.
const SETTLED_MIN: usize = 64;
/// The longest that a group may wait to be settled, regardless of the settings.
const SETTLE_NS_MAX: Nanos = 1_000_000_000;

/// The slots of the listed leaders, oldest first. A slot may stay on a list after its leadership has ended.
#[derive(Default)]
pub(super) struct LeaderLists {
    retry: ReadyQueue,
    settle: ReadyQueue,
    /// The greatest length of the settle list since it was last empty.
    settle_peak: usize,
    /// The flags of each leader, indexed by slot.
    flags: Vec<ListFlags>,
    /// Leaders that have left both lists during a tick, and can free their spare memory.
    idle: Vec<usize>,
}

/// Flags that let the lists decide about a leader without touching its replica.
#[derive(Clone, Copy, Default)]
struct ListFlags {
    /// The leader still needs the retry list.
    needs_retry: bool,
    /// The leader has committed something since it joined the settle list, and its followers lack only the new
    /// commit index.
    is_replicating_steadily: bool,
}

impl LeaderLists {
    /// Returns how many groups to settle in this interval, so that two laps of the list take at most `within_ns`.
    fn settle_quota(&mut self, interval_ns: Nanos, within_ns: Nanos) -> usize {
        let len = self.settle.len();
        // Pace by the peak length. With the current length, the quota would shrink as the list drains.
        self.settle_peak = if len == 0 { 0 } else { self.settle_peak.max(len) };
        let intervals = (within_ns.min(SETTLE_NS_MAX) / 2 / interval_ns).max(1) as usize;
        self.settle_peak.div_ceil(intervals).max(SETTLED_MIN).min(len)
    }

    pub(super) fn retry_slots(&self) -> impl Iterator<Item = usize> {
        self.retry.iter()
    }

    /// The lengths of the retry list and the settle list.
    pub(super) fn lengths(&self) -> (usize, usize) {
        (self.retry.len(), self.settle.len())
    }
}

impl Leadership {
    /// Whether the replica is running and idle: it is on no list and has no timer.
    pub(crate) fn is_idle(&self, slot: usize, replica: &Replica) -> bool {
        let raft = &replica.raft;
        let is_listed = self.lists.retry.contains(slot) || self.lists.settle.contains(slot);
        let is_idle = if raft.is_leader() {
            replica.leads && !is_listed
        } else {
            raft.is_supporting() && raft.leader().is_some()
        };
        replica.is_participating() && is_idle
    }

    /// The leaders that timers and heartbeats have found idle since the last call.
    pub(crate) fn take_idle(&mut self) -> Vec<usize> {
        std::mem::take(&mut self.lists.idle)
    }

    /// Puts a leader on the list that it needs. Returns whether it is idle, and can therefore free its spare
    /// memory.
    #[must_use]
    pub(crate) fn update_lists(&mut self, slot: usize, table: &mut ReplicaTable) -> bool {
        let now = table.now();
        let replica = &mut table[slot];
        if !replica.is_leading() {
            return false;
        }
        if slot >= self.lists.flags.len() {
            self.lists.flags.resize(slot + 1, ListFlags::default());
        }

        let needs_retry = needs_retry(replica);
        let needed_retry = std::mem::replace(&mut self.lists.flags[slot].needs_retry, needs_retry);
        if needs_retry {
            self.lists.retry.push(slot);
            // An idle leader's CheckQuorum deadline is long past, so it gets a fresh election timeout.
            if !needed_retry {
                replica.raft.begin_waiting(now);
            }
        } else if self.lists.settle.contains(slot) {
            self.lists.flags[slot].is_replicating_steadily |=
                needed_retry && replica.raft.has_sent_log_to_all();
        } else if self.needs_settling(replica) {
            self.lists.settle.push(slot);
        } else {
            return !self.lists.retry.contains(slot);
        }
        false
    }

    /// Like [`Leadership::update_lists`], for use within a tick. An idle leader is remembered for `take_idle`.
    pub(super) fn update_lists_in_tick(&mut self, slot: usize, table: &mut ReplicaTable) {
        if self.update_lists(slot, table) {
            self.lists.idle.push(slot);
        }
    }

    /// Serves both lists. Called with each heartbeat.
    pub(super) fn serve_lists(&mut self, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        // Most groups got their responses long ago and are already on the settle list. The rest are collected
        // first, so that their replicas can be prefetched.
        let LeaderLists { retry, settle, flags, .. } = &mut self.lists;
        let mut due = Vec::new();
        while let Some(slot) = retry.pop() {
            if flags[slot].needs_retry || !settle.contains(slot) {
                due.push(slot);
            }
        }
        for (at, &slot) in due.iter().enumerate() {
            table.prefetch_slots(at == 0, |ahead| due.get(at + ahead).copied());
            self.retry(slot, table, outbox);
        }

        let config = table.config();
        for _ in 0..self.lists.settle_quota(config.raft.heartbeat_interval_ns, config.quiet_after_ns) {
            let LeaderLists { settle, flags, .. } = &self.lists;
            table.prefetch_slots(false, |ahead| {
                settle.get(ahead).filter(|&slot| !flags[slot].is_replicating_steadily)
            });
            let Some(slot) = self.lists.settle.pop() else { break };
            // A busy group goes to the back of the list, because its appends will probably settle it.
            if std::mem::take(&mut self.lists.flags[slot].is_replicating_steadily)
                || self.lists.flags[slot].needs_retry
            {
                self.lists.settle.push(slot);
            } else if table[slot].is_leading() {
                self.settle(slot, table, outbox);
            }
        }

        self.lists.retry.shrink();
        self.lists.settle.shrink();
    }

    /// Serves one leader on the retry list: it sends its heartbeats, and runs its timers if they have expired.
    fn retry(&mut self, slot: usize, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        let now = table.now();
        let replica = &table[slot];
        if !replica.is_leading() || !needs_retry(replica) {
            self.lists.flags[slot].needs_retry = false;
            return self.update_lists_in_tick(slot, table);
        }

        self.update_lists_in_tick(slot, table);
        table[slot].raft.beat(now);
        table[slot].order_placements(&self.peers, outbox);

        if table[slot].raft.deadline() <= now {
            self.extend_timer_if_alive(slot, table);
            let replica = &mut table[slot];
            replica.raft.tick(now);
            // A leader that campaigns to succeed itself counts as a finished transfer.
            outbox.stats.hand_overs += u64::from(replica.raft.is_candidate());
            floe_raft::if_planted!(Bug::ReleaseBeforePublish => self.release_early(replica));
        }

        self.update_lists_or_touch(slot, table);
    }

    fn settle(&mut self, slot: usize, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        let now = table.now();
        let replica = &mut table[slot];
        if self.needs_settling(replica) {
            replica.raft.settle(now);
            replica.order_placements(&self.peers, outbox);
        }
        self.update_lists_or_touch(slot, table);
    }

    fn update_lists_or_touch(&mut self, slot: usize, table: &mut ReplicaTable) {
        if table[slot].needs_turn() { table.touch_raft(slot) } else { self.update_lists_in_tick(slot, table) }
    }

    /// Whether the leader belongs on the settle list. A follower on a core that does not respond is ignored,
    /// because the pass that runs when that core returns lists the group again.
    fn needs_settling(&self, replica: &Replica) -> bool {
        let answers = |id| replica.routes.to(id).is_some_and(|core| self.supports.answers(core));
        replica.raft.unsettled_followers().any(answers) || replica.owes_removal_notice(&self.peers)
    }
}

fn needs_retry(replica: &Replica) -> bool {
    replica.raft.is_waiting() || replica.has_work_in_progress()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settle_list_is_drained_within_half_a_second() {
        for (groups, intervals) in [(10, 1), (640, 10), (30_000, 16)] {
            let mut lists = LeaderLists::default();
            for slot in 0..groups {
                lists.settle.push(slot);
            }
            let quotas = std::iter::from_fn(|| {
                let quota = lists.settle_quota(30_000_000, Nanos::MAX);
                for _ in 0..quota {
                    assert!(lists.settle.pop().is_some());
                }
                (quota > 0).then_some(quota)
            });
            assert_eq!(quotas.count(), intervals, "{groups} groups");
        }
    }
}
