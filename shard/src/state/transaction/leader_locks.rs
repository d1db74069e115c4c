//! [`LeaderLocks`] holds the transaction state that only a leader has, and decides whether a request proceeds,
//! waits or is rejected. `Participant` creates it on demand, and drops it when the term or the range epoch ends.
//!
//! Three things can block a request: the *lock* of a prepared part, the *pause* of a snapshot, and the *claim* of a
//! call that has queued for a key.
//!
//! | request | on a lock | on a pause | on a claim |
//! |---|---|---|---|
//! | get, scan, a read without a ticket | waits; a follower rejects it | proceeds | proceeds |
//! | a read with a ticket | waits | proceeds | waits for a lower ticket |
//! | plain write, single-shard `Commit` | waits | waits | waits if the claim came first |
//! | `Prepare`, any other `Commit` | is rejected | is rejected | is rejected |
//! | a command with a ticket | is rejected | is rejected | is rejected for a lower ticket |
//! | the `Claim` of a rejected commit | waits | waits | waits for a lower ticket |
//!
//! `Stage` counts as `Prepare`. The lock of a part whose outcome is known blocks only plain reads, scans and pauses
//! (`decisions.rs`).
//!
//! A request whose transaction may hold locks in other shards is rejected rather than queued, which rules out
//! deadlocks.
//!
//! For example, three calls read and then write the key `k` at the same time:
//!
//! 1. Their first attempts have no tickets. One commits, and the other two conflict and draw tickets 7 and 8.
//! 2. Call 7 reads `k` again, and claims it for reading and writing.
//! 3. The read of call 8 finds that claim and waits. A plain put of `k` that arrives now waits too.
//! 4. Call 7 commits, which releases its claim. Call 8 then reads the new value and commits, and the put follows.
//!
//! If the client of call 7 dies after step 2, its claim expires after a second.

use super::claims::{ClaimPosition, Claims, ENTRY_BYTES};
use super::decisions::Decisions;
use super::evaluate::first_failing_check;
use super::history::History;
use super::inflight_writes::InflightWrites;
use super::optimistic::OptimisticLocks;
use super::pauses::Pauses;
use super::waiting::{Blocked, Blocker, Waiting};
use crate::message::archive::owned;
use crate::message::command::CommandHead;
use crate::message::command::transaction::{
    Access, ArchivedLeaderValidatedRange, ArchivedTransactionStep, Check, Cleanup, Payload, STEP_VERSION,
    Span, Token, TransactionId,
};
use crate::message::leader_request::{Claim, LeaderResponse, Ticket};
use crate::message::request::{BusyReason, Rejection, RequestId, ShardResponse};
use crate::state::context::ReplicaContext;
use crate::state::outbox::TurnOutbox;
use bytes::Bytes;
use floe_raft::{Nanos, Term, if_planted};

/// The history is kept for between one and two times this long after the last read of a transaction.
const HISTORY_NS: Nanos = 1_000_000_000;
/// How many waiting requests are asked to renew their claims: at the front of the queue, and for each expired call.
const PROBES_MAX: usize = 64;
/// The claims that a waiting request may have outside of the memory budget: enough for two short keys. The number of
/// waiting requests has its own bound, and the length of a queue shouldn't depend on how many cores share the budget.
const FREE_BYTES_PER_WAITER: usize = 2048;
const LOCKED: Rejection = Rejection::Locked { leader: None };

/// A leader's transaction state for one term and one range epoch.
#[derive(Default)]
pub(crate) struct LeaderLocks {
    pub(super) term: Term,
    pub(super) range_epoch: u64,
    pub(super) optimistic: OptimisticLocks,
    pub(super) claims: Claims,
    pub(crate) waiting: Waiting,
    pub(super) pauses: Pauses,
    pub(super) history: History,
    pub(crate) decisions: Decisions,
    pub(super) inflight_writes: InflightWrites,
    /// Until when the history is worth keeping.
    keep_history_until: Nanos,
}

