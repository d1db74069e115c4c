//! The loop behind `Client::read`, which runs a read-only closure until one attempt has seen a consistent state.
//!
//! The first attempt reads optimistically, exactly as in `transact`. After a conflict, the call does not queue for its
//! keys. It takes a snapshot of the shards that it has touched instead, and runs the closure on that. For example:
//!
//! | attempt | reads from | the closure | result |
//! |---|---|---|---|
//! | 1 | the leaders | scans an index in shards A and B | conflict, because A has changed |
//! | 2 | a snapshot of A and B | scans the index, and gets a row in C | conflict, because C is outside |
//! | 3 | a snapshot of A, B and C | scans the index, and gets the row | returned |
//!
//! Each snapshot is a new one, so an attempt never combines views from different moments. All are taken during the
//! call, which makes it strictly serializable. The last widening covers all keys, so writers cannot starve the call.
//!
//! Invariant: a read that an attempt cannot serve fails that attempt permanently. The closure's result is then
//! discarded, even if it has ignored the error.

use super::conflict::ConflictReason;
use super::coverage::{ReadableSnapshot, add_shards, whole_shards};
use super::retry::final_result;
use super::{Caller, SnapshotCache, Transaction};
use crate::error::{ReadError, TransactError};
use crate::routing::port::Backoff;
use crate::routing::task::block_on;
use crate::transaction::common::merged;
use floe_raft::{Nanos, if_planted};
use floe_shard::KeyRange;
use floe_shard::transaction::Span;

/// The widening with this number covers all keys.
const WIDENINGS_MAX: u32 = 3;

/// The state that passes from one attempt to the next.
struct ReadCall<'a> {
    cache: &'a SnapshotCache,
    deadline: Nanos,
    /// The keys that the attempts have touched, as sorted and disjoint ranges.
    touched: Vec<KeyRange>,
    widenings: u32,
    /// Applies to the retries that the application requests, and to snapshots that fail.
    backoff: Backoff,
}

impl Caller {
    /// Runs `body` in a read-only transaction, and after a conflict on snapshots, until the deadline.
    pub async fn read<T, E, F>(
        self,
        cache: &SnapshotCache,
        mut body: impl FnMut(Transaction) -> F,
    ) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<TransactError>,
    {
        let mut call = ReadCall::new(cache, self.deadline());
        let mut transaction = self.begin_read_attempt(None, None);
        loop {
            let result = body(transaction.clone()).await;
            match transaction.end_read_attempt() {
                Err(TransactError::Conflict) => drop(result),
                ended => return final_result(result, ended),
            }
            transaction = Box::pin(call.next_attempt(transaction)).await.map_err(TransactError::Read)?;
        }
    }

    /// Blocking version of [`Caller::read`].
    pub fn read_blocking<T, E: From<TransactError>>(
        self,
        cache: &SnapshotCache,
        mut body: impl FnMut(Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        let deadline = self.deadline();
        let mut call = ReadCall::new(cache, deadline);
        let mut transaction = self.begin_read_attempt(None, None);
        loop {
            let result = body(transaction.clone());
            match transaction.end_read_attempt() {
                Err(TransactError::Conflict) => drop(result),
                ended => return final_result(result, ended),
            }
            let next = block_on(call.next_attempt(transaction), deadline);
            transaction = next.unwrap_or(Err(ReadError::TimedOut)).map_err(TransactError::Read)?;
        }
    }
}

impl<'a> ReadCall<'a> {
    fn new(cache: &'a SnapshotCache, deadline: Nanos) -> Self {
        Self { cache, deadline, touched: Vec::new(), widenings: 0, backoff: Backoff::for_conflicts() }
    }

    /// Prepares the attempt that follows a conflict.
    async fn next_attempt(&mut self, failed: Transaction) -> Result<Transaction, ReadError> {
        let caller = failed.shared.reader.caller.clone();
        let conflict = failed.conflict();
        self.touched = merged([std::mem::take(&mut self.touched), failed.touched_ranges()].concat());
        drop(failed);

        match conflict.as_ref().map(|conflict| conflict.reason) {
            // The application is waiting for a change. Polling with snapshots would pause the writer that makes it.
            Some(ConflictReason::Requested) => {
                self.backoff.wait(&*caller.port, self.deadline).await.map_err(|_| ReadError::TimedOut)?;
                return Ok(caller.begin_read_attempt(None, conflict));
            }
            Some(ConflictReason::OutsideSnapshot) => self.widenings += 1,
            _ => {}
        }

        let mut covers_all_keys = self.widenings >= WIDENINGS_MAX;
        if_planted!(Bug::WideningNeverCoversAll if covers_all_keys => covers_all_keys = false);
        self.touched = if covers_all_keys {
            vec![KeyRange::all()]
        } else {
            whole_shards(&self.touched, &caller.port.routing_table().map())
        };
        let snapshot = self.take_snapshot(&caller).await?;
        Ok(caller.begin_read_attempt(Some(snapshot), conflict))
    }

    /// Takes a snapshot of the touched keys. The application has not asked for one, so a transient failure, such as a
    /// node's limit on snapshots, is retried until the deadline.
    async fn take_snapshot(&mut self, caller: &Caller) -> Result<ReadableSnapshot, ReadError> {
        let port = &*caller.port;
        let pacer = &self.cache.read_pacer;
        loop {
            pacer.wait(port, 0, self.deadline).await;
            let requested_at = port.now();
            if requested_at >= self.deadline {
                return Err(ReadError::TimedOut);
            }
            let result = caller.snapshot_readable(&self.touched, self.deadline).await;
            pacer.on_response(requested_at, port.now(), result.as_ref().ok().map(|taken| &*taken.views));
            match result {
                Err(error) if error.is_retryable() => {
                    self.backoff.wait(port, self.deadline).await.map_err(|_| error)?
                }
                result => return result,
            }
        }
    }
}

impl Transaction {
    /// Ends an attempt, and returns why it has failed. Its locks and its snapshot are released now, because the closure
    /// may have kept a clone of the transaction.
    fn end_read_attempt(&self) -> Result<(), TransactError> {
        let ended = self.shared.state.lock().end_without_writes();
        self.shared.reader.release_locks();
        if let Some(views) = &self.shared.snapshot {
            views.release();
        }
        ended
    }

    /// The keys that this attempt has read, or has tried to read.
    fn touched_ranges(&self) -> Vec<KeyRange> {
        let reader = self.shared.reader.state.lock();
        Vec::from_iter(reader.reads.spans().map(Span::to_range).chain(reader.touched.iter().cloned()))
    }

    /// In an attempt of `Client::read`, makes the next snapshot cover spans that the read set does not show.
    pub(super) fn on_touched(&self, spans: impl IntoIterator<Item = Span>) {
        if self.shared.kind.is_read_attempt() {
            let table = self.port().routing_table();
            add_shards(&mut self.shared.reader.state.lock().touched, spans, table);
        }
    }
}
