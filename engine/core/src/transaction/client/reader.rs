//! [`Reader`] performs the reads of one transaction attempt. It routes them to the shard leaders, records them in
//! the read set, and renews and finally releases the attempt's optimistic locks. `Transaction` calls it for
//! everything that its own write buffer cannot answer.
//!
//! A read is returned only when it is known to be consistent with all earlier ones (`read_validator.rs`). The
//! application therefore sees a single state of the cluster even in an attempt that aborts later, a property known as
//! *opacity*.
//!
//! For example, `join!(tx.get("a"), tx.get("b"), tx.get("x"))` proceeds as follows if `a` and `b` are in one shard
//! and `x` is in another:
//!
//! 1. Each `get` yields once, so the three keys are collected into one batch (`gets.rs`).
//! 2. `send` issues one `ReadMany` request per shard, and both run in parallel.
//! 3. `accept` checks each response, and adds it to the read set and to the `ReadValidator`.
//! 4. `settle` returns at once if the validity intervals overlap. If `x` was written a moment ago, it first sends
//!    `Validate` to the shard of `a` and `b`, and reads both again if that lock is gone.
//!
//! A key whose leader is in this process skips all that if its row has not changed recently (`get_from_view`). Another
//! node may also serve such rows from a view, and then responds without a lock (`views/unlocked_reads.rs`).
//!
//! Invariant: all of this runs in the application's futures, and never in a task that a core could resume, because a
//! transaction may have any number of reads.

use super::Caller;
use super::conflict::Conflict;
use super::queue_position::QueuePosition;
use super::read_set::ReadSet;
use super::read_validator::{LockId, ReadValidator, UNLOCKED};
use super::reread::reread;
use crate::error::{TransactError, read_failure};
use crate::op::Response;
use crate::routing::port::{BACKGROUND_TIMEOUT_NS, Backoff, DatedRow, NO_ROOM, NoRoomBackoff};
use crate::routing::routing_table::Position;
use crate::routing::shared_future::SharedFuture;
use crate::routing::slot::Wait;
use floe_os::environment::len_limit;
use floe_raft::{Nanos, if_planted};
use floe_shard::transaction::{Access, Page, Pages, READ_KEYS_MAX, Reads, SmallBytes, Span, Token};
use floe_shard::{
    Descriptor, KeyRange, LeaderRequest, LeaderResponse, QueryResult, Rejection, Route, ShardMap,
};
use parking_lot::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

/// The maximum number of requests that one read has in flight.
const REQUESTS_MAX: usize = 64;

/// A transaction that has read more than this does not read from decided parts, whose values count against its size.
const DECIDED_READ_BYTES_MAX: usize = 64 << 10;

/// The first validation round has to repeat all reads that have no lock. To keep that well within a call's timeout, an
/// attempt makes at most one such read for this much of the timeout. Repeating one takes a few microseconds.
const TIMEOUT_PER_UNLOCKED_READ_NS: Nanos = 100_000;

pub(super) type Values = Vec<Option<SmallBytes>>;

/// How a read takes part in the transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadMode {
    /// The read is validated, and becomes a condition of the commit.
    Checked,
    /// Like `Checked`, but the read also takes a ticket and claims its rows for writing.
    ForUpdate,
    /// The read is not a condition of the commit, and does not need to be consistent with the other reads.
    Unchecked,
    /// The read repeats earlier ones whose lock is gone. It gets a lock, but `reread` updates the read set.
    Reread,
}

pub(super) struct Reader {
    pub(super) caller: Caller,
    /// A random id, under which the leaders keep this attempt's optimistic locks.
    id: u128,
    /// No call ends before this time, because many reads had to be repeated (`reread.rs`).
    extended_deadline: AtomicU64,
    pub(super) state: Mutex<ReadState>,
}

#[derive(Default)]
pub(super) struct ReadState {
    pub(super) reads: ReadSet,
    pub(super) read_validator: ReadValidator,
    pub(super) queue_position: QueuePosition,
    /// In an attempt of `Client::read`, the shards that its next snapshot must cover in addition to `reads`, as sorted
    /// and disjoint ranges.
    pub(super) touched: Vec<KeyRange>,
    /// A read whose rows a queued call is about to write, so that a commit would most likely fail.
    claimed: Option<Span>,
    /// The first conflict that was found.
    pub(super) conflict: Option<Conflict>,
    /// The validation round in flight. There is at most one, and it ends early if no read waits for it any more.
    round: Weak<SharedFuture<Result<(), TransactError>>>,
    /// The number of keys that were read without a lock, or were allowed to be.
    unlocked_reads: u64,
}

