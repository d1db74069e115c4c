//! [`LockMonitor`] accounts for the memory of the replicas' transaction state, and starts recovery for prepared parts
//! and commit records that stay too long.
//!
//! Only replicas with transaction state are monitored. Each gets a turn ten times per second, even if its Raft
//! group is idle. A part's age counts from the first check that sees it. Followers track ages too, so a new leader
//! does not start from zero.
//!
//! A replica that has only pauses gets no periodic turns. A snapshot may pause every shard, and that many turns
//! would delay the core in ending the snapshot.

use super::Participant;
use super::request::{Recovery, RecoveryKind};
use super::span::Span;
use super::step::TransactionId;
use crate::group::Context;
use crate::ids::ShardId;
use crate::outbox::{Event, TurnOutbox};
use crate::request::{Refusal, RequestId};
use crate::table::ReplicaTable;
use bytes::Bytes;
use floe_raft::Nanos;
use std::collections::{BTreeMap, BTreeSet};

const MS: Nanos = 1_000_000;
const LOOK_EVERY_NS: Nanos = 100 * MS;
/// How long a [`Recovery`] may take before it is repeated. The time grows with the age of the part or record,
/// between these bounds.
pub(super) const TIMEOUT_MIN_NS: Nanos = 1_000 * MS;
const TIMEOUT_MAX_NS: Nanos = 4_000 * MS;
/// Leaders reject new `Prepare` and `Commit` steps while their core's lock tables exceed its share of this budget.
const NODE_TABLE_BYTES_MAX: usize = 256 << 20;
/// A node's budget for optimistic locks and claims. When a core exceeds its share, each of its monitored shards is
/// limited to an equal part of that.
const NODE_OPTIMISTIC_BYTES_MAX: usize = 64 << 20;
/// The maximum number of overdue locks that a core reports.
const NAMED_MAX: usize = 16;

/// A prepared part that has exceeded its time to live.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverdueLock {
    /// The shard that has the part.
    pub shard: ShardId,
    /// One of its keys.
    pub key: Bytes,
    /// The transaction's primary key. The shard that owns it has to report the outcome.
    pub primary: Bytes,
    /// How long the replica has had the part.
    pub age_ns: Nanos,
}

/// Lock statistics for one core.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockStats {
    /// The number of prepared parts in the shards that this core leads.
    pub parts: usize,
    /// The size of the parts and records of all its replicas.
    pub table_bytes: usize,
    /// The size of the optimistic locks and claims.
    pub optimistic_bytes: usize,
    /// The age of the oldest part in a shard that this core leads.
    pub oldest_ns: Nanos,
    /// For up to 16 of those shards, the oldest part, if it is overdue.
    pub overdue: Vec<OverdueLock>,
}

#[derive(Clone, Copy)]
struct Age {
    since: Nanos,
    /// When a leader should request the next [`Recovery`].
    due_at: Nanos,
}

/// The monitoring state of one replica.
#[derive(Default)]
struct Watched {
    /// When the next periodic check is due.
    look_at: Nanos,
    /// The replica's key in `LockMonitor::queue`.
    turn_at: Nanos,
    ages: BTreeMap<TransactionId, Age>,
    table_bytes: usize,
    optimistic_bytes: usize,
}

/// The replicas of a core that have locks, commit records, pauses or blocked requests.
#[derive(Default)]
pub(crate) struct LockMonitor {
    by_slot: BTreeMap<usize, Watched>,
    queue: BTreeSet<(Nanos, usize)>,
    table_bytes: usize,
    optimistic_bytes: usize,
}

impl LockMonitor {
    pub(crate) fn deadline(&self) -> Nanos {
        self.queue.first().map_or(Nanos::MAX, |(at, _)| *at)
    }

    /// Rejects the blocked requests whose deadline has passed.
    pub(crate) fn refuse_late(
        &self,
        mut is_late: impl FnMut(RequestId) -> bool,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        for &slot in self.by_slot.keys() {
            if table[slot].work.participant.has_leader_locks() {
                table[slot].work.participant.refuse_waiting(&mut is_late, &Refusal::DeadlinePassed, outbox);
            }
        }
    }

    pub(crate) fn is_full(&self, table: &ReplicaTable) -> bool {
        self.table_bytes >= NODE_TABLE_BYTES_MAX / usize::from(table.config().cores)
    }

