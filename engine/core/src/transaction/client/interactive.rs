//! [`Transaction`], the public handle of an interactive transaction, with its reads.
//!
//! A transaction reads one consistent state through its `Reader`, and buffers its writes in a `WriteSet`. Its other
//! methods are in `gets.rs`, `writes.rs`, `appends.rs`, `scan.rs`, `commit.rs`, `retry.rs` and `snapshot_reads.rs`.

use super::Caller;
use super::conflict::Conflict;
use super::coverage::ReadableSnapshot;
use super::gets::UnsentGets;
use super::queue_position::QueuePosition;
use super::reader::{ReadMode, Reader, Values};
use super::views::Views;
use super::write_set::WriteSet;
use crate::error::{ReadError, TransactError, WriteError};
use crate::routing::port::Port;
use crate::routing::task::block_on_until;
use crate::scan_options::ScanOptions;

use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::transaction::{Access, Page, Reads, SmallBytes, Span};
use floe_shard::{CommandError, KEY_BYTES_MAX, KeyRange, Row, Versioned};
use parking_lot::{Mutex, MutexGuard};
use std::fmt;
use std::sync::Arc;

/// A strictly serializable transaction on any keys, created by `Client::transact`, `Client::read` or `Client::begin`.
/// A `Snapshot` can also begin one, which reads that snapshot.
///
/// Its reads see one consistent state of the cluster, plus its own writes. They are linearizable regardless of the
/// client's consistency setting. Its writes are buffered in this process until it commits. The client's timeout
/// applies to each call separately. If a call has to repeat thousands of earlier reads, for example after a leader
/// change, the timeout starts again with each batch of them.
///
/// A transaction may read any number of rows. If it writes, its writes and the keys that it has read may total 16
/// MiB, and only one shard may receive more than 4 MiB of that. A write that exceeds a limit makes all later reads
/// and the commit fail, unless [`Transaction::rollback_to`] undoes it.
///
/// Clones refer to the same transaction. Dropping the last clone aborts it without blocking.
#[derive(Clone)]
pub struct Transaction {
    pub(super) shared: Arc<SharedTransaction>,
    /// The read mode of this handle. Other handles of the same transaction may differ.
    pub(super) mode: ReadMode,
}

/// Whether a transaction may write, and who ends it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TransactionKind {
    /// The application commits it.
    ReadWrite,
    /// It reads a snapshot, and cannot write.
    ReadOnly,
    /// It belongs to `Client::transact`, so the application must not commit it.
    TransactAttempt,
    /// It belongs to `Client::read`, and cannot write.
    ReadAttempt,
}

impl TransactionKind {
    pub(super) fn is_read_only(self) -> bool {
        matches!(self, Self::ReadOnly | Self::ReadAttempt)
    }

    pub(super) fn is_transact_attempt(self) -> bool {
        self == Self::TransactAttempt
    }

    pub(super) fn is_read_attempt(self) -> bool {
        self == Self::ReadAttempt
    }
}

pub(super) struct SharedTransaction {
    pub(super) reader: Arc<Reader>,
    /// If set, the transaction reads this snapshot instead of asking the leaders.
    pub(super) snapshot: Option<Arc<Views>>,
    /// In an attempt of `Client::read` on a snapshot, the ranges that a wider snapshot could cover.
    pub(super) readable: Vec<KeyRange>,
    pub(super) kind: TransactionKind,
    /// Why the call's previous attempt failed.
    pub(super) previous_conflict: Option<Conflict>,
    /// For checked gets, and for unchecked ones.
    pub(super) unsent_gets: [Mutex<UnsentGets>; 2],
    pub(super) state: Mutex<WriteState>,
}

#[derive(Default)]
pub(super) struct WriteState {
    pub(super) writes: WriteSet,
    /// The error that all further calls return. Unlike a rejected write, it cannot be rolled back.
    failure: Option<TransactError>,
    pub(super) has_ended: bool,
    /// The result of the commit, once that has started.
    pub(super) outcome: Option<Result<(), TransactError>>,
    /// A write was attempted after the transaction ended, so a successful `outcome` does not cover all writes.
    pub(super) has_lost_write: bool,
}

