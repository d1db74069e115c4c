//! [`ModelCluster`] is a [`Port`] with rows, snapshots, a role and a manual clock, for the tests of whole calls.

use crate::op::{HeldView, HolderRequest, Op, Response};
use crate::routing::port::{MS, Port};
use crate::routing::routing_table::{Position, RoutingTable};
use crate::routing::slot::{Slot, Wait};
use crate::routing::stub_port::ready;
use crate::routing::task::spawn;
use crate::transaction::{Caller, RECHECKED_ROWS_MAX};
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::transaction::{Change, Check, Page, Pages, Part, Span, Ticket, Token};
use floe_shard::{
    BusyReason, KeyRange, LeaderRequest, LeaderResponse, NodeId, Query, QueryResult, Rejection, Rest, Row,
    Versioned, pre_split,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) const SECOND: Nanos = 1_000 * MS;

type Rows = BTreeMap<Bytes, Versioned>;

pub(super) struct ModelCluster {
    pub(super) table: RoutingTable,
    pub(super) state: Mutex<ModelState>,
}

#[derive(Default)]
pub(super) struct ModelState {
    now: Nanos,
    /// The responses that are not due yet, by time and then in the order of their requests.
    timers: BTreeMap<(Nanos, u64), (Arc<Slot>, Response)>,
    last_number: u64,
    rows: Rows,
    /// The version of the last write. Any write breaks all locks.
    version: u64,
    /// The rows of the snapshots that are held, by id.
    pub(super) held: BTreeMap<u64, Rows>,
    /// The shards and readers of the locks that have not been released.
    pub(super) locks: BTreeSet<(u64, u128)>,
    pub(super) has_claims: bool,
    /// The ranges of each request for a snapshot.
    pub(super) snapshot_requests: Vec<Vec<KeyRange>>,
    pub(super) requests: usize,
    pub(super) commits: usize,
    /// How long the response to a request for a snapshot takes.
    pub(super) snapshot_latency_ns: Nanos,
    /// If set, the node takes snapshots in rounds, as `SnapshotBatcher` does. These are the times when they begin.
    pub(super) rounds: Option<Vec<Nanos>>,
    /// This many further snapshots are rejected as busy.
    pub(super) busy_snapshots: usize,
    /// The ranges that the client may read, if it has a role. It learns them only from a denial.
    pub(super) grants: Option<Vec<KeyRange>>,
    /// A snapshot that includes this key times out, as if the key were locked or its shard had no leader.
    pub(super) stuck_key: Option<&'static [u8]>,
    /// The tickets whose claims have not been released, each with its shard.
    pub(super) claims: BTreeSet<(u64, Ticket)>,
    /// The rows up to this version have never changed. Reads of them take no lock, if they accept that.
    old_version: u64,
    /// How long a leader needs for each key or row that it reads. It serves one request after another.
    pub(super) row_cost_ns: Nanos,
    leader_busy_until: Nanos,
    /// The number of keys and ranges that were requested from leaders.
    pub(super) spans_requested: usize,
    /// This many further reads are rejected, because the node has no room for their responses.
    pub(super) busy_reads: usize,
}

fn rows_in(rows: &Rows, range: &KeyRange, limit: u32, reverse: bool) -> (Vec<Row>, bool) {
    let inside = rows.range(range.start.clone()..).take_while(|(key, _)| range.contains(key));
    let mut found = Vec::from_iter(inside.map(|(key, value)| Row { key: key.clone(), value: value.clone() }));
    if reverse {
        found.reverse();
    }
    let has_more = limit > 0 && found.len() > limit as usize;
    if has_more {
        found.truncate(limit as usize);
    }
    (found, has_more)
}

impl ModelState {
    /// The token of the locks that are taken now. Only leaders construct one, so this is decoded.
    fn lock(&self) -> Token {
        let bytes = rkyv::to_bytes::<rkyv::rancor::Error>(&(1_u64, self.version + 1)).unwrap();
        rkyv::from_bytes::<Token, rkyv::rancor::Error>(&bytes).unwrap()
    }

