//! Deletes the expired rows of a span. This runs on the node of the shard's leader, so keys cross the network only in
//! the Raft log.
//!
//! A sweep reads the keys page by page, and deletes them in batches that are conditional on the rows' versions. Reading
//! and deleting are pipelined, because a writer may also have many batches in flight.
//!
//! If a row was renewed after it was read, its whole batch fails. The sweep then reads that batch's keys again, which
//! drops all rows that were renewed so far, and deletes the others in smaller batches. So renewals in bulk cost one log
//! entry per batch, and constant renewals cannot keep a large batch failing forever.

use super::WINDOW_MAX;
use super::tasks::{Sweep, changes_of};
use crate::op::{Op, Response};
use crate::routing::port::{BACKGROUND_TIMEOUT_NS, Backoff, MS, Port};
use crate::routing::routing_table::Position;
use crate::routing::slot::Wait;
use floe_os::environment::len_limit;
use floe_raft::{Nanos, if_planted};
use floe_shard::transaction::{SmallBytes, Span};
use floe_shard::watch::{ChangesFound, ChangesRequest};
use floe_shard::{Descriptor, KeyRange, LeaderRequest, Rejection, Route, WriteBatch};
use std::collections::VecDeque;
use std::sync::Weak;
use std::sync::atomic::Ordering::Relaxed;

/// A *slice* of a sweep starts no new page after this time. The placement driver then learns how far it got, and
/// decides whether to continue.
const SLICE_NS: Nanos = 2000 * MS;
const BATCH_ROWS: usize = 1024;
/// No further batch is sent while this many bytes are in flight.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// Writers queue behind the batches in flight, so a slice uses slow start. It begins with at most this many, even
/// if its window is larger. It adds one for each batch that is applied within [`FAST_BATCH_NS`], and removes one for
/// each that is slower.
const SLOW_START_BATCHES: usize = 8;
const FAST_BATCH_NS: Nanos = 500 * MS;

/// A range whose keys have yet to be read.
struct UnreadRange {
    range: KeyRange,
    /// How many of their rows go into one batch.
    batch_rows: usize,
}

/// Expired rows of one shard, in key order. There is at least one.
struct DeleteBatch {
    route: Route,
    rows: Vec<(SmallBytes, u64)>,
}

impl DeleteBatch {
    fn range(&self) -> KeyRange {
        let (first, _) = &self.rows[0];
        let (last, _) = &self.rows[self.rows.len() - 1];
        KeyRange { start: first.to_bytes(), end: last.successor().to_bytes() }
    }
}

/// A batch that was sent.
struct SentBatch {
    range: KeyRange,
    rows: usize,
    bytes: usize,
    sent_at: Nanos,
    response: Wait,
}

/// One slice. Each key of its span is either swept or in exactly one of `unread`, `retries`, `ready` and `in_flight`.
struct Slice<'a> {
    port: &'a dyn Port,
    sweep: &'a Weak<Sweep>,
    ends_at: Nanos,
    unread: Option<KeyRange>,
    /// The ranges of failed batches, which have to be read again.
    retries: Vec<UnreadRange>,
    ready: VecDeque<DeleteBatch>,
    in_flight: VecDeque<SentBatch>,
    /// The slow-start limit on batches in flight.
    slow_start_window: usize,
    backoff: Backoff,
}

/// Sweeps for about two seconds. Returns the part of `range` that remains, if any.
pub(super) async fn sweep_slice(port: &dyn Port, range: KeyRange, sweep: &Weak<Sweep>) -> Option<KeyRange> {
    let mut slice = Slice {
        port,
        sweep,
        ends_at: port.now() + SLICE_NS,
        unread: Some(range.clone()),
        retries: Vec::new(),
        ready: VecDeque::new(),
        in_flight: VecDeque::new(),
        slow_start_window: SLOW_START_BATCHES,
        backoff: Backoff::default(),
    };
    slice.run().await;
    // After a failure, the other batches may still succeed.
    while let Some(batch) = slice.in_flight.pop_front() {
        slice.await_batch(batch).await;
    }
    let unread = slice.unread.into_iter().chain(slice.retries.into_iter().map(|retry| retry.range));
    let unsent = slice.ready.front().map(DeleteBatch::range);
    let start = unread.chain(unsent).map(|left| left.start).min()?;
    Some(KeyRange { start, end: range.end })
}