impl WriteState {
    pub(super) fn has_conflicted(&self) -> bool {
        self.failure == Some(TransactError::Conflict) || self.outcome == Some(Err(TransactError::Conflict))
    }

    /// Records that a write was dropped because the transaction cannot continue.
    pub(super) fn on_write_dropped(&mut self) {
        self.has_lost_write |= self.has_ended;
    }

    /// Fails if the transaction has failed, has ended, or has a rejected write that was not rolled back.
    pub(super) fn check_can_continue(&self) -> Result<(), TransactError> {
        self.check_is_open()?;
        self.writes.rejection().cloned().map_or(Ok(()), Err)
    }

    /// Fails if the transaction cannot continue even after a rollback.
    pub(super) fn check_is_open(&self) -> Result<(), TransactError> {
        match &self.failure {
            Some(failure) => Err(failure.clone()),
            None if self.has_ended => Err(WriteError::Refused("the transaction has ended".into()).into()),
            None => Ok(()),
        }
    }

    /// Ends a transaction that has nothing to commit, or returns why it has failed.
    pub(super) fn end_without_writes(&mut self) -> Result<(), TransactError> {
        self.check_can_continue().map_err(|failure| self.fail(failure))?;
        self.has_ended = true;
        Ok(())
    }

    /// Fails the transaction permanently, unless it has already failed or ended. Returns what its calls now fail with.
    pub(super) fn fail(&mut self, failure: TransactError) -> TransactError {
        match self.check_is_open() {
            Ok(()) => self.failure.insert(failure).clone(),
            Err(earlier) => earlier,
        }
    }
}

impl Caller {
    /// Begins a transaction.
    pub fn begin(self) -> Transaction {
        Transaction::new(self.shared(QueuePosition::default()))
    }

    /// Begins a read-only transaction on a snapshot.
    pub fn begin_in(self, snapshot: Arc<Views>) -> Transaction {
        Transaction::new(SharedTransaction {
            snapshot: Some(snapshot),
            kind: TransactionKind::ReadOnly,
            ..self.shared(QueuePosition::default())
        })
    }

    /// Begins a transaction that reads a snapshot, and whose reads become the conditions of its commit.
    pub fn begin_read_write_in(self, snapshot: Arc<Views>) -> Transaction {
        Transaction::new(SharedTransaction {
            snapshot: Some(snapshot),
            ..self.shared(QueuePosition::default())
        })
    }

    /// Begins an attempt of `Client::read`. Without a snapshot, it reads from the leaders.
    pub(super) fn begin_read_attempt(
        self,
        snapshot: Option<ReadableSnapshot>,
        position: QueuePosition,
        previous_conflict: Option<Conflict>,
    ) -> Transaction {
        let (snapshot, readable) = snapshot.map(|taken| (taken.views, taken.readable)).unzip();
        Transaction::new(SharedTransaction {
            snapshot,
            readable: readable.unwrap_or_default(),
            kind: TransactionKind::ReadAttempt,
            previous_conflict,
            ..self.shared(position)
        })
    }

    /// Begins an attempt of `Client::transact`.
    pub(super) fn begin_attempt(
        self,
        position: QueuePosition,
        previous_conflict: Option<Conflict>,
    ) -> Transaction {
        Transaction::new(SharedTransaction {
            kind: TransactionKind::TransactAttempt,
            previous_conflict,
            ..self.shared(position)
        })
    }

    fn shared(self, queue_position: QueuePosition) -> SharedTransaction {
        SharedTransaction {
            reader: Reader::new(self, queue_position),
            snapshot: None,
            readable: Vec::new(),
            kind: TransactionKind::ReadWrite,
            previous_conflict: None,
            unsent_gets: Default::default(),
            state: Mutex::default(),
        }
    }
}

