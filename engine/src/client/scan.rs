//! Scan options, and `Pages`, which reads a range page by page and shard by shard.
//!
//! All pages of one shard are read from the same view. The node that reads the first page holds on to the view
//! (`held_views.rs`) and returns its id, and the requests for later pages name that id. `one_state.rs` explains how a
//! scan across shards sees one state.

pub use floe_core::scan_options::ScanOptions;

use crate::client::call::{Call, WaitMode, complete};
use crate::client::one_state::AcrossShards;
use crate::client::{Backend, Client};
use crate::error::ReadError;
use bytes::Bytes;
use floe_core::bounds::successor;
use floe_core::error::read_failure;
use floe_core::op::{Op, Response};
use floe_core::routing::port::{NO_ROOM, NoRoomBackoff};
use floe_core::routing::slot::Slot;
use floe_core::routing::task::{block_on, yield_now};
use floe_core::transaction::Views;
use floe_core::views::{PAGE_BYTES_MAX, held_views};
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::descriptor::{Descriptor, KeyRange};
use floe_shard::request::{Query, Rejection, Rest, Row, UnknownReason};
use floe_shard::{Route, ShardId, ViewId};
use std::fmt;
use std::mem::DropGuard;
use std::sync::Arc;

/// How long one call keeps skipping deleted rows before it returns an empty page.
const SKIP_DELETED_NS: Nanos = 1_000_000_000;

/// A page-by-page scan, created by [`Client::pages`]. All pages come from one state of the cluster.
///
/// An error does not end the scan: the next call retries the same page. [`ReadError::SnapshotGone`] is permanent,
/// unless the client reads [per shard](Client::per_shard). Such a scan continues after the last row returned, in a new
/// view of the shard.
///
/// A page holds up to 1 MiB of keys and values, or a single larger row. It may be short or empty at the end of a
/// shard, or where so many rows were deleted that none is found within a second. Dropping `Pages` releases the
/// view.
#[must_use = "pages are read as they are asked for"]
pub struct Pages {
    client: Client,
    /// The part of the range that has not been read yet.
    start: Bytes,
    end: Bytes,
    /// How many rows may still be returned, or `None` for no limit.
    left: Option<usize>,
    reverse: bool,
    page_bytes: u32,
    is_keys_only: bool,
    done: bool,
    /// The deadline of the whole scan, or `None` if each page has its own.
    deadline: Option<Nanos>,
    /// The deadline of a page that is being retried because its shard has split or merged.
    rerouted_until: Option<Nanos>,
    /// The shard that is being read.
    current: Option<Descriptor>,
    /// The view that earlier pages of this shard were read from.
    view: Option<ViewId>,
    /// The views of the snapshot that is being read, if any.
    snapshot: Option<Arc<Views>>,
    source: Source,
    /// Whether the scan may be read for longer than the view of a single shard lasts.
    is_lasting: bool,
}

/// Where a scan's rows come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// No row has been returned yet, and the first page will tell.
    Undecided,
    /// One view of the shard that has the whole range.
    OneView,
    /// That view has ended, so the scan cannot continue.
    Gone,
    /// A view of each shard in turn. They form one state if they belong to a snapshot.
    EachShard,
}

/// The state of a scan at the start of a shard, to which it returns if that shard's view expires.
struct RestartPoint {
    start: Bytes,
    end: Bytes,
    left: Option<usize>,
    rows_read: usize,
}

impl Pages {
    pub(crate) fn new(client: &Client, options: ScanOptions, deadline: Option<Nanos>) -> Self {
        let ScanOptions { start, end, limit, reverse } = options;
        let done = !end.is_empty() && start >= end;
        let left = (limit > 0).then_some(limit);
        let source = if client.reads_one_state() { Source::Undecided } else { Source::EachShard };
        let client = client.clone();
        Self {
            client,
            source,
            is_lasting: false,
            start,
            end,
            left,
            reverse,
            page_bytes: PAGE_BYTES_MAX,
            is_keys_only: false,
            done,
            deadline,
            rerouted_until: None,
            current: None,
            view: None,
            snapshot: None,
        }
    }

    pub(super) fn within(mut self, snapshot: Arc<Views>) -> Self {
        self.snapshot = Some(snapshot);
        self.source = Source::EachShard;
        self
    }

    /// Takes a snapshot for a long scan even within one shard, because a view lasts only 30 s.
    #[doc(hidden)]
    pub fn lasting(mut self) -> Self {
        self.is_lasting = true;
        self
    }

    /// Whether [`ReadError::SnapshotGone`] has ended the scan, or would.
    #[doc(hidden)]
    pub fn sees_one_state(&self) -> bool {
        self.source != Source::EachShard || self.snapshot.is_some()
    }

