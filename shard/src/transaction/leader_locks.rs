//! [`LeaderLocks`]: what only a leader keeps for transactions, and what a request has to wait for there.
//!
//! | request | meets a lock | meets a pause | meets a claim |
//! |---|---|---|---|
//! | get, scan, a read without a ticket | waits; a follower refuses | goes on | goes on |
//! | a read with a ticket | waits | goes on | waits for a lower ticket |
//! | plain write, `Commit` in one shard | waits | waits | waits, if the claim was there first |
//! | `Prepare`, any other `Commit` | is refused | is refused | is refused |
//! | a command with a ticket | is refused | is refused | is refused for a lower ticket |
//! | the `Claim` of a refused commit | waits | waits | waits for a lower ticket |

use super::archived::Payload;
use super::claims::{Claims, ENTRY_BYTES, Place};
use super::evaluate::fails_now;
use super::history::History;
use super::optimistic::OptimisticLocks;
use super::part::{ArchivedPart, ArchivedVoucher};
use super::pauses::Pauses;
use super::request::{Claim, Ticket, Token};
use super::span::{Access, Span};
use super::step::{ArchivedStep, STEP_VERSION, TransactionId};
use super::tail::Tail;
use super::waiting::{Blocked, Blocker, Waiting};
use crate::LeaderReply;
use crate::archive::owned;
use crate::command::CommandHead;
use crate::group::Context;
use crate::outbox::Outbox;
use crate::request::{Answer, BusyReason, Refusal, RequestId};
use bytes::Bytes;
use floe_raft::{Bug, Nanos, Term};

/// The history is kept for one to two times this long after a transaction's last read.
const HISTORY_NS: Nanos = 1_000_000_000;
/// How many waiting requests are asked to renew their claims: at the front of the queue, and for each call that lapses.
const PROBES_MAX: usize = 64;
/// The claims that a waiting request may have outside of the memory budget: enough for two short keys. The number of
/// waiting requests has its own bound, and the length of a queue shouldn't depend on how many cores share the budget.
const FREE_BYTES_PER_WAITER: usize = 2048;

/// The lock state of one term and one range epoch.
#[derive(Default)]
pub(super) struct LeaderLocks {
    pub(super) term: Term,
    pub(super) range_epoch: u64,
    pub(super) optimistic: OptimisticLocks,
    pub(super) claims: Claims,
    pub(super) waiting: Waiting,
    pub(super) pauses: Pauses,
    pub(super) history: History,
    pub(super) tail: Tail,
    /// Until when the history is of use.
    read_until: Nanos,
}

impl LeaderLocks {
    pub(super) fn new(cx: &Context<'_>) -> Self {
        let mut locks =
            Self { term: cx.raft.term(), range_epoch: cx.descriptor.epoch.range, ..Self::default() };
        locks.claims = Claims::new(cx.now);
        let version = cx.system.ownership.versioned(cx.applied).index;
        locks.history.last_delete = version;
        if cx.applied_by <= cx.now {
            locks.history.note(version, cx.applied_by);
        }
        locks
    }

    /// What counts against the memory budget. It is 0 only if there are neither optimistic locks nor claims.
    pub(super) fn bytes(&self) -> usize {
        self.optimistic.bytes() + self.charged_claim_bytes()
    }

    fn charged_claim_bytes(&self) -> usize {
        let bytes = self.claims.bytes();
        bytes.saturating_sub(FREE_BYTES_PER_WAITER * self.waiting.in_line().len()).max(bytes.min(ENTRY_BYTES))
    }

    /// Whether a command can meet nothing here.
    fn bars_nothing(&self) -> bool {
        self.claims.is_empty() && self.waiting.is_empty() && self.pauses.is_empty()
    }

    pub(super) fn is_needless(&self, now: Nanos) -> bool {
        self.optimistic.is_empty() && self.bars_nothing() && now >= self.read_until
    }

    /// When the next pause breaks, or else the history goes.
    pub(super) fn deadline(&self, now: Nanos) -> Option<Nanos> {
        self.pauses.deadline().or((self.read_until > now).then_some(self.read_until))
    }