impl LeaderLocks {
    pub(super) fn new(cx: &ReplicaContext<'_>) -> Self {
        let mut locks =
            Self { term: cx.raft.term(), range_epoch: cx.descriptor.epoch.range, ..Self::default() };
        locks.claims = Claims::new(cx.now);
        // Nothing is known about earlier deletes, so assume that the last applied entry was one.
        let version = cx.system.ownership.versioned(cx.applied).index;
        locks.history.last_delete = version;
        // The history may only use a time by which the applied state had been published.
        if cx.published_by <= cx.now {
            locks.history.record(version, cx.published_by);
        }
        locks
    }

    /// The memory that counts against the budget. It is 0 only if there are neither optimistic locks nor claims.
    pub(super) fn bytes(&self) -> usize {
        self.optimistic.bytes() + self.charged_claim_bytes()
    }

    fn charged_claim_bytes(&self) -> usize {
        let bytes = self.claims.bytes();
        let free_bytes = FREE_BYTES_PER_WAITER * self.waiting.with_tickets().len();
        // Any claim is charged at least one entry, so that 0 means that there are none.
        bytes.saturating_sub(free_bytes).max(bytes.min(ENTRY_BYTES))
    }

    /// Whether there are no claims, waiting requests or pauses that could block a command.
    fn has_no_blockers(&self) -> bool {
        self.claims.is_empty() && self.waiting.is_empty() && self.pauses.is_empty()
    }

    /// Whether this state can be dropped without losing anything.
    pub(super) fn is_droppable(&self, now: Nanos) -> bool {
        self.optimistic.is_empty()
            && self.has_no_blockers()
            && !self.pauses.is_resting()
            && self.decisions.is_empty()
            && now >= self.keep_history_until
    }

    /// When the pauses next need a turn or, if they do not, when the history can be dropped.
    pub(super) fn deadline(&self, now: Nanos) -> Option<Nanos> {
        self.pauses.deadline().or((self.keep_history_until > now).then_some(self.keep_history_until))
    }

    /// Returns the reader's optimistic lock, creating one if it has none or if a write has broken it. An unchecked
    /// read has no reader, and gets a token that matches no lock.
    pub(super) fn open_read(&mut self, reader: Option<u128>, cx: &mut ReplicaContext<'_>) -> Token {
        let Some(reader) = reader else { return Token::default() };
        self.keep_history_until = (cx.now + HISTORY_NS).next_multiple_of(HISTORY_NS);
        if let Some(held) = self.optimistic.renew(cx.now, reader) {
            return held;
        }
        let token = Token(self.term, cx.outbox.next_number());
        self.optimistic.open(cx.now, reader, token)
    }

    /// Releases a call's claims, and wakes the requests that wait for them.
    pub(super) fn leave(&mut self, ticket: Ticket) {
        self.claims.remove(ticket);
        self.waiting.free(Blocker::Claim(ticket));
    }

    /// Handles the end of a call: releases its claims, and sends back any of its own requests that are still
    /// waiting.
    pub(super) fn on_left(&mut self, ticket: Ticket, cx: &mut ReplicaContext<'_>) {
        self.leave(ticket);
        self.claims.on_left(cx.now, ticket);
        self.ask_to_resend(self.waiting.with_ticket(ticket).collect(), cx);
    }

    /// Counts a read that is about to wait. If the core has no room for it, the highest ticket is rejected. That may be
    /// another request, because one that was only sent back to renew its claims mustn't lose its place to a newcomer.
    pub(super) fn make_room(
        &mut self,
        ticket: Option<Ticket>,
        outbox: &mut TurnOutbox,
    ) -> Result<(), Rejection> {
        let Err(busy) = outbox.callers.block(0) else { return Ok(()) };
        let Some((last_ticket, last_id)) = self.waiting.with_tickets().next_back() else { return Err(busy) };
        let is_ahead_of_last = ticket.is_some_and(|own| own < last_ticket);
        if !is_ahead_of_last {
            return Err(busy);
        }
        self.reject_as_busy(last_id, outbox);
        outbox.callers.block(0)
    }