impl ReadState {
    /// Records a conflict, unless there is an earlier one.
    pub(super) fn on_conflict(&mut self, conflict: Conflict) -> TransactError {
        self.conflict.get_or_insert(conflict);
        TransactError::Conflict
    }

    /// Returns the conflict that a commit would most likely meet, if the responses so far point to one.
    pub(super) fn expected_conflict(&mut self) -> Option<Conflict> {
        if let Some(span) = &self.claimed {
            return Some(Conflict::overtaken(Some(span)));
        }
        // The leader does not say which write has dropped a lock, so the key is known only if the lock had just one.
        let broken_lock = self.read_validator.broken_lock()?;
        let (reads, has_more) = self.reads.first_under_locks(&[broken_lock], 1);
        let only_span = reads.first().filter(|_| !has_more).map(|(span, _)| span);
        Some(Conflict::overtaken(only_span))
    }
}

/// A span that has yet to be read, and the position of its page in the result.
pub(super) type WantedSpan = (Span, usize);

/// A `ReadMany` request in flight.
struct SentRead {
    route: Route,
    wanted: Vec<WantedSpan>,
    sent_at: Nanos,
    response: Wait,
}

impl Reader {
    pub(super) fn new(caller: Caller, queue_position: QueuePosition) -> Arc<Self> {
        Arc::new(Self {
            id: caller.port.random_id(),
            caller,
            extended_deadline: AtomicU64::new(0),
            state: Mutex::new(ReadState { queue_position, ..ReadState::default() }),
        })
    }

    /// Returns the deadline that applies to a call whose own is `deadline`.
    pub(super) fn extended(&self, deadline: Nanos) -> Nanos {
        deadline.max(self.extended_deadline.load(Relaxed))
    }

    /// Restarts the timeout of all calls in progress.
    pub(super) fn extend_deadline(&self) {
        self.extended_deadline.fetch_max(self.caller.deadline(), Relaxed);
    }

    /// Reads one key from its leader.
    pub(super) async fn get(
        self: &Arc<Self>,
        key: SmallBytes,
        deadline: Nanos,
    ) -> Result<Option<SmallBytes>, TransactError> {
        let mut page =
            self.page(Span::Key(key), &self.options_for_values(), ReadMode::Checked, deadline).await?;
        Ok(page.rows.pop().map(|(.., value)| value))
    }

    /// Reads many keys, and returns their values in the order of the keys.
    pub(super) async fn get_many(
        self: &Arc<Self>,
        keys: &[SmallBytes],
        mode: ReadMode,
        deadline: Nanos,
    ) -> Result<Values, TransactError> {
        let mut wanted = Vec::new();
        let mut values = vec![None; keys.len()];
        for (at, key) in keys.iter().enumerate() {
            if mode == ReadMode::Checked
                && let Some(value) = self.get_from_view(key)
            {
                values[at] = value;
            } else {
                wanted.push((Span::Key(key.clone()), at));
            }
        }
        let take = |at: usize, _, mut page: Page| values[at] = page.rows.pop().map(|(.., value)| value);
        self.fetch(wanted, &self.options_for_values(), mode, deadline, take).await?;
        self.settle(mode, deadline).await?;
        Ok(values)
    }

    /// Describes a read that needs no versions, so that it can be served from decided parts.
    fn options_for_values(&self) -> Reads {
        let is_small = self.state.lock().reads.bytes() < len_limit(DECIDED_READ_BYTES_MAX);
        Reads { accepts_decided: is_small, ..Reads::default() }
    }

