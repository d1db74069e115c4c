//! Applies a transaction's log entry (a `TransactionStep`) on a replica. The result depends only on replicated state,
//! so all replicas reach the same decision.
//!
//! Locks and the lock table's size limit are checked here, and not only when the entry is proposed, because the
//! leader's check does not see the entries that are still in flight.
//!
//! If the conditions need rows from disk, a background job evaluates them and the entry is applied again when the
//! job is done. Nothing is modified before the evaluation, so the second pass never finds locks from the first.

use super::evaluate::{Evaluation, evaluate, evaluate_now};
use super::leader_locks::LeaderLocks;
use super::lock_monitor::TIMEOUT_MIN_NS;
use super::lock_table::{Prepared, Record, Staged, Status};
use super::part::{ArchivedPart, Change, Part, check_limits};
use super::request::{Recovery, RecoveryKind};
use super::small_bytes::SmallBytes;
use super::span::{Access, Span};
use super::step::{ArchivedTransactionStep, Cleanup, TransactionId};
use crate::archive::owned;
use crate::changes::record_write;
use crate::command::{COMMAND_HEAD_BYTES, Stamp, number};
use crate::group::{Applied, Context};
use crate::job::{JobResult, job};
use crate::machine::CommandResult;
use crate::outbox::Event;
use crate::request::{Answer, BusyReason, Refusal};
use floe_raft::{Bug, Index, Mark, if_planted};

/// The result of the background job that evaluates the entry at this index.
pub(super) struct Pending(Index, JobResult<Evaluation>);

/// Applies the step of one log entry.
pub(super) struct Applier<'a, 'b> {
    pub(super) at: Mark,
    /// The entry's exactly-once stamp.
    pub(super) stamp: Option<Stamp>,
    /// Receives the result of each addition as a little-endian `i64`, if the caller wants a reply.
    pub(super) sums: Option<&'a mut Vec<u8>>,
    pub(super) cx: &'a mut Context<'b>,
    pub(super) leader: Option<&'a mut LeaderLocks>,
    pub(super) pending: &'a mut Option<Pending>,
    /// A fatal error, after which the replica must stop.
    pub(super) failure: Option<String>,
}

fn refused(refusal: Refusal) -> Applied {
    Applied::Answered(Box::new(Answer::Refused(refusal)))
}

/// The result of `CheckStatus` for a staged part, and of `Decide` without one.
const NOT_DECIDED: Applied = Applied::Command(CommandResult::ConditionFailed(0));

impl Applier<'_, '_> {
    /// Applies a step that has passed the checks of the range epoch and the session table. Returns `None` if it
    /// exceeds a limit.
    pub(super) fn apply(&mut self, step: &ArchivedTransactionStep) -> Option<Applied> {
        let mut changes = Vec::new();
        if let Some(part) = step.part() {
            changes = owned(&part.changes);
            check_limits(part.checks(), &changes).ok()?;
        }
        if step.locks_for().is_some() && changes.iter().any(|it| matches!(it, Change::Append(_))) {
            return None;
        }
        if !step.lies_in(&self.cx.descriptor.range) {
            return Some(Applied::Command(CommandResult::OutOfRange));
        }

        // The leader proposes a single-shard commit again once the lock is gone. Any other step is rejected,
        // because its transaction may hold locks and must not wait.
        let is_locked = |(span, access)| self.cx.system.locks.holder(span, access).is_some();
        if step.part().is_some_and(|part| part.spans().any(is_locked)) {
            return Some(if step.may_wait() {
                Applied::Locked
            } else {
                refused(Refusal::Locked { leader: None })
            });
        }

        let done = match step {
            ArchivedTransactionStep::Prepare { id, primary, time_to_live_ms, part } => {
                self.evaluate(part, changes).and_then(|changes| {
                    let reads = read_locks(part);
                    let time_to_live_ms = time_to_live_ms.into();
                    self.prepare(
                        owned(id),
                        Prepared { primary: owned(primary), time_to_live_ms, reads, changes },
                    )
                })
            }
            // A single-shard commit has no parts to resolve, so it needs no record and cannot be barred.
            ArchivedTransactionStep::Commit { others, part, .. } if others.is_empty() => {
                self.write_part(part, changes)
            }
            ArchivedTransactionStep::Commit { id, primary, others, part } => {
                self.commit(owned(id), Record { key: owned(primary), others: owned(others) }, part, changes)
            }
            ArchivedTransactionStep::Cleanup(cleanup) => self.clean_up(owned(cleanup)),
            ArchivedTransactionStep::Stage { id, primary, witness, hulls, time_to_live_ms, part } => {
                let others =
                    if witness[..] == primary[..] { owned(hulls) } else { vec![Span::Key(owned(primary))] };
                let record = Record { key: owned(witness), others };
                self.evaluate(part, changes).and_then(|changes| {
                    let reads = read_locks(part);
                    let time_to_live_ms = time_to_live_ms.into();
                    let part = Prepared { primary: owned(primary), time_to_live_ms, reads, changes };
                    self.stage(owned(id), part, record)
                })
            }
        };
        Some(done.err().unwrap_or(Applied::Command(CommandResult::Written)))
    }

