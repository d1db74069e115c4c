//! Ends a [`Transaction`]. Its commit is one batch of its writes, whose conditions are its reads.
//!
//! The condition of a scanned range can fail although nobody wrote: a split may cut the range, and a range that only
//! its leader validates is lost with that leader's lock. The application may be unable to run the transaction again,
//! so the commit then repeats those reads (`reread.rs`), and is sent again if their rows are unchanged.
//!
//! It repeats all scans that have lost their lock, not only the rejected one. The failed commit may have prepared its
//! parts in other shards, which drops the transaction's own locks on the ranges that it writes into.
//!
//! A failed mutation, addition or required condition is final, unlike a conflict. But the shard that reports it has
//! checked only its own reads, and an outdated read elsewhere may be the real cause. For example, a transaction reads
//! that a chunk has room, another one fills it, and the first one's append makes the value too large. So the failure is
//! confirmed first:
//!
//! 1. All reads are validated again. If one has changed, the result is a conflict.
//! 2. The rows behind the failure join the read set, and the commit is sent again. If it fails in the same way, it does
//!    so on rows that were valid together with all other reads.

use super::Transaction;
use super::caller::{checked, commit_outcome};
use super::conflict::Conflict;
use super::interactive::TransactionKind;
use super::read_validator::UNLOCKED;
use super::reader::Reader;
use super::reread::{reread, reread_scans};
use crate::error::{TransactError, WriteError};
use crate::op::{QueueEntry, Response, Transact};
use floe_raft::Nanos;
use floe_shard::transaction::{Check, LOCKED_PART_BYTES_MAX, Part, SmallBytes, Span};
use floe_shard::{LeaderResponse, Rejection, UnknownReason};
use std::ops::ControlFlow;
use std::sync::Arc;

const NO_RESPONSE: WriteError = WriteError::OutcomeUnknown(UnknownReason::DeadlinePassed);

/// How often a commit is sent again. One repetition is enough unless the shards change again in the meantime.
const RESENDS_MAX: u32 = 3;

impl Transaction {
    /// Atomically applies the buffered writes, provided that everything the transaction has read is still valid.
    ///
    /// A transaction without writes or conditions commits without a request. Afterwards its clones can no longer
    /// read or write, and committing one of them returns the same outcome.
    ///
    /// Inside `Client::transact` and `Client::read` this is rejected and fails the whole call, because the closure
    /// could still return an error, which promises that nothing was written.
    ///
    /// # Errors
    /// See [`TransactError`]. Nothing was written unless the error is [`WriteError::OutcomeUnknown`].
    pub async fn commit(self) -> Result<(), TransactError> {
        self.check_may_commit()?;
        self.end(true).await
    }

    /// Blocking version of [`Transaction::commit`].
    ///
    /// # Errors
    /// The same as for [`Transaction::commit`].
    pub fn commit_blocking(self) -> Result<(), TransactError> {
        self.check_may_commit()?;
        self.end_blocking(true)
    }

    fn check_may_commit(&self) -> Result<(), TransactError> {
        const MANAGED: &str = "`transact` commits when its closure returns `Ok`: remove the call to `commit`, or \
                               use `Client::begin`";
        const READ: &str = "`read` has nothing to commit: remove the call to `commit`";
        let reason = match self.shared.kind {
            TransactionKind::TransactAttempt => MANAGED,
            TransactionKind::ReadAttempt => READ,
            TransactionKind::ReadWrite | TransactionKind::ReadOnly => return Ok(()),
        };
        let mut state = self.shared.state.lock();
        state.has_ended.ok_or_else(|| state.fail(WriteError::Refused(reason.into()).into()))
    }