    /// Reads a key from a published view on this thread, without taking a lock. Returns `None` if the leader has to be
    /// asked instead.
    pub(super) fn get_from_view(&self, key: &SmallBytes) -> Option<Option<SmallBytes>> {
        let port = &*self.caller.port;
        let mut state = self.state.lock();
        // A call with a ticket has to leave claims, and a round in flight may be replacing the reads without a lock.
        if state.queue_position.has_ticket()
            || state.round.strong_count() > 0
            || !self.may_read_unlocked(&state)
        {
            return None;
        }
        let loaded_after = port.now();
        let DatedRow { row, unchanged_since } = port.get_from_view(key)?;
        let mut page = Page::new(Span::Key(key.clone()), false, QueryResult::Value(row));
        if !state.read_validator.add_local(&page.covered, unchanged_since, loaded_after) {
            return None;
        }
        state.unlocked_reads += 1;
        // The leader is in this process and supports claims, so a retry can queue instead of backing off.
        state.queue_position.leader_supports_claims = true;
        if let Err(conflict) = state.reads.add_page(&page, UNLOCKED) {
            state.on_conflict(conflict);
        }
        let is_renewal_due = state.read_validator.is_renewal_check_due(loaded_after);
        drop(state);
        if is_renewal_due {
            self.maybe_renew();
        }
        Some(page.rows.pop().map(|(.., value)| value))
    }

    fn may_read_unlocked(&self, state: &ReadState) -> bool {
        state.unlocked_reads < self.caller.timeout_ns / TIMEOUT_PER_UNLOCKED_READ_NS
    }

    /// Reads one key, or the first page of a range. `options` supplies the limit, the direction and the keys-only flag.
    pub(super) async fn page(
        self: &Arc<Self>,
        range: Span,
        options: &Reads,
        mode: ReadMode,
        deadline: Nanos,
    ) -> Result<Page, TransactError> {
        let mut found = None;
        self.fetch(vec![(range, 0)], options, mode, deadline, |_, _, page| found = Some(page)).await?;
        self.settle(mode, deadline).await?;
        Ok(found.expect("each span gets a page"))
    }

    /// Reads one page for each wanted span, and passes it to `take` with the span's position and its shard. The spans
    /// must be all keys or all ranges. The application must not get the pages until [`Reader::settle`] has succeeded.
    pub(super) async fn fetch(
        &self,
        mut wanted: Vec<WantedSpan>,
        options: &Reads,
        mode: ReadMode,
        deadline: Nanos,
        mut take: impl FnMut(usize, Route, Page),
    ) -> Result<(), TransactError> {
        let port = &*self.caller.port;
        let deadline = self.extended(deadline);
        let mut backoff = Backoff::default();
        let mut no_room_backoff = NoRoomBackoff::default();
        // A request reads either several keys or one range.
        let mut keys_max = if let Some((Span::Key(_), _)) = wanted.first() { READ_KEYS_MAX } else { 1 };
        let mut requests_max = len_limit(REQUESTS_MAX);
        let mut is_sorted = false;
        while !wanted.is_empty() {
            // Sorting makes the keys of each shard adjacent, so that `send` can take them off the end.
            if !std::mem::replace(&mut is_sorted, true) {
                wanted.sort_unstable();
            }
            let send = || self.send(&mut wanted, keys_max, options, mode, deadline);
            let sent = Vec::from_iter(std::iter::from_fn(send).take(requests_max));
            let request_count = sent.len();
            let mut needs_backoff = sent.is_empty();
            let mut busy = None;
            // Nothing could be sent if the routing table has no entry for the last span.
            if sent.is_empty()
                && let Some((in_gap, _)) = wanted.last()
            {
                let lookup = port.look_up(Position::of(in_gap, options.reverse), 0, deadline);
                lookup.await.outcome().map_err(read_failure)?;
            }

            for SentRead { route, wanted: mut requested, sent_at, response } in sent {
                let pages = match response.await.into_leader_response() {
                    // The leader is checking that this client is alive. The repeated request keeps its ticket.
                    Ok(LeaderResponse::Resend) => Vec::new(),
                    Ok(response) => {
                        // The read is making progress, so earlier rejections should not lengthen its pauses.
                        no_room_backoff = NoRoomBackoff::default();
                        // A node of 0.6 that does not know its cluster's version yet reads one key per request.
                        if let LeaderResponse::Page(_) = response {
                            keys_max = 1;
                        }
                        self.accept(response, route, &requested, sent_at, options.reverse, mode)
                            .ok_or_else(|| read_failure(Response::MISMATCHED))?
                    }
                    // A node rejects reads while large responses pile up, and those may be this read's own.
                    Err(failure @ Response::Rejected(Rejection::Busy(_)))
                        if request_count > 1 || failure == NO_ROOM =>
                    {
                        requests_max = (request_count / 2).max(1);
                        busy = Some(failure);
                        needs_backoff = true;
                        Vec::new()
                    }
                    Err(failure) => {
                        let position = Position::of(&requested[0].0, options.reverse);
                        let failure = no_room_backoff.explain(failure);
                        port.refresh_route(&position, failure, deadline).map_err(read_failure)?;
                        needs_backoff = true;
                        Vec::new()
                    }
                };
                // A response may cover only the first of the spans. The rest are requested again.
                for ((_, at), page) in requested.drain(..pages.len()).zip(pages) {
                    take(at, route, page);
                }
                is_sorted &= requested.is_empty();
                wanted.append(&mut requested);
            }

            if busy == Some(NO_ROOM) {
                no_room_backoff.wait(port, deadline).await.map_err(read_failure)?;
            } else if needs_backoff {
                backoff.wait(port, deadline).await.map_err(|late| read_failure(busy.unwrap_or(late)))?;
            }
        }
        Ok(())
    }

