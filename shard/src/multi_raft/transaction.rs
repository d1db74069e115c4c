//! [`LockMonitor`] accounts for the memory of the replicas' transaction state, and starts recovery for prepared parts
//! and commit records that stay too long.
//!
//! Only replicas with transaction state are monitored. Each gets a turn ten times per second, even if its Raft
//! group is idle. A part's age counts from the first check that sees it. Followers track ages too, so a new leader
//! does not start from zero.
//!
//! A replica that has only pauses gets no periodic turns. A snapshot may pause every shard, and that many turns
//! would delay the core in ending the snapshot.

use crate::message::command::transaction::{SmallBytes, Span, TransactionId};
use crate::message::config::MemoryLimits;
use crate::message::leader_request::{RecoveryKind, TransactionRecovery};
use crate::message::request::{Rejection, RequestId};
use crate::replica::table::ReplicaTable;
use crate::state::context::ReplicaContext;
use crate::state::outbox::TurnOutbox;
use crate::state::output::Event;
use crate::state::transaction::{LockStats, OverdueLock, Participant, TIMEOUT_MIN_NS};
use floe_raft::Nanos;
use std::collections::{BTreeMap, BTreeSet};

const MS: Nanos = 1_000_000;
const CHECK_INTERVAL_NS: Nanos = 100 * MS;
const TIMEOUT_MAX_NS: Nanos = 4_000 * MS;
/// The maximum number of overdue locks that a core reports.
const OVERDUE_REPORTED_MAX: usize = 16;

#[derive(Clone, Copy)]
struct Age {
    since: Nanos,
    /// When a leader should request the next [`TransactionRecovery`].
    due_at: Nanos,
}

/// A prepared part or a commit record, with what a [`TransactionRecovery`] needs to know about it.
struct Unfinished<'a> {
    id: TransactionId,
    kind: RecoveryKind,
    key: &'a SmallBytes,
    spans: &'a [Span],
    /// How long it may exist before the first recovery.
    wait_ns: Nanos,
}

/// The monitoring state of one replica.
#[derive(Default)]
struct MonitoredReplica {
    /// When the next periodic check is due.
    check_at: Nanos,
    /// The replica's key in `LockMonitor::queue`.
    turn_at: Nanos,
    ages: BTreeMap<TransactionId, Age>,
    table_bytes: usize,
    optimistic_bytes: usize,
}

/// The replicas of a core that have locks, commit records, pauses or blocked requests.
#[derive(Default)]
pub(crate) struct LockMonitor {
    by_slot: BTreeMap<usize, MonitoredReplica>,
    queue: BTreeSet<(Nanos, usize)>,
    table_bytes: usize,
    optimistic_bytes: usize,
    pub(crate) limits: MemoryLimits,
}

impl LockMonitor {
    pub(crate) fn deadline(&self) -> Nanos {
        self.queue.first().map_or(Nanos::MAX, |(at, _)| *at)
    }

    /// Rejects the blocked requests whose deadline has passed.
    pub(crate) fn reject_past_deadline(
        &self,
        mut is_late: impl FnMut(RequestId) -> bool,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        for &slot in self.by_slot.keys() {
            if table[slot].work.participant.has_leader_locks() {
                table[slot].work.participant.reject_waiting(&mut is_late, &Rejection::DeadlinePassed, outbox);
            }
        }
    }

    /// How much the core's lock tables may still grow.
    pub(crate) fn room(&self) -> usize {
        self.limits.lock_table_bytes.saturating_sub(self.table_bytes)
    }

    /// Schedules a turn for the replicas that are due.
    pub(crate) fn tick(&mut self, table: &mut ReplicaTable) {
        while self.deadline() <= table.now()
            && let Some((_, slot)) = self.queue.pop_first()
        {
            self.by_slot.entry(slot).and_modify(|monitored| monitored.turn_at = 0);
            table.enqueue(slot);
        }
    }

    #[inline]
    pub(crate) fn after_turn(&mut self, slot: usize, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        if table[slot].has_transactions() || self.by_slot.contains_key(&slot) {
            self.update(slot, table, outbox);
        }
    }

    /// Runs after a replica's turn: checks its ages if due, wakes its waiters, and updates its memory use and
    /// timer.
    fn update(&mut self, slot: usize, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        let now = table.now();
        let budget = self.limits.optimistic_lock_bytes;
        let is_over_budget = self.optimistic_bytes > budget;
        let shard_budget = if is_over_budget { budget / self.by_slot.len() } else { budget };
        let (replica, config) = table.with_config(slot);
        replica.with_participant(now, outbox, Participant::check_term);
        let monitored = self.by_slot.entry(slot).or_default();
        let is_due = now >= monitored.check_at;
        if !replica.is_participating() || (is_due && !replica.has_transactions()) {
            return self.forget(slot);
        }
        if is_due {
            replica.with_participant(now, outbox, |participant, cx| monitored.check_ages(participant, cx));
        }

        let table_bytes = replica.system.locks.bytes();
        let mut optimistic_bytes = 0;
        let mut leader_deadline = None;
        if replica.work.participant.has_leader_locks() {
            replica.with_participant(now, outbox, |participant, cx| participant.advance(shard_budget, cx));
            replica.wake(now, config.turn_bytes_max, outbox);
            (optimistic_bytes, leader_deadline) = replica.work.participant.end_turn(now);
        }

        // A replica that has only pauses needs no turn before the first of them times out.
        let check_at = if table_bytes + optimistic_bytes > 0 { monitored.check_at } else { Nanos::MAX };
        let turn_at = leader_deadline.map_or(monitored.check_at, |at| at.min(check_at));
        self.table_bytes = self.table_bytes + table_bytes - monitored.table_bytes;
        self.optimistic_bytes = self.optimistic_bytes + optimistic_bytes - monitored.optimistic_bytes;
        monitored.table_bytes = table_bytes;
        monitored.optimistic_bytes = optimistic_bytes;
        if turn_at != monitored.turn_at {
            self.queue.remove(&(monitored.turn_at, slot));
            self.queue.insert((turn_at, slot));
            monitored.turn_at = turn_at;
        }
        debug_assert!(
            self.queue.len() <= self.by_slot.len(),
            "a replica has several timers: {:?}",
            self.queue
        );
    }

