//! [`Snapshot`]: one state of some ranges, across shards. Its views are read as the later pages of a scan are, on the
//! nodes that hold them.

use crate::client::call::{Waiting, complete};
use crate::client::scan::{Pages, ScanOptions};
use crate::client::{Client, Scan};
use crate::error::ReadError;
use bytes::Bytes;
use floe_core::bounds::{KeyBounds, successor};
use floe_core::op::HeldView;
use floe_core::routing::task::block_on;
use floe_core::transaction::{Transaction, Views, checked_key};
use floe_shard::{CommandError, KeyRange, Row};
use std::fmt;
use std::sync::Arc;

/// One state of some ranges, across shards: [`Client::snapshot`]. It refuses other keys.
///
/// It lasts until its last clone, scan and transaction are dropped. It ends early if a node that holds a part of it
/// stops, doesn't hear from this client for 30 s, or runs short of disk space or of memory for snapshots. Its reads
/// then fail as [`ReadError::SnapshotGone`].
#[derive(Clone)]
pub struct Snapshot {
    client: Client,
    views: Arc<Views>,
}

impl Client {
    /// Takes a snapshot of up to 256 ranges. It has every write that was acknowledged before the call, and all or
    /// nothing of each transaction. Reading it conflicts with nothing, and has no limit of rows.
    ///
    /// The writers of these ranges wait for about one round of consensus meanwhile.
    ///
    /// ```no_run
    /// use floe::{KeyRange, ScanOptions};
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let snapshot = client.snapshot_blocking(&["users/", "names/"].map(|it| KeyRange::prefix(it.into())))?;
    /// let users = snapshot.scan_blocking(ScanOptions::prefix("users/"))?;
    /// assert_eq!(users.len(), snapshot.scan_blocking(ScanOptions::prefix("names/"))?.len());
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// See [`ReadError`]. It times out if one of the shards has no leader, or a key stays locked.
    pub async fn snapshot(&self, ranges: &[KeyRange]) -> Result<Snapshot, ReadError> {
        Ok(Snapshot { client: self.clone(), views: self.caller().snapshot(ranges.to_vec()).await? })
    }

    /// [`Client::snapshot`] on this thread.
    ///
    /// # Errors
    /// As [`Client::snapshot`].
    pub fn snapshot_blocking(&self, ranges: &[KeyRange]) -> Result<Snapshot, ReadError> {
        block_on(self.snapshot(ranges), self.deadline()).unwrap_or(Err(ReadError::TimedOut))
    }

    /// The rows in the span of a backup's checkpoint.
    pub(crate) fn pages_of(&self, checkpoint: HeldView) -> Pages {
        let range = checkpoint.span.to_range();
        let pages = self.pages(ScanOptions::range(range.start, range.end));
        pages.within(Views::of_checkpoint(checkpoint))
    }
}

impl Snapshot {
    /// Reads a value.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ReadError> {
        Ok(self.scan(only(key.as_ref())?).await?.pop().map(|row| row.value.value))
    }

    /// [`Snapshot::get`] on this thread.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get_blocking(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ReadError> {
        Ok(self.scan_blocking(only(key.as_ref())?)?.pop().map(|row| row.value.value))
    }

    /// Reads many keys. The result has a value or `None` for each key, in the order of the keys.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get_many<I: IntoIterator<Item: AsRef<[u8]>>>(
        &self,
        keys: I,
    ) -> impl Future<Output = Result<Vec<Option<Bytes>>, ReadError>> + Send + use<I> {
        let keys = Result::<Vec<_>, _>::from_iter(keys.into_iter().map(|key| checked_key(key.as_ref())));
        let (views, caller) = (self.views.clone(), self.client.caller());
        async move {
            let values = views.get_many(&*caller.port, &keys?, caller.deadline()).await?;
            Ok(values.into_iter().map(|value| value.map(|it| it.to_bytes())).collect())
        }
    }

    /// [`Snapshot::get_many`] on this thread.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get_many_blocking(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<Vec<Option<Bytes>>, ReadError> {
        block_on(self.get_many(keys), self.client.deadline()).unwrap_or(Err(ReadError::TimedOut))
    }

    /// [`Client::scan_range`] in this snapshot.
    pub fn scan_range(&self, range: impl KeyBounds) -> Scan {
        self.client.scan_range(range).within(self.views.clone())
    }

    /// [`Client::scan_prefix`] in this snapshot.
    pub fn scan_prefix(&self, prefix: impl AsRef<[u8]>) -> Scan {
        self.client.scan_prefix(prefix).within(self.views.clone())
    }

    /// A transaction that reads this snapshot, for code that is written against [`Transaction`]. It never conflicts.
    /// A write fails its later reads and its commit.
    pub fn begin(&self) -> Transaction {
        self.client.caller().begin_in(self.views.clone())
    }

    /// Reads a range into memory. One deadline holds for the whole scan.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn scan(&self, options: ScanOptions) -> Result<Vec<Row>, ReadError> {
        self.pages_by_deadline(options).all(Waiting::Async).await
    }

    /// [`Snapshot::scan`] on this thread.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn scan_blocking(&self, options: ScanOptions) -> Result<Vec<Row>, ReadError> {
        complete(self.pages_by_deadline(options).all(Waiting::Blocking))
    }

    /// Reads a range in pages of up to 1 MiB. They never go on in another state: [`ReadError::SnapshotGone`] stays.
    pub fn pages(&self, options: ScanOptions) -> Pages {
        self.client.pages(options).within(self.views.clone())
    }

    fn pages_by_deadline(&self, options: ScanOptions) -> Pages {
        Pages::new(&self.client, options, Some(self.client.deadline())).within(self.views.clone())
    }
}

/// The scan of one key.
fn only(key: &[u8]) -> Result<ScanOptions, CommandError> {
    checked_key(key).map(|_| ScanOptions::range(&key, successor(key)))
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot").field("ranges", &self.views.ranges).finish_non_exhaustive()
    }
}