    /// The optimistic lock that is to cover a read. Without a reader it is one that doesn't exist.
    pub(super) fn open_read(&mut self, reader: Option<u128>, cx: &mut Context<'_>) -> Token {
        let Some(reader) = reader else { return Token::default() };
        self.read_until = (cx.now + HISTORY_NS).next_multiple_of(HISTORY_NS);
        let held = self.optimistic.renew(cx.now, reader);
        held.unwrap_or_else(|| {
            self.optimistic.open(cx.now, reader, Token(self.term, cx.outbox.next_number()))
        })
    }

    /// Drops a call's claims.
    pub(super) fn leave(&mut self, ticket: Ticket) {
        self.claims.remove(ticket);
        self.waiting.free(Blocker::Claim(ticket));
    }

    /// A call has ended, so nobody needs its claims or the requests that still wait for it.
    pub(super) fn on_left(&mut self, ticket: Ticket, cx: &mut Context<'_>) {
        self.leave(ticket);
        self.claims.on_left(cx.now, ticket);
        self.send_back(self.waiting.with_ticket(ticket).collect(), cx);
    }

    /// Counts a read that is about to wait. If the core has no room for it, the last in line is rejected. That may be
    /// another request, because one that was only sent back to renew its claims mustn't lose its place to a newcomer.
    pub(super) fn make_room(&mut self, ticket: Option<Ticket>, outbox: &mut Outbox) -> Result<(), Refusal> {
        let Err(busy) = outbox.callers.block(0) else { return Ok(()) };
        let last = self.waiting.in_line().next_back();
        let (_, id) = last.filter(|(last, _)| ticket.is_some_and(|own| own < *last)).ok_or(busy)?;
        self.reject_as_busy(id, outbox);
        outbox.callers.block(0)
    }

    fn reject_as_busy(&mut self, id: RequestId, outbox: &mut Outbox) {
        self.waiting.take(id);
        outbox.callers.unblock(0);
        outbox.answer(id, Answer::Refused(Refusal::Busy(BusyReason::Requests)));
    }

    pub(super) fn on_resolved(&mut self, id: TransactionId, commits: bool) {
        self.waiting.free(Blocker::Part(id));
        self.claims.parts.remove(&id).filter(|_| commits).into_iter().for_each(|ticket| self.leave(ticket));
    }

    /// The last claim ahead that conflicts with one of the spans.
    pub(super) fn claim_ahead<'a>(
        &self,
        place: Place,
        spans: impl Iterator<Item = (&'a Span, Access)>,
        cx: &mut Context<'_>,
    ) -> Option<Blocker> {
        let ahead = |(span, access): (&'a Span, _)| {
            Some((self.claims.ahead_of(place, span.borrowed(), access)?, span))
        };
        let (ticket, span) = spans.filter_map(ahead).max()?;
        cx.outbox.contention.on_wait(span.start());
        Some(Blocker::Claim(ticket))
    }

    /// Claims the spans. Returns what has to go before their rows stay as they are.
    pub(super) fn claim<'a>(
        &mut self,
        ticket: Ticket,
        spans: impl Iterator<Item = (&'a Span, Access)> + Clone,
        cx: &mut Context<'_>,
    ) -> Option<Blocker> {
        let holder = spans.clone().find_map(|(span, access)| cx.system.locks.holder(span.borrowed(), access));
        let holder = holder.map(Blocker::Part);
        if holder.is_some_and(|part| self.waiting.is_overdue(part)) {
            // One stuck key must not hold up the others.
            self.leave(ticket);
            return holder;
        }
        spans.clone().for_each(|(span, access)| self.claims.add(ticket, span, access));
        self.claim_ahead(Place::Ticket(ticket), spans.clone(), cx).or(holder).or_else(|| {
            let mut read = spans.filter(|(_, access)| *access == Access::Read);
            read.find_map(|(span, _)| self.tail.writer(span.borrowed(), cx)).map(Blocker::Entry)
        })
    }

