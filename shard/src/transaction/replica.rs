//! What a replica does for its [`Participant`]: it proposes entries, and takes up the requests that have waited.
//!
//! Reads, validations and the ends of pauses come here as linearizable reads do: under a lease, or once a quorum has
//! confirmed the term. Otherwise a deposed leader would vouch for keys that its successor has written.

use super::waiting::{Blocked, Blocker};
use super::{Cleanup, Participant, Step};
use crate::group::{Applied, Context, Replica};
use crate::outbox::Outbox;
use crate::request::Refusal;
use floe_raft::{Mark, Nanos};

impl Replica {
    /// Whether the replica has locks, commit records, pauses or blocked requests. If not, plain requests skip them.
    #[inline]
    pub(crate) fn has_transactions(&self) -> bool {
        self.work.participant.has_leader_locks() || self.system.locks.bytes() > 0
    }

    pub(crate) fn check_takes_transactions(&self) -> Result<(), Refusal> {
        let refusal = || Refusal::BadCommand { reason: "the state machine takes no transactions".into() };
        self.machine.takes_transactions().then_some(()).ok_or_else(refusal)
    }

    /// Calls the participant. Nothing is allocated for one that stays idle, as a follower's mostly does.
    pub(crate) fn with_participant<T>(
        &mut self,
        now: Nanos,
        outbox: &mut Outbox,
        call: impl FnOnce(&mut Participant, &mut Context<'_>) -> T,
    ) -> T {
        let ((mut cx, work), mut fresh) = (Context::of(self, now, outbox), Participant::IDLE);
        let result = call(if work.is_there() { &mut work.participant } else { &mut fresh }, &mut cx);
        if !fresh.is_idle() {
            work.participant = fresh;
        }
        result
    }

    /// Applies the step at `at`, which has passed the range epoch and the session table.
    pub(crate) fn apply_step(&mut self, now: Nanos, at: Mark, step: Step, outbox: &mut Outbox) -> Applied {
        let resolved = if let Step::Cleanup(Cleanup::Resolve { id, .. }) = step { Some(id) } else { None };
        let (applied, failure) = self.with_participant(now, outbox, |it, cx| it.apply(at, step, cx));
        failure.into_iter().for_each(|why| self.break_down(why));
        resolved.into_iter().for_each(|id| self.wake(now, Blocker::Part(id), outbox));
        applied
    }

    /// A lock or a pause is gone. Reads are served now, and writes are proposed with the next turn.
    pub(crate) fn wake(&mut self, now: Nanos, gone: Blocker, outbox: &mut Outbox) {
        for (id, request) in self.with_participant(now, outbox, |it, cx| it.take_woken(gone, cx)) {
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
