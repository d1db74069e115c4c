//! Tests of sweeps against a model of one shard. The model applies the batches in flight only once the sweep blocks
//! on them, so the tests can count round trips.

use crate::expiry::sweep::sweep_slice;
use crate::expiry::tasks::Sweep;
use crate::op::{Op, Response};
use crate::routing::port::MS;
use crate::routing::routing_table::RoutingTable;
use crate::routing::slot::{Slot, Wait};
use crate::routing::stub_port::{StubPort, ready};
use crate::routing::task::spawn;
use bytes::Bytes;
use floe_raft::{Mark, Nanos};
use floe_shard::transaction::{Page, Span, Token};
use floe_shard::watch::{ChangesFound, ChangesRequest, ChangesResponse};
use floe_shard::{
    BusyReason, CommandResult, KeyRange, LeaderRequest, LeaderResponse, MemoryStore, NodeId, Query,
    QueryResult, StateMachine, UnknownReason, WriteBatch, encode, pre_split, split_head,
};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

const ROWS: u32 = 20_000;
const PAGE_ROWS: u32 = 8000;
/// The initial version of all rows.
const OLD: u64 = 1;

#[derive(Default)]
struct ShardRows {
    store: MemoryStore,
    version: u64,
    now: Nanos,
    in_flight: Vec<(Bytes, Arc<Slot>)>,
}

struct Shard {
    routing_table: RoutingTable,
    state: Mutex<ShardRows>,
}

fn key(row: u32) -> Bytes {
    Bytes::copy_from_slice(&row.to_be_bytes())
}

impl ShardRows {
    fn apply(&mut self, command: &[u8]) -> Response {
        self.version += 1;
        let at = Mark { term: 1, index: self.version };
        match self.store.apply(at, split_head(command).unwrap().1, &KeyRange::all()) {
            CommandResult::Written => Response::Written { version: self.version },
            CommandResult::ConditionFailed(condition) => Response::ConditionFailed { condition },
            other => panic!("{other:?}"),
        }
    }

    fn put(&mut self, rows: Range<u32>) {
        let mut batch = WriteBatch::new();
        for row in rows {
            batch.put(key(row), "");
        }
        self.apply(&encode(&batch, 1).unwrap());
    }

    fn page(&self, span: &Span, limit: u32, through: u64) -> Page {
        let KeyRange { start, end } = span.to_range();
        let scan = Query::Scan { start, end, limit, bytes_max: u32::MAX, reverse: false, view: None };
        let QueryResult::Rows(rows, has_more) = StateMachine::read(&self.store, &scan, &KeyRange::all())
        else {
            panic!("expected the rows of a scan")
        };
        let mut covered = span.to_range();
        if has_more {
            covered.end = [&rows[rows.len() - 1].key[..], &[0]].concat().into();
        }
        let expired = rows.into_iter().filter(|row| row.value.version <= through);
        let rows = expired.map(|row| (row.key.into(), row.value.version, "".into())).collect();
        Page { lock: Token::default(), covered: covered.into(), rows }
    }

    fn rows_through(&self, version: u64) -> usize {
        self.page(&KeyRange::all().into(), 0, version).rows.len()
    }
}

impl StubPort for Shard {
    fn clock(&self) -> Nanos {
        self.state.lock().now
    }
    fn table(&self) -> &RoutingTable {
        &self.routing_table
    }
    fn respond(&self, op: Op, deadline: Nanos) -> Wait {
        let mut state = self.state.lock();
        match op {
            Op::Write { command, .. } => {
                let slot = Slot::new();
                state.in_flight.push((command, slot.clone()));
                Wait { slot, deadline }
            }
            Op::Leader(_, request) => {
                let LeaderRequest::Changes(ChangesRequest::Expired { span, through }) = &*request else {
                    panic!("{request:?}")
                };
                let found = ChangesFound::Page(state.page(span, PAGE_ROWS, *through));
                let response =
                    LeaderResponse::Changes(ChangesResponse { origin: 1, version: 0, found }.into());
                ready(Response::Leader(response.into()))
            }
            other => panic!("{other:?}"),
        }
    }
}

/// The results of a finished sweep.
struct SweepResult {
    shard: Arc<Shard>,
    round_trips: usize,
    batches: usize,
    deleted: u64,
    rest: Option<Span>,
}

