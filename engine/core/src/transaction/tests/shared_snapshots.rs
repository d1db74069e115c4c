//! Tests of `snapshot_all`.

use super::model_cluster::{ModelCluster, SECOND};
use crate::error::ReadError;
use crate::routing::port::{MS, Port};
use crate::transaction::{Caller, SnapshotCache, Views};
use floe_raft::Nanos;
use floe_shard::BusyReason;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};

/// A client and its cluster.
struct Client {
    cluster: Arc<ModelCluster>,
    cache: Arc<SnapshotCache>,
}

type Taken = Result<Arc<Views>, ReadError>;

impl Client {
    fn new(snapshot_latency_ns: Nanos) -> Self {
        let cluster = ModelCluster::new(2);
        cluster.state.lock().snapshot_latency_ns = snapshot_latency_ns;
        Self { cluster, cache: Arc::default() }
    }

    fn start(&self, max_age_ns: Nanos, timeout_ns: Nanos) -> impl FnOnce() -> Taken {
        let caller = Caller { timeout_ns, ..self.cluster.caller() };
        let cache = self.cache.clone();
        self.cluster.start(async move { caller.snapshot_all(&cache, max_age_ns).await })
    }

    fn take(&self, max_age_ns: Nanos) -> Arc<Views> {
        self.start(max_age_ns, 10 * SECOND)().unwrap()
    }

    fn held(&self) -> usize {
        self.cluster.state.lock().held.len()
    }
}

#[test]
fn snapshot_is_shared_until_its_request_is_too_old() {
    let client = Client::new(400 * MS);
    let first = client.take(SECOND);
    client.cluster.advance(599 * MS);
    assert!(Arc::ptr_eq(&first, &client.take(SECOND)));
    client.cluster.advance(MS);
    assert!(!Arc::ptr_eq(&first, &client.take(SECOND)));
}

#[test]
fn thousand_calls_per_second_take_one_snapshot_per_second() {
    let client = Client::new(50 * MS);
    for _ in 0..4_900 {
        client.cluster.put("a", "");
        drop(client.start(SECOND, 10 * SECOND));
        client.cluster.advance(MS);
    }
    assert_eq!((client.cluster.snapshots_taken(), client.held()), (5, 1));
}

#[test]
fn calls_with_age_zero_share_only_a_request_that_begins_after_them() {
    let client = Client::new(10 * MS);
    let calls = [0, SECOND, 0, 0].map(|max_age_ns| client.start(max_age_ns, SECOND));
    let [first, older, second, third] = calls.map(|call| call().unwrap());
    assert!(Arc::ptr_eq(&first, &older) && !Arc::ptr_eq(&first, &second) && Arc::ptr_eq(&second, &third));
    drop((first, older, second, third));
    assert_eq!((client.cluster.snapshots_taken(), client.held()), (2, 1));
}

#[test]
fn call_with_an_age_keeps_the_snapshot_of_the_request_that_it_joins() {
    let client = Client::new(10 * MS);
    for call in [0, SECOND].map(|max_age_ns| client.start(max_age_ns, SECOND)) {
        call().unwrap();
    }
    client.take(SECOND);
    assert_eq!(client.cluster.snapshots_taken(), 1);
}

#[test]
fn call_never_gets_an_older_snapshot_than_an_earlier_call() {
    let client = Client::new(MS);
    let held_by_long_query = client.take(0);
    client.take(0);
    // A request prunes the list of the snapshots in use, even if it fails.
    client.cluster.state.lock().busy_snapshots = usize::MAX;
    assert!(client.start(0, SECOND)().is_err());
    client.cluster.state.lock().busy_snapshots = 0;
    assert!(!Arc::ptr_eq(&held_by_long_query, &client.take(60 * SECOND)));
}

#[test]
fn call_with_a_short_timeout_ends_the_rest_that_it_joins() {
    let client = Client::new(30 * MS);
    client.take(0);
    let began = client.cluster.now();
    let patient = client.start(0, 10 * SECOND);
    let hasty = client.start(0, 200 * MS)().unwrap();
    assert_eq!((client.cluster.now() - began + MS / 2) / MS, 100 + 30);
    assert!(Arc::ptr_eq(&hasty, &patient().unwrap()));
}

#[test]
fn each_snapshot_in_use_delays_the_next_request() {
    let client = Client::new(MS);
    let _kept = Vec::from_iter((0..100).map(|_| client.take(0)));
    let began = client.cluster.now();
    client.take(0);
    assert_eq!((client.cluster.now() - began + MS / 2) / MS, 10 + 1);
}

#[test]
fn client_rests_between_snapshots_only_while_rows_are_written() {
    for (is_written, expected) in [(true, 95..=101), (false, 900..=1_001)] {
        let client = Client::new(MS);
        let until = client.cluster.now() + SECOND;
        while client.cluster.now() < until {
            if is_written {
                client.cluster.put("a", "");
            }
            client.take(0);
        }
        assert!(expected.contains(&client.cluster.snapshots_taken()), "{}", client.cluster.snapshots_taken());
    }
}

#[test]
fn client_that_keeps_its_snapshots_gets_only_a_share_of_the_limit() {
    let client = Client::new(MS);
    let mut kept = Vec::from_iter((0..1_024).map(|_| client.take(0)));
    assert_eq!(client.start(0, SECOND)().unwrap_err(), ReadError::Busy(BusyReason::Views));
    kept.pop();
    client.take(0);
}

#[test]
fn call_that_is_dropped_or_times_out_does_not_strand_the_others() {
    let client = Client::new(SECOND);
    let dropped = Caller { timeout_ns: 500 * MS, ..client.cluster.caller() }.snapshot_all(&client.cache, 0);
    assert!(pin!(dropped).poll(&mut Context::from_waker(Waker::noop())).is_pending());
    let began = client.cluster.now();
    let patient = client.start(SECOND, 10 * SECOND);
    let hasty = client.start(SECOND, 100 * MS);
    assert_eq!(hasty().unwrap_err(), ReadError::TimedOut);
    assert_eq!((client.cluster.now() - began + MS / 2) / MS, 100);
    assert!(patient().is_ok());
}

#[test]
fn snapshot_that_is_gone_is_not_shared_again() {
    let client = Client::new(MS);
    let first = client.take(SECOND);
    client.cluster.state.lock().held.clear();
    let tx = client.cluster.caller().begin_in(first.clone());
    assert_eq!(client.cluster.run(async move { tx.get("a").await }), Err(ReadError::SnapshotGone.into()));
    assert!(!Arc::ptr_eq(&first, &client.take(SECOND)));
}

#[test]
fn unused_snapshot_is_released_when_it_is_too_old_or_nobody_asks() {
    for (max_age_ns, kept_ns) in [(SECOND, SECOND), (Nanos::MAX, 30 * SECOND)] {
        let client = Client::new(MS);
        client.take(max_age_ns);
        client.cluster.advance(kept_ns - 2 * MS);
        assert_eq!(client.held(), 1);
        client.cluster.advance(4 * MS);
        assert_eq!(client.held(), 0);
    }
}

#[test]
fn dropping_the_client_releases_its_snapshot_and_its_port() {
    let client = Client::new(MS);
    client.take(Nanos::MAX);
    drop(client.cache);
    assert_eq!((client.cluster.state.lock().held.len(), Arc::strong_count(&client.cluster)), (0, 1));
}