    /// Removes the trailing spans that belong to one shard from `wanted`, and sends a request for them. Returns
    /// `None` if `wanted` is empty, or if the routing table does not know the shard of the last span.
    fn send(
        &self,
        wanted: &mut Vec<WantedSpan>,
        keys_max: usize,
        options: &Reads,
        mode: ReadMode,
        deadline: Nanos,
    ) -> Option<SentRead> {
        let port = &*self.caller.port;
        let (last, _) = wanted.last()?;
        let map = port.routing_table().map();
        let shard = shard_of(&map, last, options.reverse).filter(|shard| shard.epoch.range > 0)?;
        let in_shard =
            wanted.iter().rev().take(keys_max).take_while(|(span, _)| span.is_within(&shard.range)).count();
        // A range that extends beyond the shard is sent alone, clipped to the shard.
        let needs_clipping = in_shard == 0;
        let route = shard.route();
        let unsent = wanted.len() - in_shard.max(1);
        let wanted = if unsent == 0 { std::mem::take(wanted) } else { wanted.split_off(unsent) };

        let mut reads = options.clone();
        let mut state = self.state.lock();
        if mode == ReadMode::ForUpdate {
            state.queue_position.join(port);
        }
        if mode != ReadMode::Unchecked {
            reads.reader = Some(self.id);
            reads.ticket = state.queue_position.ticket_for(route);
        }
        // A round has to repeat the reads that have no lock. After the first round, more are likely to follow.
        reads.accepts_unlocked = mode == ReadMode::Checked
            && reads.ticket.is_none()
            && !state.read_validator.has_needed_round()
            && self.may_read_unlocked(&state);
        if reads.accepts_unlocked && matches!(wanted[0], (Span::Key(_), _)) {
            state.unlocked_reads += wanted.len() as u64;
        }
        reads.begins_retry = std::mem::take(&mut state.queue_position.is_uncounted_retry);
        reads.spans = Vec::from_iter(wanted.iter().map(|(span, _)| {
            let access = if mode == ReadMode::ForUpdate {
                Access::Write
            } else {
                state.queue_position.access_to(span)
            };
            if !needs_clipping {
                return (span.clone(), access);
            }
            let clipped = span.clip(&shard.range).expect("the shard contains the range's first key");
            (clipped.into(), access)
        }));

        // The time must be taken before the request leaves, because the result counts as valid until then.
        let sent_at = state.read_validator.tick(port.now());
        drop(state);
        self.maybe_renew();
        let response = port.send_to_leader(route, LeaderRequest::ReadMany(reads.into()), deadline);
        Some(SentRead { route, wanted, sent_at, response })
    }

