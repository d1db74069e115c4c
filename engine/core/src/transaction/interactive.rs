//! [`Transaction`]: reads one state, buffers its writes, and commits them as one batch whose conditions are its reads.
//!
//! Each read takes an optimistic lock at its shard's leader. Before the read is handed out, the other shards that have
//! answered are asked whether their locks are still there. If they are, all reads so far were true at one moment. So a
//! transaction sees one state even if it aborts later (*opacity*).

use crate::error::{CommitOutcome, ReadError, TransactError, WriteError, read_failure};
use crate::op::{Outcome, Reply};
use crate::routing::port::{Backoff, UNAWAITED_NS};
use crate::routing::routing_table::Position;
use crate::routing::task::block_on;
use crate::scan_options::ScanOptions;
use crate::transaction::Caller;
use crate::transaction::read_set::ReadSet;
use crate::transaction::write_set::WriteSet;
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::transaction::{Change, Page, Part, SmallBytes, Span, TRANSACTION_BYTES_MAX};
use floe_shard::{
    CommandError, Data, KEY_BYTES_MAX, KeyRange, LeaderReply, LeaderRequest, Row, UnknownReason,
};
use parking_lot::{Mutex, MutexGuard};
use std::fmt;
use std::sync::Arc;

const UNANSWERED: WriteError = WriteError::OutcomeUnknown(UnknownReason::DeadlinePassed);

/// A transaction on any keys: `Client::transact`, `Client::begin`. It is strictly serializable.
///
/// Its reads see one state of the cluster, and its own writes. They are linearizable, whatever the client's consistency
/// is, and block nobody. Its writes wait in this process until it commits. Each call has the client's deadline.
///
/// It may read 10,000 rows, and take 4 MiB. A write that breaks a limit fails all later reads, and the commit.
///
/// Clones are the same transaction. Dropping the last one aborts it, without waiting.
#[derive(Clone)]
pub struct Transaction(Arc<Shared>);

struct Shared {
    caller: Caller,
    /// Names its optimistic locks.
    reader: u128,
    /// `Client::transact` commits it, and nobody else may.
    is_managed: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    reads: ReadSet,
    writes: WriteSet,
    /// What all further calls fail with.
    failure: Option<TransactError>,
    has_ended: bool,
    /// What came of its commit, once that has begun.
    outcome: Option<Result<(), TransactError>>,
    /// A write was refused, so `outcome` doesn't hold for all writes.
    has_lost_write: bool,
}

impl State {
    fn check_goes_on(&self) -> Result<(), TransactError> {
        match &self.failure {
            Some(failure) => Err(failure.clone()),
            None if self.has_ended => Err(WriteError::Refused("the transaction has ended".into()).into()),
            None => Ok(()),
        }
    }
}

