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

use super::evaluate::{
    Computed, Evaluated, Evaluation, NoOpPolicy, Rules, combine_mutations, evaluate, evaluate_now,
};
use super::leader_locks::LeaderLocks;
use crate::machine::job::{JobResult, job};
use crate::machine::{CommandResult, Job};
use crate::message::archive::{Aligned, owned};
use crate::message::command::changes::separate_range_deletes;
use crate::message::command::transaction::{
    ArchivedChange, ArchivedPart, ArchivedTransactionStep, Change, Cleanup, Part, Payload,
    STEP_VERSION_CHECKED_APPENDS, STEP_VERSION_PRECISE_MUTATIONS, SmallBytes, Span, TransactionId,
    check_limits,
};
use crate::message::command::{COMMAND_HEAD_BYTES, Stamp, parse_counter};
use crate::message::descriptor::KeyRange;
use crate::message::leader_request::{RecoveryKind, TransactionRecovery};
use crate::message::request::{BusyReason, Rejection, ShardResponse};
use crate::state::context::{ApplyOutcome, ReplicaContext};
use crate::state::locks::{CommitRecord, PreparedPart, StagedInfo, WitnessStatus};
use crate::state::output::Event;
use crate::state::system_state::record_write;
use floe_raft::{Mark, Nanos, if_planted};

/// How long a [`TransactionRecovery`] may take at first before it is repeated. The time grows with the age of the part
/// or record, up to `TIMEOUT_MAX_NS` in `multi_raft/transaction.rs`.
pub(crate) const TIMEOUT_MIN_NS: Nanos = 1_000_000_000;

/// The background job that evaluates an entry's conditions.
pub(super) struct PendingEvaluation {
    /// The version of the entry.
    version: u64,
    result: JobResult<Evaluation>,
}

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
struct EvaluatedWrites {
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
    pub(super) cx: &'a mut ReplicaContext<'b>,
    pub(super) leader: Option<&'a mut LeaderLocks>,
    pub(super) pending: &'a mut Option<PendingEvaluation>,
    /// The puts and deletes that the step has produced. The state machine gets them last.
    pub(super) writes: Vec<Change>,
}

/// What happened to a step. Only `Applied`, `Staged`, a rejected `CheckStatus` and an append that has to raise the
/// shard's versions first change replicated state.
enum StepResult {
    /// The step took effect. For `CheckStatus`, the transaction has committed.
    Applied,
    /// The part is staged and its keys are locked. Whether the transaction commits is still open.
    Staged,
    /// See [`ShardResponse::Undecided`].
    Undecided,
    /// The condition, addition or mutation with this number failed.
    ConditionFailed(u32),
    /// A key is outside the shard's range.
    OutOfRange,
    /// A single-shard commit ran into a lock. The leader proposes it again once the lock is gone.
    Blocked,
    Rejected(Rejection),
    /// The conditions need rows from disk. The entry is applied again when this job is done.
    NeedsRows(Job),
}

/// The lock table has no room for a part or a record.
const TABLE_FULL: StepResult = StepResult::Rejected(Rejection::Busy(BusyReason::LogMemory));

impl StepResult {
    fn into_outcome(self, version: u64) -> ApplyOutcome {
        match self {
            Self::Applied => ApplyOutcome::Command(CommandResult::Written),
            // A finished answer bypasses the session table, which must not report a write before it has committed.
            Self::Staged => ApplyOutcome::Answered(Box::new(ShardResponse::Written { version })),
            Self::Undecided => ApplyOutcome::Answered(Box::new(ShardResponse::Undecided)),
            Self::ConditionFailed(condition) => {
                ApplyOutcome::Command(CommandResult::ConditionFailed(condition))
            }
            Self::OutOfRange => ApplyOutcome::Command(CommandResult::OutOfRange),
            Self::Blocked => ApplyOutcome::Locked,
            Self::Rejected(rejection) => ApplyOutcome::Answered(Box::new(ShardResponse::Rejected(rejection))),
            Self::NeedsRows(job) => ApplyOutcome::NeedsRows(job),
        }
    }
}