    /// Checks a response and records its pages. Returns `None` if they do not match the request.
    fn accept(
        &self,
        response: LeaderResponse,
        route: Route,
        requested: &[WantedSpan],
        sent_at: Nanos,
        reverse: bool,
        mode: ReadMode,
    ) -> Option<Vec<Page>> {
        let port = &*self.caller.port;
        let mut state = self.state.lock();
        // Only a leader that supports claims responds with `Pages`.
        state.queue_position.leader_supports_claims = matches!(response, LeaderResponse::Pages(_));
        let Pages { pages, mut age_ns, highest_ticket, claimed } = match response {
            LeaderResponse::Pages(found) => found,
            LeaderResponse::Page(page) => Pages::without_age(vec![page]),
            _ => return None,
        };

        let all_fit =
            pages.iter().zip(requested).all(|(page, (span, _))| covers_start_of(page, span, reverse));
        if !all_fit || pages.len() > requested.len() {
            return None;
        }
        let first = pages.first()?;

        port.observe_ticket(highest_ticket);
        if mode == ReadMode::Unchecked {
            return Some(pages);
        }

        // All pages of one response were read from one state, and under one lock or from a view.
        let is_unlocked = mode == ReadMode::Checked && first.lock == Token::NONE;
        let lock = if is_unlocked { UNLOCKED } else { (route, first.lock) };
        if_planted!(Bug::RereadKeepsStart if mode == ReadMode::Reread => age_ns = Nanos::MAX);
        state.read_validator.add(lock, &first.covered, sent_at, age_ns, port.now());
        if let Some(page) = claimed.and_then(|at| pages.get(usize::from(at))) {
            state.claimed.get_or_insert_with(|| page.covered.clone());
        }
        // `reread` compares its pages with the earlier ones first, and updates the read set itself.
        if mode == ReadMode::Reread {
            return Some(pages);
        }
        for page in &pages {
            if let Err(conflict) = state.reads.add_page(page, lock) {
                state.on_conflict(conflict);
            }
        }
        Some(pages)
    }

    /// Records a page that was read from a snapshot. It has no lock, and may already be outdated.
    pub(super) fn add_snapshot_page(&self, page: &Page) {
        let mut state = self.state.lock();
        state.read_validator.add_outdated(&page.covered);
        if let Err(conflict) = state.reads.add_page(page, UNLOCKED) {
            state.on_conflict(conflict);
        }
    }

    /// Checks that all reads so far are still valid, and adds the versions of these keys to the read set.
    pub(super) async fn revalidate_with(
        self: &Arc<Self>,
        keys: Vec<SmallBytes>,
        deadline: Nanos,
    ) -> Result<(), TransactError> {
        self.state.lock().read_validator.require_valid_at(self.caller.port.now());
        let wanted = keys.into_iter().map(Span::Key).zip(0..).collect();
        let options = Reads { is_keys_only: true, ..Reads::default() };
        self.fetch(wanted, &options, ReadMode::Checked, deadline, |_, _, _| {}).await?;
        self.settle(ReadMode::Checked, deadline).await
    }

    /// Waits until all reads so far are known to be consistent. Unless locks are lost, that takes at most two rounds:
    /// one that was already in flight, and one that starts after it.
    pub(super) async fn settle(
        self: &Arc<Self>,
        mode: ReadMode,
        deadline: Nanos,
    ) -> Result<(), TransactError> {
        debug_assert!(mode != ReadMode::Reread, "a repeated read would wait for the round that runs it");
        if mode == ReadMode::Unchecked {
            return Ok(());
        }
        let mut tick = None;
        loop {
            let (round, is_own) = {
                let ReadState { read_validator, round, conflict, .. } = &mut *self.state.lock();
                if conflict.is_some() {
                    return Err(TransactError::Conflict);
                }
                // Keep the tick of the first iteration, so that responses which arrive later cannot delay this read
                // forever.
                let tick = *tick.get_or_insert_with(|| read_validator.tick(0));
                if read_validator.is_settled(tick) {
                    return Ok(());
                }
                // Join the round in flight if there is one, and otherwise start one.
                if let Some(in_flight) = round.upgrade() {
                    (in_flight, false)
                } else {
                    let (began, locks) = read_validator.begin_round(self.caller.port.now());
                    let this = self.clone();
                    let started = SharedFuture::new(&self.caller.port, async move {
                        let result = this.validate(began, locks, deadline).await;
                        this.state.lock().round = Weak::new();
                        result
                    });
                    *round = Arc::downgrade(&started);
                    (started, true)
                }
            };
            match round.wait().await {
                // The round has had the deadline of an earlier read.
                Err(TransactError::Read(_)) if !is_own && self.caller.port.now() < deadline => {}
                result => result.clone()?,
            }
        }
    }