    fn reject_as_busy(&mut self, id: RequestId, outbox: &mut TurnOutbox) {
        self.waiting.take(id);
        outbox.callers.unblock(0);
        outbox.answer(id, ShardResponse::Rejected(Rejection::Busy(BusyReason::Requests)));
    }

    /// Defers a cleanup, and acts on the outcomes that it reports.
    pub(super) fn defer(&mut self, id: RequestId, cleanup: Cleanup, cx: &mut ReplicaContext<'_>) {
        let (ids, commits) = cleanup.outcomes();
        for &id in ids {
            self.decisions.insert(cx.now, id, commits);
            self.on_decided(id, commits);
        }
        if !self.decisions.has_deferred() {
            cx.outbox.deferring_shards.add(cx.now, cx.descriptor.shard);
        }
        self.decisions.defer(id, cleanup);
    }

    /// Whether a request or a pause may be waiting for a deferred cleanup.
    pub(crate) fn awaits_cleanups(&self) -> bool {
        let is_awaited = |id| self.waiting.behind(Blocker::Part(id)).next().is_some();
        self.decisions.has_deferred() && (!self.pauses.is_empty() || self.decisions.ids().any(is_awaited))
    }

    /// A prepared part was written or discarded.
    pub(super) fn on_resolved(&mut self, id: TransactionId, commits: bool) {
        self.decisions.remove(id);
        self.on_decided(id, commits);
    }

    /// Wakes the requests behind a part. An aborted call keeps its claims, because it is going to retry.
    fn on_decided(&mut self, id: TransactionId, commits: bool) {
        self.waiting.free(Blocker::Part(id));
        let ticket = self.claims.parts.remove(&id);
        if commits && let Some(ticket) = ticket {
            self.leave(ticket);
        }
    }

    /// Returns the nearest claim ahead of `position` that conflicts with one of the spans, and counts the contention.
    pub(super) fn claim_ahead<'a>(
        &self,
        position: ClaimPosition,
        spans: impl Iterator<Item = (&'a Span, Access)>,
        cx: &mut ReplicaContext<'_>,
    ) -> Option<Blocker> {
        let ahead = |(span, access): (&'a Span, _)| {
            Some((self.claims.ahead_of(position, span.borrowed(), access)?, span))
        };
        let (ticket, span) = spans.filter_map(ahead).max()?;
        cx.outbox.contention.on_wait(span.start());
        Some(Blocker::Claim(ticket))
    }

    /// Claims the spans for a call. Returns what the call must wait for before it can expect the rows to stay
    /// unchanged, if anything.
    pub(super) fn claim<'a>(
        &mut self,
        ticket: Ticket,
        spans: impl Iterator<Item = (&'a Span, Access)> + Clone,
        cx: &mut ReplicaContext<'_>,
    ) -> Option<Blocker> {
        let holder = spans.clone().find_map(|(span, access)| {
            self.decisions.undecided_holder(&cx.system.locks, span.borrowed(), access)
        });
        let holder = holder.map(Blocker::Part);
        if holder.is_some_and(|part| self.waiting.is_overdue(part)) {
            // The lock may be stuck for a long time. Give up this call's claims while it waits, so that one stuck
            // key does not block its other keys.
            self.leave(ticket);
            return holder;
        }

        // Claim before waiting, so that later calls queue behind this one.
        for (span, access) in spans.clone() {
            self.claims.add(ticket, span, access);
        }
        // Wait for an earlier call first, then for a lock. Finally, wait for writes that are in the log but not yet
        // applied, because they would invalidate the read immediately.
        if let Some(claim) = self.claim_ahead(ClaimPosition::Ticket(ticket), spans.clone(), cx) {
            return Some(claim);
        }
        if holder.is_some() {
            return holder;
        }
        let mut reads = spans.filter(|(_, access)| *access == Access::Read);
        reads.find_map(|(span, _)| self.inflight_writes.writer(span.borrowed(), cx)).map(Blocker::Entry)
    }

