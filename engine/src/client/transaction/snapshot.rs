//! [`Snapshot`], the public handle of a cross-shard snapshot. Its views are read like the later pages of a scan, on
//! the nodes that hold them.

use crate::client::call::{WaitMode, complete};
use crate::client::scan::{Pages, ScanOptions};
use crate::client::{Client, Scan};
use crate::error::{ReadError, TransactError};
use bytes::Bytes;
use floe_core::bounds::{KeyBounds, successor};
use floe_core::op::HeldView;
use floe_core::routing::task::block_on;
use floe_core::transaction::{Transaction, Views, checked_key};
use floe_raft::Nanos;
use floe_shard::{CommandError, KeyRange, Row};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// A consistent, read-only state of some key ranges across shards, created by [`Client::snapshot`] or
/// [`Client::snapshot_all`]. Reads of other keys are rejected.
///
/// The snapshot lasts until its last clone, scan and transaction are dropped. It ends early if a node that holds a
/// part of it stops, does not hear from this client for 30 s, or runs short of disk space or of memory for
/// snapshots. Its reads then fail with [`ReadError::SnapshotGone`].
///
/// Dropping it releases it in the background. If that is still in progress when the last handle of a remote client is
/// dropped, the drop waits for up to 100 ms, and the client keeps trying for a second. If the process exits before the
/// nodes have the release, or without dropping its client, they hold the snapshot for another 30 s.
#[derive(Clone)]
pub struct Snapshot {
    client: Client,
    views: Arc<Views>,
    /// A read-only transaction on the views, which batches the gets that are awaited together.
    gets: Transaction,
}

impl Client {
    /// Takes a consistent snapshot of up to 256 ranges.
    ///
    /// The snapshot contains every write that was acknowledged before the call, and either all or none of each
    /// transaction's writes. Reading it never conflicts, and there is no limit on the number of rows.
    ///
    /// Taking it pauses the writers of these ranges for about one round of consensus.
    ///
    /// ```no_run
    /// use floe::{KeyRange, ScanOptions};
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let snapshot = client.snapshot_blocking(&["users/", "names/"].map(|key| KeyRange::prefix(key.into())))?;
    /// let users = snapshot.scan_blocking(ScanOptions::prefix("users/"))?;
    /// assert_eq!(users.len(), snapshot.scan_blocking(ScanOptions::prefix("names/"))?.len());
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// See [`ReadError`]. The call times out if one of the shards has no leader, or if a key stays locked.
    pub async fn snapshot(&self, ranges: &[KeyRange]) -> Result<Snapshot, ReadError> {
        Ok(Snapshot::new(self, self.caller().snapshot(ranges.to_vec()).await?))
    }

    /// Blocking version of [`Client::snapshot`].
    ///
    /// # Errors
    /// The same as for [`Client::snapshot`].
    pub fn snapshot_blocking(&self, ranges: &[KeyRange]) -> Result<Snapshot, ReadError> {
        block_on(self.snapshot(ranges), self.deadline()).unwrap_or(Err(ReadError::TimedOut))
    }

    /// Returns a snapshot of all keys that the client's role may read, for code that knows neither its keys in advance
    /// nor how to run again, such as a SQL session.
    ///
    /// With a `max_age` of zero, the snapshot contains every write that was acknowledged before the call, so reading it
    /// is strictly serializable. Concurrent calls share one snapshot that is requested after they all began.
    ///
    /// Otherwise the call may return a snapshot that was requested up to `max_age` earlier, and then sends no request.
    /// Such a snapshot is consistent, but **it may miss the writes of that period, including this client's own**. A
    /// client shares its snapshots with its clones, and the embedded clients of one engine share theirs.
    ///
    /// A new snapshot pauses the writers of all shards for about one round of consensus. The client takes one at a
    /// time, and spaces them out while rows are being written, so you can call this for every query. It keeps the
    /// latest one until that is too old for the calls so far, and for at most 30 s after the last call. Once a read has
    /// failed with [`ReadError::SnapshotGone`], the next call gets a new snapshot.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let snapshot = client.snapshot_all_blocking(Duration::from_secs(1))?;
    /// if let Some(id) = snapshot.get_blocking("names/ann")? {
    ///     assert!(snapshot.get_blocking([&b"users/"[..], &id].concat())?.is_some());
    /// }
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// See [`ReadError`]. The call times out if any shard has no leader, or if any key stays locked. It is rejected as
    /// busy if it needs a new snapshot while 1,024 different ones from earlier calls are still in use.
    pub async fn snapshot_all(&self, max_age: Duration) -> Result<Snapshot, ReadError> {
        let max_age_ns = max_age.as_nanos().try_into().unwrap_or(Nanos::MAX);
        let views = self.caller().snapshot_all(&self.snapshot_cache, max_age_ns).await?;
        Ok(Snapshot::new(self, views))
    }

    /// Blocking version of [`Client::snapshot_all`].
    ///
    /// # Errors
    /// The same as for [`Client::snapshot_all`].
    pub fn snapshot_all_blocking(&self, max_age: Duration) -> Result<Snapshot, ReadError> {
        block_on(self.snapshot_all(max_age), self.deadline()).unwrap_or(Err(ReadError::TimedOut))
    }

    /// Reads the rows of a backup's checkpoint.
    pub(crate) fn pages_of(&self, checkpoint: HeldView) -> Pages {
        let range = checkpoint.span.to_range();
        let pages = self.pages(ScanOptions::range(range.start, range.end));
        pages.within(Views::of_checkpoint(checkpoint))
    }
}

