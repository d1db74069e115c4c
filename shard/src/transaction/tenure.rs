//! [`Tenure`]: what a leader keeps in memory for transactions, and how reads and writes meet locks and pauses.
//!
//! | request | meets a lock | meets a pause |
//! |---|---|---|
//! | get, scan, a transaction's read | waits; a follower refuses; `ANY_AGE` reads past it | goes on |
//! | plain write, `Commit` in one shard | waits | waits |
//! | `Prepare`, any other `Commit` | is refused | is refused |
//!
//! Invariant: a tenure is of one term and one range epoch. Whoever waits when either ends is refused.

use super::optimistic::OptimisticLocks;
use super::pauses::Pauses;
use super::request::Token;
use super::span::{Access, Span, span_of, visit_batch};
use super::step::{STEP_VERSION, Step};
use super::waiting::{Blocked, Blocker, Waiting};
use crate::command::{CommandHead, split_head};
use crate::group::{PendingRead, Reading, Replica};
use crate::outbox::Outbox;
use crate::request::{Answer, Consistency, Refusal, RequestId};
use crate::transaction::LeaderRequest;
use bytes::Bytes;
use floe_raft::{Bug, Nanos, Term};

/// A leader's optimistic locks, waiting requests and pauses.
#[derive(Default)]
pub(crate) struct Tenure {
    /// The term and the range epoch.
    of: (Term, u64),
    pub(super) optimistic: OptimisticLocks,
    pub(super) waiting: Waiting,
    pub(super) pauses: Pauses,
}

impl Tenure {
    pub(super) fn is_empty(&self) -> bool {
        self.optimistic.is_empty() && self.waiting.is_empty() && self.pauses.is_empty()
    }

    /// The plain command with this payload was written.
    pub(crate) fn on_written(&mut self, payload: &[u8]) {
        visit_batch(payload, |span, access| {
            if access == Access::Write {
                self.optimistic.on_write(span);
            }
        });
    }
}

impl Replica {
    /// Whether the replica has anything of transactions. If not, plain requests pay nothing for them.
    #[inline]
    pub(crate) fn has_transactions(&self) -> bool {
        self.work.tenure.is_some() || self.sessions.locks().is_some_and(|locks| locks.bytes() > 0)
    }

    /// The tenure of a replica that leads.
    pub(super) fn tenure(&mut self, outbox: &mut Outbox) -> &mut Tenure {
        self.maybe_end_tenure(outbox);
        let of = (self.raft.term(), self.descriptor.epoch.range);
        self.work.tenure.get_or_insert_with(|| Box::new(Tenure { of, ..Tenure::default() }))
    }

    pub(super) fn new_token(&self, outbox: &mut Outbox) -> Token {
        Token(self.raft.term(), outbox.next_number())
    }

    /// Ends a tenure whose term or range is over.
    pub(crate) fn maybe_end_tenure(&mut self, outbox: &mut Outbox) {
        let Some(tenure) = &self.work.tenure else { return };
        let refusal = match tenure.of {
            (_, range_epoch) if range_epoch != self.descriptor.epoch.range => self.wrong_epoch(),
            (term, _) if term != self.raft.term() || !self.is_leading() => {
                self.not_leader(self.raft.leader())
            }
            _ => return,
        };
        tenure.pauses.unanswered().for_each(|id| outbox.answer(id, Answer::Refused(refusal.clone())));
        self.refuse_waiting(|_| true, &refusal, outbox);
        self.work.tenure = None;
    }

    /// Refuses some of the requests that wait for a lock or a pause.
    pub(crate) fn refuse_waiting(
        &mut self,
        mut is_refused: impl FnMut(RequestId) -> bool,
        refusal: &Refusal,
        outbox: &mut Outbox,
    ) {
        let ids = self.work.tenure.iter().flat_map(|tenure| tenure.waiting.ids());
        for id in Vec::from_iter(ids.filter(|id| is_refused(*id))) {
            self.withdraw(id, outbox);
            outbox.answer(id, Answer::Refused(refusal.clone()));
        }
    }

    /// Takes a request out that waits, and leaves it unanswered. Returns whether it did wait.
    pub(crate) fn withdraw(&mut self, id: RequestId, outbox: &mut Outbox) -> bool {
        let tenure = self.work.tenure.is_some().then(|| self.work.tenure.as_mut()).flatten();
        let request = tenure.and_then(|tenure| tenure.waiting.take(id));
        request.inspect(|request| outbox.callers.unblock(request.bytes())).is_some()
    }