impl Applier<'_, '_> {
    /// Applies a step that has passed the checks of the range epoch and the session table. The first result is `None`
    /// if it is malformed or exceeds a limit. The second is a fatal error, after which the replica must stop.
    pub(super) fn apply(mut self, archive: Aligned) -> (Option<ApplyOutcome>, Option<String>) {
        let outcome = self.apply_except_writes(&archive);
        // A commit may have 16 MiB, and the state machine and the watches each make a copy. The archive is therefore
        // freed before that, as soon as the writes that share its long values are encoded.
        drop(archive);
        (outcome, self.write_to_machine().err())
    }

    /// Does all of a step except writing its rows, which it leaves in `writes`.
    fn apply_except_writes(&mut self, archive: &Aligned) -> Option<ApplyOutcome> {
        let step = ArchivedTransactionStep::validate(archive)?;
        let mut changes = Vec::new();
        if let Some(part) = step.part() {
            changes = changes_of(part, archive, step.locking_transaction().is_some());
            check_limits(part.checks(), &changes).ok()?;
        }
        // An append's key contains the version of the commit, which is not known when a part is locked.
        if step.locking_transaction().is_some()
            && changes.iter().any(|change| matches!(change, Change::Append(_)))
        {
            return None;
        }

        let result = self.execute(step, changes);
        debug_assert!(
            self.cx.system.locks.has_room_for(0),
            "entry {} has overfilled the lock table: {} bytes",
            self.entry.at,
            self.cx.system.locks.bytes()
        );
        Some(result.into_outcome(self.entry.at.index))
    }

    /// Executes a step that is within the limits. `changes` are the writes of its part.
    fn execute(&mut self, step: &ArchivedTransactionStep, changes: Vec<Change>) -> StepResult {
        if !step.is_within(&self.cx.descriptor.range) {
            return StepResult::OutOfRange;
        }
        if self.is_locked(step) {
            if step.may_wait() {
                return StepResult::Blocked;
            }
            // The transaction may hold locks in other shards, so waiting could deadlock.
            return StepResult::Rejected(Rejection::Locked { leader: None });
        }

        match step {
            ArchivedTransactionStep::Prepare { id, primary, time_to_live_ms, part } => {
                match self.evaluate_for_locking(part, changes, owned(primary), time_to_live_ms.into()) {
                    Ok(part) => self.prepare(owned(id), part),
                    Err(not_applied) => not_applied,
                }
            }
            ArchivedTransactionStep::Stage {
                id,
                primary,
                witness,
                covering_spans,
                time_to_live_ms,
                part,
            } => {
                // The primary's record names all parts, and every other one names only the primary.
                let is_primary = witness[..] == primary[..];
                let spans_to_resolve =
                    if is_primary { owned(covering_spans) } else { vec![Span::Key(owned(primary))] };
                let record = CommitRecord { key: owned(witness), spans_to_resolve };
                match self.evaluate_for_locking(part, changes, owned(primary), time_to_live_ms.into()) {
                    Ok(part) => self.stage(owned(id), part, record),
                    Err(not_applied) => not_applied,
                }
            }
            // A single-shard commit has no parts to resolve, so it needs no record and cannot be barred.
            ArchivedTransactionStep::Commit { others, part, .. } if others.is_empty() => {
                match self.write_part(part, changes) {
                    Ok(()) => StepResult::Applied,
                    Err(not_applied) => not_applied,
                }
            }
            ArchivedTransactionStep::Commit { id, primary, others, part } => {
                let record = CommitRecord { key: owned(primary), spans_to_resolve: owned(others) };
                self.commit(owned(id), record, part, changes)
            }
            ArchivedTransactionStep::Cleanup(cleanup) => self.clean_up(owned(cleanup)),
        }
    }

    fn is_locked(&self, step: &ArchivedTransactionStep) -> bool {
        let StepEntry { at, command_version, .. } = self.entry;
        let mut is_locked = false;
        Payload::Step { step, command_version }.visit(at.index, |span, access| {
            is_locked = is_locked || self.cx.system.locks.holder(span, access).is_some();
        });
        is_locked
    }

    fn prepare(&mut self, id: TransactionId, part: PreparedPart) -> StepResult {
        if !self.cx.system.locks.has_room_for(part.size()) {
            return TABLE_FULL;
        }
        self.lock_part(id, part);
        StepResult::Applied
    }