/// Sweeps all old rows. Each round trip takes 300 ms, so there are several slices. `intervene` is called with each
/// batch's number before it is applied, and may response in its place.
fn sweep(window: usize, mut intervene: impl FnMut(usize, &mut ShardRows) -> Option<Response>) -> SweepResult {
    let routing_table = RoutingTable::new(&pre_split(&[NodeId(1)], 1, 1));
    let shard = Arc::new(Shard { routing_table, state: Mutex::default() });
    shard.state.lock().put(0..ROWS);
    let sweep = Arc::new(Sweep::new(OLD, window));
    // Run one slice after another, as the placement driver's requests would.
    let slices = {
        let (shard, sweep) = (shard.clone(), sweep.clone());
        async move {
            let mut rest = Some(KeyRange::all());
            while let Some(range) = rest.clone() {
                rest = sweep_slice(&*shard, range.clone(), &Arc::downgrade(&sweep)).await;
                if rest.as_ref() == Some(&range) {
                    break;
                }
            }
            _ = sweep.rest.set(rest.map(Span::from));
        }
    };
    spawn(slices);
    let mut round_trips = 0;
    let mut batches = 0;
    while sweep.rest.get().is_none() {
        round_trips += 1;
        assert!(round_trips < 1000, "the sweep does not end");
        let in_flight = std::mem::take(&mut shard.state.lock().in_flight);
        shard.state.lock().now += 300 * MS;
        for (command, slot) in in_flight {
            let mut state = shard.state.lock();
            let response = intervene(batches, &mut state).unwrap_or_else(|| state.apply(&command));
            batches += 1;
            drop(state);
            slot.answer(response);
        }
    }
    let rest = sweep.rest.get().unwrap().clone();
    SweepResult { shard, round_trips, batches, deleted: sweep.deleted.load(Relaxed), rest }
}

#[test]
fn sweep_fills_its_window_across_pages() {
    for (window, round_trips) in [(2, 10..=12), (64, 2..=2)] {
        let run = sweep(window, |_, _| None);
        assert!(round_trips.contains(&run.round_trips), "{} round trips", run.round_trips);
        assert_eq!((run.deleted, run.rest), (ROWS.into(), None));
        assert_eq!(run.shard.state.lock().rows_through(u64::MAX), 0);
    }
}

#[test]
fn slow_shard_keeps_the_sweep_in_slow_start() {
    let run = sweep(64, |_, state| {
        state.now += 300 * MS;
        None
    });
    assert!(run.round_trips >= run.batches.div_ceil(8), "{} round trips", run.round_trips);
    assert_eq!((run.deleted, run.rest), (ROWS.into(), None));
}

#[test]
fn rows_renewed_in_bulk_survive_and_cost_few_extra_batches() {
    let run = sweep(2, |batch, state| {
        if batch == 0 {
            state.put(3500..6500);
        }
        None
    });
    assert!(run.batches <= 30, "{} batches", run.batches);
    assert_eq!((run.deleted, run.rest), (u64::from(ROWS) - 3000, None));
    let state = run.shard.state.lock();
    assert_eq!((state.rows_through(OLD), state.rows_through(u64::MAX)), (0, 3000));
}

#[test]
fn sweep_finishes_although_a_row_is_renewed_before_each_batch() {
    let run = sweep(8, |batch, state| {
        let row = batch as u32 * 7919 % ROWS;
        state.put(row..row + 1);
        None
    });
    assert!(run.batches <= 200, "{} batches", run.batches);
    let state = run.shard.state.lock();
    assert_eq!((state.rows_through(OLD), state.rows_through(u64::MAX)), (0, run.batches));
}

#[test]
fn batch_rejected_as_busy_is_resent() {
    let run = sweep(4, |batch, _| (batch % 3 == 0).then(|| Response::busy(BusyReason::Requests)));
    assert_eq!((run.deleted, run.rest), (ROWS.into(), None));
}

#[test]
fn failed_sweep_reports_all_rows_that_may_remain() {
    let run = sweep(4, |batch, _| (batch >= 5).then_some(Response::Unknown(UnknownReason::Disconnected)));
    assert_eq!(run.rest, Some(Span::Range(key(5 * 1024).into(), "".into())));
}