    /// Replies to a commit that was refused, or returns what it has to wait for.
    pub(super) fn serve_claim(
        &mut self,
        id: RequestId,
        claim: &Claim,
        cx: &mut Context<'_>,
    ) -> Option<Blocker> {
        let (spans, place) =
            (claim.spans.iter().map(|(span, access)| (span, *access)), Place::Ticket(claim.ticket));
        let blocker = self.claim(claim.ticket, spans.clone(), cx).or_else(|| {
            spans.map(|(span, access)| (span.borrowed(), access)).find_map(|(span, access)| {
                self.pause_of(span, access).or_else(|| self.waiting.reserved_until(span, access))
            })
        });
        let mut reads = claim.reads.iter();
        if reads.any(|read| self.claims.ahead_of(place, read.span().borrowed(), Access::Read).is_some())
            || fails_now(&claim.reads, cx)
        {
            cx.outbox.reply_conflict(id);
            return None;
        }
        if blocker.is_none() {
            cx.outbox.reply(id, LeaderReply::Turn { highest_ticket: cx.outbox.contention.highest_ticket });
        }
        blocker
    }

    fn pause_of(&self, span: Span<&[u8]>, access: Access) -> Option<Blocker> {
        let pause = if access == Access::Write { self.pauses.covering(span) } else { None };
        pause.filter(|_| !Bug::WritesPassPause.is_planted()).map(Blocker::Pause)
    }