    fn stage(&mut self, id: TransactionId, part: PreparedPart, record: CommitRecord) -> StepResult {
        // The transaction may have been aborted after `CheckStatus` found this part missing.
        if self.cx.system.locks.is_barred(id) {
            return StepResult::Rejected(Rejection::Aborted);
        }
        // Reserve room for the record now, because resolving the part must not fail.
        if !self.cx.system.locks.has_room_for(part.size() + record.size()) {
            return TABLE_FULL;
        }
        self.lock_part(id, part);
        let stamp = self.entry.stamp.map(|stamp| (stamp.handle, stamp.number, stamp.lowest_open));
        self.cx.system.locks.add_staged(id, StagedInfo { record, stamp });
        StepResult::Staged
    }

    fn lock_part(&mut self, id: TransactionId, part: PreparedPart) {
        // The primary may commit at any moment from now on without this shard knowing, so optimistic locks must
        // treat the write lock as a write.
        self.break_optimistic_locks(&part.changes);
        self.cx.system.locks.add_part(id, part);
    }

    /// Applies the primary's part, which commits the whole transaction.
    fn commit(
        &mut self,
        id: TransactionId,
        record: CommitRecord,
        part: &ArchivedPart,
        changes: Vec<Change>,
    ) -> StepResult {
        // A participant may have discarded its part after `CheckStatus` barred this id.
        if self.cx.system.locks.is_barred(id) {
            return StepResult::Rejected(Rejection::Aborted);
        }
        // Check for room first, because the record must be stored once the part is written.
        if !self.cx.system.locks.has_room_for(record.size()) {
            return TABLE_FULL;
        }
        if let Err(not_applied) = self.write_part(part, changes) {
            return not_applied;
        }
        // Start resolving the other parts immediately. If this leader fails, the next one finds the record.
        if self.cx.raft.is_leader() {
            let CommitRecord { key, spans_to_resolve: spans } = record.clone();
            let route = self.cx.descriptor.route();
            let recovery = TransactionRecovery {
                id,
                route,
                key,
                spans,
                kind: RecoveryKind::Record,
                timeout_ns: TIMEOUT_MIN_NS,
            };
            self.cx.outbox.events.push(Event::Recover(recovery));
        }
        self.cx.system.locks.add_record(id, record);
        StepResult::Applied
    }

    fn clean_up(&mut self, cleanup: Cleanup) -> StepResult {
        let locks = &mut self.cx.system.locks;
        match cleanup {
            Cleanup::Resolve { id, commits } => self.resolve(&[id], commits),
            Cleanup::CommitAll(ids) => self.resolve(&ids, true),
            Cleanup::CheckStatus { id, key } => match locks.status(id, &key) {
                WitnessStatus::Committed => StepResult::Applied,
                WitnessStatus::Staged => StepResult::Undecided,
                // Reporting an abort is safe only if the transaction can never commit afterwards.
                WitnessStatus::Absent => {
                    locks.bar(id);
                    debug_assert!(locks.is_barred(id), "{id:?} is reported as aborted, but can still commit");
                    StepResult::Rejected(Rejection::Aborted)
                }
            },
            Cleanup::Decide { id, primary, commits } => match locks.status(id, &primary) {
                WitnessStatus::Staged => self.resolve(&[id], commits),
                WitnessStatus::Committed | WitnessStatus::Absent => StepResult::Undecided,
            },
            Cleanup::Forget(ids) => {
                for id in ids {
                    locks.forget(id);
                }
                StepResult::Applied
            }
        }
    }

    /// Writes or discards prepared parts, and ignores those that are already resolved. They can be written as one
    /// command, because they write different keys and the lock table is smaller than the largest command.
    fn resolve(&mut self, ids: &[TransactionId], commits: bool) -> StepResult {
        let mut changes = Vec::new();
        for &id in ids {
            let staged = self.cx.system.locks.take_staged(id);
            let Some(part) = self.cx.system.locks.take_part(id) else { continue };
            if !commits {
                continue;
            }
            if let Some(staged) = staged {
                self.record_staged_commit(id, staged);
            }
            self.cx.outbox.computed_bytes += part.size();
            changes.extend(part.changes);
        }
        // This breaks no optimistic lock. The parts did that when they took their locks, and whoever has read their
        // keys since has got the new values.
        self.writes = changes;
        if let Some(leader) = &mut self.leader {
            for id in ids.iter() {
                leader.on_resolved(*id, commits);
            }
            leader.history.on_resolved(self.entry.at.index);
        }
        StepResult::Applied
    }