    fn reply_after(&mut self, ns: Nanos, response: Response) -> Wait {
        let slot = Slot::new();
        self.last_number += 1;
        self.timers.insert((self.now + ns, self.last_number), (slot.clone(), response));
        Wait { slot, deadline: self.now + ns }
    }

    fn serve_at_leader(&mut self, shard: u64, request: &LeaderRequest) -> LeaderResponse {
        match request {
            LeaderRequest::ReadMany(reads) => {
                self.has_claims |= reads.ticket.is_some();
                self.claims.extend(reads.ticket.map(|ticket| (shard, ticket)));
                self.spans_requested += reads.spans.len();
                let page_of = |(span, _): &(Span, _)| {
                    let (rows, has_more) = rows_in(&self.rows, &span.to_range(), reads.limit, reads.reverse);
                    Page::new(span.clone(), reads.reverse, QueryResult::Rows(rows, has_more))
                };
                let mut pages = Vec::from_iter(reads.spans.iter().map(page_of));
                let is_old = |page: &Page| match (&page.covered, &page.rows[..]) {
                    (Span::Key(_), [(_, version, _)]) => *version <= self.old_version,
                    _ => false,
                };
                let are_old = pages.iter().all(is_old);
                if !are_old || !reads.accepts_unlocked {
                    self.locks.extend(reads.reader.map(|reader| (shard, reader)));
                    for page in &mut pages {
                        page.lock = self.lock();
                    }
                }
                let age_ns = if are_old { Nanos::MAX } else { 0 };
                LeaderResponse::Pages(Pages { age_ns, ..Pages::without_age(pages) })
            }
            LeaderRequest::Leave(ticket) => {
                self.claims.remove(&(shard, *ticket));
                LeaderResponse::Done
            }
            LeaderRequest::Validate { lock, .. } if *lock != self.lock() => {
                LeaderResponse::Broken { read: None }
            }
            LeaderRequest::Release { reader } => {
                self.locks.remove(&(shard, *reader));
                LeaderResponse::Done
            }
            _ => LeaderResponse::Done,
        }
    }

    /// Sends a leader's response once the leader has had the time to read its rows.
    fn reply_when_read(&mut self, response: LeaderResponse, deadline: Nanos) -> Wait {
        let rows: usize = match &response {
            LeaderResponse::Pages(found) => found.pages.iter().map(|page| page.rows.len().max(1)).sum(),
            _ => 1,
        };
        self.leader_busy_until = self.leader_busy_until.max(self.now) + rows as u64 * self.row_cost_ns;
        if self.leader_busy_until > deadline {
            return self.time_out(deadline);
        }
        self.reply_after(self.leader_busy_until - self.now, Response::Leader(response.into()))
    }

    fn time_out(&mut self, deadline: Nanos) -> Wait {
        self.reply_after(deadline.saturating_sub(self.now), Response::Rejected(Rejection::DeadlinePassed))
    }

    /// Returns how long a request for a snapshot waits for its round. The node rests for three rounds after each.
    fn wait_for_round(&mut self) -> Nanos {
        let Some(rounds) = &mut self.rounds else { return 0 };
        let last = rounds.last().copied().unwrap_or(0);
        // A request that arrives at the same time as the one that began a round is too late for it.
        if last < self.now + MS / 100 {
            rounds.push(self.now.max(last + 4 * self.snapshot_latency_ns));
            // Other clients write between the rounds.
            self.version += 1;
        }
        rounds[rounds.len() - 1] - self.now
    }

