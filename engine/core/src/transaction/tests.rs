//! A model of two shards with a manual clock, and tests of the requests that a transaction sends to them.

mod busy_nodes;
mod long_transactions;
mod long_view_lists;
mod model_cluster;
mod read_calls;
mod shared_snapshots;
mod snapshot_writes;

use super::{Caller, RECHECKED_ROWS_MAX};
use crate::op::{Op, Response};
use crate::routing::port::MS;
use crate::routing::routing_table::RoutingTable;
use crate::routing::slot::Wait;
use crate::routing::stub_port::{StubPort, ready};
use floe_raft::Nanos;
use floe_shard::transaction::{Page, Pages, Token};
use floe_shard::{LeaderRequest, LeaderResponse, NodeId, QueryResult, ShardId, pre_split};
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

const SECOND: Nanos = 1_000 * MS;

/// Two shards that have always been empty. They respond immediately, and record the requests that they receive.
pub(super) struct EmptyShards {
    table: RoutingTable,
    now: Mutex<Nanos>,
    /// The age with which a view serves the reads that accept it, or `None` if all reads take a lock.
    view_age_ns: Mutex<Option<Nanos>>,
    pub(super) received: Mutex<Vec<ReceivedRequest>>,
}

#[derive(Clone)]
pub(super) struct ReceivedRequest {
    at: Nanos,
    shard: ShardId,
    pub(super) request: LeaderRequest,
}

impl EmptyShards {
    pub(super) fn new() -> Arc<Self> {
        let table = RoutingTable::new(&pre_split(&[NodeId(1)], 2, 1));
        Arc::new(Self {
            table,
            now: Mutex::new(SECOND),
            view_age_ns: Mutex::default(),
            received: Mutex::default(),
        })
    }

    fn caller(self: &Arc<Self>) -> Caller {
        Caller { port: self.clone(), timeout_ns: SECOND, once: None, rechecked_rows_max: RECHECKED_ROWS_MAX }
    }

    /// Takes the requests so far, and describes each by its kind.
    fn take_kinds(&self) -> Vec<&'static str> {
        let kind_of = |received: ReceivedRequest| match received.request {
            LeaderRequest::ReadMany(reads) if reads.accepts_unlocked => "unlocked read",
            LeaderRequest::ReadMany(_) => "locked read",
            LeaderRequest::Release { .. } => "release",
            _ => "other",
        };
        self.received.lock().drain(..).map(kind_of).collect()
    }
}

/// A lock's token. Only leaders construct one, so this is decoded.
fn some_lock() -> Token {
    let bytes = rkyv::to_bytes::<rkyv::rancor::Error>(&(1_u64, 1_u64)).unwrap();
    rkyv::from_bytes::<Token, rkyv::rancor::Error>(&bytes).unwrap()
}

/// Polls a future to completion. It must not wait for anything other than a port that responds immediately.
pub(super) fn finish<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
    }
}

/// Awaits futures together, and returns their outputs in order.
async fn join_all<F: Future>(futures: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let mut all = Vec::from_iter(futures.into_iter().map(|future| (Box::pin(future), None)));
    std::future::poll_fn(|context| {
        for (future, output) in &mut all {
            if output.is_none()
                && let Poll::Ready(ready) = future.as_mut().poll(context)
            {
                *output = Some(ready);
            }
        }
        if all.iter().all(|(_, output)| output.is_some()) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    all.into_iter().filter_map(|(_, output)| output).collect()
}

impl StubPort for EmptyShards {
    fn clock(&self) -> Nanos {
        *self.now.lock()
    }
    fn table(&self) -> &RoutingTable {
        &self.table
    }
    fn respond(&self, op: Op, _: Nanos) -> Wait {
        let Op::Leader(route, request) = op else { panic!("expected a request to a leader, got {op:?}") };
        self.received.lock().push(ReceivedRequest {
            at: self.clock(),
            shard: route.shard,
            request: (*request).clone(),
        });
        let response = match &*request {
            LeaderRequest::ReadMany(reads) => {
                let mut page = Page::new(reads.spans[0].0.clone(), false, QueryResult::Value(None));
                if reads.accepts_unlocked
                    && let Some(age_ns) = *self.view_age_ns.lock()
                {
                    return ready(Response::unlocked_pages(vec![page], age_ns));
                }
                page.lock = some_lock();
                LeaderResponse::Pages(Pages { age_ns: Nanos::MAX, ..Pages::without_age(vec![page]) })
            }
            LeaderRequest::Claim(_) => LeaderResponse::ClaimGranted { highest_ticket: 0 },
            _ => LeaderResponse::Done,
        };
        ready(Response::Leader(response.into()))
    }
}

/// The transaction reads one key in the first shard, and then works elsewhere for a minute. It must keep renewing its
/// lock in the first shard, but not on every call.
#[test]
fn active_transaction_renews_its_lock_in_a_shard_that_it_no_longer_reads() {
    let port = EmptyShards::new();
    let tx = port.caller().begin();
    finish(tx.get("a")).unwrap();
    for second in 0..60 {
        *port.now.lock() += SECOND;
        if second < 30 {
            finish(tx.get([0xF0, second])).unwrap();
        } else {
            tx.put("b", "");
        }
    }
    let received = port.received.lock().clone();
    let of_first_shard = received.iter().filter(|request| request.shard == received[0].shard);
    let times = Vec::from_iter(of_first_shard.map(|request| request.at).chain([port.clock()]));
    assert!(times.array_windows().all(|[a, b]| b - a <= 10 * SECOND), "renewed too rarely: {times:?}");
    assert!(times.len() < 12, "renewed too often: {times:?}");
}

#[test]
fn unlocked_reads_of_old_rows_are_neither_validated_nor_renewed_nor_released() {
    let port = EmptyShards::new();
    *port.view_age_ns.lock() = Some(60 * SECOND);
    let tx = port.caller().begin();
    finish(tx.get("a")).unwrap();
    *port.now.lock() += 20 * SECOND;
    finish(tx.get_many([[0xF0]])).unwrap();
    finish(tx.commit()).unwrap();
    assert_eq!(port.take_kinds(), ["unlocked read"; 2]);
}

#[test]
fn unlocked_reads_are_repeated_once_and_later_reads_take_locks() {
    let port = EmptyShards::new();
    *port.view_age_ns.lock() = Some(100 * MS);
    let tx = port.caller().begin();
    finish(tx.get("a")).unwrap();
    *port.now.lock() += SECOND;
    finish(tx.get([0xF0])).unwrap();
    assert_eq!(port.take_kinds(), ["unlocked read", "unlocked read", "locked read", "locked read"]);
    finish(tx.get("b")).unwrap();
    drop(tx);
    assert_eq!(port.take_kinds(), ["locked read", "release", "release"]);
}

#[test]
fn reads_take_locks_once_repeating_the_unlocked_ones_would_be_slow() {
    let port = EmptyShards::new();
    *port.view_age_ns.lock() = Some(60 * SECOND);
    let tx = Caller { timeout_ns: 100 * MS, ..port.caller() }.begin();
    for number in 0..1_500_u32 {
        finish(tx.get(number.to_be_bytes())).unwrap();
    }
    let kinds = port.take_kinds();
    assert_eq!((kinds.len(), kinds.partition_point(|kind| *kind == "unlocked read")), (1_500, 1_000));
}

#[test]
fn reads_with_a_ticket_take_locks() {
    let port = EmptyShards::new();
    let tx = port.caller().begin();
    finish(tx.get_for_update("a")).unwrap();
    finish(tx.get("b")).unwrap();
    assert_eq!(port.take_kinds(), ["locked read"; 2]);
}
