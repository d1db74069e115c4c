//! [`WatchStream`] sends the requests of a watch's feeds, and turns the responses into events. There is one feed
//! per shard, and the feeds are rebuilt when the routing table shows a split or a merge.
//!
//! Memory stays bounded however many shards there are. An idle feed uses a long poll, whose response is small, and
//! only `LARGE_IN_FLIGHT_MAX` requests that may return a large response are in flight at a time.
//!
//! Invariants:
//!
//! - The feeds cover the watched range.
//! - A response is processed only after all events of the previous one have been yielded, and a feed sends its next
//!   request only after its own events have been. One cursor therefore describes both what the consumer has
//!   received and what must be requested next.

use super::feed::Feed;
use super::{Change, Cursor, Event, Watch};
use crate::error::{ReadError, read_failure};
use crate::op::Response;
use crate::routing::port::MS;
use crate::routing::routing_table::Position;
use crate::routing::slot::Wait;
use crate::routing::task::spawn;
use crate::transaction::Caller;
use bytes::{Buf, Bytes};
use floe_raft::Nanos;
use floe_shard::PARKED_NS_MAX;
use floe_shard::transaction::{Page, Span};
use floe_shard::watch::{
    ChangeRecords, ChangesFound, ChangesResponse, RecordedChange, SHORT_RESPONSE_BYTES, WaitPolicy,
};
use floe_shard::{BusyReason, KeyRange, LeaderRequest, LeaderResponse, Rejection, Row, Versioned};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// The maximum number of requests in flight that may return a large response.
const LARGE_IN_FLIGHT_MAX: usize = 8;
const SECOND: Nanos = 1000 * MS;

type Item = Result<Event, ReadError>;
/// A feed's first key and its number.
struct FeedId {
    start: Bytes,
    number: u64,
}

/// What the stream is waiting for: a feed's response, the end of a feed's backoff, or the timer for `Progress`.
enum Awaited {
    Response { feed: FeedId, range: KeyRange, is_long_poll: bool },
    Pause(FeedId),
    Progress,
}

#[derive(Default)]
struct Inbox {
    arrived: VecDeque<(Awaited, Response)>,
    waker: Option<Waker>,
}

/// The response to a poll, while its records are being yielded.
struct PollResponse {
    feed: FeedId,
    range: KeyRange,
    records: Bytes,
    yielded: u64,
    through: u64,
}

/// The events of a [`Watch`]. It sends requests only while it is being polled.
///
/// If a shard does not respond within the client's timeout, the stream yields an error that [is
/// retryable](ReadError::is_retryable), and continues. Any other error ends it.
pub struct WatchStream {
    caller: Caller,
    with_rows: bool,
    cursor: Cursor,
    is_resumed: bool,
    feeds: BTreeMap<Bytes, Feed>,
    feeds_created: u64,
    /// The first keys of the feeds that still delay `CaughtUp`, or `None` after that event.
    behind: Option<BTreeSet<Bytes>>,
    /// The feeds that are ready to send a long poll, and those that are ready to send another request.
    ready_to_long_poll: Vec<FeedId>,
    ready_to_request: VecDeque<FeedId>,
    large_in_flight: usize,
    inbox: Arc<Mutex<Inbox>>,
    batch: Option<PollResponse>,
    /// The cursor has moved, and the timer for the next `Progress` is running.
    has_moved: bool,
    /// No retryable error is yielded before this time.
    errors_muted_until: Nanos,
    /// Set once the stream has ended. It holds the final error if that has not been yielded yet.
    end: Option<Option<ReadError>>,
}

impl WatchStream {
    pub(super) fn new(Watch { caller, range, cursor, with_rows }: Watch) -> Self {
        let rejection = match (&range, &cursor) {
            (None, _) => Some("the range to watch is empty: its end must be greater than its start".into()),
            (Some(range), Some(Cursor { range: other @ KeyRange { start, end }, .. })) if range != other => {
                Some(format!(
                    "the cursor belongs to another range, \"{}\"..\"{}\"",
                    start.escape_ascii(),
                    end.escape_ascii()
                ))
            }
            _ => None,
        };
        let cursor = cursor.unwrap_or_else(|| Cursor::new(range.unwrap_or_else(KeyRange::all)));
        let mut stream = Self {
            caller,
            with_rows,
            is_resumed: cursor.origin > 0,
            cursor,
            feeds: BTreeMap::new(),
            feeds_created: 0,
            behind: Some(BTreeSet::new()),
            ready_to_long_poll: Vec::new(),
            ready_to_request: VecDeque::new(),
            large_in_flight: 0,
            inbox: Arc::default(),
            batch: None,
            has_moved: false,
            errors_muted_until: 0,
            end: rejection.map(|reason| Some(ReadError::Refused(reason))),
        };
        stream.add_feed(stream.cursor.range.clone());
        stream
    }

