//! Scan options, and `Pages`, which reads a range page by page and shard by shard.
//!
//! All pages of one shard are read from the same view. The node that reads the first page holds on to the view
//! (`held_views.rs`) and returns its id, and the requests for later pages name that id.

pub use floe_core::scan_options::ScanOptions;

use crate::client::call::{Call, WaitMode, complete};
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
use std::sync::Arc;

/// How long one call keeps skipping deleted rows before it returns an empty page.
const SKIP_DELETED_NS: Nanos = 1_000_000_000;

/// A page-by-page scan, created by [`Client::pages`]. All pages of one shard come from the same view.
///
/// An error does not end the scan: the next call retries the same page. After [`ReadError::SnapshotGone`] it
/// continues after the last row returned, in a new view of the shard.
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
        let client = client.clone();
        Self {
            client,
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
        self
    }

    pub(super) fn with_pages_of(mut self, bytes: u32, is_keys_only: bool) -> Self {
        self.page_bytes = bytes;
        self.is_keys_only = is_keys_only;
        self
    }

    /// Reads the next page, or returns `None` after the last one.
    pub async fn next(&mut self) -> Option<Result<Vec<Row>, ReadError>> {
        self.next_page(WaitMode::Async).await.transpose()
    }

    /// Blocking version of [`Pages::next`].
    pub fn next_blocking(&mut self) -> Option<Result<Vec<Row>, ReadError>> {
        complete(self.next_page(WaitMode::Blocking)).transpose()
    }

    async fn next_page(&mut self, wait_mode: WaitMode) -> Result<Option<Vec<Row>>, ReadError> {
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
        while let Some(page) = self.next_page(wait_mode).await.transpose() {
            match page {
                Ok(page) => rows.extend(page),
                Err(ReadError::SnapshotGone) if self.snapshot.is_none() => {
                    self.start = shard_start.start.clone();
                    self.end = shard_start.end.clone();
                    self.left = shard_start.left;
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
    /// Releases the view of a scan that was not read to its end.
    fn drop(&mut self) {
        let (Some(view), Some(descriptor), None) = (self.view, &self.current, &self.snapshot) else { return };
        self.client.release_view(descriptor.route(), view);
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
mod tests {
    use super::*;
    use crate::mailbox::{Mailbox, Post};
    use crate::node_handle::NodeHandle;
    use floe_core::placement::{Balance, ClusterState, ClusterStateSetup, ClusterVersion, Policy};
    use floe_core::views::read_cell::ReadCells;
    use floe_shard::NodeId;
    use floe_shard::request::Versioned;
    use std::pin::pin;
    use std::sync::Arc;
    use std::task::Poll;
    use std::task::{Context, Waker};
    use std::time::Duration;

    const VIEW: ViewId = ViewId { node: NodeId(2), number: 9 };

    fn cluster_state() -> Arc<ClusterState> {
        let setup = ClusterStateSetup {
            cluster: 1,
            founding: crate::Config::embedded("").founding(),
            node_info: Default::default(),
            listed: Default::default(),
            machine: String::new(),
            can_split: true,
            can_merge: true,
            has_files: false,
            release: ClusterVersion::NEWEST,
            finishes_upgrade_alone: false,
            policy: Policy::new(Balance::Off, 1),
            interval_ns: 1,
        };
        ClusterState::new(setup, None)
    }

    /// Creates a client for a node with one core and no published views. Also returns the mailbox that receives the
    /// client's requests.
    fn client(shards: u32) -> (Client, Arc<Mailbox>) {
        let descriptors = floe_shard::pre_split(&[NodeId(1)], shards, 1);
        let mailbox = Arc::new(Mailbox::new(10));
        let mailboxes = vec![mailbox.clone()];
        let cells = ReadCells::new(NodeId(1), 1, &descriptors);
        let access = NodeHandle {
            mailboxes,
            cores: 1,
            driver: crate::config::DriverKind::Ring,
            readers: vec![crate::node_handle::readers::Readers::new(&cells, 10, 1)],
            cells,
            node: NodeId(1),
            cluster_state: cluster_state(),
            transactions: Default::default(),
            task_threads: floe_os::pool::Pool::new("floe-task", 1),
        };
        (Client::new(Backend::Node(Arc::new(access)), Duration::from_secs(10)), mailbox)
    }

    /// Requests the next page, which must go to the core, without waiting for it.
    fn ask_core(pages: &mut Pages, mailbox: &Mailbox) {
        let before = mailbox.len();
        assert!(pin!(pages.next()).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert_eq!(mailbox.len(), before + 1);
    }

    fn rows(keys: &[&'static str], rest: Rest) -> Response {
        let value = || Versioned { version: 1, value: Bytes::new() };
        let row = |key: &&'static str| Row { key: Bytes::from_static(key.as_bytes()), value: value() };
        Response::Rows { rows: keys.iter().map(row).collect(), rest }
    }

    fn take_request(mailbox: &Mailbox) -> (ShardId, Bytes, Option<ViewId>, Post) {
        let post = mailbox.take_post().expect("a page was asked for");
        let Op::Read { shard, query: Query::Scan { start, .. }, .. } = &post.request else {
            panic!("{:?}", post.request)
        };
        (*shard, start.clone(), post.request.view(), post)
    }

    type PageRequest = (ShardId, Bytes, Option<ViewId>);

    /// Runs a scan against scripted responses, and returns its requests.
    fn run(shards: u32, options: ScanOptions, answers: Vec<Response>) -> (Vec<PageRequest>, Vec<Row>) {
        let (client, mailbox) = client(shards);
        let mut future = pin!(client.scan(options));
        let mut context = Context::from_waker(Waker::noop());
        let mut all = Vec::new();
        let mut deadlines = Vec::new();
        for answer in answers {
            assert!(future.as_mut().poll(&mut context).is_pending());
            let (shard, start, view, post) = take_request(&mailbox);
            all.push((shard, start, view));
            deadlines.push(post.deadline);
            post.slot.answer(answer);
        }
        deadlines.dedup();
        assert_eq!(deadlines.len(), 1, "one deadline for all pages");
        let Poll::Ready(found) = future.poll(&mut context) else { panic!("more than {all:?} is asked for") };
        (all, found.expect("nothing failed"))
    }

    fn keys(rows: &[Row]) -> Vec<&[u8]> {
        rows.iter().map(|row| &row.key[..]).collect()
    }

    #[test]
    fn scan_uses_one_view_per_shard() {
        let answers = vec![
            rows(&["a"], Rest::Held(VIEW)),
            rows(&["b"], Rest::Held(VIEW)),
            rows(&["c"], Rest::Nothing),
            rows(&[], Rest::Nothing),
        ];
        let (requests, found) = run(2, ScanOptions::default(), answers);
        let views: Vec<_> = requests.iter().map(|(shard, _, view)| (shard.0, *view)).collect();
        assert_eq!(views, [(1, None), (1, Some(VIEW)), (1, Some(VIEW)), (2, None)]);
        assert_eq!(requests[2].1, "b\0", "the page starts after the last row");
        assert_eq!(keys(&found), [b"a", b"b", b"c"]);
    }

    fn place(key: &'static str, rest: Rest) -> Response {
        Response::Rows { rows: vec![Row::place(key.into())], rest }
    }

    #[test]
    fn scan_continues_after_the_resume_marker_of_an_empty_page() {
        let answers =
            vec![place("c", Rest::Held(VIEW)), place("x", Rest::Held(VIEW)), rows(&["y"], Rest::More)];
        let (requests, found) = run(1, ScanOptions::default().limit(1), answers);
        let from: Vec<_> = requests.into_iter().map(|(_, start, view)| (start, view)).collect();
        assert_eq!(from, [("".into(), None), ("c\0".into(), Some(VIEW)), ("x\0".into(), Some(VIEW))]);
        assert_eq!(keys(&found), [b"y"], "a resume marker doesn't count as a row");
        let (client, mailbox) = client(1);
        let mut pages = client.pages(ScanOptions::range("a", "z").reverse());
        ask_core(&mut pages, &mailbox);
        assert_eq!(pages.on_response(place("k", Rest::Held(VIEW))), Ok(Vec::new()));
        ask_core(&mut pages, &mailbox);
        mailbox.take_post().expect("the first page");
        let post = mailbox.take_post().expect("the second one");
        let Op::Read { query: Query::Scan { start, end, .. }, .. } = &post.request else { panic!() };
        assert_eq!((&start[..], &end[..]), (&b"a"[..], &b"k"[..]));
    }

    #[test]
    fn page_with_only_deleted_rows_is_skipped() {
        let (client, mailbox) = client(1);
        let mut pages = client.pages(ScanOptions::default());
        let mut future = pin!(pages.next());
        let mut context = Context::from_waker(Waker::noop());
        for answer in [place("c", Rest::Held(VIEW)), rows(&["d"], Rest::Nothing)] {
            assert!(future.as_mut().poll(&mut context).is_pending());
            take_request(&mailbox).3.slot.answer(answer);
        }
        let Poll::Ready(Some(Ok(page))) = future.poll(&mut context) else {
            panic!("the page is not ready after its response")
        };
        assert_eq!(keys(&page), [b"d"]);
    }

    #[test]
    fn shard_is_rescanned_from_its_start_if_its_view_expires() {
        let gone = Response::Rejected(Rejection::ViewGone);
        let answers = vec![
            rows(&["a"], Rest::Nothing),
            rows(&["x"], Rest::Held(VIEW)),
            gone,
            rows(&["w", "x"], Rest::Nothing),
        ];
        let (requests, found) = run(2, ScanOptions::default().limit(9), answers);
        assert_eq!(
            (requests[1].1.clone(), None),
            (requests[3].1.clone(), requests[3].2),
            "from the shard's first key"
        );
        assert_eq!(keys(&found), [b"a", b"w", b"x"], "no row of the view that is gone");
    }

    #[test]
    fn pages_resume_after_the_last_row_following_an_error() {
        let (client, mailbox) = client(1);
        let mut pages = client.pages(ScanOptions::default());
        let mut context = Context::from_waker(Waker::noop());
        let mut next = |answer| {
            let mut future = pin!(pages.next());
            assert!(future.as_mut().poll(&mut context).is_pending());
            let (_, start, view, post) = take_request(&mailbox);
            post.slot.answer(answer);
            let Poll::Ready(Some(page)) = future.poll(&mut context) else {
                panic!("the page is not ready after its response")
            };
            (start, view, page.map(|rows| rows.len()))
        };
        let none = Bytes::new();
        let behind = Bytes::from_static(b"a\0");
        assert_eq!(next(rows(&["a"], Rest::Held(VIEW))), (none, None, Ok(1)));
        let late = Response::Rejected(Rejection::DeadlinePassed);
        assert_eq!(next(late), (behind.clone(), Some(VIEW), Err(ReadError::TimedOut)));
        let gone = Response::Rejected(Rejection::ViewGone);
        assert_eq!(next(gone), (behind.clone(), Some(VIEW), Err(ReadError::SnapshotGone)));
        assert_eq!(next(rows(&["b"], Rest::Nothing)), (behind, None, Ok(1)));
        assert_eq!(pages.next_blocking(), None);
    }

    #[test]
    fn dropping_an_unfinished_scan_releases_its_view() {
        let (client, mailbox) = client(1);
        let mut pages = client.pages(ScanOptions::default());
        ask_core(&mut pages, &mailbox);
        assert_eq!(pages.on_response(rows(&["a"], Rest::Held(VIEW))).map(|rows| rows.len()), Ok(1));
        take_request(&mailbox);
        drop(pages);
        let (_, start, view, post) = take_request(&mailbox);
        assert_eq!(view, Some(VIEW), "the release names the view");
        let Op::Read { query: Query::Scan { end, .. }, .. } = post.request else { panic!() };
        assert!(start >= end && !end.is_empty(), "nothing is to be read: {start:?} to {end:?}");
        drop(client.pages(ScanOptions::default()));
        assert!(mailbox.is_empty(), "a scan without a view sends no release");
    }

    #[test]
    fn scan_past_its_deadline_sends_no_request() {
        let (client, mailbox) = client(1);
        let mut pages = Pages::new(&client, ScanOptions::default(), Some(clock::now()));
        assert_eq!(pages.next_blocking(), Some(Err(ReadError::TimedOut)));
        assert!(mailbox.is_empty());
    }

    #[test]
    fn response_that_is_not_a_page_is_an_error_instead_of_a_panic() {
        let no_rows = rows(&[], Rest::More);
        for answer in [no_rows, Response::Value(None), Response::Written { version: 1 }, Response::Done] {
            let (client, mailbox) = client(1);
            let mut pages = client.pages(ScanOptions::default());
            ask_core(&mut pages, &mailbox);
            assert_eq!(
                pages.on_response(answer.clone()),
                Err(ReadError::from_unknown(UnknownReason::BadAnswer)),
                "{answer:?}"
            );
        }
    }
}
