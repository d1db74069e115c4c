//! Applies a transaction's log entry (a `TransactionStep`) on a replica. The result depends only on replicated state,
//! so all replicas reach the same decision.
//!
//! Locks and the lock table's size limit are checked here, and not only when the entry is proposed, because the
//! leader's check does not see the entries that are still in flight.
//!
//! If the conditions need rows from disk, a background job evaluates them and the entry is applied again when the
//! job is done. Nothing is modified before the evaluation, so the second pass never finds locks from the first.
//!
//! Invariant: a size limit may reject a part, but never keeps an accepted one from being written. The transaction may
//! have committed in other shards, so the replica could only stop, and would stop again after each restart.

use super::archived::Payload;
use super::evaluate::{Computed, Evaluation, NoOps, combine_mutations, evaluate, evaluate_now};
use super::leader_locks::LeaderLocks;
use super::lock_monitor::TIMEOUT_MIN_NS;
use super::lock_table::{Prepared, Record, Staged, Status};
use super::part::{ArchivedPart, Change, Part, check_limits};
use super::request::{Recovery, RecoveryKind};
use super::small_bytes::SmallBytes;
use super::span::Span;
use super::step::{ArchivedTransactionStep, Cleanup, STEP_VERSION_OF_0_6, TransactionId};
use crate::archive::owned;
use crate::changes::{record_write, separate_range_deletes};
use crate::command::{COMMAND_HEAD_BYTES, Stamp, number};
use crate::descriptor::KeyRange;
use crate::group::{Applied, Context};
use crate::job::{JobResult, job};
use crate::machine::CommandResult;
use crate::outbox::Event;
use crate::request::{Answer, BusyReason, Refusal};
use floe_raft::{Bug, Index, Mark, if_planted};

/// The result of the background job that evaluates the entry at this index.
pub(super) struct Pending(Index, JobResult<Evaluation>);

/// What a step's log entry says besides the step itself.
#[derive(Clone, Copy)]
pub(crate) struct StepEntry {
    /// The entry's term, and the version of its writes.
    pub(crate) at: Mark,
    pub(crate) command_version: u8,
    /// The exactly-once stamp.
    pub(crate) stamp: Option<Stamp>,
}

/// The writes of a part whose conditions hold.
struct Evaluated {
    /// Each addition and mutation is replaced by its result.
    changes: Vec<Change>,
    /// The keys of the mutations that change nothing.
    unchanged: Vec<SmallBytes>,
}

/// Applies the step of one log entry.
pub(super) struct Applier<'a, 'b> {
    pub(super) entry: StepEntry,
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
        if self.is_locked(step) {
            return Some(if step.may_wait() {
                Applied::Locked
            } else {
                refused(Refusal::Locked { leader: None })
            });
        }

        let done = match step {
            ArchivedTransactionStep::Prepare { id, primary, time_to_live_ms, part } => {
                self.evaluate(part, changes).and_then(|Evaluated { changes, unchanged }| {
                    let reads = read_locks(part, unchanged);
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
                self.evaluate(part, changes).and_then(|Evaluated { changes, unchanged }| {
                    let reads = read_locks(part, unchanged);
                    let time_to_live_ms = time_to_live_ms.into();
                    let part = Prepared { primary: owned(primary), time_to_live_ms, reads, changes };
                    self.stage(owned(id), part, record)
                })
            }
        };
        Some(done.err().unwrap_or(Applied::Command(CommandResult::Written)))
    }

    fn is_locked(&self, step: &ArchivedTransactionStep) -> bool {
        let StepEntry { at, command_version, .. } = self.entry;
        let mut is_locked = false;
        Payload::Step { step, command_version }.visit(at.index, |span, access| {
            is_locked = is_locked || self.cx.system.locks.holder(span, access).is_some();
        });
        is_locked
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
        let stamp =
            self.entry.stamp.map(|Stamp { handle, number, lowest_open }| (handle, number, lowest_open));
        self.cx.system.locks.add_staged(id, Staged { record, stamp });
        if Bug::StampNotedAtStage.is_planted() {
            return Ok(());
        }
        // A finished answer bypasses the session table, which must not report a write before it has committed.
        Err(Applied::Answered(Box::new(Answer::Written { version: self.entry.at.index })))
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
            let route = self.cx.descriptor.route();
            let recovery =
                Recovery { id, route, key, spans, kind: RecoveryKind::Record, timeout_ns: TIMEOUT_MIN_NS };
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
            leader.history.on_resolved(self.entry.at.index);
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
            let written = Answer::Written { version: self.entry.at.index };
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
        let mut changes = self.evaluate(part, changes)?.changes;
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
            let key = append.key(self.entry.at.index, position);
            if !self.cx.descriptor.range.contains(&key) {
                let reason = "a shard boundary lies just above the next key of the append's prefix: merge those shards";
                return Err(refused(Refusal::BadCommand { reason: reason.into() }));
            }
            *change = Change::Put(key, append.value.clone());
            position += 1;
        }
        Ok(())
    }

