//! [`Participant`] is a replica's in-memory transaction state, and the entry point for every request that involves
//! locks. `Replica` calls it before it proposes a command or serves a read, and when it applies a step. On a leader
//! it creates the [`LeaderLocks`] on demand, and drops them when they are no longer needed.
//!
//! For example, a plain put arrives for a key that a prepared part has locked:
//!
//! 1. `admit_command` finds the lock, and queues the put behind that part instead of proposing it.
//! 2. The part's `Resolve` entry commits. `apply` writes the part, unlocks the key and marks the queue as ready.
//! 3. At the end of the replica's turn, `Replica::wake` takes the put from the queue and proposes it.
//! 4. When the put is applied, `on_written` drops the optimistic locks of the transactions that have read the key.
//!
//! Invariant: `LeaderLocks` belong to one term and one range epoch. When either ends, all waiting requests are
//! rejected and rerouted by their senders. Losing this state can cause conflicts and retries, but never a wrong
//! commit.

use super::apply::{Applier, PendingEvaluation, StepEntry};
use super::claims::ClaimPosition;
use super::history::ViewNote;
use super::leader_locks::LeaderLocks;
use super::page::{self, ReadWait};
use super::pauses::{Pause, PauseState};
use super::waiting::{Blocked, Blocker};
use crate::message::archive::Aligned;
use crate::message::command::transaction::{
    Access, Cleanup, Span, Token, TransactionId, batch_deletes, span_of, visit_batch,
};
use crate::message::leader_request::{LeaderRequest, LeaderResponse, Pages, Reads, Ticket, WaitPolicy};
use crate::message::request::{Consistency, Rejection, RequestId, ShardResponse};
use crate::state::context::{ApplyOutcome, ReplicaContext};
use crate::state::outbox::{PageInFlight, Requester, TurnOutbox};
use crate::state::output::Event;
use crate::state::pending_read::{PendingRead, ReadKind};
use floe_raft::{Nanos, Raft, if_planted};
use std::sync::Weak;

/// The part of a replica's transaction state that is not replicated.
#[derive(Default)]
pub(crate) struct Participant {
    leader: Option<Box<LeaderLocks>>,
    /// The background evaluation that the next entry is waiting for, if any.
    pending: Option<PendingEvaluation>,
    /// Alive while a backup's checkpoint has yet to link the state machine's files. The shard must not flush until
    /// then.
    flush_guard: Weak<()>,
}

impl Participant {
    pub(crate) const IDLE: Self = Self { leader: None, pending: None, flush_guard: Weak::new() };

    pub(crate) fn is_idle(&self) -> bool {
        self.leader.is_none() && self.pending.is_none() && !self.blocks_flush()
    }

    #[inline]
    pub(crate) fn has_leader_locks(&self) -> bool {
        self.leader.is_some()
    }

