//! [`Participant`]: what a replica keeps in memory for transactions, and how reads and writes meet locks and pauses.
//!
//! | request | meets a lock | meets a pause |
//! |---|---|---|
//! | get, scan, a transaction's read | waits; a follower refuses; `ANY_AGE` reads past it | goes on |
//! | plain write, `Commit` in one shard | waits | waits |
//! | `Prepare`, any other `Commit` | is refused | is refused |
//!
//! Invariant: a leader's locks are of one term and one range epoch. Whoever waits when either ends is refused.

use super::apply::{Applier, Pending};
use super::optimistic::OptimisticLocks;
use super::page::PageUnderWay;
use super::pauses::{Pause, Pauses, Stage};
use super::request::Token;
use super::span::{Access, Span, span_of, visit_batch};
use super::step::{STEP_VERSION, Step, TransactionId};
use super::waiting::{Blocked, Blocker, Waiting};
use crate::command::{CommandHead, split_head};
use crate::group::{Applied, Context, PendingRead, Reading};
use crate::outbox::{Event, Outbox};
use crate::request::{Answer, Consistency, Refusal, RequestId};
use crate::{LeaderReply, LeaderRequest};
use bytes::Bytes;
use floe_raft::{Bug, Mark, Nanos, Term};
use std::sync::Weak;

/// A replica's state of transactions that isn't replicated.
#[derive(Default)]
pub(crate) struct Participant {
    leader: Option<Box<LeaderLocks>>,
    pending: Option<Pending>,
    /// Lives while a backup's checkpoint has yet to link the machine's files.
    flush_guard: Weak<()>,
}

/// The lock state that only the leader has.
#[derive(Default)]
struct LeaderLocks {
    term: Term,
    range_epoch: u64,
    optimistic: OptimisticLocks,
    waiting: Waiting,
    pauses: Pauses,
}

impl Participant {
    pub(crate) const IDLE: Self = Self { leader: None, pending: None, flush_guard: Weak::new() };

    pub(crate) fn is_idle(&self) -> bool {
        self.leader.is_none() && self.pending.is_none() && !self.bars_flush()
    }

    #[inline]
    pub(crate) fn has_leader_locks(&self) -> bool {
        self.leader.is_some()
    }

    pub(crate) fn bars_flush(&self) -> bool {
        self.flush_guard.strong_count() > 0
    }

    /// A leader's snapshot has replaced the state that a job may be evaluating.
    pub(crate) fn on_restored(&mut self) {
        self.pending = None;
    }

    /// The plain command with this payload was written.
    pub(crate) fn on_written(&mut self, payload: &[u8]) {
        let Some(locks) = self.optimistic_locks() else { return };
        visit_batch(payload, |span, access| {
            if access == Access::Write {
                locks.on_write(span);
            }
        });
    }

    /// Applies a step. Also returns why the replica has to break down, if it has to.
    pub(super) fn apply(&mut self, at: Mark, step: Step, cx: &mut Context<'_>) -> (Applied, Option<String>) {
        let optimistic = self.leader.as_mut().map(|leader| &mut leader.optimistic);
        let mut applier = Applier { at, cx, optimistic, pending: &mut self.pending, failure: None };
        (applier.apply(step), applier.failure)
    }

    pub(super) fn optimistic_locks(&mut self) -> Option<&mut OptimisticLocks> {
        Some(&mut self.leader.as_mut()?.optimistic)
    }

    /// The locks of the current term and range epoch, on a replica that leads.
    fn lead(&mut self, cx: &mut Context<'_>) -> &mut LeaderLocks {
        self.check_term(cx);
        let (term, range_epoch) = (cx.raft.term(), cx.descriptor.epoch.range);
        self.leader.get_or_insert_with(|| Box::new(LeaderLocks { term, range_epoch, ..Default::default() }))
    }