    fn take_snapshot(&mut self, ranges: Vec<KeyRange>, table: &RoutingTable) -> Response {
        let is_granted = |range: &KeyRange| {
            self.grants.as_ref().is_none_or(|grants| grants.iter().any(|grant| grant.covers(range)))
        };
        if !ranges.iter().all(is_granted) {
            return Response::Rejected(Rejection::Denied { reason: "the role".into() });
        }
        if self.busy_snapshots > 0 {
            self.busy_snapshots -= 1;
            return Response::busy(BusyReason::Views);
        }
        self.snapshot_requests.push(ranges.clone());
        let number = self.snapshot_requests.len() as u64;
        self.held.insert(number, self.rows.clone());
        let map = table.map();
        let mut views = Vec::new();
        for shard in ranges.iter().flat_map(|range| map.covering(range)) {
            let span = shard.range.clone().into();
            views.push(HeldView { shard: shard.shard.0, span, index: self.version, node: 1, number });
        }
        Response::Snapshot((number.into(), views).into())
    }

    fn holds(&self, check: &Check, table: &RoutingTable) -> bool {
        let range = check.span().cloned().to_range();
        let (rows, _) = rows_in(&self.rows, &range, 0, false);
        let newest = rows.iter().map(|row| row.value.version).max();
        let holds = match check {
            Check::Absent(_) => newest.is_none(),
            Check::Version(_, version) => newest == Some(*version),
            Check::Rows(_, count, version) => rows.len() == *count as usize && newest <= Some(*version),
            Check::LeaderValidated(range) => range.lock == self.lock(),
            Check::Equals(..) => unreachable!("the model has no decided parts"),
        };
        holds && table.map().covering(&range).count() == 1
    }

    fn commit(&mut self, batch: &Part, table: &RoutingTable) -> Response {
        self.commits += 1;
        if let Some(at) = batch.checks.iter().position(|check| !self.holds(check, table)) {
            return Response::ConditionFailed { condition: at as u32 };
        }
        self.version += 1;
        for change in &batch.changes {
            let Change::Put(key, value) = change else { unreachable!("the tests only put") };
            self.rows.insert(key.to_bytes(), Versioned { version: self.version, value: value.to_bytes() });
        }
        Response::Written { version: self.version }
    }
}

impl ModelCluster {
    pub(super) fn new(shards: u32) -> Arc<Self> {
        let table = RoutingTable::new(&pre_split(&[NodeId(1)], shards, 1));
        let state = ModelState { now: SECOND, snapshot_latency_ns: MS, ..ModelState::default() };
        Arc::new(Self { table, state: state.into() })
    }

    pub(super) fn caller(self: &Arc<Self>) -> Caller {
        Caller {
            port: self.clone(),
            timeout_ns: 10 * SECOND,
            once: None,
            rechecked_rows_max: RECHECKED_ROWS_MAX,
        }
    }

    pub(super) fn put(&self, key: impl AsRef<[u8]>, value: &'static str) {
        let mut state = self.state.lock();
        state.version += 1;
        let row = Versioned { version: state.version, value: value.into() };
        state.rows.insert(Bytes::copy_from_slice(key.as_ref()), row);
    }

    /// Makes all rows so far old.
    pub(super) fn age_rows(&self) {
        let state = &mut *self.state.lock();
        state.old_version = state.version;
    }

    pub(super) fn delete(&self, key: &str) {
        let mut state = self.state.lock();
        state.version += 1;
        state.rows.remove(key.as_bytes());
    }

    pub(super) fn snapshots_taken(&self) -> usize {
        self.state.lock().snapshot_requests.len()
    }

    /// Fires the next timer, unless it is due after `until`. Returns whether it did.
    pub(super) fn fire_next(&self, until: Nanos) -> bool {
        let mut state = self.state.lock();
        let Some(next) = state.timers.first_entry().filter(|next| next.key().0 <= until) else {
            return false;
        };
        let ((at, _), (slot, response)) = next.remove_entry();
        state.now = at;
        drop(state);
        slot.answer(response);
        true
    }

    pub(super) fn advance(&self, ns: Nanos) {
        let until = self.now() + ns;
        while self.fire_next(until) {}
        self.state.lock().now = until;
    }