impl Snapshot {
    fn new(client: &Client, views: Arc<Views>) -> Self {
        Self { client: client.clone(), gets: client.caller().begin_in(views.clone()), views }
    }

    /// Reads the value that a key has in the snapshot. Gets that are awaited together are sent like one
    /// [`Snapshot::get_many`].
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ReadError> {
        self.gets.get(key).await.map_err(|error| match error {
            TransactError::Read(error) => error,
            other => unreachable!("a transaction that only gets from a snapshot has failed with {other:?}"),
        })
    }

    /// Blocking version of [`Snapshot::get`].
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get_blocking(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ReadError> {
        // The scan of one key is served as a get, and reads a local disk on this thread.
        Ok(self.scan_blocking(only(key.as_ref())?)?.pop().map(|row| row.value.value))
    }

    /// Reads many keys. Returns a value or `None` for each key, in the order of the keys.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get_many<I: IntoIterator<Item: AsRef<[u8]>>>(
        &self,
        keys: I,
    ) -> impl Future<Output = Result<Vec<Option<Bytes>>, ReadError>> + Send + use<I> {
        let keys = Result::<Vec<_>, _>::from_iter(keys.into_iter().map(|key| checked_key(key.as_ref())));
        let views = self.views.clone();
        let caller = self.client.caller();
        async move {
            let values = views.get_many(&*caller.port, &keys?, caller.deadline()).await?;
            Ok(values.into_iter().map(|value| value.map(|value| value.to_bytes())).collect())
        }
    }

    /// Blocking version of [`Snapshot::get_many`].
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get_many_blocking(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<Vec<Option<Bytes>>, ReadError> {
        block_on(self.get_many(keys), self.client.deadline()).unwrap_or(Err(ReadError::TimedOut))
    }

    /// Like [`Client::scan_range`], but reads this snapshot.
    pub fn scan_range(&self, range: impl KeyBounds) -> Scan {
        self.client.scan_range(range).within(self.views.clone())
    }

    /// Like [`Client::scan_prefix`], but reads this snapshot.
    pub fn scan_prefix(&self, prefix: impl AsRef<[u8]>) -> Scan {
        self.client.scan_prefix(prefix).within(self.views.clone())
    }

    /// Returns a read-only [`Transaction`] on this snapshot, so that code written for transactions can read it.
    ///
    /// The transaction never conflicts. A write makes its later reads and its commit fail.
    pub fn begin(&self) -> Transaction {
        self.client.caller().begin_in(self.views.clone())
    }

    /// Returns a [`Transaction`] that reads this snapshot and may write. End it with [`Transaction::commit`].
    ///
    /// Its reads never conflict. Instead they become the conditions of the commit, which fails with a conflict if any
    /// of their rows has been inserted, changed or deleted since the snapshot. A commit that writes is therefore
    /// strictly serializable however old the snapshot is, unless `floe recover` has lost writes in the meantime.
    /// Without writes, it succeeds without a request. Reads must stay within the snapshot's ranges, but writes may go
    /// anywhere. To retry, begin again on a newer snapshot.
    ///
    /// # Snapshot isolation
    /// Reads through [`Transaction::unchecked`] see the same snapshot and the transaction's own writes, but are not
    /// conditions of the commit. Neither are writes, so a transaction with only such reads never conflicts, and can
    /// overwrite a change that it has not seen.
    ///
    /// For snapshot isolation, read through `unchecked`, and also get each key through the transaction itself *before*
    /// you first write it. Scan a range likewise before you delete it. Of two transactions that write the same key, the
    /// first to commit then wins. A key that was absent, and has since been inserted and deleted again, counts as
    /// unchanged.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let tx = client.snapshot_all_blocking(Duration::ZERO)?.begin_read_write();
    /// let orders = tx.unchecked().count_blocking("orders/".."orders0")?; // New orders cause no conflict.
    /// tx.get_blocking("report")?; // A concurrent write of the report does.
    /// tx.put("report", orders.to_string());
    /// tx.commit_blocking()?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    pub fn begin_read_write(&self) -> Transaction {
        self.client.caller().begin_read_write_in(self.views.clone())
    }

    /// Reads a range into memory. The timeout applies to the whole scan.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn scan(&self, options: ScanOptions) -> Result<Vec<Row>, ReadError> {
        self.pages_by_deadline(options).all(WaitMode::Async).await
    }

    /// Blocking version of [`Snapshot::scan`].
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn scan_blocking(&self, options: ScanOptions) -> Result<Vec<Row>, ReadError> {
        complete(self.pages_by_deadline(options).all(WaitMode::Blocking))
    }

    /// Reads a range in pages of up to 1 MiB. [`ReadError::SnapshotGone`] is permanent.
    pub fn pages(&self, options: ScanOptions) -> Pages {
        self.client.pages(options).within(self.views.clone())
    }

    fn pages_by_deadline(&self, options: ScanOptions) -> Pages {
        Pages::new(&self.client, options, Some(self.client.deadline())).within(self.views.clone())
    }
}

/// The options for a scan of a single key.
fn only(key: &[u8]) -> Result<ScanOptions, CommandError> {
    checked_key(key).map(|_| ScanOptions::range(&key, successor(key)))
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot").field("ranges", &self.views.ranges).finish_non_exhaustive()
    }
}