    /// Returns the next event. This is cancel safe: dropping the future loses no event.
    pub async fn next(&mut self) -> Option<Result<Event, ReadError>> {
        std::future::poll_fn(|context| self.poll(context)).await
    }

    /// Returns the position directly after the events that have been yielded. Takes time linear in the number of
    /// shards.
    pub fn cursor(&self) -> Cursor {
        let mut cursor = self.cursor.clone();
        if let Some(batch) = &self.batch {
            cursor.raise(&batch.range, batch.yielded);
        }
        cursor
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Item>> {
        loop {
            if let Some(end) = &mut self.end {
                return Poll::Ready(end.take().map(Err));
            }
            if let item @ Some(_) = self.next_buffered() {
                return Poll::Ready(item);
            }
            self.send_all();
            if self.behind.take_if(|behind| behind.is_empty()).is_some() {
                self.on_moved();
                return Poll::Ready(Some(Ok(Event::CaughtUp)));
            }
            let mut inbox = self.inbox.lock();
            let Some((awaited, response)) = inbox.arrived.pop_front() else {
                inbox.waker = Some(context.waker().clone());
                return Poll::Pending;
            };
            drop(inbox);
            if let item @ Some(_) = self.on_arrived(awaited, response) {
                return Poll::Ready(item);
            }
        }
    }

    /// Returns the next record of the response that is being yielded. After the last one, advances the cursor and
    /// lets the feed continue.
    pub(super) fn next_buffered(&mut self) -> Option<Item> {
        let batch = self.batch.as_mut()?;
        let mut rest = ChangeRecords(&batch.records);
        let own = |bytes| batch.records.slice_ref(bytes);
        let Some((version, record)) = rest.next() else {
            let PollResponse { feed, range, through, .. } = self.batch.take()?;
            if self.cursor.raise(&range, through) {
                self.on_moved();
            }
            self.queue(feed);
            return None;
        };
        let changes = Vec::from_iter(record.map(|change| match change {
            RecordedChange::Put(key, value) => Change::Put { key: own(key), value: own(value) },
            RecordedChange::Delete(Span::Key(key)) => Change::Delete { key: own(key) },
            RecordedChange::Delete(Span::Range(start, end)) => {
                Change::DeleteRange { range: KeyRange { start: own(start), end: own(end) } }
            }
        }));
        batch.records.advance(batch.records.len() - rest.0.len());
        batch.yielded = version;
        Some(Ok(Event::Changes { version, changes }))
    }

    /// Whether events are being held back, because a new stream without rows must start with `CaughtUp`.
    fn is_silent(&self) -> bool {
        !self.with_rows && !self.is_resumed && self.behind.is_some()
    }

    fn on_moved(&mut self) {
        if !self.is_silent() && !self.has_moved {
            self.has_moved = true;
            self.deliver_to_inbox(Awaited::Progress, self.caller.port.sleep(SECOND));
        }
    }

    fn deliver_to_inbox(&self, awaited: Awaited, wait: Wait) {
        let inbox = Arc::downgrade(&self.inbox);
        spawn(async move {
            let response = wait.await;
            let Some(inbox) = inbox.upgrade() else { return };
            inbox.lock().arrived.push_back((awaited, response));
            let waker = inbox.lock().waker.take();
            if let Some(waker) = waker {
                waker.wake();
            }
        });
    }

    // --- requests

    fn feed(&mut self, FeedId { start, number }: &FeedId) -> Option<&mut Feed> {
        self.feeds.get_mut(start).filter(|feed| feed.number == *number)
    }

    fn add_feed(&mut self, range: KeyRange) {
        self.feeds_created += 1;
        let start = range.start.clone();
        let is_fresh = !self.is_resumed || self.behind.is_none();
        let replaced = self.feeds.insert(start.clone(), Feed::new(range, self.feeds_created, is_fresh));
        debug_assert!(replaced.is_none(), "two feeds start at {start:?}");
        self.queue(FeedId { start, number: self.feeds_created });
    }

    /// Schedules a feed's next request. The feed must have none in flight.
    fn queue(&mut self, id: FeedId) {
        let Some(feed) = self.feeds.get(&id.start).filter(|feed| feed.number == id.number) else { return };
        let is_behind = feed.is_behind(&self.cursor);
        if let Some(behind) = &mut self.behind {
            if is_behind {
                behind.insert(id.start.clone());
            } else {
                behind.remove(&id.start);
            }
        }
        if feed.may_long_poll && !is_behind {
            self.ready_to_long_poll.push(id)
        } else {
            self.ready_to_request.push_back(id)
        }
    }

    fn send_all(&mut self) {
        loop {
            if !self.is_silent()
                && let Some(id) = self.ready_to_long_poll.pop()
            {
                self.send(id, true);
            } else if self.large_in_flight < LARGE_IN_FLIGHT_MAX
                && let Some(id) = self.ready_to_request.pop_front()
            {
                self.send(id, false);
            } else {
                return;
            }
        }
    }

    fn send(&mut self, id: FeedId, is_long_poll: bool) {
        let Some(feed) = self.feeds.get(&id.start).filter(|feed| feed.number == id.number) else { return };
        let port = &*self.caller.port;
        let map = self.caller.port.routing_table().map();
        let shard = map.locate(&id.start).expect("the map covers every key");
        let range = Span::from(shard.range.clone())
            .clip(&self.cursor.range)
            .expect("both ranges contain the feed's first key");
        // The shard has split or merged, so the feed no longer matches it.
        let is_known_shard = shard.epoch.range > 0;
        if (is_known_shard && range != feed.range) || !range.covers(&feed.range) {
            return self.reshape(range);
        }

        // Before `CaughtUp`, wait for locks, because a transaction may be acknowledged while its part is still only
        // prepared.
        let wait_policy = if is_long_poll {
            WaitPolicy::Write
        } else if self.behind.is_some() {
            WaitPolicy::Locks
        } else {
            WaitPolicy::None
        };
        let (range, request) = feed.request(&self.cursor, self.with_rows, wait_policy);
        let deadline = self.caller.deadline().saturating_add(if is_long_poll { PARKED_NS_MAX } else { 0 });
        let wait = if is_known_shard {
            port.send_to_leader(shard.route(), LeaderRequest::Changes(request), deadline)
        } else {
            port.look_up(Position::At(id.start.clone()), 0, self.caller.deadline())
        };
        self.large_in_flight += usize::from(!is_long_poll);
        debug_assert!(
            self.large_in_flight <= LARGE_IN_FLIGHT_MAX,
            "{} large responses may arrive",
            self.large_in_flight
        );
        self.deliver_to_inbox(Awaited::Response { feed: id, range, is_long_poll }, wait);
    }

    /// Replaces the feeds that overlap `range` with one feed for exactly that range, and with feeds for any
    /// remainders. Responses to the old feeds are ignored from now on.
    fn reshape(&mut self, range: KeyRange) {
        let mut preceding = self.feeds.range::<Bytes, _>(..=&range.start);
        let (first, _) = preceding.next_back().expect("feeds cover the range");
        let first = first.clone();
        let mut end = first.clone();
        while let Some(former) = self.feeds.remove(&end) {
            if let Some(behind) = &mut self.behind {
                behind.remove(&end);
            }
            end = former.range.end;
            if end.is_empty() || !range.contains(&end) {
                break;
            }
        }
        let below = (first != range.start).then(|| KeyRange { start: first, end: range.start.clone() });
        let above = (end != range.end).then(|| KeyRange { start: range.end.clone(), end });
        for range in below.into_iter().chain([range]).chain(above) {
            self.add_feed(range);
        }
    }

    // --- responses

    fn on_arrived(&mut self, awaited: Awaited, response: Response) -> Option<Item> {
        debug_assert!(self.batch.is_none(), "the events of the previous response must be yielded first");
        match (awaited, response) {
            (Awaited::Progress, _) => std::mem::take(&mut self.has_moved).then_some(Ok(Event::Progress)),
            (Awaited::Pause(feed), _) => {
                self.queue(feed);
                None
            }
            (Awaited::Response { feed, range, is_long_poll }, response) => {
                self.large_in_flight -= usize::from(!is_long_poll);
                match response.outcome().map(Response::into_leader_response) {
                    Ok(Ok(LeaderResponse::Changes(response))) => self.on_response(feed, range, *response),
                    // The shard has just started recording, its leader's tenure has ended, or a range lookup has
                    // completed. In each case the request should simply be sent again.
                    Ok(_) => self.on_failure(
                        feed,
                        is_long_poll,
                        Response::Rejected(Rejection::NotLeader { leader: None }),
                    ),
                    Err(failure) => self.on_failure(feed, is_long_poll, failure),
                }
            }
        }
    }

    fn on_response(
        &mut self,
        id: FeedId,
        requested: KeyRange,
        ChangesResponse { origin, version, found }: ChangesResponse,
    ) -> Option<Item> {
        if self.cursor.origin != 0 && self.cursor.origin != origin {
            let reason = "the cursor belongs to another cluster: watch without it";
            return self.fail(ReadError::Refused(reason.into()));
        }
        if !is_valid_response(&found, &requested) {
            return self.on_failure(id, false, Response::MISMATCHED);
        }
        let with_rows = self.with_rows;
        let feed = self.feeds.get_mut(&id.start).filter(|feed| feed.number == id.number)?;
        self.cursor.origin = origin;
        feed.failing = None;
        feed.polls_next = matches!(found, ChangesFound::Page(_));
        let (range, version, event) = match found {
            ChangesFound::Page(Page { covered, rows, .. }) => {
                let range = covered.to_range();
                feed.load_from = range.end.clone();
                let rows = rows.into_iter().map(|(key, version, value)| Row {
                    key: key.to_bytes(),
                    value: Versioned { version, value: value.to_bytes() },
                });
                let event = with_rows.then(|| Event::Rows { range: range.clone(), rows: rows.collect() });
                (range, Some(version), event.or(feed.pending_gap.take().map(|range| Event::Gap { range })))
            }
            ChangesFound::Gap(span) if with_rows => {
                (span.to_range(), None, Some(Event::Gap { range: span.to_range() }))
            }
            ChangesFound::Gap(span) => {
                feed.pending_gap = Some(span.to_range());
                self.queue(id);
                return None;
            }
            found => {
                let (records, has_more) = match found {
                    ChangesFound::Records { records, has_more } => (records, has_more),
                    _ => (Bytes::new(), false),
                };
                feed.is_fresh |= !has_more && requested == feed.range;
                feed.may_long_poll = !has_more && records.len() < SHORT_RESPONSE_BYTES / 2;
                self.batch =
                    Some(PollResponse { feed: id, range: requested, records, yielded: 0, through: version });
                return None;
            }
        };
        self.cursor.set(&range, version);
        self.on_moved();
        self.queue(id);
        event.map(Ok)
    }

    /// Schedules a retry for a failed request, or ends the stream if a retry cannot help.
    fn on_failure(&mut self, id: FeedId, was_long_poll: bool, failure: Response) -> Option<Item> {
        let port = self.caller.port.clone();
        let timeout_ns = self.caller.timeout_ns;
        let now = self.caller.port.now();
        let feed = self.feed(&id)?;
        let (since, tries) = feed.failing.unwrap_or((now, 0));
        // If there is no room for another parked poll, fall back to polling once a second.
        let is_at_poll_limit = was_long_poll && failure == Response::busy(BusyReason::Requests);
        feed.failing = Some((since, tries + 1));
        feed.may_long_poll = feed.may_long_poll && !is_at_poll_limit;
        let refreshed = port.refresh_route(&Position::At(id.start.clone()), failure, self.caller.deadline());
        let error = refreshed.err().map(read_failure);
        if let Some(error) = error.clone().filter(|error| !error.is_retryable()) {
            return self.fail(error);
        }

        if is_at_poll_limit {
            self.deliver_to_inbox(Awaited::Pause(id), port.sleep(SECOND));
        } else if tries == 0 {
            self.queue(id);
        } else {
            let backoff_ns = MS << (tries / 2).min(8);
            self.deliver_to_inbox(Awaited::Pause(id), port.sleep(backoff_ns));
        }

        // Report a feed that has been failing for a whole timeout, but at most once per timeout for the entire
        // stream.
        let is_late = error == Some(ReadError::TimedOut) || now - since >= timeout_ns;
        if !is_late || now < self.errors_muted_until {
            return None;
        }
        self.errors_muted_until = now.saturating_add(timeout_ns);
        Some(Err(error.unwrap_or(ReadError::TimedOut)))
    }

    fn fail(&mut self, error: ReadError) -> Option<Item> {
        self.end = Some(None);
        Some(Err(error))
    }
}

/// Whether a correct node could have sent this response.
fn is_valid_response(found: &ChangesFound, requested: &KeyRange) -> bool {
    match found {
        ChangesFound::Nothing => true,
        ChangesFound::Swept { .. } => false,
        ChangesFound::Gap(span) | ChangesFound::Page(Page { covered: span, .. }) => {
            span.overlaps(span) && span.is_within(requested)
        }
        ChangesFound::Records { records, .. } => {
            let mut rest = ChangeRecords(records);
            rest.all(|(_, mut record)| record.by_ref().count() > 0 && record.0.is_empty())
                && rest.0.is_empty()
        }
    }
}

impl futures_core::Stream for WatchStream {
    type Item = Result<Event, ReadError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll(context)
    }
}

impl fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchStream").field("range", &self.cursor.range).finish_non_exhaustive()
    }
}