impl Transaction {
    fn new(shared: SharedTransaction) -> Self {
        Self { shared: Arc::new(shared), mode: ReadMode::Checked }
    }

    /// Reads the value of a key. Gets that are awaited together share one request per shard.
    ///
    /// # Errors
    /// [`TransactError::Conflict`] if the value cannot be shown to be consistent with the earlier reads. All later
    /// calls on this transaction then fail too. See [`TransactError`] for the other errors.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, TransactError> {
        let key = checked_key(key.as_ref()).map_err(ReadError::from)?;
        if self.mode == ReadMode::ForUpdate || self.state()?.writes.hides(&key) {
            return Ok(Box::pin(self.get_many([key])).await?.remove(0));
        }
        let stored = self.stored_value(key.clone()).await?;
        Ok(self.state()?.writes.value_of(&key, stored)?.map(|value| value.to_bytes()))
    }

    /// Blocking version of [`Transaction::get`].
    ///
    /// # Errors
    /// The same as for [`Transaction::get`].
    pub fn get_blocking(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, TransactError> {
        Ok(self.get_many_blocking([key])?.remove(0))
    }

    /// Reads a value together with its version, which a later transaction can require with
    /// [`Transaction::if_version`]. A row that this transaction has written has version 0.
    ///
    /// # Errors
    /// The same as for [`Transaction::get`].
    pub async fn get_versioned(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, TransactError> {
        let key = checked_key(key.as_ref()).map_err(ReadError::from)?;
        let span = Span::Key(key.clone());
        let is_hidden = self.state()?.writes.hides(&key);
        let stored = if is_hidden {
            None
        } else {
            self.stored_page(span, &Reads::default(), self.deadline()).await?.rows.pop()
        };

        let writes = &self.state()?.writes;
        let version = match &stored {
            Some((_, version, _)) if !writes.has_written(&key) => *version,
            _ => 0,
        };
        let value = writes.value_of(&key, stored.map(|(.., value)| value))?;
        Ok(value.map(|value| Versioned { version, value: value.to_bytes() }))
    }

    /// Blocking version of [`Transaction::get_versioned`].
    ///
    /// # Errors
    /// The same as for [`Transaction::get`].
    pub fn get_versioned_blocking(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, TransactError> {
        self.wait(self.get_versioned(key))
    }

    /// Reads many keys, using one request for up to 256 keys of a shard. Returns a value or `None` for each key, in
    /// the order of the keys.
    ///
    /// # Errors
    /// The same as for [`Transaction::get`].
    pub fn get_many<I: IntoIterator<Item: AsRef<[u8]>>>(
        &self,
        keys: I,
    ) -> impl Future<Output = Result<Vec<Option<Bytes>>, TransactError>> + Send + use<I> {
        self.clone().get_all(keys.into_iter().map(|key| checked_key(key.as_ref())).collect())
    }

    async fn get_all(
        self,
        keys: Result<Vec<SmallBytes>, CommandError>,
    ) -> Result<Vec<Option<Bytes>>, TransactError> {
        // Keys that the transaction has overwritten or deleted are answered from the write buffer. They are not
        // read, so they do not become conditions of the commit.
        let keys = keys.map_err(ReadError::from)?;
        let mut values = Vec::new();
        let mut to_read = Vec::new();
        {
            let writes = &self.state()?.writes;
            for key in keys {
                if writes.hides(&key) {
                    values.push(writes.value_of(&key, None)?);
                } else {
                    to_read.push((values.len(), key));
                    values.push(None);
                }
            }
        }

        let (positions, keys): (Vec<_>, Vec<_>) = to_read.into_iter().unzip();
        let stored =
            if keys.is_empty() { Vec::new() } else { self.stored_values(&keys, self.deadline()).await? };
        debug_assert_eq!(stored.len(), keys.len(), "each key must get a result");

        let writes = &self.state()?.writes;
        for ((at, key), stored) in positions.into_iter().zip(keys).zip(stored) {
            values[at] = writes.value_of(&key, stored)?;
        }
        Ok(values.into_iter().map(|value| value.map(|bytes| bytes.to_bytes())).collect())
    }

    /// Blocking version of [`Transaction::get_many`].
    ///
    /// # Errors
    /// The same as for [`Transaction::get`].
    pub fn get_many_blocking(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<Vec<Option<Bytes>>, TransactError> {
        self.wait(self.get_many(keys))
    }

    /// Reads a value that the transaction intends to write, and queues for the key immediately, so that the first
    /// attempt usually succeeds even on a contended key.
    ///
    /// Later writers of the key wait until the transaction ends or has been idle for a second. This is not a lock:
    /// the commit can still conflict, for example after a leader change. On a snapshot and inside `Client::read`, this
    /// is the same as [`Transaction::get`].
    ///
    /// # Errors
    /// The same as for [`Transaction::get`].
    pub async fn get_for_update(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, TransactError> {
        let mode = if self.shared.kind.is_read_only() { ReadMode::Checked } else { ReadMode::ForUpdate };
        Self { mode, ..self.clone() }.get(key).await
    }

    /// Blocking version of [`Transaction::get_for_update`].
    ///
    /// # Errors
    /// The same as for [`Transaction::get`].
    pub fn get_for_update_blocking(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, TransactError> {
        self.wait(self.get_for_update(key))
    }

    /// Returns a handle to the same transaction whose reads are not validated.
    ///
    /// Such reads see the transaction's own writes and the latest committed rows, which may be inconsistent with
    /// its other reads. They do not become conditions of the commit, so they never cause a conflict.
    ///
    /// In a transaction on a snapshot, they read that snapshot like all other reads. They are then consistent with
    /// those, but their rows may have changed by the time of the commit.
    #[must_use]
    pub fn unchecked(&self) -> Self {
        Self { mode: ReadMode::Unchecked, ..self.clone() }
    }

    /// Reads a range into memory, in either direction.
    ///
    /// The commit fails if a row is inserted, changed or deleted in the part of the range that was read. Rows that
    /// this transaction has written are returned with version 0.
    ///
    /// # Errors
    /// The same as for [`Transaction::get`].
    pub async fn scan(&self, options: ScanOptions) -> Result<Vec<Row>, TransactError> {
        let mut pages = self.pages(options).read_to_end();
        let deadline = self.deadline();
        let mut rows = Vec::new();
        while let Some(page) = pages.next_by(deadline).await? {
            rows.extend(page);
        }
        Ok(rows)
    }

    /// Blocking version of [`Transaction::scan`].
    ///
    /// # Errors
    /// The same as for [`Transaction::get`].
    pub fn scan_blocking(&self, options: ScanOptions) -> Result<Vec<Row>, TransactError> {
        self.wait(self.scan(options))
    }

    /// Locks the state, or returns the reason why the transaction cannot continue.
    pub(super) fn state(&self) -> Result<MutexGuard<'_, WriteState>, TransactError> {
        let state = self.shared.state.lock();
        state.check_can_continue().map(|()| state)
    }

    pub(super) fn port(&self) -> &dyn Port {
        &*self.shared.reader.caller.port
    }

    pub(super) fn deadline(&self) -> Nanos {
        self.shared.reader.caller.deadline()
    }

    /// Runs a read to completion on the calling thread.
    pub(super) fn wait<T>(
        &self,
        read: impl Future<Output = Result<T, TransactError>>,
    ) -> Result<T, TransactError> {
        self.block_on(read).unwrap_or(Err(ReadError::TimedOut.into()))
    }

    /// Runs a call on the calling thread. Returns `None` if it outlasts its deadline, because a core hangs.
    pub(super) fn block_on<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        let deadline = self.deadline();
        block_on_until(call, || self.shared.reader.extended(deadline))
    }

    /// Passes on the result of a read, and fails the transaction permanently if it is a conflict.
    pub(super) fn fail_on_conflict<T>(&self, read: Result<T, TransactError>) -> Result<T, TransactError> {
        match read {
            Err(TransactError::Conflict) => Err(self.shared.state.lock().fail(TransactError::Conflict)),
            read => read,
        }
    }

    pub(super) fn check_can_continue(&self) -> Result<(), TransactError> {
        self.state().map(drop)
    }

    /// Returns the handle with which a scan reads its pages. If an earlier attempt wrote anywhere in the range, all
    /// pages are read for update.
    pub(super) fn for_scan_of(&self, range: &Span) -> Self {
        let access = self.shared.reader.state.lock().queue_position.access_to(range);
        let is_for_update = self.mode == ReadMode::Checked && access == Access::Write;
        Self { mode: if is_for_update { ReadMode::ForUpdate } else { self.mode }, ..self.clone() }
    }

    /// Reads the next page of a scan. Returns the leading part of `range` that the page covers, and up to `limit`
    /// rows in it, with the transaction's own writes applied.
    pub(super) async fn page(
        &self,
        range: &KeyRange,
        read_options: &Reads,
        limit: usize,
        deadline: Nanos,
    ) -> Result<(KeyRange, Vec<Row>), TransactError> {
        // If the range starts with keys that the transaction has deleted, no request is needed for them.
        let piece = {
            let writes = &mut self.state()?.writes;
            let (piece, is_hidden) =
                writes.first_piece(range, read_options.reverse, self.mode != ReadMode::Unchecked);
            if is_hidden {
                let rows = writes.overlay(&piece, Vec::new(), read_options, limit)?;
                return Ok((piece, rows));
            }
            Span::from(piece)
        };

        // Whether a mutated row still exists may depend on its stored value.
        let is_keys_only = read_options.is_keys_only && !self.state()?.writes.has_mutations();
        let read_options = &Reads { is_keys_only, ..read_options.clone() };
        let page = self.stored_page(piece, read_options, deadline).await?;

        let writes = &mut self.state()?.writes;
        let covered = page.covered.to_range();
        if self.mode != ReadMode::Unchecked {
            writes.on_page(&covered, &page.rows);
        }
        let rows = writes.overlay(&covered, page.rows, read_options, limit)?;
        Ok((covered, rows))
    }

    /// Reads many keys, without the transaction's own writes.
    pub(super) async fn stored_values(
        &self,
        keys: &[SmallBytes],
        deadline: Nanos,
    ) -> Result<Values, TransactError> {
        if let Some(views) = &self.shared.snapshot {
            return Box::pin(self.snapshot_values(views, keys, deadline)).await;
        }
        if self.mode == ReadMode::Unchecked {
            self.on_touched(keys.iter().cloned().map(Span::Key));
        }
        self.fail_on_conflict(self.shared.reader.get_many(keys, self.mode, deadline).await)
    }

    /// Reads one key or the first page of a range, without the transaction's own writes.
    async fn stored_page(
        &self,
        span: Span,
        read_options: &Reads,
        deadline: Nanos,
    ) -> Result<Page, TransactError> {
        match &self.shared.snapshot {
            Some(views) => Box::pin(self.snapshot_page(views, span, read_options, deadline)).await,
            None => {
                let page = self.shared.reader.page(span, read_options, self.mode, deadline).await;
                if self.mode == ReadMode::Unchecked {
                    self.on_touched(page.iter().map(|page| page.covered.clone()));
                }
                self.fail_on_conflict(page)
            }
        }
    }
}

/// Checks that a key is not empty and not too long.
pub fn checked_key(key: &[u8]) -> Result<SmallBytes, CommandError> {
    match key.len() {
        0 => Err(CommandError::EmptyKey),
        len if len > KEY_BYTES_MAX => Err(CommandError::KeyTooLong(len)),
        _ => Ok(key.into()),
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.shared.state.lock();
        f.debug_struct("Transaction")
            .field("failure", &state.failure.as_ref().or(state.writes.rejection()))
            .finish_non_exhaustive()
    }
}