    /// Returns the command if it may be proposed now; `None` = it waits.
    pub(crate) fn pass_command(
        &mut self,
        id: RequestId,
        command: Bytes,
        outbox: &mut Outbox,
    ) -> Result<Option<Bytes>, Refusal> {
        self.check_leads()?;
        self.maybe_end_tenure(outbox);
        let payload = split_head(&command).map_or(&[][..], |(_, payload)| payload);
        let step =
            (CommandHead::version_of(&command) == STEP_VERSION).then(|| Step::decode(payload)).flatten();
        let visit = |see: &mut dyn FnMut(Span<&[u8]>, Access)| match step.as_ref().and_then(Step::part) {
            Some(part) => part.spans().for_each(|(span, access)| see(span.borrowed(), access)),
            None => visit_batch(payload, see),
        };
        let claims = self.work.tenure.as_ref().filter(|_| matches!(step, Some(Step::Prepare { .. })));
        let (mut blocker, mut is_claimed) = (None, false);
        visit(&mut |span, access| {
            blocker = blocker.or_else(|| self.blocker(span, access));
            is_claimed |= claims.is_some_and(|tenure| tenure.waiting.is_claimed(span, access));
        });
        match blocker {
            None if !is_claimed => Ok(Some(command)),
            Some(blocker) if step.as_ref().is_none_or(Step::may_wait) => {
                outbox.callers.block(command.len())?;
                let mut spans = Vec::new();
                visit(&mut |span, access| spans.push((span.copied(), access)));
                // A copy, because the command may share a large buffer.
                self.tenure(outbox).waiting.add(
                    id,
                    Blocked::Write(Bytes::copy_from_slice(&command)),
                    blocker,
                    spans,
                );
                Ok(None)
            }
            _ => Err(Refusal::Locked { leader: None }),
        }
    }

    /// Returns the read if it may be served now; `None` = it waits.
    pub(crate) fn pass_read(
        &mut self,
        read: PendingRead,
        outbox: &mut Outbox,
    ) -> Result<Option<PendingRead>, Refusal> {
        let span = match &read.reading {
            _ if read.consistency == Consistency::ANY_AGE => return Ok(Some(read)),
            _ if !self.raft.is_leader() && Bug::FollowerIgnoresLocks.is_planted() => return Ok(Some(read)),
            Reading::Query(query) => span_of(query),
            Reading::Leader(request) => match &**request {
                LeaderRequest::Read { span, .. } => span.borrowed(),
                _ => return Ok(Some(read)),
            },
        };
        let Some(blocker) = self.blocker(span, Access::Read) else { return Ok(Some(read)) };
        if !self.raft.is_leader() {
            return Err(Refusal::Locked {
                leader: self.raft.leader().and_then(|id| self.descriptor.node_of(id)),
            });
        }
        outbox.callers.block(0)?;
        let span = span.copied();
        self.tenure(outbox).waiting.add(read.id, Blocked::Read(read), blocker, vec![(span, Access::Read)]);
        Ok(None)
    }

    fn blocker(&self, span: Span<&[u8]>, access: Access) -> Option<Blocker> {
        let tenure = self
            .work
            .tenure
            .as_ref()
            .filter(|_| access == Access::Write && !Bug::WritesPassPause.is_planted());
        let holder = self.sessions.locks().and_then(|locks| locks.holder(span, access));
        holder.map(Blocker::Part).or_else(|| tenure?.pauses.covering(span).map(Blocker::Pause))
    }

    /// A lock or a pause is gone. Reads are served now, and writes are proposed with the next turn.
    pub(super) fn wake(&mut self, now: Nanos, blocker: Blocker, outbox: &mut Outbox) {
        self.maybe_end_tenure(outbox);
        if self.work.tenure.is_none() {
            return;
        }
        for (id, request) in self.tenure(outbox).waiting.take_behind(blocker) {
            outbox.callers.unblock(request.bytes());
            match request {
                _ if !outbox.callers.wants(id) => outbox.callers.close(id),
                Blocked::Write(command) => self.hold(id, command),
                Blocked::Read(read) => {
                    self.serve(now, read, outbox).into_iter().for_each(|answer| outbox.answer(id, answer));
                }
            }
        }
    }
}