    /// Checks the part's conditions, and computes its additions and mutations.
    fn evaluate(&mut self, part: &ArchivedPart, mut changes: Vec<Change>) -> Result<Evaluated, Applied> {
        let mut no_ops = NoOps::Write;
        if self.entry.command_version >= STEP_VERSION_OF_0_6 {
            combine_mutations(&mut changes);
            no_ops = NoOps::Skip;
        }

        // Use the job's result if this is the second pass. Otherwise try to evaluate from memory, and start a job
        // if that is not possible.
        let of_job =
            self.pending.take().filter(|it| it.0 == self.entry.at.index).and_then(|it| it.1.get().cloned());
        let Some(result) = of_job.or_else(|| evaluate_now(part, &changes, no_ops, self.cx)) else {
            let part = Part { checks: owned(&part.checks), changes };
            let state = self.cx.view();
            let (job, result) = job(move || evaluate(&part, no_ops, &state));
            *self.pending = Some(Pending(self.entry.at.index, result));
            return Err(Applied::Awaits(job));
        };

        let mut results =
            result.map_err(|at| Applied::Command(CommandResult::ConditionFailed(at)))?.into_iter();
        let mut unchanged = Vec::new();
        changes.retain_mut(|change| {
            let (Change::Add(key, _) | Change::Mutate(key, _)) = change else { return true };
            let key = key.clone();
            let Computed::Write(value) = results.next().expect("each of them has a result") else {
                unchanged.push(key);
                return false;
            };
            if let (Change::Add(..), Some(sums)) = (&change, &mut self.sums) {
                sums.extend(value.as_deref().and_then(number).expect("a sum is a number").to_le_bytes());
            }
            *change = match value {
                Some(value) => Change::Put(key, value),
                None => Change::Delete(key),
            };
            true
        });
        Ok(Evaluated { changes, unchanged })
    }

    /// Applies puts and deletes to the state machine, as a plain command without conditions.
    fn write_changes(&mut self, changes: Vec<Change>) {
        if let Some(leader) = &mut self.leader
            && changes.iter().any(|it| !matches!(it, Change::Put(..)))
        {
            leader.history.last_delete = self.entry.at.index;
        }

        let at = self.entry.at;
        let range = &self.cx.descriptor.range;
        let changes = clipped(changes, range);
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

/// Clips the range deletes to the shard, because a split leaves a prepared one whole.
///
/// Clipping replaces a bound with the split key, which may be thousands of times as long. Overlapping ranges are
/// therefore merged first, so that each of the shard's bounds is used at most once.
fn clipped(changes: Vec<Change>, range: &KeyRange) -> Vec<Change> {
    let is_outside =
        |change: &Change| matches!(change, Change::DeleteRange(..)) && !change.span().lies_in(range);
    if !changes.iter().any(is_outside) {
        return changes;
    }
    if_planted!(Bug::RangesClippedSingly => return crate::planted::clip_singly(changes, range));
    let (deleted, others) = separate_range_deletes(changes.iter(), |change| change.span().slices());
    let deleted = deleted.filter_map(|span| span.copied().clip(range));
    let deleted = deleted.map(|own| Change::DeleteRange(own.start.into(), own.end.into()));
    deleted.chain(others.cloned()).collect()
}

/// The spans that need a read lock: those of the conditions, and the keys whose mutations have changed nothing. A
/// condition's key is left out if one of the part's first writes locks it anyway.
fn read_locks(part: &ArchivedPart, unchanged: Vec<SmallBytes>) -> Vec<Span> {
    let is_written = |span| part.written_spans().take(8).any(|it| it == span);
    let spans = part.checks().map(|check| check.span()).filter(|_| !Bug::ReadsNotLocked.is_planted());
    let checked = spans.filter(|span| !is_written(*span)).map(|span| span.copied());
    checked.chain(unchanged.into_iter().map(Span::Key)).collect()
}