    /// Drops the leader's locks if their term or range epoch is over.
    pub(crate) fn check_term(&mut self, cx: &mut Context<'_>) {
        let Some(leader) = &self.leader else { return };
        let refusal = match () {
            () if leader.range_epoch != cx.descriptor.epoch.range => cx.descriptor.wrong_epoch(),
            () if leader.term == cx.raft.term() && cx.is_leading => return,
            () => cx.descriptor.not_leader(cx.raft.leader()),
        };
        leader.pauses.unanswered().for_each(|id| cx.outbox.answer(id, Answer::Refused(refusal.clone())));
        self.refuse_waiting(|_| true, &refusal, cx.outbox);
        self.leader = None;
    }

    /// Refuses some of the requests that wait for a lock or a pause.
    pub(super) fn refuse_waiting(
        &mut self,
        mut is_refused: impl FnMut(RequestId) -> bool,
        refusal: &Refusal,
        outbox: &mut Outbox,
    ) {
        let ids = self.leader.iter().flat_map(|leader| leader.waiting.ids());
        for id in Vec::from_iter(ids.filter(|id| is_refused(*id))) {
            self.withdraw(id, outbox);
            outbox.answer(id, Answer::Refused(refusal.clone()));
        }
    }

    /// Takes a request out that waits, and leaves it unanswered. Returns whether it did wait.
    pub(crate) fn withdraw(&mut self, id: RequestId, outbox: &mut Outbox) -> bool {
        let request = self.leader.as_mut().and_then(|leader| leader.waiting.take(id));
        request.inspect(|request| outbox.callers.unblock(request.bytes())).is_some()
    }

    /// Serves a request that needs no log entry. Its reply follows as an event.
    pub(crate) fn serve(
        &mut self,
        id: RequestId,
        request: LeaderRequest,
        cx: &mut Context<'_>,
    ) -> Result<(), Refusal> {
        let LeaderLocks { term, optimistic, waiting, pauses, .. } = self.lead(cx);
        match request {
            LeaderRequest::Read { reader, lock: known, span, limit, reverse } => {
                let fresh = Token(*term, cx.outbox.next_number());
                match optimistic.renew(cx.now, reader) {
                    held if known.is_some() && held != known => cx.outbox.reply_conflict(id),
                    held => {
                        let lock = held.unwrap_or_else(|| optimistic.open(cx.now, reader, fresh));
                        PageUnderWay { id, lock, asked: span, reverse }.read(limit, optimistic, cx);
                    }
                }
            }
            LeaderRequest::Validate { reader, lock } => match optimistic.renew(cx.now, reader) {
                Some(held) if held == lock => cx.outbox.reply(id, LeaderReply::Done),
                _ => cx.outbox.reply_conflict(id),
            },
            LeaderRequest::Release { reader } => {
                optimistic.release(reader);
                cx.outbox.reply(id, LeaderReply::Done);
            }
            LeaderRequest::Pause { spans, limit_ns, snapshot, is_for_backup } => {
                let stage = Stage::Settling { id, index: cx.raft.last_mark().index, snapshot, is_for_backup };
                let pause = Pause { spans, until: cx.now.saturating_add(limit_ns), stage };
                pauses.begin(Token(*term, cx.outbox.next_number()), pause, waiting)?;
            }
            LeaderRequest::Resume { pause, keeps_view } => match pauses.end(pause, cx.outbox) {
                Some(resumed) if keeps_view => cx.outbox.events.push(Event::Resumed(id, resumed)),
                _ => cx.outbox.reply(id, LeaderReply::Broken),
            },
            other => unreachable!("{other:?} concerns no lock of the leader"),
        }
        Ok(())
    }