    #[inline]
    pub(crate) fn has_deferred_cleanups(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.decisions.has_deferred())
    }

    /// Returns the note for a view of the current state, if there is a history of this term and range epoch.
    pub(crate) fn view_note(&self, now: Nanos, raft: &Raft, range_epoch: u64) -> Option<ViewNote> {
        let leader = self.leader.as_ref()?;
        if leader.term != raft.term() || leader.range_epoch != range_epoch {
            return None;
        }
        leader.history.note(now, raft.clock_margins())
    }

    pub(crate) fn defer(&mut self, id: RequestId, cleanup: Cleanup, cx: &mut ReplicaContext<'_>) {
        self.leader_locks(cx).defer(id, cleanup, cx);
    }

    pub(crate) fn blocks_flush(&self) -> bool {
        self.flush_guard.strong_count() > 0
    }

    /// A snapshot from the leader has replaced the state, so the result of a running evaluation no longer applies.
    pub(crate) fn on_restored(&mut self) {
        self.pending = None;
    }

    /// Called after a plain command was written. Drops the optimistic locks on its keys.
    pub(crate) fn on_written(&mut self, version: u64, payload: &[u8]) {
        let Some(leader) = &mut self.leader else { return };
        // A deleted row leaves no version behind, so the history has to remember the delete separately.
        if batch_deletes(payload) {
            leader.history.last_delete = version;
        }
        visit_batch(payload, |span, access| {
            if access == Access::Write {
                leader.optimistic.on_write(span);
            }
        });
    }

    /// Records that all versions up to `version` had been applied and published by the time `at`.
    pub(crate) fn on_published(&mut self, version: u64, at: Nanos) {
        if let Some(leader) = &mut self.leader {
            leader.history.record(version, at);
        }
    }

    /// Renews a call's claims when a request with its ticket arrives. `command` is the request's id if it is a
    /// command.
    pub(crate) fn on_ticket(
        &mut self,
        ticket: Ticket,
        command: Option<RequestId>,
        cx: &mut ReplicaContext<'_>,
    ) {
        cx.outbox.contention.on_ticket(ticket);
        let claims = &mut self.leader_locks(cx).claims;
        claims.renew(cx.now, ticket);
        if let Some(id) = command {
            claims.commands.insert(id, ClaimPosition::Ticket(ticket));
        }
    }

    /// Called when a command is answered. If it has committed a call with a ticket, releases the call's claims.
    pub(crate) fn on_answered(&mut self, id: RequestId, answer: &ShardResponse) {
        if let Some(leader) = &mut self.leader
            && let Some(ClaimPosition::Ticket(ticket)) = leader.claims.commands.remove(&id)
            && matches!(answer, ShardResponse::Written { .. })
        {
            leader.leave(ticket);
        }
    }

    /// Called when a background job has read a transaction's pages. Returns them with their age and claim
    /// information, or `None` if the job failed or the leader's state is gone.
    pub(crate) fn end_page(&mut self, page: &PageInFlight, cx: &mut ReplicaContext<'_>) -> Option<Pages> {
        self.check_term(cx);
        page.end(self.leader.as_mut()?, cx)
    }

    /// Applies the step in `archive`, as [`Applier::apply`] describes.
    pub(crate) fn apply(
        &mut self,
        entry: StepEntry,
        archive: Aligned,
        sums: Option<&mut Vec<u8>>,
        cx: &mut ReplicaContext<'_>,
    ) -> (Option<ApplyOutcome>, Option<String>) {
        let leader = self.leader.as_deref_mut();
        Applier { entry, sums, cx, leader, pending: &mut self.pending, writes: Vec::new() }.apply(archive)
    }

    pub(crate) fn leader(&mut self) -> Option<&mut LeaderLocks> {
        self.leader.as_deref_mut()
    }

    /// Returns the state for the current term and range epoch, creating it if necessary. Only a leader may call
    /// this.
    fn leader_locks(&mut self, cx: &mut ReplicaContext<'_>) -> &mut LeaderLocks {
        self.check_term(cx);
        let leader = self.leader.get_or_insert_with(|| Box::new(LeaderLocks::new(cx)));
        debug_assert_eq!(
            (leader.term, leader.range_epoch),
            (cx.raft.term(), cx.descriptor.epoch.range),
            "a leader's locks have outlived their term or range epoch"
        );
        leader
    }

    /// Drops the leader's state if its term or range epoch has ended, and rejects the requests that wait in it.
    pub(crate) fn check_term(&mut self, cx: &mut ReplicaContext<'_>) {
        let Some(leader) = &mut self.leader else { return };
        let is_same_epoch = leader.range_epoch == cx.descriptor.epoch.range;
        let is_still_leading = leader.term == cx.raft.term() && cx.is_leading;
        if is_same_epoch && is_still_leading {
            return;
        }
        // Both rejections make the sender reroute the request, to the new leader or to another shard.
        let rejection = if is_same_epoch {
            cx.descriptor.not_leader(cx.raft.leader())
        } else {
            cx.descriptor.wrong_epoch()
        };

        let cleanups = leader.decisions.take_deferred().into_iter().map(|(id, _)| id);
        for id in leader.pauses.unanswered().chain(cleanups) {
            cx.outbox.answer(id, ShardResponse::Rejected(rejection.clone()));
        }
        self.reject_waiting(|_| true, &rejection, cx.outbox);
        self.leader = None;
    }

    /// Rejects the waiting requests that `is_rejected` selects.
    pub(crate) fn reject_waiting(
        &mut self,
        mut is_rejected: impl FnMut(RequestId) -> bool,
        rejection: &Rejection,
        outbox: &mut TurnOutbox,
    ) {
        let Some(leader) = &self.leader else { return };
        let rejected = Vec::from_iter(leader.waiting.ids().filter(|id| is_rejected(*id)));
        for id in rejected {
            self.withdraw(id, outbox);
            outbox.answer(id, ShardResponse::Rejected(rejection.clone()));
        }
    }

    /// Removes a waiting request without answering it. Returns whether it was waiting.
    pub(crate) fn withdraw(&mut self, id: RequestId, outbox: &mut TurnOutbox) -> bool {
        let Some(leader) = &mut self.leader else { return false };
        let Some(request) = leader.waiting.take(id) else { return false };
        outbox.callers.unblock(request.bytes());
        true
    }

    /// Serves a request that needs no log entry. The response is emitted as an event.
    pub(crate) fn serve(
        &mut self,
        id: RequestId,
        request: LeaderRequest,
        cx: &mut ReplicaContext<'_>,
    ) -> Result<(), Rejection> {
        let leader = self.leader_locks(cx);
        let LeaderLocks { term, optimistic, waiting, pauses, .. } = leader;
        match request {
            LeaderRequest::Leave(ticket) => {
                leader.on_left(ticket, cx);
                cx.outbox.respond(id, LeaderResponse::Done);
            }
            // A different token means that the lock was broken, and that a later read has created a new one.
            LeaderRequest::Validate { reader, lock } => match optimistic.renew(cx.now, reader) {
                Some(held) if held == lock => cx.outbox.respond(id, LeaderResponse::Done),
                _ => cx.outbox.respond_with_conflict(id, None),
            },
            LeaderRequest::Release { reader } => {
                optimistic.release(reader);
                cx.outbox.respond(id, LeaderResponse::Done);
            }
            LeaderRequest::Ping => pauses.ping(id, cx.outbox),
            LeaderRequest::Pause { spans, limit_ns, snapshot, is_for_backup } => {
                // Entries that are already in the log are not paused, so the view must wait until they are applied.
                let state =
                    PauseState::Settling { id, index: cx.raft.last_mark().index, snapshot, is_for_backup };
                let pause = Pause::new(cx.now, spans, limit_ns, state);
                pauses.begin(Token(*term, cx.outbox.next_number()), pause)?;
            }
            LeaderRequest::Resume { pause, keeps_view } => {
                waiting.free(Blocker::Pause(pause));
                // A pause that has timed out, or belongs to an earlier term or range epoch, is no longer here.
                // Writers may have got through, so it is reported as broken.
                match pauses.end(cx.now, pause, keeps_view, cx.outbox) {
                    Some(resumed) if keeps_view => cx.outbox.events.push(Event::Resumed(id, resumed)),
                    _ => cx.outbox.respond(id, LeaderResponse::Broken { read: None }),
                }
            }
            other => unreachable!("{other:?} is not a request about optimistic locks, claims or pauses"),
        }
        Ok(())
    }

    /// Decides whether a command may be proposed now. `Ok(false)` means that it is waiting or has been answered.
    pub(crate) fn admit_command(
        &mut self,
        id: RequestId,
        command: &[u8],
        cx: &mut ReplicaContext<'_>,
    ) -> Result<bool, Rejection> {
        self.leader_locks(cx).admit_command(id, command, cx)
    }

    /// Serves a transaction's read or a claim, or queues it. The response is emitted as an event.
    pub(crate) fn serve_or_queue(
        &mut self,
        read: PendingRead,
        cx: &mut ReplicaContext<'_>,
    ) -> Result<(), Rejection> {
        let ReadKind::Leader(request) = &read.kind else { unreachable!("a plain read has no claims") };
        let id = read.id;
        let leader = self.leader_locks(cx);
        let wait = match &**request {
            LeaderRequest::Claim(claim) => {
                leader.serve_claim(id, claim, cx).map(ReadWait::without_reservations)
            }
            LeaderRequest::ReadMany(reads) => {
                reads.check(cx)?;
                page::serve(Requester { id, is_single: false }, reads, leader, cx)
            }
            // The reader names the lock that it holds, and expects a conflict if that is gone.
            &LeaderRequest::Read { reader, lock: known @ Some(_), .. }
                if leader.optimistic.renew(cx.now, reader) != known =>
            {
                cx.outbox.respond_with_conflict(id, None);
                None
            }
            &LeaderRequest::Read { reader, ref span, limit, reverse, .. } => {
                let spans = vec![(span.clone(), Access::Read)];
                let reads = Reads { reader: Some(reader), spans, limit, reverse, ..Reads::default() };
                reads.check(cx)?;
                page::serve(Requester { id, is_single: true }, &reads, leader, cx)
            }
            other => unreachable!("{other:?} never waits"),
        };
        match wait {
            Some(wait) => self.block(read, wait, cx),
            None => Ok(()),
        }
    }

    /// Checks a plain read against the write locks. Returns the read if it may be served now, or `None` if it
    /// waits.
    ///
    /// A read must wait for a write lock because the transaction may already have committed at its primary, and
    /// been acknowledged.
    pub(crate) fn admit_read(
        &mut self,
        read: PendingRead,
        cx: &mut ReplicaContext<'_>,
    ) -> Result<Option<PendingRead>, Rejection> {
        // This read accepts arbitrarily stale data, so it may ignore locks.
        if read.consistency == Consistency::ANY_AGE {
            return Ok(Some(read));
        }
        if_planted!(Bug::FollowerIgnoresLocks if !cx.raft.is_leader() => return Ok(Some(read)));

        let is_locked = |span: &&Span| cx.system.locks.holder(span.borrowed(), Access::Read).is_some();
        let span = match &read.kind {
            ReadKind::Query(query) => span_of(query),
            ReadKind::Custom { key, .. } => Span::Key(&key[..]),
            ReadKind::Leader(request)
                if let LeaderRequest::Changes(request) = &**request
                    && request.wait_policy() == Some(WaitPolicy::Locks)
                    && let Some(locked) = request.spans().find(is_locked) =>
            {
                locked.borrowed()
            }
            ReadKind::Leader(_) => return Ok(Some(read)),
        };

        let Some(holder) = cx.system.locks.holder(span, Access::Read) else { return Ok(Some(read)) };
        if_planted!(Bug::GetSkipsDecided if self.knows_outcome_of(holder) => return Ok(Some(read)));
        // Only leaders queue requests, so a follower redirects the read.
        if !cx.raft.is_leader() {
            let leader = cx.raft.leader().and_then(|id| cx.descriptor.node_of(id));
            return Err(Rejection::Locked { leader });
        }
        let wait = ReadWait { blocker: Blocker::Part(holder), reserved: vec![(span.copied(), Access::Read)] };
        self.block(read, wait, cx)?;
        Ok(None)
    }

    fn knows_outcome_of(&self, id: TransactionId) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.decisions.is_decided(id))
    }

    /// Queues a read behind its blocker, or rejects it as busy if the core has too many waiting requests.
    fn block(
        &mut self,
        read: PendingRead,
        ReadWait { blocker, reserved }: ReadWait,
        cx: &mut ReplicaContext<'_>,
    ) -> Result<(), Rejection> {
        let id = read.id;
        let request = Blocked::Read(read);
        let leader = self.leader_locks(cx);
        leader.make_room(request.ticket(), cx.outbox)?;
        leader.waiting.add(id, request, blocker, reserved);
        Ok(())
    }

    /// Marks a part as having exceeded its time to live, so that the requests behind it stop reserving their keys.
    pub(crate) fn on_overdue(&mut self, id: TransactionId, cx: &mut ReplicaContext<'_>) {
        self.leader_locks(cx).waiting.on_overdue(Blocker::Part(id));
    }

    /// Runs at the end of a leader's turn. Advances the pauses, and limits claims and optimistic locks to
    /// `bytes_max`.
    pub(crate) fn advance(&mut self, bytes_max: usize, cx: &mut ReplicaContext<'_>) {
        let Some(leader) = &mut self.leader else { return };
        for broken in leader.pauses.advance(&leader.waiting, &mut self.flush_guard, cx) {
            leader.waiting.free(Blocker::Pause(broken));
        }
        leader.inflight_writes.drop_applied(cx.applied.index);
        leader.shrink_to(bytes_max, cx.outbox);
    }

    /// Drops the leader's state if it is no longer needed. Returns its size, and the time at which it next needs a
    /// turn.
    pub(crate) fn end_turn(&mut self, now: Nanos) -> (usize, Option<Nanos>) {
        self.leader.take_if(|leader| leader.is_droppable(now));
        match &self.leader {
            Some(leader) => (leader.bytes(), leader.deadline(now)),
            None => (0, None),
        }
    }
}