    /// Serves the `Claim` of a rejected commit. Responds if the commit may proceed or has conflicted, and otherwise
    /// returns what it must wait for.
    pub(super) fn serve_claim(
        &mut self,
        id: RequestId,
        claim: &Claim,
        cx: &mut ReplicaContext<'_>,
    ) -> Option<Blocker> {
        let spans = claim.spans.iter().map(|(span, access)| (span, *access));
        let position = ClaimPosition::Ticket(claim.ticket);
        // The retried commit would also be rejected by a pause, or by the reservation of a waiting request.
        let blocker = self.claim(claim.ticket, spans.clone(), cx).or_else(|| {
            spans.map(|(span, access)| (span.borrowed(), access)).find_map(|(span, access)| {
                self.pause_of(span, access).or_else(|| self.waiting.reserved_until(span, access))
            })
        });

        // If a read is already outdated, or an earlier call is going to overwrite it, the commit would fail after
        // the wait. Report the conflict now.
        let is_claimed_ahead =
            |read: &Check| self.claims.ahead_of(position, read.span().borrowed(), Access::Read).is_some();
        let conflicting_read =
            claim.reads.iter().position(is_claimed_ahead).or_else(|| self.outdated_read(&claim.reads, cx));
        if conflicting_read.is_some() {
            cx.outbox.respond_with_conflict(id, conflicting_read);
            return None;
        }

        let highest_ticket = cx.outbox.contention.highest_ticket;
        match blocker {
            Some(blocker) => self.pauses.on_writer_blocked(blocker),
            None => cx.outbox.respond(id, LeaderResponse::ClaimGranted { highest_ticket }),
        }
        blocker
    }

    /// Returns the position of a read that the stored rows show to be outdated.
    fn outdated_read(&self, reads: &[Check], cx: &ReplicaContext<'_>) -> Option<usize> {
        // A read may have come from a decided part, which the stored rows do not reflect yet.
        let is_stored = |read: &Check| !self.decisions.covers(&cx.system.locks, read.span().borrowed());
        let mut stored = reads.iter().enumerate().filter(|(_, read)| is_stored(read));
        let failing = first_failing_check(stored.clone().map(|(_, read)| read), cx)?;
        stored.nth(failing).map(|(at, _)| at)
    }

    /// The pause that blocks this access, if any. Pauses block only writes.
    fn pause_of(&self, span: Span<&[u8]>, access: Access) -> Option<Blocker> {
        if access != Access::Write {
            return None;
        }
        let pause = self.pauses.covering(span)?;
        Some(Blocker::Pause(pause))
    }

