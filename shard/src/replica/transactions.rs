//! Connects a replica to its [`Participant`]: builds the context for its calls, applies steps, and resumes the
//! requests that have waited.
//!
//! Reads, validations and `Resume` requests are served like linearizable reads: under a lease, or after a quorum
//! has confirmed the term. Otherwise a deposed leader could validate keys that its successor has overwritten.

use super::state::Replica;
use super::work::PendingWork;
use crate::message::archive::Aligned;
use crate::message::command::CommandHead;
use crate::message::command::transaction::{Cleanup, TransactionStep};
use crate::message::request::{Rejection, RequestId, ShardResponse};
use crate::state::context::{ApplyOutcome, ReplicaContext};
use crate::state::outbox::TurnOutbox;
use crate::state::transaction::{Blocked, Participant, StepEntry, ViewNote};
use floe_raft::{EntryKind, Lazy, Nanos};

impl Replica {
    /// Whether the replica has locks, commit records, pauses or blocked requests. If not, plain requests skip all
    /// transaction checks.
    #[inline]
    pub(crate) fn has_transactions(&self) -> bool {
        self.work.participant.has_leader_locks() || self.system.locks.bytes() > 0
    }

    pub(crate) fn check_supports_transactions(&self) -> Result<(), Rejection> {
        if self.machine.internals().supports_transactions() {
            return Ok(());
        }
        Err(Rejection::BadCommand { reason: crate::machine::kinds::SHARD_WITHOUT_TRANSACTIONS.into() })
    }