    pub(super) fn with_pages_of(mut self, bytes: u32, is_keys_only: bool) -> Self {
        self.page_bytes = bytes;
        self.is_keys_only = is_keys_only;
        self
    }

    /// Reads the next page, or returns `None` after the last one.
    pub async fn next(&mut self) -> Option<Result<Vec<Row>, ReadError>> {
        self.next_page(PAGE_BYTES_MAX as usize, WaitMode::Async).await.transpose()
    }

    /// Blocking version of [`Pages::next`].
    pub fn next_blocking(&mut self) -> Option<Result<Vec<Row>, ReadError>> {
        complete(self.next_page(PAGE_BYTES_MAX as usize, WaitMode::Blocking)).transpose()
    }

    /// A scan across shards returns all its rows at once if they take at most `bytes_max`.
    async fn next_page(
        &mut self,
        bytes_max: usize,
        wait_mode: WaitMode,
    ) -> Result<Option<Vec<Row>>, ReadError> {
        if self.source == Source::Undecided && !self.done {
            // Only a scan without a limit is certain to cross a boundary that is in its range.
            if (self.left.is_some() || self.is_within(&self.next_shard()))
                && let Some(page) = self.first_page_of_one_view(wait_mode).await?
            {
                return Ok(Some(page));
            }
            // The future is large, and most scans never get here.
            if let Some(rows) = Box::pin(self.cross_shards(bytes_max, wait_mode)).await? {
                return Ok(Some(rows));
            }
        }
        if self.source == Source::Gone {
            return Err(ReadError::SnapshotGone);
        }

        let page = self.read_page(wait_mode).await;
        if self.source == Source::OneView && page == Err(ReadError::SnapshotGone) {
            self.source = Source::Gone;
        }
        page
    }

    /// Whether the shard has all keys that remain to be read.
    fn is_within(&self, shard: &Descriptor) -> bool {
        shard.range.covers(&KeyRange { start: self.start.clone(), end: self.end.clone() })
    }

    /// Reads the first page, and returns it if its view is enough for the whole scan. Otherwise the scan is still at
    /// its start.
    async fn first_page_of_one_view(&mut self, wait_mode: WaitMode) -> Result<Option<Vec<Row>>, ReadError> {
        // The caller may drop the future after a page with only deleted rows. The next call must not continue from
        // there in another view.
        let start = self.restart_point(0);
        let mut scan = DropGuard::new(self, |scan| {
            if scan.source == Source::Undecided {
                scan.restart_at(&start);
            }
        });
        let page = scan.read_page(wait_mode).await?;
        let is_in_one_shard =
            scan.view.is_some() && scan.current.as_ref().is_some_and(|shard| scan.is_within(shard));
        if scan.done || is_in_one_shard && !scan.is_lasting {
            scan.source = Source::OneView;
            return Ok(page);
        }
        Ok(None)
    }

    /// Returns all rows, or prepares the scan to read them shard by shard.
    async fn cross_shards(
        &mut self,
        bytes_max: usize,
        wait_mode: WaitMode,
    ) -> Result<Option<Vec<Row>>, ReadError> {
        self.current = None;
        let mut client = self.client.clone();
        if let Some(deadline) = self.deadline {
            client.set_deadline(deadline).ok_or(ReadError::TimedOut)?;
        }
        let limit = self.left.unwrap_or(0);
        let options =
            ScanOptions { start: self.start.clone(), end: self.end.clone(), limit, reverse: self.reverse };
        let found = client.scan_across_shards(&options, bytes_max, wait_mode).await?;
        self.source = Source::EachShard;
        match found {
            AcrossShards::Rows(rows) => {
                self.done = true;
                return Ok(Some(rows));
            }
            AcrossShards::Snapshot(views) => self.snapshot = Some(views),
            AcrossShards::Unsupported => {}
        }
        Ok(None)
    }

    /// Reads the next page of the current shard's view, or the first page of the next shard.
    async fn read_page(&mut self, wait_mode: WaitMode) -> Result<Option<Vec<Row>>, ReadError> {
        let until = clock::now() + SKIP_DELETED_NS;
        self.rerouted_until = None;
        while !self.done {
            let answer = self.fetch_page(wait_mode).await?;
            if let Some(page) = self.on_response_until(until, answer) {
                return page.map(Some);
            }
        }
        Ok(None)
    }

