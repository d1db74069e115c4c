//! Tests of the requests that a transaction sends to shard leaders, using a manual clock.

use super::plan::Plan;
use super::turn::Turn;
use super::{Caller, RECHECKED_ROWS_MAX};
use crate::op::{Op, Reply, Transact};
use crate::placement::ClusterVersion;
use crate::routing::port::{MS, Port};
use crate::routing::routing_table::{Position, RoutingTable};
use crate::routing::slot::{Slot, Wait};
use floe_raft::Nanos;
use floe_shard::transaction::{Page, Pages, Span, Ticket};
use floe_shard::{LeaderReply, LeaderRequest, NodeId, QueryResult, ShardId, WriteBatch, pre_split};
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

const SECOND: Nanos = 1_000 * MS;

/// Two shards that have always been empty. They respond immediately, and record the requests that they receive.
struct EmptyShards {
    table: RoutingTable,
    now: Mutex<Nanos>,
    asked: Mutex<Vec<(Nanos, ShardId, LeaderRequest)>>,
}

impl EmptyShards {
    fn new() -> Arc<Self> {
        let table = RoutingTable::new(&pre_split(&[NodeId(1)], 2, 1));
        Arc::new(Self { table, now: Mutex::new(SECOND), asked: Mutex::default() })
    }
}

pub(super) fn ready(reply: Reply) -> Wait {
    let slot = Slot::new();
    slot.answer(reply);
    Wait { slot, deadline: 0 }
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

impl Port for EmptyShards {
    fn now(&self) -> Nanos {
        *self.now.lock()
    }
    fn wall(&self) -> u64 {
        0
    }
    fn random(&self) -> u64 {
        0
    }
    fn sleep(&self, _: Nanos) -> Wait {
        ready(Reply::Done)
    }
    fn routing_table(&self) -> &RoutingTable {
        &self.table
    }
    fn look_up(&self, _: Position, _: Nanos) -> Wait {
        ready(Reply::Done)
    }
    fn send(&self, op: Op, _: Nanos) -> Wait {
        let Op::Leader(route, request) = op else { panic!("only leaders are asked") };
        self.asked.lock().push((self.now(), route.shard, (*request).clone()));
        let reply = match &*request {
            LeaderRequest::ReadMany(reads) => {
                let page = Page::new(reads.spans[0].0.clone(), false, QueryResult::Value(None));
                LeaderReply::Pages(Pages { age_ns: Nanos::MAX, ..Pages::undated(vec![page]) })
            }
            LeaderRequest::Claim(_) => LeaderReply::Turn { highest_ticket: 0 },
            _ => LeaderReply::Done,
        };
        ready(Reply::Leader(reply.into()))
    }
}

/// The transaction reads one key in the first shard, and then works elsewhere for a minute. It must keep renewing its
/// lock in the first shard, but not on every call.
#[test]
fn a_transaction_that_is_in_use_renews_its_lock_in_a_shard_that_it_has_left() {
    let port = EmptyShards::new();
    let caller =
        Caller { port: port.clone(), timeout_ns: SECOND, once: None, rechecked_rows_max: RECHECKED_ROWS_MAX };
    let tx = caller.begin();
    finish(tx.get("a")).unwrap();
    for second in 0..60 {
        *port.now.lock() += SECOND;
        if second < 30 {
            finish(tx.get([0xF0, second])).unwrap();
        } else {
            tx.put("b", "");
        }
    }
    let asked = port.asked.lock().clone();
    let of_first_shard = asked.iter().filter(|(_, shard, _)| *shard == asked[0].1);
    let times = Vec::from_iter(of_first_shard.map(|(at, ..)| *at).chain([port.now()]));
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] <= 10 * SECOND), "{times:?}");
    assert!(times.len() < 12, "{times:?}");
}

/// Claiming one range around all the keys would be wrong, because the client's role may not cover the keys in
/// between.
#[test]
fn a_large_commit_that_waits_claims_only_its_own_keys() {
    let port = EmptyShards::new();
    let mut batch = WriteBatch::new();
    for at in 0..5_000 {
        batch.put(format!("a/{at}"), "").put(format!("c/{at}"), "");
    }
    let transact = Transact { batch: (&batch).into(), primary: "a/0".into(), stamp: None };
    let mut turn = Turn::new(&*port, false, ClusterVersion::NEWEST);
    let plan = Plan::new(&transact, &port.table.map()).unwrap();
    finish(turn.wait(plan, Ticket { number: 1, call: 1 }, false, Nanos::MAX)).unwrap();
    let (.., LeaderRequest::Claim(claim)) = port.asked.lock().remove(0) else { panic!("it is no claim") };
    let is_claimed = |key: &str| claim.spans.iter().any(|(span, _)| span.overlaps(&Span::Key(key)));
    assert_eq!(["a/0", "b/0", "c/4999"].map(is_claimed), [true, false, true]);
}

#[test]
fn a_commit_that_waits_claims_overlapping_range_deletes_as_one_range() {
    let port = EmptyShards::new();
    let mut batch = WriteBatch::new();
    for at in 0..4_000 {
        batch.delete_range(format!("a/{at:04}"), format!("c/{at:04}"));
    }
    let transact = Transact { batch: (&batch).into(), primary: "a/0000".into(), stamp: None };
    let mut turn = Turn::new(&*port, false, ClusterVersion::NEWEST);
    let plan = Plan::new(&transact, &port.table.map()).unwrap();
    finish(turn.wait(plan, Ticket { number: 1, call: 1 }, false, Nanos::MAX)).unwrap();
    let (.., LeaderRequest::Claim(claim)) = port.asked.lock().remove(0) else { panic!("it is no claim") };
    assert_eq!(claim.spans.len(), 1);
    assert_eq!(claim.spans[0].0, Span::Range("a/0000".into(), "c/3999".into()));
}