    /// Schedules a turn for the replicas that are due.
    pub(crate) fn tick(&mut self, table: &mut ReplicaTable) {
        while self.deadline() <= table.now()
            && let Some((_, slot)) = self.queue.pop_first()
        {
            self.by_slot.entry(slot).and_modify(|watched| watched.turn_at = 0);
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
        let budget = NODE_OPTIMISTIC_BYTES_MAX / usize::from(table.config().cores);
        let share = if self.optimistic_bytes > budget { budget / self.by_slot.len() } else { budget };
        let (replica, config) = table.with_config(slot);
        replica.with_participant(now, outbox, Participant::check_term);
        let watched = self.by_slot.entry(slot).or_default();
        let is_due = now >= watched.look_at;
        if !replica.takes_part() || is_due && !replica.has_transactions() {
            return self.forget(slot);
        }
        if is_due {
            replica.with_participant(now, outbox, |it, cx| watched.look(it, cx));
        }

        let table_bytes = replica.system.locks.bytes();
        let mut optimistic_bytes = 0;
        let mut breaks_at = None;
        if replica.work.participant.has_leader_locks() {
            replica.with_participant(now, outbox, |it, cx| it.advance(share, cx));
            replica.wake(now, config.turn_bytes_max, outbox);
            (optimistic_bytes, breaks_at) = replica.work.participant.rest(now);
        }

        // A replica that has only pauses needs no turn before the first of them times out.
        let look_at = if table_bytes + optimistic_bytes > 0 { watched.look_at } else { Nanos::MAX };
        let turn_at = breaks_at.map_or(watched.look_at, |at| at.min(look_at));
        self.table_bytes = self.table_bytes + table_bytes - watched.table_bytes;
        self.optimistic_bytes = self.optimistic_bytes + optimistic_bytes - watched.optimistic_bytes;
        watched.table_bytes = table_bytes;
        watched.optimistic_bytes = optimistic_bytes;
        if turn_at != watched.turn_at {
            self.queue.remove(&(std::mem::replace(&mut watched.turn_at, turn_at), slot));
            self.queue.insert((turn_at, slot));
        }
    }

    pub(crate) fn forget(&mut self, slot: usize) {
        if let Some(watched) = self.by_slot.remove(&slot) {
            self.queue.remove(&(watched.turn_at, slot));
            self.table_bytes -= watched.table_bytes;
            self.optimistic_bytes -= watched.optimistic_bytes;
        }
    }

    /// Takes time linear in the number of parts on this core.
    pub(crate) fn stats(&self, table: &ReplicaTable) -> LockStats {
        let Self { table_bytes, optimistic_bytes, .. } = *self;
        let mut stats = LockStats { table_bytes, optimistic_bytes, ..LockStats::default() };
        if self.table_bytes == 0 {
            return stats;
        }
        let led = self.by_slot.iter().filter(|(slot, it)| it.table_bytes > 0 && table[**slot].is_leading());
        for (&slot, watched) in led {
            let parts = table[slot].system.locks.parts();
            stats.parts += parts.len();
            let aged = parts.iter().filter_map(|(id, part)| Some((watched.ages.get(id)?.since, part)));
            let Some((since, part)) = aged.min_by_key(|(since, _)| *since) else { continue };
            let shard = table[slot].shard;
            let age_ns = table.now() - since;
            stats.oldest_ns = stats.oldest_ns.max(age_ns);
            if age_ns >= Nanos::from(part.time_to_live_ms) * MS && stats.overdue.len() < NAMED_MAX {
                let key = part.key();
                let primary = part.primary.to_bytes();
                stats.overdue.push(OverdueLock { shard, key, primary, age_ns });
            }
        }
        stats
    }
}

impl Watched {
    /// Updates the ages of parts and records. On a leader, requests recovery for those that have stayed too long.
    fn look(&mut self, participant: &mut Participant, cx: &mut Context<'_>) {
        if let Some(leader) = participant.leader() {
            leader.expire(cx);
        }
        let now = cx.now;
        let leads = cx.is_leading;
        let locks = &cx.system.locks;
        self.look_at = now + LOOK_EVERY_NS;

        let mut ages = Vec::new();
        let mut overdue = Vec::new();
        let own = [Span::from(cx.descriptor.range.clone())];
        let parts = locks.parts().iter().map(|(id, part)| {
            let (kind, spans) = match locks.staged_hulls(*id) {
                Some(hulls) => (RecoveryKind::StagedPrimary, hulls),
                None => (RecoveryKind::Part, &own[..]),
            };
            (id, kind, &part.primary, spans, Some(part.time_to_live_ms))
        });
        let records =
            locks.records().iter().map(|(id, it)| (id, RecoveryKind::Record, &it.key, &it.others[..], None));
        for (&id, kind, key, spans, time_to_live_ms) in parts.chain(records) {
            // When a leader gets a record, somebody is already resolving its parts. A follower cannot count on that,
            // so it requests a recovery as soon as it becomes the leader.
            let of_record = if leads { TIMEOUT_MIN_NS } else { 0 };
            let wait_ns = time_to_live_ms.map_or(of_record, |ms| Nanos::from(ms) * MS);
            let mut age = self.ages.get(&id).copied().unwrap_or(Age { since: now, due_at: now + wait_ns });
            if leads && now >= age.due_at {
                let timeout_ns = (now - age.since).clamp(TIMEOUT_MIN_NS, TIMEOUT_MAX_NS);
                let route = cx.descriptor.route();
                let recovery =
                    Recovery { id, route, key: key.clone(), spans: spans.to_vec(), kind, timeout_ns };
                cx.outbox.events.push(Event::Recover(recovery));
                age.due_at = now + timeout_ns;
            }
            overdue.extend((leads && time_to_live_ms.is_some() && now >= age.since + wait_ns).then_some(id));
            ages.push((id, age));
        }
        // Rebuilding the map drops the ages of resolved parts and removed records.
        self.ages = BTreeMap::from_iter(ages);
        for id in overdue {
            participant.on_overdue(id, cx);
        }
    }
}