    /// Commits or aborts. The claims are released unless the attempt is going to be retried.
    pub(super) async fn end(&self, commits: bool) -> Result<(), TransactError> {
        let outcome = match self.take_writes(commits) {
            ControlFlow::Break(outcome) => outcome,
            ControlFlow::Continue((batch, primary)) => {
                let outcome = self.send_commit(batch, primary).await;
                self.shared.state.lock().outcome.insert(outcome).clone()
            }
        };
        if !self.shared.kind.is_transact_attempt() || outcome != Err(TransactError::Conflict) {
            self.shared.reader.take_queue_position().leave(self.port());
        }
        outcome
    }

    /// Marks the transaction as ended, and returns its writes, its own conditions and its primary key. Breaks with
    /// the outcome instead if there is nothing to send.
    fn take_writes(&self, commits: bool) -> ControlFlow<Result<(), TransactError>, (Part, SmallBytes)> {
        let mut state = self.shared.state.lock();
        // A repeated commit returns the first outcome, but must not report success for writes made after the end.
        if let Some(outcome) = &state.outcome
            && (outcome.is_err() || !state.has_lost_write)
        {
            return ControlFlow::Break(outcome.clone());
        }
        if let Err(failure) = state.check_can_continue() {
            // The caller is told that nothing was written, so a clone must not be able to roll back and commit.
            return ControlFlow::Break(Err(state.fail(failure)));
        }

        debug_assert!(
            state.outcome.is_none(),
            "a transaction commits only once, but has {:?}",
            state.outcome
        );
        state.has_ended = true;
        if !commits {
            return ControlFlow::Break(Ok(()));
        }
        // A read-only transaction needs no commit, because each read was validated before it was returned.
        let Some(primary) = state.writes.primary() else {
            state.outcome = Some(Ok(()));
            return ControlFlow::Break(Ok(()));
        };
        // If the future is dropped during the commit, clones continue to see this unknown outcome.
        state.outcome = Some(Err(NO_RESPONSE.into()));
        let batch = Part { checks: state.writes.required().to_vec(), changes: state.writes.changes() };
        ControlFlow::Continue((batch, primary))
    }

    /// Sends the commit. It is sent again to confirm a failure, or if a scanned range has split or lost its lock.
    async fn send_commit(&self, mut writes: Part, primary: SmallBytes) -> Result<(), TransactError> {
        let reader = &*self.shared.reader;
        let deadline = self.deadline();
        // `transact` runs its closure again instead.
        let mut resends_left = if self.shared.kind.is_transact_attempt() { 0 } else { RESENDS_MAX };
        // Only the leaders validate so many rows, and they need locks, which reads from a snapshot do not have.
        if self.shared.snapshot.is_some()
            && reader.state.lock().reads.scanned_rows() > reader.caller.rechecked_rows_max
        {
            Box::pin(reread(reader, vec![UNLOCKED], deadline)).await?;
        }
        // The number of the last failure that was validated. It also stands for those before it, which ends the loop.
        let mut confirmed = None;
        loop {
            let required_count = writes.checks.len();
            let (mut transact, queue_entry) = self.build_request(writes, primary.clone())?;
            let commit = reader.caller.commit(&mut transact, Some(queue_entry), reader.extended(deadline));
            let response = Response::from(commit.await);
            let batch = &transact.batch;
            let table = self.port().routing_table();
            reader.state.lock().queue_position.on_commit(batch, response.is_written(), &table.map());

            let (reads, required) = batch.checks.split_at(batch.checks.len() - required_count);
            // The conditions that follow the reads are those of the application, additions and mutations.
            let failure = match response {
                Response::ConditionFailed { condition } => (condition as usize).checked_sub(reads.len()),
                _ => None,
            };
            let must_resend = if let Some(number) = failure {
                let needs_confirming = !reads.is_empty() && confirmed < failure;
                confirmed = confirmed.max(failure);
                needs_confirming && Box::pin(self.revalidate_for(number, deadline)).await?
            } else if resends_left > 0 && rejects_range(&response, reads) {
                resends_left -= 1;
                Box::pin(reread_scans(reader, deadline)).await
            } else {
                false
            };
            if !must_resend {
                return self.outcome_of(response, batch, reads);
            }
            writes = Part { checks: required.to_vec(), changes: batch.changes.clone() };
        }
    }