impl Caller {
    /// Runs `body` in a transaction, and again after each conflict.
    pub async fn transact<T, E, F>(self, mut body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<TransactError>,
    {
        let (deadline, mut backoff) = (self.deadline(), Backoff::for_conflicts());
        loop {
            let transaction = self.clone().begin_as(true);
            let result = body(transaction.clone()).await;
            match transaction.end(result.is_ok()).await {
                Err(TransactError::Conflict) => drop(result),
                ended => return result.and_then(|value| Ok(ended.map(|()| value)?)),
            }
            backoff.wait(&*self.port, deadline).await.map_err(|_| TransactError::Conflict)?;
        }
    }

    /// [`Caller::transact`] on this thread.
    pub fn transact_blocking<T, E: From<TransactError>>(
        self,
        mut body: impl FnMut(Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        let (deadline, mut backoff) = (self.deadline(), Backoff::for_conflicts());
        loop {
            let transaction = self.clone().begin_as(true);
            let result = body(transaction.clone());
            match transaction.end_blocking(result.is_ok()) {
                Err(TransactError::Conflict) => drop(result),
                ended => return result.and_then(|value| Ok(ended.map(|()| value)?)),
            }
            block_on(backoff.wait(&*self.port, deadline), deadline)
                .and_then(Result::ok)
                .ok_or(TransactError::Conflict)?;
        }
    }

    /// Begins a transaction.
    pub fn begin(self) -> Transaction {
        self.begin_as(false)
    }

    fn begin_as(self, is_managed: bool) -> Transaction {
        let reader = self.port.random_id();
        Transaction(Arc::new(Shared { reader, is_managed, caller: self, state: Mutex::default() }))
    }
}

impl Transaction {
    /// Reads a value.
    ///
    /// # Errors
    /// [`TransactError::Conflict`] if something that was read before has changed. See [`TransactError`] for the others.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, TransactError> {
        let key = match key.as_ref() {
            [] => return Err(ReadError::from(CommandError::EmptyKey).into()),
            key => SmallBytes::from(check_length(key.len()).map(|()| key)?),
        };
        let is_known = self.state()?.writes.hides(&key);
        let stored = match is_known {
            true => None,
            false => self.read(Span::Key(key.clone()), 1, false, self.0.caller.deadline()).await?.rows.pop(),
        };
        Ok(self
            .state()?
            .writes
            .value_of(&key, stored.map(|(_, _, value)| value))?
            .map(|value| value.to_bytes()))
    }

    /// [`Transaction::get`] on this thread.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub fn get_blocking(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, TransactError> {
        block_on(self.get(key), self.0.caller.deadline()).unwrap_or(Err(ReadError::TimedOut.into()))
    }