    /// Whether the command may be proposed now. If not, it waits, or has got its reply.
    pub(super) fn pass_command(
        &mut self,
        id: RequestId,
        command: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<bool, Refusal> {
        if self.bars_nothing()
            && cx.system.locks.parts().is_empty()
            && CommandHead::version_of(command) <= STEP_VERSION
        {
            return Ok(true);
        }
        let mut room = None;
        let payload = Payload::of(command, &mut room);
        let place = self.claims.commands.remove(&id).unwrap_or(Place::arriving(cx.now));
        if !payload
            .step()
            .and_then(ArchivedStep::part)
            .into_iter()
            .flat_map(ArchivedPart::vouchers)
            .all(|it| self.vouches(it, cx))
        {
            cx.outbox.reply_conflict(id);
            return Ok(false);
        }
        match (self.blocker_of(payload, place, cx), place, payload.step()) {
            (None, Place::Arrived { .. }, _) => {}
            (None, Place::Ticket(ticket), Some(ArchivedStep::Prepare { id, .. })) => {
                _ = self.claims.parts.insert(owned(id), ticket)
            }
            (None, Place::Ticket(_), _) => _ = self.claims.commands.insert(id, place),
            (Some(blocker), Place::Arrived { at, behind }, step)
                if step.is_none_or(ArchivedStep::may_wait) =>
            {
                cx.outbox.callers.block(command.len())?;
                let mut reserved = Vec::new();
                if !matches!(blocker, Blocker::Claim(_)) {
                    payload.visit(|span, access| reserved.push((span.copied(), access)));
                }
                // A copy, because the command may share a large buffer.
                self.waiting.add(id, Blocked::Write(Bytes::copy_from_slice(command)), blocker, reserved);
                let behind = if let Blocker::Claim(last) = blocker { last } else { behind };
                self.claims.commands.insert(id, Place::Arrived { at, behind });
                return Ok(false);
            }
            (Some(_), ..) => return Err(Refusal::Locked { leader: None }),
        }
        Ok(true)
    }

    /// If the entry that is proposed next commits, so does the very log before it that is looked at here.
    fn vouches(
        &mut self,
        ArchivedVoucher { range, shard, lock }: &ArchivedVoucher,
        cx: &Context<'_>,
    ) -> bool {
        let span = Span::Range(&range.0[..], &range.1[..]);
        *shard == cx.descriptor.shard.0
            && self.optimistic.is_whole(owned(lock), span)
            && (self.tail.writer(span, cx).is_none() || Bug::VouchIgnoresTail.is_planted())
    }

    fn blocker_of(&self, command: Payload<'_>, place: Place, cx: &Context<'_>) -> Option<Blocker> {
        let (locks, mut ahead, mut other) =
            (matches!(command.step(), Some(ArchivedStep::Prepare { .. })), None, None);
        command.visit(|span, access| {
            ahead = ahead.max(self.claims.ahead_of(place, span, access));
            other = other
                .or_else(|| cx.system.locks.holder(span, access).map(Blocker::Part))
                .or_else(|| self.pause_of(span, access));
            if locks {
                ahead = ahead.max(self.claims.ahead_of(place, span, Access::Read));
                other = other.or_else(|| self.waiting.reserved_until(span, access));
            }
        });
        ahead
            .filter(|_| command.step().is_some() || !Bug::PutsPassClaims.is_planted())
            .map(Blocker::Claim)
            .or(other)
    }

    /// Drops what nobody uses, and finds out whether waiting calls are still alive.
    ///
    /// If each call of a dead client were served in turn and then had to lapse, a queue of 1,000 would block its key
    /// for 1,000 leases. So waiting requests are sent back as probes: a live client repeats the request and keeps its
    /// place, while the calls of a dead one lapse together. Probing everybody would make each commit pay for the whole
    /// queue, so only two groups are probed:
    ///
    /// - The front of the queue, regularly. This also makes those calls renew their claims in other shards.
    /// - Some more behind each call that has lapsed. The number grows geometrically while nobody responds, so three
    ///   rounds clear the longest queue.
    pub(super) fn expire(&mut self, cx: &mut Context<'_>) {
        self.optimistic.expire(cx.now);
        self.claims.forget_unused_places(|id| self.waiting.has(id));

        self.restart_leases(cx.now);
        let lapsed = self.claims.remove_lapsed(cx.now, |it| self.waiting.with_ticket(it).next().is_some());
        if !lapsed.is_empty() {
            // The calls right behind a lapsed one may be out on a probe. The queue then continues behind those.
            let silent = Vec::from_iter(lapsed.iter().copied().chain(self.claims.probed()));
            self.send_back(self.waiting.queued_behind(&silent, PROBES_MAX * lapsed.len()), cx);
        }
        for ticket in lapsed {
            self.waiting.free(Blocker::Claim(ticket));
        }

        // Unanswered probes count as the front, so that a client that is merely slow isn't given more work.
        let front = self.waiting.in_line().take(PROBES_MAX.saturating_sub(self.claims.probed().len()));
        let due = front.filter(|(ticket, _)| self.claims.needs_renewal(cx.now, *ticket));
        self.send_back(due.map(|(_, id)| id).collect(), cx);
    }

    /// Asks the callers to repeat these waiting reads.
    fn send_back(&mut self, ids: Vec<RequestId>, cx: &mut Context<'_>) {
        for id in ids {
            if let Some(ticket) = self.waiting.take(id).and_then(|read| read.ticket()) {
                self.claims.on_probed(ticket);
            }
            cx.outbox.callers.unblock(0);
            cx.outbox.reply(id, LeaderReply::AskAgain);
        }
        self.restart_leases(cx.now);
    }

    /// Gives the calls that have stopped waiting the time for their next request.
    fn restart_leases(&mut self, now: Nanos) {
        for ticket in self.waiting.take_ended_waits() {
            self.claims.on_wait_ended(now, ticket);
        }
    }

    /// Keeps at most `bytes_max` of claims and optimistic locks, by dropping the last calls in line and the oldest
    /// locks. Those with many keys are compressed instead, or a large transaction would never commit.
    pub(super) fn shrink_to(&mut self, bytes_max: usize, outbox: &mut Outbox) {
        while let Some(last) = self.claims.last().filter(|_| self.charged_claim_bytes() > bytes_max / 2) {
            if !self.claims.hash_keys(last) {
                self.leave(last);
                // Without claims these requests would all wait for the same call, and every commit would wake them.
                for id in Vec::from_iter(self.waiting.with_ticket(last)) {
                    self.reject_as_busy(id, outbox);
                }
            }
        }
        self.optimistic.shrink_to(bytes_max - self.charged_claim_bytes());
    }
}