    fn prepare(&mut self, id: TransactionId, part: Prepared) -> Result<(), Applied> {
        self.check_room(part.size())?;
        if_planted!(Bug::WriteLockKeepsReaders => self.leader = None);
        // The primary may commit at any moment from now on without this shard knowing, so optimistic locks must
        // treat the write lock as a write.
        self.break_optimistic_locks(&part.changes);
        self.cx.system.locks.add_part(id, part);
        Ok(())
    }

    fn stage(&mut self, id: TransactionId, part: Prepared, record: Record) -> Result<(), Applied> {
        // The transaction may have been aborted after `CheckStatus` found this part missing.
        if self.cx.system.locks.is_barred(id) && !Bug::StageIgnoresWatermark.is_planted() {
            return Err(refused(Refusal::Aborted));
        }
        self.check_room(part.size() + record.size())?;
        self.prepare(id, part)?;
        let stamp = self.stamp.map(|Stamp { handle, number, lowest_open }| (handle, number, lowest_open));
        self.cx.system.locks.add_staged(id, Staged { record, stamp });
        if Bug::StampNotedAtStage.is_planted() {
            return Ok(());
        }
        // A finished answer bypasses the session table, which must not report a write before it has committed.
        Err(Applied::Answered(Box::new(Answer::Written { version: self.at.index })))
    }

    /// Applies the primary's part, which commits the whole transaction.
    fn commit(
        &mut self,
        id: TransactionId,
        record: Record,
        part: &ArchivedPart,
        changes: Vec<Change>,
    ) -> Result<(), Applied> {
        // A participant may have discarded its part after `CheckStatus` barred this id.
        if self.cx.system.locks.is_barred(id) && !Bug::WatermarkIgnored.is_planted() {
            return Err(refused(Refusal::Aborted));
        }
        // Check for room first, because the record must be stored once the part is written.
        self.check_room(record.size())?;
        self.write_part(part, changes)?;
        // Start resolving the other parts immediately. If this leader fails, the next one finds the record.
        if self.cx.raft.is_leader() {
            let Record { key, others: spans } = record.clone();
            let recovery =
                Recovery { id, key, spans, kind: RecoveryKind::Record, timeout_ns: TIMEOUT_MIN_NS };
            self.cx.outbox.events.push(Event::Recover(recovery));
        }
        self.cx.system.locks.add_record(id, record);
        Ok(())
    }

    fn clean_up(&mut self, cleanup: Cleanup) -> Result<(), Applied> {
        let locks = &mut self.cx.system.locks;
        match cleanup {
            Cleanup::Resolve { id, commits } => self.resolve(&[id], commits),
            Cleanup::CommitAll(ids) => self.resolve(&ids, true),
            Cleanup::CheckStatus { id, key } => match locks.status(id, &key) {
                Status::Committed => {}
                Status::Staged => return Err(NOT_DECIDED),
                // Reporting an abort is safe only if the transaction can never commit afterwards.
                Status::Unknown => {
                    locks.bar(id);
                    return Err(refused(Refusal::Aborted));
                }
            },
            Cleanup::Decide { id, primary, commits } => match locks.status(id, &primary) {
                Status::Staged => self.resolve(&[id], commits),
                Status::Committed | Status::Unknown => return Err(NOT_DECIDED),
            },
            Cleanup::Forget(ids) => ids.into_iter().for_each(|id| locks.forget(id)),
        }
        Ok(())
    }

    /// Writes or discards prepared parts, and ignores those that are already resolved. They can be written as one
    /// command, because they write different keys and the lock table is smaller than the largest command.
    fn resolve(&mut self, ids: &[TransactionId], commits: bool) {
        let mut changes = Vec::new();
        for &id in ids {
            let staged = self.cx.system.locks.take_staged(id);
            let Some(part) = self.cx.system.locks.take_part(id).filter(|_| commits) else { continue };
            if let Some(staged) = staged {
                self.record_staged_commit(id, &part.primary, staged);
            }
            changes.extend(part.changes);
        }
        // This breaks no optimistic lock. The parts did that when they took their locks, and whoever has read their
        // keys since has got the new values.
        self.write_changes(changes);
        if let Some(leader) = &mut self.leader {
            for id in ids.iter() {
                leader.on_resolved(*id, commits);
            }
            leader.history.on_resolved(self.at.index);
        }
    }

    fn record_staged_commit(
        &mut self,
        id: TransactionId,
        primary: &SmallBytes,
        Staged { record, stamp }: Staged,
    ) {
        // The result is stored even if the session table is full, because the write can no longer be rejected.
        if let Some((handle, number, lowest_open)) = stamp {
            let written = Answer::Written { version: self.at.index };
            let index = self.cx.applied.index + 1;
            self.cx.system.sessions.record(index, Stamp { handle, number, lowest_open }, &written);
        }
        if record.key == *primary || !Bug::NoReceipt.is_planted() {
            self.cx.system.locks.add_record(id, record);
        }
    }

