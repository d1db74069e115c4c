//! [`Snapshot`]: one state of some ranges, across shards. Its views are read as the later pages of a scan are, on the
//! nodes that hold them.

use crate::client::Client;
use crate::client::bounds::successor;
use crate::client::call::{Waiting, complete};
use crate::client::scan::{Pages, ScanOptions};
use crate::error::ReadError;
use bytes::Bytes;
use floe_core::error::read_failure;
use floe_core::key_text::escape;
use floe_core::op::{HeldView, Op, Reply};
use floe_core::routing::port::Port;
use floe_core::routing::task::block_on;
use floe_core::transaction::{normalized, release_views};
use floe_shard::transaction::Span;
use floe_shard::{
    CommandError, Descriptor, Epoch, KEY_BYTES_MAX, KeyRange, NodeId, Row, ShardId, UnknownReason, ViewId,
};
use std::fmt;
use std::sync::Arc;

/// One state of some ranges, across shards: [`Client::snapshot`]. It refuses other keys.
///
/// It lasts for 30 s. It ends early if a node that holds a part of it stops, or has a full write buffer. Its reads then
/// fail as [`ReadError::SnapshotGone`]. It is released when its last clone and its last [`Pages`] are dropped.
#[derive(Clone)]
pub struct Snapshot {
    client: Client,
    views: Arc<Views>,
}

/// Where a snapshot's rows are.
pub(crate) struct Views {
    ranges: Vec<KeyRange>,
    /// In order of their keys.
    held: Vec<HeldView>,
    /// The snapshot's id, and the way to release it. A backup releases its checkpoints by itself.
    release: Option<(u128, Arc<dyn Port>)>,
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
        let ranges = normalized(ranges.to_vec()).map_err(ReadError::Refused)?;
        let (id, held) = self.take_views(&ranges).await?;
        Ok(Snapshot {
            client: self.clone(),
            views: Arc::new(Views { ranges, held, release: Some((id, self.caller().port)) }),
        })
    }

    /// [`Client::snapshot`] on this thread.
    ///
    /// # Errors
    /// As [`Client::snapshot`].
    pub fn snapshot_blocking(&self, ranges: &[KeyRange]) -> Result<Snapshot, ReadError> {
        block_on(self.snapshot(ranges), self.deadline()).unwrap_or(Err(ReadError::TimedOut))
    }

    async fn take_views(&self, ranges: &[KeyRange]) -> Result<(u128, Vec<HeldView>), ReadError> {
        let request = Op::Snapshot { spans: ranges.iter().cloned().map(Span::from).collect(), backup: None };
        match self.caller().ask(&request, self.deadline()).await {
            Ok(Reply::Snapshot(snapshot)) => Ok(*snapshot),
            other => Err(read_failure(other.err().unwrap_or(Reply::MISFIT))),
        }
    }

    /// The rows in the span of a backup's checkpoint.
    pub(crate) fn pages_of(&self, checkpoint: HeldView) -> Pages {
        let range = checkpoint.span.to_range();
        let pages = self.pages(ScanOptions::range(range.start.clone(), range.end.clone()));
        pages.within(Arc::new(Views { ranges: vec![range], held: vec![checkpoint], release: None }))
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
    match key.len() {
        0 => Err(CommandError::EmptyKey),
        len if len > KEY_BYTES_MAX => Err(CommandError::KeyTooLong(len)),
        _ => Ok(ScanOptions::range(&key, successor(key))),
    }
}

impl Views {
    /// The shard and the view in which a scan of this range begins.
    pub(crate) fn first_of(
        &self,
        range: &KeyRange,
        reverse: bool,
    ) -> Result<(Descriptor, ViewId), ReadError> {
        if !self.ranges.iter().any(|own| own.covers(range)) {
            let (start, end) = (escape(&range.start), escape(&range.end));
            return Err(ReadError::Refused(format!(
                "the keys \"{start}\"..\"{end}\" lie outside of the snapshot's ranges"
            )));
        }
        let begun = self.held.partition_point(|view| match reverse {
            true => range.end.is_empty() || view.span.start() < &range.end[..],
            false => view.span.start() <= &range.start[..],
        });
        let view = self.held[..begun].last().ok_or(ReadError::from_unknown(UnknownReason::BadAnswer))?;
        // A view is read whatever has become of its shard, so neither epoch nor members matter.
        let descriptor = Descriptor {
            shard: ShardId(view.shard),
            range: view.span.to_range(),
            epoch: Epoch { range: 1, membership: 1 },
            replicas: Arc::default(),
            next_replica_id: 0,
            feature_level: 0,
        };
        Ok((descriptor, ViewId { node: NodeId(view.node), number: view.number }))
    }
}

impl Drop for Views {
    fn drop(&mut self) {
        if let Some((id, port)) = &self.release {
            release_views(&**port, *id, &self.held, false);
        }
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot").field("ranges", &self.views.ranges).finish_non_exhaustive()
    }
}