    fn record_staged_commit(&mut self, id: TransactionId, StagedInfo { record, stamp }: StagedInfo) {
        // The result is stored even if the session table is full, because the write can no longer be rejected.
        if let Some((handle, number, lowest_open)) = stamp {
            let written = ShardResponse::Written { version: self.entry.at.index };
            let index = self.cx.applied.index + 1;
            self.cx.system.sessions.record(index, Stamp { handle, number, lowest_open }, &written);
        }
        self.cx.system.locks.add_record(id, record);
    }

    /// Evaluates a part and writes it. An error says why nothing was written.
    fn write_part(&mut self, part: &ArchivedPart, changes: Vec<Change>) -> Result<(), StepResult> {
        let mut changes = self.evaluate(part, changes)?.changes;
        self.stamp_keys(&mut changes).map_err(StepResult::Rejected)?;
        self.break_optimistic_locks(&changes);
        self.writes = changes;
        Ok(())
    }

    /// Replaces each append with a put of its versionstamped key.
    fn stamp_keys(&self, changes: &mut [Change]) -> Result<(), Rejection> {
        let mut position = 0;
        for change in changes {
            let Change::Append(append) = change else { continue };
            let key = append.key(self.entry.at.index, position);
            if !self.cx.descriptor.range.contains(&key) {
                let reason = "a shard boundary lies just above the next key of the append's prefix: merge those shards";
                return Err(Rejection::BadCommand { reason: reason.into() });
            }
            *change = Change::Put(key, append.value.clone());
            position += 1;
        }
        Ok(())
    }

    /// Evaluates the part of a `Prepare` or a `Stage`, and returns it in the form in which it is locked.
    fn evaluate_for_locking(
        &mut self,
        part: &ArchivedPart,
        changes: Vec<Change>,
        primary: SmallBytes,
        time_to_live_ms: u32,
    ) -> Result<PreparedPart, StepResult> {
        let EvaluatedWrites { changes, unchanged } = self.evaluate(part, changes)?;
        Ok(PreparedPart { primary, time_to_live_ms, reads: read_locks(part, unchanged), changes })
    }

    /// Checks the part's conditions, and computes its additions and mutations. The error says why it cannot be
    /// written now.
    fn evaluate(
        &mut self,
        part: &ArchivedPart,
        mut changes: Vec<Change>,
    ) -> Result<EvaluatedWrites, StepResult> {
        let mut no_ops = NoOpPolicy::Write;
        if self.entry.command_version >= STEP_VERSION_PRECISE_MUTATIONS {
            combine_mutations(&mut changes);
            no_ops = NoOpPolicy::Skip;
        }

        // Use the job's result if this is the second pass. Otherwise try to evaluate from memory, and start a job
        // if that is not possible.
        let version = self.entry.at.index;
        let append_version = (self.entry.command_version >= STEP_VERSION_CHECKED_APPENDS).then_some(version);
        let rules = Rules { no_ops, append_version };
        let pending = self.pending.take().filter(|pending| pending.version == version);
        let from_job = pending.and_then(|pending| pending.result.get().cloned());
        let Some(evaluation) = from_job.or_else(|| evaluate_now(part, &changes, rules, self.cx)) else {
            let part = Part { checks: owned(&part.checks), changes };
            let state = self.cx.view();
            let (job, result) = job(move || evaluate(&part, rules, &state));
            *self.pending = Some(PendingEvaluation { version, result });
            return Err(StepResult::NeedsRows(job));
        };

        let Evaluated { results, overtaking_version } = evaluation.map_err(StepResult::ConditionFailed)?;
        if let Some(imported) = overtaking_version {
            // This entry's version is fixed, so the coordinator has to send the commit again, as after a lock.
            self.cx.system.ownership.raise_versions(self.cx.applied.index + 1, imported);
            return Err(StepResult::Rejected(Rejection::Locked { leader: None }));
        }

        // Replace each addition and mutation with its result.
        let mut results = results.into_iter();
        let mut unchanged = Vec::new();
        changes.retain_mut(|change| {
            let (Change::Add(key, _) | Change::Mutate(key, _)) = change else { return true };
            let key = key.clone();
            let Computed::Write(value) = results.next().expect("each addition and mutation has a result")
            else {
                unchanged.push(key);
                return false;
            };
            if let (Change::Add(..), Some(sums)) = (&change, &mut self.sums) {
                sums.extend(
                    value.as_deref().and_then(parse_counter).expect("a sum is a number").to_le_bytes(),
                );
            }
            self.cx.outbox.computed_bytes += value.as_ref().map_or(0, |value| value.len());
            *change = match value {
                Some(value) => Change::Put(key, value),
                None => Change::Delete(key),
            };
            true
        });
        debug_assert_eq!(results.len(), 0, "version {version} has more results than additions and mutations");
        Ok(EvaluatedWrites { changes, unchanged })
    }

