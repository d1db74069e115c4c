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
//! Those snapshots cover shards and keys that the closure may never read, and one of them may be unavailable or locked.
//! So the call waits only a short time, its *patience*, for a snapshot. If none comes, it queues for its keys as
//! `transact` does, which needs nothing else. If it still conflicts after that long again, it leaves the queue and
//! tries another snapshot with twice the patience, because the first may just have been slow.
//!
//! Invariant: a read that an attempt cannot serve fails that attempt permanently. The closure's result is then
//! discarded, even if it has ignored the error.

use super::conflict::{Conflict, ConflictReason};
use super::coverage::{ReadableSnapshot, add_shards, whole_shards};
use super::queue_position::QueuePosition;
use super::retry::final_result;
use super::{Caller, SnapshotCache, Transaction};
use crate::error::{ReadError, TransactError};
use crate::routing::port::{Backoff, MS};
use crate::routing::task::block_on;
use crate::transaction::common::merged;
use floe_raft::{Nanos, if_planted};
use floe_shard::KeyRange;
use floe_shard::transaction::Span;

/// The widening with this number covers all keys.
const WIDENINGS_MAX: u32 = 3;
/// The initial patience is a third of the timeout, but at most this.
const FIRST_PATIENCE_NS_MAX: Nanos = 1_000 * MS;

/// The state that passes from one attempt to the next.
struct ReadCall<'a> {
    cache: &'a SnapshotCache,
    deadline: Nanos,
    /// The keys that the attempts have touched, as sorted and disjoint ranges.
    touched: Vec<KeyRange>,
    widenings: u32,
    /// How long the call waits for a snapshot.
    patience_ns: Nanos,
    /// After a snapshot has failed, the call keeps its place in the queue until this time.
    queues_until: Nanos,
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
        let mut call = ReadCall::new(cache, &self);
        let mut transaction = self.begin_read_attempt(None, QueuePosition::default(), None);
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
        let mut call = ReadCall::new(cache, &self);
        let deadline = call.deadline;
        let mut transaction = self.begin_read_attempt(None, QueuePosition::default(), None);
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
    fn new(cache: &'a SnapshotCache, caller: &Caller) -> Self {
        Self {
            cache,
            deadline: caller.deadline(),
            touched: Vec::new(),
            widenings: 0,
            patience_ns: FIRST_PATIENCE_NS_MAX.min(caller.timeout_ns / 3),
            queues_until: 0,
            backoff: Backoff::for_conflicts(),
        }
    }

    /// Prepares the attempt that follows a conflict.
    async fn next_attempt(&mut self, failed: Transaction) -> Result<Transaction, ReadError> {
        let caller = failed.shared.reader.caller.clone();
        let conflict = failed.conflict();
        let reason = conflict.as_ref().map(|conflict| conflict.reason);
        let position = failed.shared.reader.take_queue_position();
        failed.add_touched_shards(&mut self.touched);
        drop(failed);

        if position.has_ticket()
            && reason != Some(ConflictReason::Requested)
            && caller.port.now() < self.queues_until
        {
            return Ok(begin_queued(caller, position, conflict));
        }
        position.leave(&*caller.port);

        match reason {
            // The application is waiting for a change. Polling with snapshots would pause the writer that makes it.
            Some(ConflictReason::Requested) => {
                self.backoff.wait(&*caller.port, self.deadline).await.map_err(|_| ReadError::TimedOut)?;
                return Ok(caller.begin_read_attempt(None, QueuePosition::default(), conflict));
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
        match self.take_snapshot(&caller).await {
            Ok(snapshot) => Ok(caller.begin_read_attempt(Some(snapshot), QueuePosition::default(), conflict)),
            Err(error) if caller.port.now() >= self.deadline => Err(error),
            // If the failure concerns the closure's own keys, its reads are going to report it.
            Err(_) => {
                self.queues_until = self.deadline.min(caller.port.now().saturating_add(self.patience_ns));
                self.patience_ns = self.patience_ns.saturating_mul(2);
                Ok(begin_queued(caller, QueuePosition::default(), conflict))
            }
        }
    }

    /// Takes a snapshot of the touched keys. A transient failure, such as a node's limit on snapshots, is retried while
    /// the patience lasts.
    async fn take_snapshot(&mut self, caller: &Caller) -> Result<ReadableSnapshot, ReadError> {
        let port = &*caller.port;
        let pacer = &self.cache.read_pacer;
        pacer.wait(port, 0, self.deadline).await;
        if port.now() >= self.deadline {
            return Err(ReadError::TimedOut);
        }
        let until = self.deadline.min(port.now().saturating_add(self.patience_ns));
        loop {
            let requested_at = port.now();
            let result = caller.snapshot_readable(&self.touched, until).await;
            pacer.on_response(requested_at, port.now(), result.as_ref().ok().map(|taken| &*taken.views));
            match result {
                Err(error) if error.is_retryable() => {
                    self.backoff.wait(port, until).await.map_err(|_| error)?
                }
                result => return result,
            }
            pacer.wait(port, 0, until).await;
        }
    }
}

/// Begins an attempt that reads from the leaders and leaves claims.
fn begin_queued(caller: Caller, mut position: QueuePosition, conflict: Option<Conflict>) -> Transaction {
    position.prepare_retry(&[], &*caller.port);
    caller.begin_read_attempt(None, position, conflict)
}

impl Transaction {
    /// Ends an attempt, and returns why it has failed. Its locks and its snapshot are released now, because the closure
    /// may have kept a clone of the transaction.
    fn end_read_attempt(&self) -> Result<(), TransactError> {
        let ended = self.shared.state.lock().end_without_writes();
        self.shared.reader.release_locks();
        // After a conflict, the next attempt may inherit the claims.
        if ended != Err(TransactError::Conflict) {
            self.shared.reader.take_queue_position().leave(self.port());
        }
        if let Some(views) = &self.shared.snapshot {
            views.release();
        }
        ended
    }

    /// Adds the shards that this attempt has read, or has tried to read, to sorted and disjoint ranges.
    fn add_touched_shards(&self, ranges: &mut Vec<KeyRange>) {
        let reader = self.shared.reader.state.lock();
        *ranges = merged([&ranges[..], &reader.touched].concat());
        add_shards(ranges, reader.reads.spans().cloned(), self.port().routing_table());
    }

    /// In an attempt of `Client::read`, makes the next snapshot cover spans that the read set does not show.
    pub(super) fn on_touched(&self, spans: impl IntoIterator<Item = Span>) {
        if self.shared.kind.is_read_attempt() {
            let table = self.port().routing_table();
            add_shards(&mut self.shared.reader.state.lock().touched, spans, table);
        }
    }
}