    /// Starts a call. The returned function advances the time until the call has ended, and returns its result.
    pub(super) fn start<T: Send + 'static>(
        &self,
        call: impl Future<Output = T> + Send + 'static,
    ) -> impl FnOnce() -> T {
        let result = Arc::new(Mutex::new(None));
        let filled = Arc::clone(&result);
        spawn(async move {
            let output = call.await;
            *filled.lock() = Some(output);
        });
        move || {
            loop {
                if let Some(output) = result.lock().take() {
                    return output;
                }
                assert!(self.fire_next(3_600 * SECOND), "the call never ends");
            }
        }
    }

    pub(super) fn run<T: Send + 'static>(&self, call: impl Future<Output = T> + Send + 'static) -> T {
        self.start(call)()
    }
}

impl Port for ModelCluster {
    /// Each reading is a nanosecond later than the previous one.
    fn now(&self) -> Nanos {
        let mut state = self.state.lock();
        state.now += 1;
        state.now
    }

    fn wall_clock(&self) -> u64 {
        0
    }

    fn random(&self) -> u64 {
        let mut state = self.state.lock();
        state.last_number += 1;
        state.last_number.wrapping_mul(0x9E37_79B9_7F4A_7C15)
    }

    fn sleep(&self, ns: Nanos) -> Wait {
        self.state.lock().reply_after(ns, Response::Done)
    }

    fn routing_table(&self) -> &RoutingTable {
        &self.table
    }

    fn look_up(&self, _: Position, _: usize, _: Nanos) -> Wait {
        ready(Response::Done)
    }

    fn readable_ranges(&self, denial: Option<&str>) -> Vec<KeyRange> {
        denial.and_then(|_| self.state.lock().grants.clone()).unwrap_or_else(|| vec![KeyRange::all()])
    }

    fn send(&self, op: Op, deadline: Nanos) -> Wait {
        let state = &mut *self.state.lock();
        state.requests += 1;
        let is_read = match &op {
            Op::Leader(_, request) => {
                matches!(**request, LeaderRequest::ReadMany(_) | LeaderRequest::Validate { .. })
            }
            other => other.is_read(),
        };
        if is_read && state.busy_reads > 0 {
            state.busy_reads -= 1;
            return ready(Response::busy(BusyReason::Transport));
        }
        let is_stuck = |span: &Span| state.stuck_key.is_some_and(|key| span.to_range().contains(key));
        ready(match op {
            Op::Leader(route, request) => {
                let response = state.serve_at_leader(route.shard.0, &request);
                if state.row_cost_ns > 0 {
                    return state.reply_when_read(response, deadline);
                }
                Response::Leader(response.into())
            }
            Op::Transact(transact, _) => state.commit(&transact.batch, &self.table),
            Op::Snapshot { spans, .. }
                if state.now + state.snapshot_latency_ns > deadline || spans.iter().any(is_stuck) =>
            {
                return state.time_out(deadline);
            }
            Op::Snapshot { spans, .. } => {
                let latency_ns = state.wait_for_round() + state.snapshot_latency_ns;
                let response = state.take_snapshot(spans.iter().map(Span::to_range).collect(), &self.table);
                return state.reply_after(latency_ns, response);
            }
            Op::Holder(_, request) => {
                if let HolderRequest::Release(id) = request {
                    state.held.remove(&(id as u64));
                }
                Response::Done
            }
            Op::Read { query: Query::Scan { start, end, limit, reverse, view: Some(view), .. }, .. } => {
                let Some(held) = state.held.get(&view.number) else {
                    return ready(Response::Rejected(Rejection::ViewGone));
                };
                let (rows, has_more) = rows_in(held, &KeyRange { start, end }, limit, reverse);
                Response::Rows { rows, rest: if has_more { Rest::More } else { Rest::Nothing } }
            }
            other => unreachable!("the model does not serve {other:?}"),
        })
    }
}
