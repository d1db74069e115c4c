//! [`Snapshot`], the public handle of a cross-shard snapshot. Its views are read like the later pages of a scan, on
//! the nodes that hold them.

use crate::client::call::{WaitMode, complete};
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

/// A consistent, read-only state of some key ranges across shards, created by [`Client::snapshot`]. Reads of other
/// keys are rejected.
///
/// The snapshot lasts until its last clone, scan and transaction are dropped. It ends early if a node that holds a
/// part of it stops, does not hear from this client for 30 s, or runs short of disk space or of memory for
/// snapshots. Its reads then fail with [`ReadError::SnapshotGone`].
#[derive(Clone)]
pub struct Snapshot {
    client: Client,
    views: Arc<Views>,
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
        Ok(Snapshot { client: self.clone(), views: self.caller().snapshot(ranges.to_vec()).await? })
    }

    /// Blocking version of [`Client::snapshot`].
    ///
    /// # Errors
    /// The same as for [`Client::snapshot`].
    pub fn snapshot_blocking(&self, ranges: &[KeyRange]) -> Result<Snapshot, ReadError> {
        block_on(self.snapshot(ranges), self.deadline()).unwrap_or(Err(ReadError::TimedOut))
    }

    /// Reads the rows of a backup's checkpoint.
    pub(crate) fn pages_of(&self, checkpoint: HeldView) -> Pages {
        let range = checkpoint.span.to_range();
        let pages = self.pages(ScanOptions::range(range.start, range.end));
        pages.within(Views::of_checkpoint(checkpoint))
    }
}

impl Snapshot {
    /// Reads the value that a key has in the snapshot.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ReadError> {
        Ok(self.scan(only(key.as_ref())?).await?.pop().map(|row| row.value.value))
    }

    /// Blocking version of [`Snapshot::get`].
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get_blocking(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ReadError> {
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

    /// Reads a range in pages of up to 1 MiB. Unlike a client's scan, it never continues in a newer view, so
    /// [`ReadError::SnapshotGone`] is permanent.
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