    /// Validates the reads together with the rows behind a failure. Returns whether there are such rows, in which case
    /// the commit must be sent again.
    async fn revalidate_for(&self, failure: usize, deadline: Nanos) -> Result<bool, TransactError> {
        let keys = self.shared.state.lock().writes.causes_of(failure, &self.port().routing_table().map());
        let has_keys = !keys.is_empty();
        self.shared.reader.revalidate_with(keys, deadline).await.map(|()| has_keys)
    }

    /// Adds the reads to the batch as conditions, and checks it against the limits.
    fn build_request(
        &self,
        mut batch: Part,
        primary: SmallBytes,
    ) -> Result<(Arc<Transact>, QueueEntry), TransactError> {
        let Reader { caller, state: read_state, .. } = &*self.shared.reader;
        let mut read_state = read_state.lock();
        // This commit would most likely fail. Retrying with a ticket right away saves the shards from preparing
        // and aborting its parts.
        if self.shared.kind.is_transact_attempt()
            && !read_state.queue_position.has_ticket()
            && let Some(conflict) = read_state.expected_conflict()
        {
            return Err(read_state.on_conflict(conflict));
        }
        // The reads come first, so that a row that was both read and required causes a retry if it has changed.
        let mut checks = read_state.reads.checks(caller.rechecked_rows_max);
        checks.append(&mut batch.checks);
        batch.checks = checks;
        let queue_entry = read_state.queue_position.queue_entry(&batch, self.port());
        Ok((checked(batch, Some(primary)).map_err(TransactError::of_limit)?, queue_entry))
    }

    /// Converts the final response to the commit of `batch`, whose first conditions are `reads`.
    fn outcome_of(&self, response: Response, batch: &Part, reads: &[Check]) -> Result<(), TransactError> {
        let read_state = &self.shared.reader.state;
        let writes = &self.shared.state.lock().writes;
        let mut read_state = read_state.lock();
        if let Some(version) = response.version() {
            writes.on_committed(version);
        }

        match response {
            Response::Leader(leader_response) if let LeaderResponse::Broken { read } = *leader_response => {
                let span =
                    read.and_then(|at| batch.checks.get(at as usize)).map(|check| check.span().cloned());
                Err(read_state.on_conflict(Conflict::overtaken(span.as_ref())))
            }
            Response::ConditionFailed { condition } => Err(match reads.get(condition as usize) {
                Some(read) => read_state.on_conflict(Conflict::changed(&read.span().cloned())),
                // This is not a conflict, because a retry would fail in the same way.
                None => writes
                    .failure_of(condition as usize - reads.len())
                    .unwrap_or_else(|| read_state.on_conflict(Conflict::overtaken(None))),
            }),
            Response::Rejected(Rejection::BadCommand { reason }) if batch.size() > LOCKED_PART_BYTES_MAX => {
                Err(TransactError::TooLarge(reason))
            }
            response => {
                let _committed = commit_outcome(response)?;
                read_state.read_validator.forget_locks(|key| writes.hides(key));
                Ok(())
            }
        }
    }

    pub(super) fn end_blocking(&self, commits: bool) -> Result<(), TransactError> {
        self.block_on(self.end(commits)).unwrap_or(Err(NO_RESPONSE.into()))
    }
}

/// Whether a commit was rejected because of a scanned range.
fn rejects_range(response: &Response, reads: &[Check]) -> bool {
    let at = match response {
        Response::ConditionFailed { condition } => Some(*condition),
        Response::Leader(leader_response) if let LeaderResponse::Broken { read } = **leader_response => read,
        _ => None,
    };
    at.and_then(|at| reads.get(at as usize)).is_some_and(|read| matches!(read.span(), Span::Range(..)))
}