    /// Decides whether a command may be proposed now. `Ok(false)` means that it is waiting or has been answered.
    pub(super) fn admit_command(
        &mut self,
        id: RequestId,
        command: &[u8],
        cx: &mut ReplicaContext<'_>,
    ) -> Result<bool, Rejection> {
        // Fast path: nothing can block the command. Newer steps never take it, because they may contain ranges that
        // only this leader can validate.
        if self.has_no_blockers()
            && cx.system.locks.parts().is_empty()
            && CommandHead::version_of(command) <= STEP_VERSION
        {
            return Ok(true);
        }

        let mut buffer = None;
        let payload = Payload::parse(command, &mut buffer);
        // A command already has a position if it came with a ticket, or if it has waited before.
        let position = self.claims.commands.remove(&id).unwrap_or(ClaimPosition::arriving(cx.now));
        // Replicas accept a leader-validated range without reading it, so this is its only check.
        if let Some(part) = payload.step().and_then(ArchivedTransactionStep::part)
            && let Some((at, _)) =
                part.validated_ranges().find(|(_, range)| !self.is_range_unchanged(range, cx))
        {
            cx.outbox.respond_with_conflict(id, Some(at));
            return Ok(false);
        }

        let Some(blocker) = self.blocker_of(payload, position, cx) else {
            self.remember_ticket(id, payload, position);
            return Ok(true);
        };
        self.pauses.on_writer_blocked(blocker);

        // Only a command whose transaction holds no locks may wait. One with a ticket waits in a `Claim` instead.
        let may_wait = payload.step().is_none_or(ArchivedTransactionStep::may_wait);
        let ClaimPosition::Arrived { at, behind } = position else { return Err(LOCKED) };
        if !may_wait {
            return Err(LOCKED);
        }

        cx.outbox.callers.block(command.len())?;
        // Reserve the keys, so that new prepared parts cannot starve the command. One that waits for a claim must
        // not, because that would block the very call that it waits for.
        let mut reserved = Vec::new();
        if !matches!(blocker, Blocker::Claim(_)) {
            payload.visit(next_version(cx), |span, access| reserved.push((span.copied(), access)));
        }
        // Copy the command, because it may share a large buffer that would otherwise stay allocated.
        self.waiting.add(id, Blocked::Write(Bytes::copy_from_slice(command)), blocker, reserved);
        // When the command is woken, it only has to look at this ticket and lower ones.
        let behind = if let Blocker::Claim(last) = blocker { last } else { behind };
        self.claims.commands.insert(id, ClaimPosition::Arrived { at, behind });
        Ok(false)
    }

    /// Remembers the ticket of a command that is about to be proposed, so that its call's claims are released when
    /// its part commits or, if it locks no part, when the command is written.
    fn remember_ticket(&mut self, id: RequestId, payload: Payload<'_>, position: ClaimPosition) {
        let ClaimPosition::Ticket(ticket) = position else { return };
        if let Some(transaction) = payload.step().and_then(ArchivedTransactionStep::locking_transaction) {
            self.claims.parts.insert(owned(transaction), ticket);
        } else {
            self.claims.commands.insert(id, position);
        }
    }

    /// Whether a range is unchanged since it was read: its optimistic lock is intact, and no entry in flight writes
    /// to it.
    ///
    /// The lock covers the applied entries, and `InflightWrites` covers the rest of the log. Raft's log matching
    /// guarantees that if the entry proposed next commits, it commits after exactly this log, even under another
    /// leader.
    fn is_range_unchanged(
        &mut self,
        ArchivedLeaderValidatedRange { range, shard, lock }: &ArchivedLeaderValidatedRange,
        cx: &ReplicaContext<'_>,
    ) -> bool {
        let span = Span::Range(&range.0[..], &range.1[..]);
        if *shard != cx.descriptor.shard.0 || !self.optimistic.is_intact(owned(lock), span) {
            return false;
        }
        let has_write_in_flight = self.inflight_writes.writer(span, cx).is_some();
        if_planted!(Bug::VouchIgnoresTail if has_write_in_flight => return true);
        !has_write_in_flight
    }

    /// Returns what blocks a command: the nearest conflicting claim, or else the first lock, pause or reservation.
    fn blocker_of(
        &self,
        command: Payload<'_>,
        position: ClaimPosition,
        cx: &ReplicaContext<'_>,
    ) -> Option<Blocker> {
        let takes_locks = command.step().is_some_and(|step| step.locking_transaction().is_some());
        let mut nearest_claim = None;
        let mut other = None;
        command.visit(next_version(cx), |span, access| {
            nearest_claim = nearest_claim.max(self.claims.ahead_of(position, span, access));
            if other.is_none() {
                let holder = self.decisions.undecided_holder(&cx.system.locks, span, access);
                other = holder.map(Blocker::Part).or_else(|| self.pause_of(span, access));
            }
            // A `Prepare` takes locks that outlast its entry, so it must also yield to write claims and to the
            // requests that are already waiting for these keys.
            if takes_locks {
                nearest_claim = nearest_claim.max(self.claims.ahead_of(position, span, Access::Read));
                other = other.or_else(|| self.waiting.reserved_until(span, access));
            }
        });
        if_planted!(Bug::PutsPassClaims if nearest_claim.is_some() && command.step().is_none() => return other);
        nearest_claim.map(Blocker::Claim).or(other)
    }

