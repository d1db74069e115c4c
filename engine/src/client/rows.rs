//! [`Scan`] reads a range row by row, as an iterator or as a stream. Both fetch their rows from [`Pages`], one page
//! at a time.

use super::Client;
use super::scan::{Pages, ScanOptions};
use crate::error::ReadError;
use bytes::Bytes;
use floe_core::bounds::{KeyBounds, half_open, with_prefix};
use floe_core::transaction::Views;
use floe_core::views::PAGE_BYTES_MAX;
use floe_shard::KeyRange;
use floe_shard::request::Row;
use futures_core::{FusedStream, Stream};
use std::future::{Future, poll_fn};
use std::iter::FusedIterator;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::{fmt, vec};

type Page = Option<Result<Vec<Row>, ReadError>>;

impl Client {
    /// Scans a range of keys, across shards. Iterate over the result, or call [`Scan::stream`] in async code.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// for row in client.scan_range("a"..="f") {
    ///     println!("{}", row?.key.escape_ascii());
    /// }
    /// let last_key = client.scan_range(..).reverse().keys_only().limit(1).into_iter().next().transpose()?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    pub fn scan_range(&self, range: impl KeyBounds) -> Scan {
        Scan {
            client: self.clone(),
            snapshot: None,
            range: half_open(&range),
            limit: None,
            is_reversed: false,
            is_keys_only: false,
            page_bytes: PAGE_BYTES_MAX,
            item: |row| row,
        }
    }

    /// Like [`Client::scan_range`], for all keys that start with `prefix`.
    pub fn scan_prefix(&self, prefix: impl AsRef<[u8]>) -> Scan {
        self.scan_range(with_prefix(prefix.as_ref()))
    }
}

/// A scan that has not started yet, created by [`Client::scan_range`].
///
/// It yields [`Row`]s, or only keys, in ascending key order by default. A `for` loop reads it on the calling
/// thread, and [`Scan::stream`] reads it in async code.
///
/// Only one page is in memory at a time, and the client's timeout applies to each page. The rows come from one state of
/// the cluster, unless the client reads [per shard](Client::per_shard). Within a shard, that is a view, which lasts 30
/// s. A scan of more than one page across shards takes a [snapshot](Client::snapshot) of its range.
///
/// The scan ends after an error. That includes [`ReadError::SnapshotGone`], so a scan never silently mixes two
/// states. To continue, start a new scan after the last key that you received.
#[derive(Clone, Debug)]
#[must_use = "a scan reads nothing until it is iterated"]
pub struct Scan<T = Row> {
    client: Client,
    snapshot: Option<Arc<Views>>,
    /// `None` if the range is empty.
    range: Option<KeyRange>,
    limit: Option<usize>,
    is_reversed: bool,
    is_keys_only: bool,
    page_bytes: u32,
    item: fn(Row) -> T,
}

impl Scan {
    pub(super) fn within(self, snapshot: Arc<Views>) -> Self {
        Self { snapshot: Some(snapshot), ..self }
    }

    /// Yields only the keys.
    ///
    /// The node still reads the values from its store, but does not send them over the network, except in the first
    /// MiB of a scan across shards.
    pub fn keys_only(self) -> Scan<Bytes> {
        let Self { client, snapshot, range, limit, is_reversed, page_bytes, .. } = self;
        Scan {
            client,
            snapshot,
            range,
            limit,
            is_reversed,
            is_keys_only: true,
            page_bytes,
            item: |row| row.key,
        }
    }
}

impl<T> Scan<T> {
    /// Yields at most `limit` items, and none if it is 0. Unlike `Iterator::take`, this also stops the nodes from
    /// reading more.
    pub fn limit(self, limit: usize) -> Self {
        Self { limit: Some(limit), ..self }
    }

    /// Yields the same range in descending order. A [`limit`](Self::limit) then selects the highest keys.
    pub fn reverse(self) -> Self {
        Self { is_reversed: true, ..self }
    }

    /// Sets the approximate size of a page, in bytes of keys and values.
    ///
    /// The size is clamped to between 256 bytes and the default of 1 MiB. A row that is larger than the page size
    /// is still returned.
    #[doc(alias = "page_size")]
    pub fn page_bytes(self, bytes: usize) -> Self {
        Self { page_bytes: bytes.min(PAGE_BYTES_MAX as usize) as u32, ..self }
    }