    fn check_room(&self, bytes: usize) -> Result<(), Applied> {
        let has_room = self.cx.system.locks.has_room_for(bytes);
        has_room.then_some(()).ok_or_else(|| refused(Refusal::Busy(BusyReason::LogMemory)))
    }

    fn write_part(&mut self, part: &ArchivedPart, changes: Vec<Change>) -> Result<(), Applied> {
        let mut changes = self.evaluate(part, changes)?;
        self.stamp_keys(&mut changes)?;
        self.break_optimistic_locks(&changes);
        self.write_changes(changes);
        Ok(())
    }

    /// Replaces each append with a put of its versionstamped key.
    fn stamp_keys(&self, changes: &mut [Change]) -> Result<(), Applied> {
        let mut position = 0;
        for change in changes {
            let Change::Append(append) = change else { continue };
            let key = append.key(self.at.index, position);
            if !self.cx.descriptor.range.contains(&key) {
                let reason =
                    "a shard boundary lies above the next key of the append's prefix: merge those shards";
                return Err(refused(Refusal::BadCommand { reason: reason.into() }));
            }
            *change = Change::Put(key, append.value.clone());
            position += 1;
        }
        Ok(())
    }

    /// Checks the part's conditions. If they hold, returns its writes with each addition and mutation replaced by its
    /// result.
    fn evaluate(&mut self, part: &ArchivedPart, mut changes: Vec<Change>) -> Result<Vec<Change>, Applied> {
        // Use the job's result if this is the second pass. Otherwise try to evaluate from memory, and start a job
        // if that is not possible.
        let of_job =
            self.pending.take().filter(|it| it.0 == self.at.index).and_then(|it| it.1.get().cloned());
        let Some(result) = of_job.or_else(|| evaluate_now(part, &changes, self.cx)) else {
            let part = Part { checks: owned(&part.checks), changes };
            let state = self.cx.view();
            let (job, result) = job(move || evaluate(&part, &state));
            *self.pending = Some(Pending(self.at.index, result));
            return Err(Applied::Awaits(job));
        };

        let mut values =
            result.map_err(|at| Applied::Command(CommandResult::ConditionFailed(at)))?.into_iter();
        for change in &mut changes {
            if let Change::Add(key, _) | Change::Mutate(key, _) = change {
                let key = key.clone();
                let value = values.next().expect("each of them has a result");
                if let (Change::Add(..), Some(sums)) = (&change, &mut self.sums) {
                    sums.extend(value.as_deref().and_then(number).expect("a sum is a number").to_le_bytes());
                }
                *change = match value {
                    Some(value) => Change::Put(key, value),
                    None => Change::Delete(key),
                };
            }
        }
        Ok(changes)
    }

    /// Applies puts and deletes to the state machine, as a plain command without conditions.
    fn write_changes(&mut self, mut changes: Vec<Change>) {
        if let Some(leader) = &mut self.leader
            && changes.iter().any(|it| !matches!(it, Change::Put(..)))
        {
            leader.history.last_delete = self.at.index;
        }

        // A split leaves a prepared range delete whole, so clip it to this shard now.
        let at = self.at;
        let range = &self.cx.descriptor.range;
        for change in &mut changes {
            if let Change::DeleteRange(start, end) = change
                && let Some(own) = Span::Range(start.clone(), end.clone()).clip(range)
            {
                *start = own.start.into();
                *end = own.end.into();
            }
        }

        if changes.is_empty() {
            return;
        }
        let command = Part { checks: Vec::new(), changes }.encode_plain(0);
        let payload = command.as_ref().map(|command| &command[COMMAND_HEAD_BYTES..]);
        let result = payload.map(|payload| self.cx.machine.apply(at, payload, range));
        if let (Some(payload), Some(CommandResult::Written)) = (payload, &result) {
            *self.cx.last_write = at.index;
            if_planted!(Bug::ResolveNotRecorded => return);
            record_write(self.cx.system, self.cx.machine, at.index, payload);
        } else {
            self.failure =
                Some(format!("entry {at} commits a transaction, but the state machine returned {result:?}"));
        }
    }

    fn break_optimistic_locks(&mut self, changes: &[Change]) {
        if let Some(leader) = &mut self.leader {
            for change in changes.iter() {
                leader.optimistic.on_write(change.span().borrowed());
            }
        }
    }
}

/// The spans that need a read lock. A key that one of the part's first writes locks anyway is left out.
fn read_locks(part: &ArchivedPart) -> Vec<Span> {
    let is_written = |span| part.spans().take(8).any(|it| it == (span, Access::Write));
    let spans = part.checks().map(|check| check.span()).filter(|_| !Bug::ReadsNotLocked.is_planted());
    spans.filter(|span| !is_written(*span)).map(|span| span.copied()).collect()
}