    pub(crate) fn forget(&mut self, slot: usize) {
        if let Some(monitored) = self.by_slot.remove(&slot) {
            self.queue.remove(&(monitored.turn_at, slot));
            self.table_bytes -= monitored.table_bytes;
            self.optimistic_bytes -= monitored.optimistic_bytes;
        }
        debug_assert!(
            !self.by_slot.is_empty() || self.table_bytes + self.optimistic_bytes == 0,
            "no replica is monitored, but {} and {} bytes are counted",
            self.table_bytes,
            self.optimistic_bytes
        );
    }

    /// Takes time linear in the number of parts on this core.
    pub(crate) fn stats(&self, table: &ReplicaTable) -> LockStats {
        let Self { table_bytes, optimistic_bytes, .. } = *self;
        let mut stats = LockStats { table_bytes, optimistic_bytes, ..LockStats::default() };
        if self.table_bytes == 0 {
            return stats;
        }
        for (&slot, monitored) in &self.by_slot {
            if monitored.table_bytes == 0 || !table[slot].is_leading() {
                continue;
            }
            let parts = table[slot].system.locks.parts();
            stats.parts += parts.len();
            let aged = parts.iter().filter_map(|(id, part)| Some((monitored.ages.get(id)?.since, part)));
            let Some((since, part)) = aged.min_by_key(|(since, _)| *since) else { continue };
            let shard = table[slot].shard;
            let age_ns = table.now() - since;
            stats.oldest_ns = stats.oldest_ns.max(age_ns);
            if age_ns >= Nanos::from(part.time_to_live_ms) * MS && stats.overdue.len() < OVERDUE_REPORTED_MAX
            {
                let key = part.key();
                let primary = part.primary.to_bytes();
                stats.overdue.push(OverdueLock { shard, key, primary, age_ns });
            }
        }
        stats
    }
}

impl MonitoredReplica {
    /// Updates the ages of parts and records. On a leader, requests recovery for those that have stayed too long.
    fn check_ages(&mut self, participant: &mut Participant, cx: &mut ReplicaContext<'_>) {
        if let Some(leader) = participant.leader() {
            leader.expire(cx);
        }
        let now = cx.now;
        let is_leading = cx.is_leading;
        let locks = &cx.system.locks;
        self.check_at = now + CHECK_INTERVAL_NS;

        let mut ages = Vec::new();
        let mut overdue = Vec::new();
        let own_range = [Span::from(cx.descriptor.range.clone())];
        let parts = locks.parts().iter().map(|(&id, part)| {
            let (kind, spans) = match locks.staged_covering_spans(id) {
                Some(all_parts) => (RecoveryKind::StagedPrimary, all_parts),
                None => (RecoveryKind::Part, &own_range[..]),
            };
            let wait_ns = Nanos::from(part.time_to_live_ms) * MS;
            Unfinished { id, kind, key: &part.primary, spans, wait_ns }
        });
        // When a leader gets a record, somebody is already resolving its parts. A follower cannot count on that, so it
        // requests a recovery as soon as it becomes the leader.
        let record_wait_ns = if is_leading { TIMEOUT_MIN_NS } else { 0 };
        let records = locks.records().iter().map(|(&id, record)| Unfinished {
            id,
            kind: RecoveryKind::Record,
            key: &record.key,
            spans: &record.spans_to_resolve,
            wait_ns: record_wait_ns,
        });

        for Unfinished { id, kind, key, spans, wait_ns } in parts.chain(records) {
            let mut age = self.ages.get(&id).copied().unwrap_or(Age { since: now, due_at: now + wait_ns });
            if is_leading && now >= age.due_at {
                let timeout_ns = (now - age.since).clamp(TIMEOUT_MIN_NS, TIMEOUT_MAX_NS);
                let route = cx.descriptor.route();
                let recovery = TransactionRecovery {
                    id,
                    route,
                    key: key.clone(),
                    spans: spans.to_vec(),
                    kind,
                    timeout_ns,
                };
                cx.outbox.events.push(Event::Recover(recovery));
                age.due_at = now + timeout_ns;
            }
            let is_part = kind != RecoveryKind::Record;
            if is_leading && is_part && now >= age.since + wait_ns {
                overdue.push(id);
            }
            ages.push((id, age));
        }
        // Rebuilding the map drops the ages of resolved parts and removed records.
        self.ages = BTreeMap::from_iter(ages);
        for id in overdue {
            participant.on_overdue(id, cx);
        }
    }
}