    /// Runs one validation round, and repeats the reads whose locks are gone.
    async fn validate(&self, began: Nanos, locks: Vec<LockId>, deadline: Nanos) -> Result<(), TransactError> {
        let lost = self.find_lost(locks, deadline).await?;
        self.state.lock().read_validator.end_round(began, &lost);
        if lost.is_empty() { Ok(()) } else { Box::pin(reread(self, lost, deadline)).await }
    }

    /// Asks the leaders about these sorted locks, and returns those that are gone.
    pub(super) async fn find_lost(
        &self,
        mut locks: Vec<LockId>,
        deadline: Nanos,
    ) -> Result<Vec<LockId>, TransactError> {
        let port = &*self.caller.port;
        let reader = self.id;
        let deadline = self.extended(deadline);
        let send_validate =
            |(route, lock)| port.send_to_leader(route, LeaderRequest::Validate { reader, lock }, deadline);
        // No leader can confirm the reads from views, so they are repeated like those whose lock is gone.
        let mut lost = Vec::from_iter(locks.extract_if(.., |id| *id == UNLOCKED));
        let in_flight = Vec::from_iter(locks.into_iter().map(|id| (id, send_validate(id))));
        for (id, sent) in in_flight {
            match port.resend_while_full(sent, deadline, || send_validate(id)).await.into_leader_response() {
                Ok(LeaderResponse::Done) => {}
                Ok(LeaderResponse::Broken { .. }) => lost.push(id),
                // A lock does not survive a change of leader or of range, so there is no point in rerouting.
                Err(failure) if failure.is_routing_failure() => lost.push(id),
                other => return Err(read_failure(other.err().unwrap_or(Response::MISMATCHED)).into()),
            }
        }
        Ok(lost)
    }

    /// Renews the call's claims and this attempt's optimistic locks if they are due. Every read and write calls
    /// this, so both last while the transaction is in use, even in shards that it does not access again.
    pub(super) fn maybe_renew(&self) {
        let port = &*self.caller.port;
        let mut state = self.state.lock();
        let mut renewals = state.queue_position.renewals(port);
        for (route, lock) in state.read_validator.take_due_renewals(port.now()) {
            renewals.push((route, LeaderRequest::Validate { reader: self.id, lock }));
        }
        drop(state);
        for (route, request) in renewals {
            port.send_to_leader(route, request, port.now() + BACKGROUND_TIMEOUT_NS);
        }
    }

    /// Takes the call's ticket and claims from this attempt, to pass them to the next one or to release them.
    pub(super) fn take_queue_position(&self) -> QueuePosition {
        std::mem::take(&mut self.state.lock().queue_position)
    }

    /// Releases the attempt's optimistic locks. No read may be returned to the application afterwards.
    pub(super) fn release_locks(&self) {
        let port = &*self.caller.port;
        let reader = self.id;
        let locked_shards = self.state.lock().read_validator.take_locked_shards();
        for route in locked_shards {
            port.send_to_leader(route, LeaderRequest::Release { reader }, port.now() + BACKGROUND_TIMEOUT_NS);
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        // Nobody waits for these requests. If one is lost, the leader expires the claim or lock.
        self.take_queue_position().leave(&*self.caller.port);
        self.release_locks();
    }
}

fn shard_of<'a>(map: &'a ShardMap, span: &Span, reverse: bool) -> Option<&'a Descriptor> {
    if reverse { Position::of(span, reverse).entry_in(map) } else { map.locate(span.start()) }
}

/// Whether a page covers the beginning of the requested span, and contains only rows that it covers. Without this
/// check, a faulty node could make a scan skip rows or never end.
fn covers_start_of(Page { covered, rows, .. }: &Page, requested: &Span, reverse: bool) -> bool {
    let fits = match (covered, requested) {
        (Span::Range(start, end), Span::Range(first, last)) => {
            // A span overlaps itself only if it is not empty.
            let has_keys = covered.overlaps(covered);
            let starts_at_edge = if reverse { end == last } else { start == first };
            has_keys && starts_at_edge && covered.is_within(&requested.to_range())
        }
        _ => covered == requested,
    };
    fits && rows.iter().all(|(key, ..)| covered.overlaps(&Span::Key(key)))
}
