//! How a replica applies a [`Step`].
//!
//! Locks and the table's bound are tested here, and not only where an entry is proposed, because entries in flight
//! don't see each other. Nothing changes before the verdict is there, so an entry that waits for the disk never meets
//! its own locks.

use super::judge::{Verdict, judge, judge_now};
use super::lock_table::{Prepared, Record};
use super::part::{Change, Part};
use super::request::{Event, Recovery};
use super::span::Span;
use super::step::{Cleanup, Step, TransactionId};
use super::waiting::Blocker;
use super::watch::PATIENCE_MIN_NS;
use crate::command::COMMAND_HEAD_BYTES;
use crate::group::{Applied, Replica};
use crate::machine::{CommandResult, JobDone};
use crate::outbox::Outbox;
use crate::request::{Answer, BusyReason, Refusal};
use floe_raft::{Bug, Index, Mark, Nanos};
use std::sync::{Arc, OnceLock};

/// Where a job leaves its verdict on the entry at this index.
pub(crate) struct AwaitedVerdict(Index, Arc<OnceLock<Verdict>>);

fn refused(refusal: Refusal) -> Applied {
    Applied::Answered(Box::new(Answer::Refused(refusal)))
}

impl Replica {
    /// Applies the step at `at`, which has passed the range epoch and the session table.
    pub(crate) fn apply_step(&mut self, now: Nanos, at: Mark, step: Step, outbox: &mut Outbox) -> Applied {
        if !step.lies_in(&self.descriptor.range) {
            return Applied::Command(CommandResult::OutOfRange);
        }
        if let (Some(part), Some(locks)) = (step.part(), self.sessions.locks())
            && part.spans().any(|(span, access)| locks.holder(span.borrowed(), access).is_some())
        {
            return if step.may_wait() { Applied::Locked } else { refused(Refusal::Locked { leader: None }) };
        }
        let done = match step {
            Step::Prepare { id, primary, time_to_live_ms, part } => self.judged(at, part).and_then(|part| {
                let reads = read_locks(&part);
                self.prepare(id, Prepared { primary, time_to_live_ms, reads, changes: part.changes })
            }),
            Step::Commit { id, primary, others, part } => {
                self.commit(at, id, Record { primary, others }, part, outbox)
            }
            Step::Cleanup(cleanup) => self.clean_up(now, at, cleanup, outbox),
        };
        done.err().unwrap_or(Applied::Command(CommandResult::Written))
    }

    fn prepare(&mut self, id: TransactionId, part: Prepared) -> Result<(), Applied> {
        self.check_room(part.size())?;
        // The primary may commit at any moment from now on, so a write lock counts as a write.
        if !Bug::WriteLockKeepsReaders.is_planted() {
            self.break_optimistic_locks(&part.changes);
        }
        self.sessions.change_locks(|locks| locks.add_part(id, part));
        Ok(())
    }

    fn commit(
        &mut self,
        at: Mark,
        id: TransactionId,
        record: Record,
        part: Part,
        outbox: &mut Outbox,
    ) -> Result<(), Applied> {
        let is_alone = record.others.is_empty();
        if !is_alone {
            if self.sessions.locks().is_some_and(|it| it.is_barred(id)) && !Bug::WatermarkIgnored.is_planted()
            {
                return Err(refused(Refusal::Aborted));
            }
            self.check_room(record.size())?;
        }
        let part = self.judged(at, part)?;
        self.write_changes(at, part.changes);
        if !is_alone {
            if self.raft.is_leader() {
                let Record { primary, others: spans } = record.clone();
                let recovery =
                    Recovery { id, primary, spans, has_record: true, patience_ns: PATIENCE_MIN_NS };
                outbox.transaction_events.push(Event::Recover(recovery));
            }
            self.sessions.change_locks(|locks| locks.add_record(id, record));
        }
        Ok(())
    }