    /// Collects the rows of all pages. If a shard's view expires, that shard is read again from its start, so that
    /// its rows still come from one view.
    pub(super) async fn all(mut self, wait_mode: WaitMode) -> Result<Vec<Row>, ReadError> {
        let mut rows = Vec::new();
        let mut shard_start = self.restart_point(0);
        while let Some(page) = self.next_page(usize::MAX, wait_mode).await.transpose() {
            match page {
                Ok(page) => rows.extend(page),
                Err(ReadError::SnapshotGone) if self.snapshot.is_none() => {
                    self.restart_at(&shard_start);
                    if self.source == Source::Gone {
                        self.source = Source::Undecided;
                    }
                    rows.truncate(shard_start.rows_read);
                }
                Err(error) => return Err(error),
            }
            if self.view.is_none() {
                shard_start = self.restart_point(rows.len());
            }
        }
        Ok(rows)
    }

    fn restart_at(&mut self, point: &RestartPoint) {
        self.release_view();
        self.start = point.start.clone();
        self.end = point.end.clone();
        self.left = point.left;
    }

    /// Releases the view of a shard that was not read to its end.
    fn release_view(&mut self) {
        if let (Some(view), Some(descriptor), None) = (self.view.take(), &self.current, &self.snapshot) {
            self.client.release_view(descriptor.route(), view);
        }
    }

    fn restart_point(&self, rows_read: usize) -> RestartPoint {
        RestartPoint { start: self.start.clone(), end: self.end.clone(), left: self.left, rows_read }
    }

    /// Returns the shard that was queried last and its range, or `None` before the first page. After an error, this
    /// is the shard that could not be read.
    pub fn shard(&self) -> Option<(ShardId, KeyRange)> {
        let known = self.current.as_ref().filter(|descriptor| descriptor.epoch.range > 0);
        known.map(|descriptor| (descriptor.shard, descriptor.range.clone()))
    }

    /// Processes a response and returns its page. `None` means that the caller should ask again, because the route
    /// was outdated, or because the page had only deleted rows and there is still time.
    fn on_response_until(&mut self, until: Nanos, answer: Response) -> Option<Result<Vec<Row>, ReadError>> {
        if self.view.is_none()
            && matches!(
                answer,
                Response::Rejected(Rejection::WrongEpoch { .. } | Rejection::NoSuchShard { .. })
            )
        {
            self.rerouted_until.get_or_insert_with(|| self.client.deadline());
            return None;
        }
        let page = self.on_response(answer);
        let has_no_rows = self.view.is_some() && page.as_ref().is_ok_and(Vec::is_empty);
        (!has_no_rows || clock::now() >= until).then_some(page)
    }

    /// Fetches the next page. A snapshot's page is requested again while its node has no room for the response.
    async fn fetch_page(&mut self, wait_mode: WaitMode) -> Result<Response, ReadError> {
        let deadline = self.deadline.or(self.rerouted_until).unwrap_or_else(|| self.client.deadline());
        let mut backoff = NoRoomBackoff::default();
        loop {
            let answer = self.fetch_page_once(wait_mode, deadline).await?;
            if self.snapshot.is_none() || answer != NO_ROOM {
                return Ok(backoff.explain(answer));
            }
            let port = self.client.caller().port;
            let pause = backoff.wait(&*port, deadline);
            let paused = match wait_mode {
                WaitMode::Async => pause.await.ok(),
                WaitMode::Blocking => block_on(pause, deadline).and_then(Result::ok),
            };
            if paused.is_none() {
                return Ok(answer);
            }
        }
    }

    /// Reads the next page on the calling thread if possible, and otherwise asks a reader thread, a core or a remote
    /// node.
    async fn fetch_page_once(&mut self, wait_mode: WaitMode, deadline: Nanos) -> Result<Response, ReadError> {
        if deadline <= clock::now() {
            return Err(ReadError::TimedOut);
        }
        if let (Some(snapshot), None) = (&self.snapshot, self.view) {
            let rest = KeyRange { start: self.start.clone(), end: self.end.clone() };
            let (shard, view) = snapshot.first_view_of(&rest, self.reverse)?;
            self.current = Some(shard);
            self.view = Some(view);
        }
        // Later pages of a shard use the descriptor of its first page, because they read the same view even if the
        // shard has changed since.
        let descriptor = match self.current.take() {
            Some(descriptor) if self.view.is_some() => descriptor,
            _ => self.next_shard(),
        };
        let request = self.request(&descriptor);
        let route = descriptor.route();
        self.current = Some(descriptor);
        let mut pending = PendingPage { pages: self, route, answer: None, slot: None };
        if let Some(answer) = self.client.read_page_here(&request, wait_mode) {
            pending.answer = Some(answer);
            if let WaitMode::Async = wait_mode {
                // Otherwise a scan that is served entirely on this thread would never yield to its executor.
                yield_now().await;
            }
            return Ok(pending.answer.take().expect("the response was stored before yielding"));
        }
        let wait = self.client.start_read(request, deadline).map_err(ReadError::from_rejection)?;
        pending.slot = Some(wait.slot.clone());
        Call::new(Ok(wait), Ok).outcome(wait_mode).await
    }