    /// Reads a range, in either direction. The commit fails if a row comes into the part of it that was read. Rows that
    /// this transaction has written have the version 0.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn scan(&self, options: ScanOptions) -> Result<Vec<Row>, TransactError> {
        let (ScanOptions { start, end, limit, reverse }, deadline) = (options, self.0.caller.deadline());
        check_length(start.len().max(end.len()).saturating_sub(1))?;
        drop(self.state()?);
        let (limit, mut rows) = (if limit == 0 { usize::MAX } else { limit }, Vec::new());
        let mut rest = Span::from(KeyRange { start, end }).clip(&KeyRange::all());
        while let Some(range) = rest.filter(|_| rows.len() < limit) {
            let (piece, is_deleted) = self.state()?.writes.first_piece(&range, reverse);
            let (covered, stored) = match is_deleted {
                true => (piece, Vec::new()),
                false => {
                    let page = self.read(piece.into(), limit - rows.len(), reverse, deadline).await?;
                    (page.covered.to_range(), page.rows)
                }
            };
            rows.extend(self.state()?.writes.overlay(&covered, stored, reverse, limit - rows.len())?);
            rest = match reverse {
                true => (covered.start != range.start).then_some(KeyRange { end: covered.start, ..range }),
                false => (covered.end != range.end).then_some(KeyRange { start: covered.end, ..range }),
            };
        }
        Ok(rows)
    }

    /// [`Transaction::scan`] on this thread.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub fn scan_blocking(&self, options: ScanOptions) -> Result<Vec<Row>, TransactError> {
        block_on(self.scan(options), self.0.caller.deadline()).unwrap_or(Err(ReadError::TimedOut.into()))
    }

    /// Sets a key's value. Write a hot key first: the shard of the first key decides the commit, and locks nothing.
    pub fn put<K, V>(&self, key: impl Data<K>, value: impl Data<V>) {
        self.write(Change::Put(key.into_bytes().into(), value.into_bytes().into()));
    }

    /// Removes a key.
    pub fn delete<K>(&self, key: impl Data<K>) {
        self.write(Change::Delete(key.into_bytes().into()));
    }

    /// Removes every key from `start`, inclusive, to `end`, exclusive, however many there are. `end` must not be empty.
    pub fn delete_range<S, E>(&self, start: impl Data<S>, end: impl Data<E>) {
        self.write(Change::DeleteRange(start.into_bytes().into(), end.into_bytes().into()));
    }

    /// Adds to a [counter](floe_shard::WriteBatch::add). That reads nothing, so additions don't conflict with each
    /// other.
    pub fn add<K>(&self, key: impl Data<K>, amount: i64) {
        self.write(Change::Add(key.into_bytes().into(), amount));
    }

    /// Writes all that the transaction has buffered, if all that it has read is still true. Without writes it sends
    /// nothing. Afterwards clones can't read or write, and their commit repeats this one's outcome.
    ///
    /// It is for a transaction from `Client::begin`. Within `Client::transact` it is refused, and fails the whole
    /// call: the closure could still return an error, which promises that nothing was written.
    ///
    /// # Errors
    /// See [`TransactError`]. Nothing was written, unless it is [`WriteError::OutcomeUnknown`].
    pub async fn commit(self) -> Result<(), TransactError> {
        self.check_may_commit()?;
        self.end(true).await
    }

    /// [`Transaction::commit`] on this thread.
    ///
    /// # Errors
    /// As [`Transaction::commit`].
    pub fn commit_blocking(self) -> Result<(), TransactError> {
        self.check_may_commit()?;
        self.end_blocking(true)
    }

    fn check_may_commit(&self) -> Result<(), TransactError> {
        const MANAGED: &str = "`transact` commits when its closure returns `Ok`: drop the call of `commit`, or use `Client::begin`";
        if !self.0.is_managed || self.0.state.lock().has_ended {
            return Ok(());
        }
        self.change(|_| Err(WriteError::Refused(MANAGED.into()).into()))
    }

    /// The state of a transaction that can go on.
    fn state(&self) -> Result<MutexGuard<'_, State>, TransactError> {
        let state = self.0.state.lock();
        state.check_goes_on().map(|()| state)
    }

    /// Changes the state. If that fails, or makes the transaction too large, so does every later call.
    fn change<T>(
        &self,
        change: impl FnOnce(&mut State) -> Result<T, TransactError>,
    ) -> Result<T, TransactError> {
        let mut state = self.state()?;
        let result = change(&mut state).and_then(|value| match state.reads.bytes() + state.writes.bytes() {
            bytes if bytes > TRANSACTION_BYTES_MAX => {
                Err(TransactError::of_limit(CommandError::TransactionTooLarge(bytes)))
            }
            _ => Ok(value),
        });
        result.inspect_err(|failure| state.failure = Some(failure.clone()))
    }

    fn write(&self, change: Change) {
        // The next read, or the commit, tells of a failure.
        if self.change(|state| state.writes.apply(change)).is_err() {
            self.0.state.lock().has_lost_write = true;
        }
    }

    /// Reads a key, or the first page of a range, and makes sure that it fits all earlier reads.
    async fn read(
        &self,
        asked: Span,
        limit: usize,
        reverse: bool,
        deadline: Nanos,
    ) -> Result<Page, TransactError> {
        let (port, reader) = (&*self.0.caller.port, self.0.reader);
        let (ticket, limit) = self.state()?.reads.begin(limit);
        let position = match &asked {
            Span::Range(_, end) if reverse => Position::Below(end.to_bytes()),
            Span::Key(start) | Span::Range(start, _) => Position::At(start.to_bytes()),
        };
        let sent = port.route(&position, deadline, |shard| {
            let span = match asked.lies_in(&shard.range) {
                true => asked.clone(),
                false => asked.clip(&shard.range).expect("the shard has the range's first key").into(),
            };
            let route = shard.route();
            let lock = self.0.state.lock().reads.lock_at(route);
            port.ask_leader(route, LeaderRequest::Read { reader, lock, span, limit, reverse }, deadline)
        });
        let (route, page) = match sent.await.and_then(|(route, reply)| Ok((route, reply.of_leader()?))) {
            Ok((route, LeaderReply::Page(page))) if begins(&page, &asked, reverse) => (route, page),
            other => return self.fail(other.map(|(_, reply)| reply)),
        };
        let locks = self.change(|state| state.reads.add(ticket, route, &page))?;
        let validate =
            |(route, lock)| port.ask_leader(route, LeaderRequest::Validate { reader, lock }, deadline);
        for result in Vec::from_iter(locks.into_iter().map(validate)) {
            match result.await.of_leader() {
                Ok(LeaderReply::Done) => {}
                other => return self.fail(other),
            }
        }
        Ok(page)
    }

    /// The error for a read or a validation that hasn't succeeded. A lock doesn't outlast its leader or its range.
    fn fail<T>(&self, result: Outcome<LeaderReply>) -> Result<T, TransactError> {
        match result {
            Ok(LeaderReply::Broken) => {}
            Err(failure) if failure.is_of_routing() => {}
            other => return Err(read_failure(other.err().unwrap_or(Reply::MISFIT)).into()),
        }
        self.change(|_| Err(TransactError::Conflict))
    }

    /// Commits or aborts.
    async fn end(&self, commits: bool) -> Result<(), TransactError> {
        let (batch, primary) = {
            let mut state = self.0.state.lock();
            if let Some(outcome) = state.outcome.clone().filter(|it| it.is_err() || !state.has_lost_write) {
                return outcome;
            }
            state.check_goes_on()?;
            state.outcome = commits.then_some(Ok(()));
            state.has_ended = true;
            let Some(primary) = state.writes.primary().filter(|_| commits) else { return Ok(()) };
            // This stays if the caller stops waiting.
            state.outcome = Some(Err(UNANSWERED.into()));
            (Part { checks: state.reads.take_checks(), changes: state.writes.changes() }, primary)
        };
        let checks = batch.checks.len();
        let outcome = self.0.caller.clone().commit(batch, Some(primary)).await;
        let State { reads, writes, outcome: kept, .. } = &mut *self.0.state.lock();
        let outcome = match outcome {
            Ok(CommitOutcome::Committed) => {
                reads.forget_locks(|key| writes.hides(key));
                Ok(())
            }
            Ok(CommitOutcome::ConditionFailed { condition }) => {
                let addition = (condition as usize).checked_sub(checks).and_then(|at| writes.addition(at));
                Err(addition
                    .map_or(TransactError::Conflict, |key| TransactError::NotACounter(key.to_bytes())))
            }
            Err(WriteError::Invalid(limit)) => Err(TransactError::of_limit(limit)),
            Err(error) => Err(error.into()),
        };
        kept.insert(outcome).clone()
    }

    fn end_blocking(&self, commits: bool) -> Result<(), TransactError> {
        block_on(self.end(commits), self.0.caller.deadline()).unwrap_or(Err(UNANSWERED.into()))
    }
}

fn check_length(len: usize) -> Result<(), ReadError> {
    if len > KEY_BYTES_MAX { Err(CommandError::KeyTooLong(len).into()) } else { Ok(()) }
}

/// Whether a page covers the beginning of what was asked. A faulty node could make a scan jump, or never end.
fn begins(Page { covered, rows, .. }: &Page, asked: &Span, reverse: bool) -> bool {
    let fits = match (covered, asked) {
        (Span::Range(start, end), Span::Range(first, last)) => {
            covered.overlaps(covered)
                && covered.lies_in(&asked.to_range())
                && if reverse { end == last } else { start == first }
        }
        _ => covered == asked,
    };
    fits && rows.iter().all(|(key, ..)| covered.overlaps(&Span::Key(key)))
}

impl Drop for Shared {
    fn drop(&mut self) {
        let (port, reader) = (&self.caller.port, self.reader);
        for route in self.state.get_mut().reads.locked_shards() {
            port.ask_leader(route, LeaderRequest::Release { reader }, port.now() + UNAWAITED_NS);
        }
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("failure", &self.0.state.lock().failure).finish_non_exhaustive()
    }
}
