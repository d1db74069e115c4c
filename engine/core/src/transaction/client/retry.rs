//! The retry loop behind `Client::transact`, and the methods with which an application observes and requests conflicts.
//!
//! After a conflict, the loop starts a new attempt that inherits only the call's ticket and claims (`QueuePosition`).

use super::conflict::{Conflict, ConflictReason};
use super::queue_position::QueuePosition;
use super::{Caller, Transaction};
use crate::error::TransactError;
use crate::routing::port::Backoff;
use crate::routing::task::block_on;
use floe_raft::Nanos;
use floe_shard::transaction::Span;

impl Caller {
    /// Runs `body` in a transaction, and retries it after each conflict until the deadline.
    pub async fn transact<T, E, F>(self, mut body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<TransactError>,
    {
        let deadline = self.deadline();
        let mut backoff = Backoff::for_conflicts();
        let mut transaction = self.begin_attempt(QueuePosition::default(), None);
        loop {
            let result = body(transaction.clone()).await;
            // A conflict is retried even if `body` returned an error, because the conflict may have caused that
            // error.
            match transaction.end(result.is_ok()).await {
                Err(TransactError::Conflict) => drop(result),
                ended => return final_result(result, ended),
            }
            transaction =
                transaction.next_attempt(&mut backoff, deadline).await.ok_or(TransactError::Conflict)?;
        }
    }

    /// Blocking version of [`Caller::transact`].
    pub fn transact_blocking<T, E: From<TransactError>>(
        self,
        mut body: impl FnMut(Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        let deadline = self.deadline();
        let mut backoff = Backoff::for_conflicts();
        let mut transaction = self.begin_attempt(QueuePosition::default(), None);
        loop {
            let result = body(transaction.clone());
            match transaction.end_blocking(result.is_ok()) {
                Err(TransactError::Conflict) => drop(result),
                ended => return final_result(result, ended),
            }
            let next = block_on(transaction.next_attempt(&mut backoff, deadline), deadline);
            transaction = next.flatten().ok_or(TransactError::Conflict)?;
        }
    }
}

/// Combines the closure's result with that of ending its transaction. The closure's own error takes precedence.
pub(super) fn final_result<T, E: From<TransactError>>(
    body: Result<T, E>,
    ended: Result<(), TransactError>,
) -> Result<T, E> {
    let value = body?;
    ended?;
    Ok(value)
}

impl Transaction {
    /// Returns why this transaction has failed with [`TransactError::Conflict`], or `None` if it has not. A commit
    /// consumes its handle, so keep a clone to ask afterwards.
    pub fn conflict(&self) -> Option<Conflict> {
        let has_conflicted = self.shared.state.lock().has_conflicted();
        if has_conflicted { self.shared.reader.state.lock().conflict.clone() } else { None }
    }

    /// Inside `Client::transact` or `Client::read`, returns why the previous attempt failed, or `None` in the first
    /// attempt.
    pub fn previous_conflict(&self) -> Option<&Conflict> {
        self.shared.previous_conflict.as_ref()
    }

    /// Aborts this attempt as if it had conflicted, and returns the error to return from the closure.
    ///
    /// `Client::transact` then runs the closure again after a short random pause, until the client's timeout. Unlike
    /// after a real conflict, the call does not queue for its keys, so it does not hold back a writer that it is
    /// waiting for. `Client::read` does the same, and reads optimistically again.
    #[must_use = "return the error from the closure"]
    pub fn retry(&self) -> TransactError {
        self.fail_with(ConflictReason::Requested, None)
    }

    /// Fails the transaction with a conflict, and returns the error for the application.
    pub(super) fn fail_with(&self, reason: ConflictReason, span: Option<&Span>) -> TransactError {
        let failure = self.shared.state.lock().fail(TransactError::Conflict);
        self.shared.reader.state.lock().on_conflict(Conflict { reason, keys: span.map(Span::to_range) });
        failure
    }

    /// Prepares the next attempt after a conflict. Returns `None` if the call's deadline has passed.
    async fn next_attempt(self, backoff: &mut Backoff, deadline: Nanos) -> Option<Self> {
        let conflict = self.conflict();
        let mut queue_position = self.shared.reader.take_queue_position();
        let is_requested = matches!(conflict, Some(Conflict { reason: ConflictReason::Requested, .. }));
        let is_queued = if is_requested {
            std::mem::take(&mut queue_position).leave(self.port());
            false
        } else {
            let changes = self.shared.state.lock().writes.changes();
            queue_position.prepare_retry(&changes, self.port())
        };
        let next = self.shared.reader.caller.clone().begin_attempt(queue_position, conflict);
        // Leaders that support claims queue the next attempt themselves. Only older ones require a backoff.
        if !is_queued {
            backoff.wait(self.port(), deadline).await.ok()?;
        }
        (self.port().now() < deadline).then_some(next)
    }
}