    /// Returns the items as a [`Stream`], which works with any executor.
    ///
    /// ```no_run
    /// # async fn count(client: floe::Client) -> Result<(), floe::Error> {
    /// let mut rows = client.scan_prefix("ice/").stream();
    /// while let Some(row) = rows.next().await {
    ///     println!("{}", row?.key.escape_ascii());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn stream(self) -> ScanStream<T> {
        ScanStream { rows: self.into_iter(), fetch: None }
    }
}

impl<T> IntoIterator for Scan<T> {
    type Item = Result<T, ReadError>;
    type IntoIter = ScanIter<T>;

    fn into_iter(self) -> ScanIter<T> {
        let mut pages = None;
        if self.limit != Some(0)
            && let Some(KeyRange { start, end }) = self.range
        {
            let options =
                ScanOptions { start, end, limit: self.limit.unwrap_or(0), reverse: self.is_reversed };
            let mut scan = self.client.pages(options).with_pages_of(self.page_bytes, self.is_keys_only);
            if let Some(snapshot) = self.snapshot {
                scan = scan.within(snapshot);
            }
            pages = Some(scan);
        }
        ScanIter {
            pages,
            page: vec::IntoIter::default(),
            left: self.limit.unwrap_or(usize::MAX),
            item: self.item,
        }
    }
}

/// A blocking iterator over the items of a [`Scan`]. Dropping it releases the view.
#[must_use = "rows are read as they are asked for"]
pub struct ScanIter<T = Row> {
    /// `None` after the last page, and while a stream is fetching a page.
    pages: Option<Pages>,
    /// The remaining rows of the current page.
    page: vec::IntoIter<Row>,
    /// The number of items that the limit still allows. It is enforced here too, because a custom state machine may
    /// return more rows than requested.
    left: usize,
    item: fn(Row) -> T,
}

impl<T> ScanIter<T> {
    /// Accepts the result of a page request. The scan ends if it is an error or there are no more pages.
    fn on_page(&mut self, pages: Pages, page: Page) -> Result<(), ReadError> {
        if let Some(mut rows) = page.transpose()? {
            rows.truncate(self.left);
            self.left -= rows.len();
            self.pages = Some(pages);
            self.page = rows.into_iter();
        }
        Ok(())
    }
}

impl<T> Iterator for ScanIter<T> {
    type Item = Result<T, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.page.len() == 0 {
            let mut pages = self.pages.take()?;
            let page = pages.next_blocking();
            if let Err(error) = self.on_page(pages, page) {
                return Some(Err(error));
            }
        }
        self.page.next().map(self.item).map(Ok)
    }
}

impl<T> FusedIterator for ScanIter<T> {}

impl<T> fmt::Debug for ScanIter<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScanIter").field("pages", &self.pages).finish_non_exhaustive()
    }
}

/// The items of a [`Scan`] as a [`Stream`]. Dropping it releases the view.
#[must_use = "rows are read as they are asked for"]
pub struct ScanStream<T = Row> {
    rows: ScanIter<T>,
    fetch: Option<Fetch>,
}

/// A page request in flight. It owns the [`Pages`] until it completes.
type Fetch = Pin<Box<dyn Future<Output = (Pages, Page)> + Send>>;

impl<T> ScanStream<T> {
    /// Returns the next item, or `None` after the last one, without the need for a `StreamExt` trait. This is
    /// cancel safe: dropping the future loses no item.
    pub async fn next(&mut self) -> Option<Result<T, ReadError>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl<T> Stream for ScanStream<T> {
    type Item = Result<T, ReadError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { rows, fetch } = self.get_mut();
        while rows.page.len() == 0 {
            if let Some(mut pages) = rows.pages.take() {
                *fetch = Some(Box::pin(async move {
                    let page = pages.next().await;
                    (pages, page)
                }));
            }
            let Some(future) = fetch else { return Poll::Ready(None) };
            let (pages, page) = ready!(future.as_mut().poll(context));
            *fetch = None;
            rows.on_page(pages, page)?;
        }
        Poll::Ready(rows.page.next().map(rows.item).map(Ok))
    }
}

impl<T> FusedStream for ScanStream<T> {
    fn is_terminated(&self) -> bool {
        self.fetch.is_none() && self.rows.pages.is_none() && self.rows.page.len() == 0
    }
}

impl<T> fmt::Debug for ScanStream<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScanStream").field("pages", &self.rows.pages).finish_non_exhaustive()
    }
}