    /// Expires unused locks and claims, and checks whether the waiting calls are still alive.
    ///
    /// If each call of a dead client were served in turn and then had to expire, a queue of 1,000 would block its
    /// key for 1,000 leases. Waiting requests are therefore sent back as probes: a live client repeats the request
    /// and keeps its place, while the calls of a dead one expire together. Probing every request would make each
    /// commit pay for the whole queue, so only two groups are probed:
    ///
    /// - The front of the queue, regularly. This also makes those calls renew their claims in other shards.
    /// - Some more behind each call that has expired. The number grows geometrically while nobody responds, so
    ///   three passes clear the longest queue.
    pub(crate) fn expire(&mut self, cx: &mut ReplicaContext<'_>) {
        self.optimistic.expire(cx.now);
        self.claims.forget_unused_positions(|id| self.waiting.has(id));

        self.restart_leases(cx.now);
        let is_waiting = |ticket| self.waiting.with_ticket(ticket).next().is_some();
        let expired = self.claims.remove_expired(cx.now, is_waiting);
        if !expired.is_empty() {
            // The calls directly behind an expired one may have been sent back as probes, in which case the queue
            // continues behind them.
            let silent = Vec::from_iter(expired.iter().copied().chain(self.claims.probed()));
            self.ask_to_resend(self.waiting.queued_behind(&silent, PROBES_MAX * expired.len()), cx);
        }
        for ticket in expired {
            self.waiting.free(Blocker::Claim(ticket));
        }

        // Unanswered probes count as the front, so that a client that is merely slow isn't given more work.
        let front = self.waiting.with_tickets().take(PROBES_MAX.saturating_sub(self.claims.probed().len()));
        let due = front.filter(|(ticket, _)| self.claims.needs_renewal(cx.now, *ticket));
        self.ask_to_resend(due.map(|(_, id)| id).collect(), cx);
    }

    /// Asks the callers to repeat these waiting reads.
    fn ask_to_resend(&mut self, ids: Vec<RequestId>, cx: &mut ReplicaContext<'_>) {
        for id in ids {
            if let Some(ticket) = self.waiting.take(id).and_then(|read| read.ticket()) {
                self.claims.on_probed(ticket);
            }
            cx.outbox.callers.unblock(0);
            cx.outbox.respond(id, LeaderResponse::Resend);
        }
        self.restart_leases(cx.now);
    }

    /// Extends the leases of the calls that have stopped waiting, to give them time for their next request.
    fn restart_leases(&mut self, now: Nanos) {
        for ticket in self.waiting.take_ended_waits() {
            self.claims.on_wait_ended(now, ticket);
        }
    }

    /// Reduces claims and optimistic locks to `bytes_max`, by dropping the last calls in the queue and the oldest
    /// locks. Those with many keys are compressed instead, because otherwise a large transaction could never
    /// commit.
    pub(super) fn shrink_to(&mut self, bytes_max: usize, outbox: &mut TurnOutbox) {
        // Claims may use half of the budget, and optimistic locks get whatever they leave.
        while let Some(last) = self.claims.last()
            && self.charged_claim_bytes() > bytes_max / 2
        {
            if self.claims.hash_keys(last) {
                continue;
            }
            self.leave(last);
            // Without claims these requests would all wait for the same call, and every commit would wake them.
            for id in Vec::from_iter(self.waiting.with_ticket(last)) {
                self.reject_as_busy(id, outbox);
            }
        }
        self.optimistic.shrink_to(bytes_max - self.charged_claim_bytes());
        debug_assert!(self.bytes() <= bytes_max, "{} bytes remain of at most {bytes_max}", self.bytes());
    }
}

/// The lowest version at which a command that is proposed now can be applied.
fn next_version(cx: &ReplicaContext<'_>) -> u64 {
    cx.system.ownership.versioned(cx.applied).index + 1
}