    fn clean_up(
        &mut self,
        now: Nanos,
        at: Mark,
        cleanup: Cleanup,
        outbox: &mut Outbox,
    ) -> Result<(), Applied> {
        match cleanup {
            Cleanup::Resolve { id, commits } => {
                if let Some(part) =
                    self.sessions.change_locks(|locks| locks.take_part(id)).filter(|_| commits)
                {
                    self.write_changes(at, part.changes);
                }
                self.wake(now, Blocker::Part(id), outbox);
            }
            Cleanup::CheckStatus { id, .. } => {
                if self.sessions.locks().is_none_or(|locks| !locks.records().contains_key(&id)) {
                    self.sessions.change_locks(|locks| locks.bar(id));
                    return Err(refused(Refusal::Aborted));
                }
            }
            Cleanup::Forget(ids) => {
                self.sessions.change_locks(|locks| ids.iter().for_each(|id| locks.forget(*id)))
            }
        }
        Ok(())
    }

    fn check_room(&self, bytes: usize) -> Result<(), Applied> {
        match self.sessions.locks().unwrap_or(&Default::default()).has_room_for(bytes) {
            true => Ok(()),
            false => Err(refused(Refusal::Busy(BusyReason::LogMemory))),
        }
    }

    /// The part with puts for its additions, if its conditions hold.
    fn judged(&mut self, at: Mark, mut part: Part) -> Result<Part, Applied> {
        let awaited = self.work.verdict.is_some().then(|| self.work.verdict.take()).flatten();
        let awaited = awaited.filter(|it| it.0 == at.index).and_then(|it| it.1.get().cloned());
        let state = self.transaction_view();
        let Some(verdict) = awaited.or_else(|| judge_now(&part, &state)) else {
            let place = Arc::new(OnceLock::new());
            self.work.verdict = Some(AwaitedVerdict(at.index, Arc::clone(&place)));
            return Err(Applied::Awaits(Box::new(move || {
                place.set(judge(&part, &state)?).expect("only this job sets it");
                Ok(JobDone::Done)
            })));
        };
        let mut sums =
            verdict.map_err(|at| Applied::Command(CommandResult::ConditionFailed(at)))?.into_iter();
        for change in &mut part.changes {
            if let Change::Add(key, _) = change {
                let sum = sums.next().expect("each addition has a sum");
                *change = Change::Put(key.clone(), sum.to_string().as_str().into());
            }
        }
        Ok(part)
    }

    /// Has the machine apply puts and deletes, as a plain command without conditions.
    fn write_changes(&mut self, at: Mark, mut changes: Vec<Change>) {
        self.break_optimistic_locks(&changes);
        let range = &self.descriptor.range;
        for change in &mut changes {
            if let Change::DeleteRange(start, end) = change
                && let Some(own) = Span::Range(start.clone(), end.clone()).clip(range)
            {
                (*start, *end) = (own.start.into(), own.end.into());
            }
        }
        if changes.is_empty() {
            return;
        }
        let command = Part { checks: Vec::new(), changes }.encode_plain(0);
        let result = command.map(|command| self.machine.apply(at, &command[COMMAND_HEAD_BYTES..], range));
        if result != Some(CommandResult::Written) {
            self.break_down(format!(
                "entry {at} commits a transaction, but the state machine says {result:?}"
            ));
        }
    }

    fn break_optimistic_locks(&mut self, changes: &[Change]) {
        if let Some(tenure) = self.work.tenure.is_some().then(|| self.work.tenure.as_mut()).flatten() {
            changes.iter().for_each(|change| tenure.optimistic.on_write(change.span().borrowed()));
        }
    }
}

/// What a part has read, without the keys that one of its first effects locks anyway.
fn read_locks(part: &Part) -> Vec<Span> {
    let is_written = |span: &Span<_>| part.changes.iter().take(8).any(|change| change.span() == *span);
    let spans = part.checks.iter().map(|check| check.span()).filter(|_| !Bug::ReadsNotLocked.is_planted());
    spans.filter(|span| !is_written(span)).map(Span::cloned).collect()
}