    fn request(&self, descriptor: &Descriptor) -> Op {
        let query = Query::Scan {
            start: self.start.clone(),
            end: self.end.clone(),
            limit: self.left.map_or(0, |left| u32::try_from(left).unwrap_or(u32::MAX)),
            // An odd size requests resume markers, which let a page end early in a long run of deleted rows.
            bytes_max: (self.page_bytes.max(256) & !0xFF) - 1,
            reverse: self.reverse,
            view: self.view,
        };
        self.client.read_request(descriptor.shard, descriptor.epoch.range, query, self.is_keys_only)
    }

    fn next_shard(&self) -> Descriptor {
        let map = self.client.routing_table().map();
        let next = if self.reverse { map.last_below(&self.end) } else { map.locate(&self.start) };
        next.expect("the map covers every key").clone()
    }

    /// Advances the scan past a response, and returns its rows.
    fn on_response(&mut self, answer: Response) -> Result<Vec<Row>, ReadError> {
        let (mut rows, rest) = match answer {
            Response::Rows { rows, rest } => (rows, rest),
            other => {
                if matches!(other, Response::Rejected(Rejection::ViewGone)) {
                    self.view = None;
                    if let Some(snapshot) = &self.snapshot {
                        snapshot.on_view_gone();
                    }
                }
                return Err(read_failure(other));
            }
        };

        let last = rows.last().map(|row| &row.key);
        // Either this shard is finished and the scan moves to its boundary, or it continues after the last key.
        if rest == Rest::Nothing {
            self.view = None;
            let range = &self.current.as_ref().expect("set when the page was asked for").range;
            if self.reverse {
                self.done = range.start.is_empty() || range.start <= self.start;
                self.end = range.start.clone();
            } else {
                self.done = range.end.is_empty() || (!self.end.is_empty() && range.end >= self.end);
                self.start = range.end.clone();
            }
        } else {
            let last = last.ok_or_else(|| ReadError::from_unknown(UnknownReason::BadAnswer))?;
            if self.reverse {
                self.end = last.clone()
            } else {
                self.start = successor(last)
            }
            self.view = if let Rest::Held(view) = rest { Some(view) } else { None };
            // A resume marker only supplies the position, and is not a row.
            rows.pop_if(|last| last.is_place());
        }

        if let Some(left) = &mut self.left {
            *left = left.saturating_sub(rows.len());
            self.done |= *left == 0;
        }
        Ok(rows)
    }
}

impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pages")
            .field("start", &self.start)
            .field("end", &self.end)
            .field("rows_left", &self.left)
            .field("reverse", &self.reverse)
            .field("is_done", &self.done)
            .finish_non_exhaustive()
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        self.release_view();
    }
}

/// A page that has been requested, but not yet passed to [`Pages`]. If the call is cancelled during a shard's first
/// page, only the response knows which view the node holds, so this releases it.
struct PendingPage<'a> {
    pages: &'a Pages,
    route: Route,
    /// The response, if the page was read on this thread.
    answer: Option<Response>,
    /// Where the response arrives otherwise.
    slot: Option<Arc<Slot>>,
}

impl Drop for PendingPage<'_> {
    fn drop(&mut self) {
        let is_pending = self.answer.is_some() || self.slot.as_ref().is_some_and(|slot| !slot.is_taken());
        if !is_pending || self.pages.view.is_some() {
            return;
        }
        let client = self.pages.client.clone();
        let route = self.route;
        let release = move |answer| {
            if let Response::Rows { rest: Rest::Held(view), .. } = answer {
                client.release_view(route, view);
            }
        };
        match (self.answer.take(), &self.slot) {
            (Some(answer), _) => release(answer),
            (None, Some(slot)) => slot.redirect(release),
            (None, None) => {}
        }
    }
}

impl Client {
    /// Reads a page on the calling thread, if possible. Only a blocking call may wait for the disk.
    fn read_page_here(&self, request: &Op, wait_mode: WaitMode) -> Option<Response> {
        let Backend::Node(shared) = &self.backend else { return None };
        let page = match wait_mode {
            WaitMode::Async => shared.cells.page_now(request, clock::now),
            WaitMode::Blocking => shared.cells.read(request, clock::now),
        };
        page.inspect(|_| shared.cells.served.count_request(request))
    }

    fn release_view(&self, route: Route, view: ViewId) {
        let request = held_views::release(route.shard, route.range_epoch, view);
        if self.read_page_here(&request, WaitMode::Async).is_none() {
            // Nobody waits for the response. If the request cannot be sent, the view expires.
            let _ = self.post(request);
        }
    }
}

#[cfg(test)]
mod tests;
