//! Scans within a transaction that keep only one page in memory. They are available page by page, as an iterator
//! and as a stream. Every page that is read becomes a condition of the commit.

use super::Transaction;
use crate::bounds::{KeyBounds, half_open, with_prefix};
use crate::error::{ReadError, TransactError};
use crate::scan_options::ScanOptions;
use bytes::Bytes;
use floe_os::environment::len_limit;
use floe_raft::Nanos;
use floe_shard::transaction::{Reads, Span};
use floe_shard::{CommandError, KEY_BYTES_MAX, KeyRange, Row};
use futures_core::Stream;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, vec};

/// The maximum number of stored rows in a page.
const PAGE_ROWS_MAX: usize = 10_001;
/// The size of the first page of an iterator or a stream. It is small because the application may stop early. Each
/// following page is four times as large.
const FIRST_PAGE_ROWS: usize = 256;

type PageResult = Option<Result<Vec<Row>, TransactError>>;

impl Transaction {
    /// Like [`Transaction::scan`], but returns the rows in pages of up to 1 MiB of stored rows.
    pub fn pages(&self, ScanOptions { start, end, limit, reverse }: ScanOptions) -> TransactionPages {
        let range = Span::from(KeyRange { start, end });
        TransactionPages {
            transaction: self.for_scan_of(&range),
            rest: range.clip(&KeyRange::all()),
            rows_left: if limit == 0 { usize::MAX } else { limit },
            page_rows: len_limit(PAGE_ROWS_MAX),
            read_options: Reads { reverse, ..Reads::default() },
            is_read_to_end: false,
        }
    }

    /// Scans a range of keys row by row. Iterate over the result, or call [`TransactionScan::stream`] in async
    /// code.
    pub fn scan_range(&self, range: impl KeyBounds) -> TransactionScan {
        let range = half_open(&range);
        let KeyRange { start, end } = range.clone().unwrap_or_else(KeyRange::all);
        let pages = self.pages(ScanOptions::range(start, end));
        TransactionScan {
            pages: TransactionPages { rest: range, page_rows: len_limit(FIRST_PAGE_ROWS), ..pages },
            item: |row| row,
        }
    }

    /// Like [`Transaction::scan_range`], for all keys that start with `prefix`.
    pub fn scan_prefix(&self, prefix: impl AsRef<[u8]>) -> TransactionScan {
        self.scan_range(with_prefix(prefix.as_ref()))
    }

    /// Counts the rows in a range, including the transaction's own. This is a scan of the keys, so it takes time linear
    /// in the result, and a change of any of the rows causes a conflict. The client's timeout applies to each page.
    ///
    /// # Errors
    /// The same as for [`Transaction::get`].
    pub fn count<R: KeyBounds>(
        &self,
        range: R,
    ) -> impl Future<Output = Result<u64, TransactError>> + Send + use<R> {
        let mut pages = self.scan_range(range).keys_only().pages.read_to_end();
        async move {
            let mut count = 0;
            while let Some(page) = pages.next().await {
                count += page?.len() as u64;
            }
            Ok(count)
        }
    }

    /// Blocking version of [`Transaction::count`].
    ///
    /// # Errors
    /// The same as for [`Transaction::get`].
    pub fn count_blocking(&self, range: impl KeyBounds) -> Result<u64, TransactError> {
        let mut keys = self.scan_range(range).keys_only();
        keys.pages = keys.pages.read_to_end();
        keys.into_iter().try_fold(0, |count, key| key.map(|_| count + 1))
    }
}

/// A page-by-page scan within a transaction, created by [`Transaction::pages`].
///
/// The client's timeout applies to each page, and each page reflects the writes that the transaction has made by
/// then. A page may be empty. After an error, the next call retries the same page.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[must_use = "pages are read only on demand"]
pub struct TransactionPages {
    transaction: Transaction,
    /// The part of the range that has not been read yet.
    rest: Option<KeyRange>,
    /// The number of rows that the limit still allows.
    rows_left: usize,
    page_rows: usize,
    read_options: Reads,
    /// Whether the caller is expected to read all pages. An iterator is, once it has gone beyond its first.
    is_read_to_end: bool,
}

impl TransactionPages {
    /// Declares that the caller is going to read all pages.
    pub(super) fn read_to_end(self) -> Self {
        Self { is_read_to_end: true, ..self }
    }

    /// Reads the next page, or returns `None` after the last one.
    pub async fn next(&mut self) -> Option<Result<Vec<Row>, TransactError>> {
        self.next_by(self.transaction.deadline()).await.transpose()
    }

    /// Blocking version of [`TransactionPages::next`].
    pub fn next_blocking(&mut self) -> Option<Result<Vec<Row>, TransactError>> {
        let transaction = self.transaction.clone();
        transaction.wait(self.next_by(transaction.deadline())).transpose()
    }