impl Slice<'_> {
    /// Returns when the span is swept, the time is up, a request has failed, or the sweep has been cancelled.
    async fn run(&mut self) -> Option<()> {
        loop {
            let window = self.sweep.upgrade()?.window.load(Relaxed).clamp(1, self.slow_start_window);
            let in_flight_bytes: usize = self.in_flight.iter().map(|batch| batch.bytes).sum();
            let has_room = self.in_flight.len() < window && in_flight_bytes < len_limit(IN_FLIGHT_BYTES_MAX);
            // Pages are read only when `ready` is empty, so it holds at most one page.
            let may_read = self.ready.is_empty();
            if has_room && !may_read {
                self.send_next()?;
            } else if may_read && let Some(UnreadRange { range, batch_rows }) = self.retries.last() {
                let batch_rows = *batch_rows;
                let rest = self.read_page(range.clone(), batch_rows).await?;
                self.retries.pop();
                self.retries.extend(rest.map(|range| UnreadRange { range, batch_rows }));
            } else if may_read
                && self.port.now() < self.ends_at
                && let Some(range) = self.unread.clone()
            {
                self.unread = self.read_page(range, len_limit(BATCH_ROWS)).await?;
            } else {
                let oldest = self.in_flight.pop_front()?;
                self.await_batch(oldest).await?;
            }
        }
    }

    /// Queues the expired rows of the range's first page, and returns the rest of the range. The outer `None` means
    /// that the read failed.
    async fn read_page(&mut self, range: KeyRange, batch_rows: usize) -> Option<Option<KeyRange>> {
        debug_assert!(self.ready.is_empty(), "{} batches of the previous page are unsent", self.ready.len());
        let port = self.port;
        let through = self.sweep.upgrade()?.through.load(Relaxed);
        let deadline = port.now() + BACKGROUND_TIMEOUT_NS;
        let span = Span::from(range.clone());
        let mut route = None;
        let op_for = |shard: &Descriptor| {
            route = Some(shard.route());
            let mut own = span.clip(&shard.range).expect("the shard contains the first key");
            if_planted!(Bug::MarkKeptByShard => own.end = shard.range.end.clone());
            let request = ChangesRequest::Expired { span: own.into(), through };
            Op::Leader(shard.route(), LeaderRequest::Changes(request).into())
        };
        let response =
            port.route(Position::At(range.start.clone()), deadline, op_for).await.outcome().ok()?;
        let route = route?;
        let ChangesFound::Page(page) = changes_of(response).ok()?.found else { return None };
        for rows in page.rows.chunks(batch_rows) {
            let rows = rows.iter().map(|(key, version, _)| (key.clone(), *version)).collect();
            self.ready.push_back(DeleteBatch { route, rows });
        }
        let start = page.covered.to_range().end;
        Some((start > range.start && range.contains(&start)).then_some(KeyRange { start, end: range.end }))
    }

    fn send_next(&mut self) -> Option<()> {
        let batch = self.ready.front()?;
        debug_assert!(self.in_flight.len() < WINDOW_MAX, "{} batches are in flight", self.in_flight.len());
        let mut deletes = WriteBatch::new();
        for (key, version) in &batch.rows {
            let key = key.to_bytes();
            deletes.delete(key.clone());
            deletes.if_version(key, *version);
        }
        let command = floe_shard::encode(&deletes, batch.route.range_epoch).ok()?;
        let bytes = command.len();
        let sent_at = self.port.now();
        let response =
            self.port.send(Op::Write { shard: batch.route.shard, command }, sent_at + BACKGROUND_TIMEOUT_NS);
        let rows = batch.rows.len();
        self.in_flight.push_back(SentBatch { range: batch.range(), rows, bytes, sent_at, response });
        self.ready.pop_front();
        Some(())
    }

    /// Waits for a batch's outcome. `None` means that the slice has to end.
    async fn await_batch(
        &mut self,
        SentBatch { range, rows, sent_at, response, .. }: SentBatch,
    ) -> Option<()> {
        match response.await {
            Response::Written { .. } => {
                self.sweep.upgrade()?.deleted.fetch_add(rows as u64, Relaxed);
                self.slow_start_window = if self.port.now() - sent_at <= FAST_BATCH_NS {
                    WINDOW_MAX.min(self.slow_start_window + 1)
                } else {
                    SLOW_START_BATCHES.max(self.slow_start_window - 1)
                };
            }
            Response::ConditionFailed { .. } => {
                self.retries.push(UnreadRange { range, batch_rows: rows.div_ceil(4) })
            }
            failure => {
                self.retries.push(UnreadRange { range, batch_rows: rows });
                // Writers that overload the shard retry, so the sweep must retry too, or it would fall behind them.
                let is_busy = matches!(failure, Response::Rejected(Rejection::Busy(_)));
                if !is_busy && !failure.is_routing_failure() {
                    return None;
                }
                self.backoff.wait(self.port, self.ends_at).await.ok()?;
            }
        }
        Some(())
    }
}