    /// Returns the command if it may be proposed now; `None` = it waits.
    pub(crate) fn pass_command(
        &mut self,
        id: RequestId,
        command: Bytes,
        cx: &mut Context<'_>,
    ) -> Result<Option<Bytes>, Refusal> {
        self.check_term(cx);
        let payload = split_head(&command).map_or(&[][..], |(_, payload)| payload);
        let step =
            (CommandHead::version_of(&command) == STEP_VERSION).then(|| Step::decode(payload)).flatten();
        let visit = |see: &mut dyn FnMut(Span<&[u8]>, Access)| match step.as_ref().and_then(Step::part) {
            Some(part) => part.spans().for_each(|(span, access)| see(span.borrowed(), access)),
            None => visit_batch(payload, see),
        };
        let claims = self.leader.as_ref().filter(|_| matches!(step, Some(Step::Prepare { .. })));
        let (mut blocker, mut is_claimed) = (None, false);
        visit(&mut |span, access| {
            blocker = blocker.or_else(|| self.blocker(span, access, cx));
            is_claimed |= claims.is_some_and(|leader| leader.waiting.is_claimed(span, access));
        });
        match blocker {
            None if !is_claimed => Ok(Some(command)),
            Some(blocker) if step.as_ref().is_none_or(Step::may_wait) => {
                cx.outbox.callers.block(command.len())?;
                let mut spans = Vec::new();
                visit(&mut |span, access| spans.push((span.copied(), access)));
                // A copy, because the command may share a large buffer.
                let write = Blocked::Write(Bytes::copy_from_slice(&command));
                self.lead(cx).waiting.add(id, write, blocker, spans);
                Ok(None)
            }
            _ => Err(Refusal::Locked { leader: None }),
        }
    }

    /// Returns the read if it may be served now; `None` = it waits.
    pub(crate) fn pass_read(
        &mut self,
        read: PendingRead,
        cx: &mut Context<'_>,
    ) -> Result<Option<PendingRead>, Refusal> {
        let span = match &read.reading {
            _ if read.consistency == Consistency::ANY_AGE => return Ok(Some(read)),
            _ if !cx.raft.is_leader() && Bug::FollowerIgnoresLocks.is_planted() => return Ok(Some(read)),
            Reading::Query(query) => span_of(query),
            Reading::Own { key, .. } => Span::Key(&key[..]),
            Reading::Leader(request) => match &**request {
                LeaderRequest::Read { span, .. } => span.borrowed(),
                _ => return Ok(Some(read)),
            },
        };
        let Some(blocker) = self.blocker(span, Access::Read, cx) else { return Ok(Some(read)) };
        if !cx.raft.is_leader() {
            let leader = cx.raft.leader().and_then(|id| cx.descriptor.node_of(id));
            return Err(Refusal::Locked { leader });
        }
        cx.outbox.callers.block(0)?;
        let span = span.copied();
        self.lead(cx).waiting.add(read.id, Blocked::Read(read), blocker, vec![(span, Access::Read)]);
        Ok(None)
    }

    fn blocker(&self, span: Span<&[u8]>, access: Access, cx: &Context<'_>) -> Option<Blocker> {
        cx.system.locks.holder(span, access).map(Blocker::Part).or_else(|| {
            let pause = self.leader.as_ref().filter(|_| access == Access::Write)?.pauses.covering(span);
            pause.filter(|_| !Bug::WritesPassPause.is_planted()).map(Blocker::Pause)
        })
    }

    /// A lock or a pause is gone. Takes out the requests that have waited for it.
    pub(super) fn take_woken(&mut self, gone: Blocker, cx: &mut Context<'_>) -> Vec<(RequestId, Blocked)> {
        self.check_term(cx);
        self.leader.as_mut().map_or_else(Vec::new, |leader| leader.waiting.take_behind(gone))
    }

    /// A part is past its time to live.
    pub(super) fn on_overdue(&mut self, id: TransactionId, cx: &mut Context<'_>) {
        self.lead(cx).waiting.on_overdue(Blocker::Part(id));
    }

    /// Returns the pauses that have broken. Their writers are still to be woken.
    pub(super) fn advance_pauses(&mut self, cx: &mut Context<'_>) -> Vec<Token> {
        let Some(leader) = &mut self.leader else { return Vec::new() };
        leader.pauses.advance(&leader.waiting, &mut self.flush_guard, cx)
    }

    /// Keeps `bytes_max` of optimistic locks at most. Returns what they take, and when the next pause breaks.
    pub(super) fn shrink_to(&mut self, bytes_max: usize) -> (usize, Option<Nanos>) {
        self.leader.iter_mut().for_each(|it| it.optimistic.shrink_to(bytes_max));
        self.leader.take_if(|it| it.optimistic.is_empty() && it.waiting.is_empty() && it.pauses.is_empty());
        self.leader.as_ref().map_or((0, None), |it| (it.optimistic.bytes(), it.pauses.deadline()))
    }
}