    pub(super) async fn next_by(&mut self, deadline: Nanos) -> Result<Option<Vec<Row>>, TransactError> {
        let range = match &self.rest {
            Some(rest) if self.rows_left > 0 => rest.clone(),
            _ => {
                self.transaction.check_can_continue()?;
                return Ok(None);
            }
        };
        // A bound may be one byte longer than a key, because a page can end directly after a key of maximum length.
        let longest = range.start.len().max(range.end.len()).saturating_sub(1);
        if longest > KEY_BYTES_MAX {
            return Err(ReadError::from(CommandError::KeyTooLong(longest)).into());
        }
        // Without a limit, the next attempt is going to read the rest of the range, even if this one fails before that.
        if self.is_read_to_end && u32::try_from(self.rows_left).is_err() {
            self.transaction.on_touched([range.clone().into()]);
        }
        self.read_options.limit = self.rows_left.min(self.page_rows) as u32;
        let (covered, rows) =
            self.transaction.page(&range, &self.read_options, self.rows_left, deadline).await?;
        self.rest = if self.read_options.reverse {
            (covered.start != range.start).then_some(KeyRange { end: covered.start, ..range })
        } else {
            (covered.end != range.end).then_some(KeyRange { start: covered.end, ..range })
        };
        debug_assert!(
            rows.len() <= self.rows_left,
            "{} rows exceed the limit of {}",
            rows.len(),
            self.rows_left
        );
        self.rows_left -= rows.len();
        self.is_read_to_end = true;
        self.page_rows = len_limit(PAGE_ROWS_MAX).min(4 * self.page_rows);
        Ok(Some(rows))
    }
}

/// A scan within a transaction that has not started yet, created by [`Transaction::scan_range`].
///
/// It yields [`Row`]s, or only keys. A `for` loop reads it on the calling thread, and [`TransactionScan::stream`]
/// reads it in async code. The scan ends after an error.
///
/// Whole pages become conditions of the commit, so set a [`limit`](Self::limit) if you need only the first rows.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[must_use = "a scan reads nothing until it is iterated"]
pub struct TransactionScan<T = Row> {
    pages: TransactionPages,
    item: fn(Row) -> T,
}

impl TransactionScan {
    /// Yields only the keys. The values are not sent over the network, but a change to one still causes a conflict.
    pub fn keys_only(mut self) -> TransactionScan<Bytes> {
        self.pages.read_options.is_keys_only = true;
        TransactionScan { pages: self.pages, item: |row| row.key }
    }
}

impl<T> TransactionScan<T> {
    /// Yields at most `limit` items. A limit of 0 yields none.
    pub fn limit(mut self, limit: usize) -> Self {
        self.pages.rows_left = limit;
        self
    }

    /// Yields the same range in descending order.
    pub fn reverse(mut self) -> Self {
        self.pages.read_options.reverse = true;
        self
    }

    /// Returns the items as a [`Stream`], which works with any executor.
    pub fn stream(self) -> TransactionStream<T> {
        TransactionStream { rows: self.into_iter(), fetch: None }
    }
}

impl<T> IntoIterator for TransactionScan<T> {
    type Item = Result<T, TransactError>;
    type IntoIter = TransactionRows<T>;

    fn into_iter(self) -> TransactionRows<T> {
        TransactionRows { pages: Some(self.pages), page: vec::IntoIter::default(), item: self.item }
    }
}

/// A blocking iterator over the items of a [`TransactionScan`].
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "rows are read only on demand"]
pub struct TransactionRows<T = Row> {
    /// `None` after the last page, and while a stream is fetching a page.
    pages: Option<TransactionPages>,
    page: vec::IntoIter<Row>,
    item: fn(Row) -> T,
}

impl<T> Iterator for TransactionRows<T> {
    type Item = Result<T, TransactError>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.page.len() == 0 {
            let mut pages = self.pages.take()?;
            match pages.next_blocking()? {
                Ok(rows) => {
                    self.pages = Some(pages);
                    self.page = rows.into_iter();
                }
                Err(error) => return Some(Err(error)),
            }
        }
        self.page.next().map(self.item).map(Ok)
    }
}

/// The items of a [`TransactionScan`] as a [`Stream`].
#[non_exhaustive]
#[must_use = "rows are read only on demand"]
pub struct TransactionStream<T = Row> {
    rows: TransactionRows<T>,
    fetch: Option<Fetch>,
}

/// A page request in flight. It owns the `TransactionPages` until it completes.
type Fetch = Pin<Box<dyn Future<Output = (PageResult, TransactionPages)> + Send>>;

impl<T> TransactionStream<T> {
    /// Returns the next item, or `None` after the last one. This is cancel safe: dropping the future loses no item.
    pub async fn next(&mut self) -> Option<Result<T, TransactError>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl<T> Stream for TransactionStream<T> {
    type Item = Result<T, TransactError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { rows, fetch } = self.get_mut();
        while rows.page.len() == 0 {
            if let Some(mut pages) = rows.pages.take() {
                *fetch = Some(Box::pin(async move { (pages.next().await, pages) }));
            }
            let Some(future) = fetch else { return Poll::Ready(None) };
            let (page, pages) = ready!(future.as_mut().poll(context));
            *fetch = None;
            if let Some(page) = page.transpose()? {
                rows.pages = Some(pages);
                rows.page = page.into_iter();
            }
        }
        Poll::Ready(rows.next())
    }
}

impl<T> fmt::Debug for TransactionStream<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionStream").field("pages", &self.rows.pages).finish_non_exhaustive()
    }
}