    /// Calls the participant. Nothing is allocated if it stays idle, as it usually does on a follower.
    pub(crate) fn with_participant<T>(
        &mut self,
        now: Nanos,
        outbox: &mut TurnOutbox,
        call: impl FnOnce(&mut Participant, &mut ReplicaContext<'_>) -> T,
    ) -> T {
        let (mut cx, work) = self.context(now, outbox);
        let mut fresh = Participant::IDLE;
        let participant = if work.is_there() { &mut work.participant } else { &mut fresh };
        let result = call(participant, &mut cx);
        if !fresh.is_idle() {
            work.participant = fresh;
        }
        result
    }

    /// Applies a step that has passed the checks of the range epoch and the session table. Returns
    /// `None` if it is malformed or exceeds a limit. `sums` receives the results of its additions.
    pub(crate) fn apply_step(
        &mut self,
        now: Nanos,
        entry: StepEntry,
        archive: Aligned,
        sums: Option<&mut Vec<u8>>,
        outbox: &mut TurnOutbox,
    ) -> Option<ApplyOutcome> {
        let (applied, failure) =
            self.with_participant(now, outbox, |participant, cx| participant.apply(entry, archive, sums, cx));
        if let Some(why) = failure {
            self.mark_broken(why);
        }
        applied
    }

    /// Defers a cleanup if that is allowed, and otherwise proposes it after those that were deferred.
    pub(crate) fn clean_up(
        &mut self,
        now: Nanos,
        id: RequestId,
        cleanup: Cleanup,
        outbox: &mut TurnOutbox,
    ) -> Result<(), Rejection> {
        if outbox.takes_transaction_shortcuts && cleanup.may_be_deferred() {
            self.with_participant(now, outbox, |participant, cx| participant.defer(id, cleanup, cx));
            return Ok(());
        }
        self.propose_deferred_cleanups(now, outbox);
        self.propose_cleanup(now, id, cleanup, outbox)
    }

    /// Proposes the deferred cleanups. Returns whether there were any.
    pub(crate) fn propose_deferred_cleanups(&mut self, now: Nanos, outbox: &mut TurnOutbox) -> bool {
        if !self.work.participant.has_deferred_cleanups() {
            return false;
        }
        self.with_participant(now, outbox, Participant::check_term);
        let deferred = self.work.participant.leader().map(|leader| leader.decisions.take_deferred());
        let mut requests = Vec::new();
        let mut committed = Vec::new();
        for (request, cleanup) in deferred.unwrap_or_default() {
            match cleanup {
                // Each staged commit sends its own `Resolve`, but they can share an entry. A staged part also proves
                // that all replicas are new enough for `CommitAll`.
                Cleanup::Resolve { id, commits: true }
                    if self.system.locks.is_staged(id) && committed.len() < Cleanup::PARTS_MAX =>
                {
                    requests.push(request);
                    committed.push(id);
                }
                _ => self.propose_deferred(now, &[request], cleanup, outbox),
            }
        }
        if !committed.is_empty() {
            self.propose_deferred(now, &requests, Cleanup::CommitAll(committed), outbox);
        }
        true
    }

    /// Proposes one entry, whose result answers all these requests.
    fn propose_deferred(
        &mut self,
        now: Nanos,
        requests: &[RequestId],
        cleanup: Cleanup,
        outbox: &mut TurnOutbox,
    ) {
        let Err(rejection) = self.propose_cleanup(now, requests[0], cleanup.clone(), outbox) else {
            for &request in &requests[1..] {
                self.proposals.push(self.raft.last_mark(), request);
            }
            return;
        };
        for &request in requests {
            outbox.answer(request, ShardResponse::Rejected(rejection.clone()));
        }
        // Without the entry, a command that passed these locks would run into them when it is applied.
        if let Some(leader) = self.work.participant.leader() {
            for &id in cleanup.outcomes().0 {
                leader.decisions.remove(id);
            }
        }
    }

    fn propose_cleanup(
        &mut self,
        now: Nanos,
        id: RequestId,
        cleanup: Cleanup,
        outbox: &mut TurnOutbox,
    ) -> Result<(), Rejection> {
        let command = TransactionStep::Cleanup(cleanup).encode(self.descriptor.epoch.range, None);
        self.propose(now, id, EntryKind::Command, CommandHead::version_of(&command), command)?;
        outbox.stats.proposals += 1;
        Ok(())
    }

    /// Returns the note for a view of the current state, if this replica is a leader that keeps a history.
    #[inline]
    pub(crate) fn view_note(&self, now: Nanos) -> Option<ViewNote> {
        let note = self.work.participant.view_note(now, &self.raft, self.descriptor.epoch.range)?;
        self.is_leading().then_some(note)
    }

    /// Records that views of everything applied so far were published before `now`.
    pub(crate) fn on_published(&mut self, now: Nanos) {
        self.published_by = now;
        if self.work.participant.has_leader_locks() {
            self.work.participant.on_published(self.system.ownership.versioned(self.applied).index, now);
        }
    }

    /// Resumes the requests whose blockers are gone. Writes go first, so that a read with a ticket finds them in
    /// flight and waits, instead of being invalidated by them right away.
    pub(crate) fn wake(&mut self, now: Nanos, turn_bytes_max: usize, outbox: &mut TurnOutbox) {
        while let Some(leader) = self.work.participant.leader()
            && let woken = leader.waiting.take_woken(self.applied.index)
            && !woken.is_empty()
        {
            let mut reads = Vec::new();
            for (id, request) in woken {
                outbox.callers.unblock(request.bytes());
                if !outbox.callers.wants(id) {
                    outbox.callers.close(id);
                    continue;
                }
                match request {
                    Blocked::Write(command) => self.hold(id, command),
                    Blocked::Read(read) => reads.push((id, read)),
                }
            }
            self.propose_held(now, turn_bytes_max, outbox);
            for (id, read) in reads {
                if let Some(answer) = self.serve(now, read, outbox) {
                    outbox.answer(id, answer);
                }
            }
        }
        if self.work.participant.leader().is_some_and(|leader| leader.awaits_cleanups()) {
            self.propose_deferred_cleanups(now, outbox);
        }
    }

    /// Splits the replica into what its work in progress may borrow, and that work.
    pub(crate) fn context<'a>(
        &'a mut self,
        now: Nanos,
        outbox: &'a mut TurnOutbox,
    ) -> (ReplicaContext<'a>, &'a mut Lazy<PendingWork>) {
        let is_leading = self.is_leading();
        let applied = self.applied;
        let published_by = self.published_by;
        let Self { raft, descriptor, machine, system, work, last_write, .. } = self;
        let machine = &mut **machine;
        let context = ReplicaContext {
            now,
            raft,
            is_leading,
            applied,
            published_by,
            last_write,
            descriptor,
            machine,
            system,
            outbox,
        };
        (context, work)
    }
}