    /// Applies `writes` to the state machine, as a plain command without conditions.
    fn write_to_machine(self) -> Result<(), String> {
        let Self { entry: StepEntry { at, .. }, cx, leader, writes, .. } = self;
        if let Some(leader) = leader
            && writes.iter().any(|change| !matches!(change, Change::Put(..)))
        {
            leader.history.last_delete = at.index;
        }

        let range = &cx.descriptor.range;
        let changes = clip_range_deletes(writes, range);
        if changes.is_empty() {
            return Ok(());
        }
        let command = Part { checks: Vec::new(), changes }.encode_plain(0);
        let payload = command.as_ref().map(|command| &command[COMMAND_HEAD_BYTES..]);
        let result = payload.map(|payload| cx.machine.apply(at, payload, range));
        let (Some(payload), Some(CommandResult::Written)) = (payload, &result) else {
            return Err(format!(
                "entry {at} commits a transaction, but the state machine returned {result:?}"
            ));
        };
        *cx.last_write = at.index;
        record_write(cx.system, cx.machine, at.index, payload);
        Ok(())
    }

    fn break_optimistic_locks(&mut self, changes: &[Change]) {
        if let Some(leader) = &mut self.leader {
            for change in changes.iter() {
                leader.optimistic.on_write(change.span().borrowed());
            }
        }
    }
}

/// Decodes a part's writes. Long values that are written at once stay in the archive, which saves a copy of a large
/// commit. Those that are locked are copied, so that the lock table does not keep the archive.
fn changes_of(part: &ArchivedPart, archive: &Aligned, is_locked: bool) -> Vec<Change> {
    let decode = |change: &ArchivedChange| match change {
        ArchivedChange::Put(key, value) if !is_locked && let Some(value) = archive.share(value) => {
            Change::Put(owned(key), value.into())
        }
        _ => owned(change),
    };
    part.changes.iter().map(decode).collect()
}

/// Clips the range deletes to the shard, because a split leaves a prepared one whole.
///
/// Clipping replaces a bound with the split key, which may be thousands of times as long. Overlapping ranges are
/// therefore merged first, so that each of the shard's bounds is used at most once.
fn clip_range_deletes(changes: Vec<Change>, range: &KeyRange) -> Vec<Change> {
    let is_outside =
        |change: &Change| matches!(change, Change::DeleteRange(..)) && !change.span().is_within(range);
    if !changes.iter().any(is_outside) {
        return changes;
    }
    if_planted!(Bug::RangesClippedSingly => return super::planted::clip_singly(changes, range));
    let (deleted, others) = separate_range_deletes(changes.iter(), |change| change.span().slices());
    let deleted = deleted.filter_map(|span| span.copied().clip(range));
    let deleted = deleted.map(|own| Change::DeleteRange(own.start.into(), own.end.into()));
    deleted.chain(others.cloned()).collect()
}

/// The spans that need a read lock: those of the conditions, and the keys whose mutations have changed nothing. A
/// condition's key is left out if one of the part's first writes locks it anyway.
fn read_locks(part: &ArchivedPart, unchanged: Vec<SmallBytes>) -> Vec<Span> {
    let mut locked = Vec::new();
    for check in part.checks() {
        let span = check.span();
        let is_written = part.written_spans().take(8).any(|written| written == span);
        if !is_written {
            locked.push(span.copied());
        }
    }
    locked.extend(unchanged.into_iter().map(Span::Key));
    locked
}
