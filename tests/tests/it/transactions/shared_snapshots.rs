//! Tests `Client::snapshot_all`, whose snapshots a client shares with its clones.

use super::{beside_transfers, cluster, total};
use crate::api::clients;
use crate::fixture::{GUARD, await_that, block_on, eventually, side_by_side};
use floe::{BusyReason, Bytes, Client, KeyRange, NodeId, ReadError, ScanOptions};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

const HOUR: Duration = Duration::from_secs(3600);

fn value_within(client: &Client, max_age: Duration) -> Result<Option<Bytes>, ReadError> {
    client.snapshot_all_blocking(max_age)?.get_blocking("z")
}

#[test]
fn clones_share_snapshot_until_it_is_too_old_for_the_call() {
    let cluster = cluster(1, "lsm");
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        let is = |value: &'static str| Ok(Some(value.into()));
        client.put_blocking("z", "first").unwrap();
        // The client would let go of this snapshot if the machine stalled for long enough.
        let first = block_on(client.snapshot_all(HOUR)).unwrap();
        client.put_blocking("z", "second").unwrap();
        for clone in [client.clone(), client.exactly_once(), client.with_timeout(HOUR)] {
            assert_eq!(value_within(&clone, HOUR), is("first"), "it misses the client's own write");
        }
        assert_eq!(value_within(&cluster.connect().unwrap().with_timeout(GUARD), HOUR), is("second"));

        let max_age = Duration::from_millis(20);
        thread::sleep(max_age);
        assert_eq!(value_within(&client, max_age), is("second"));
        client.put_blocking("z", "third").unwrap();
        assert_eq!(value_within(&client, Duration::ZERO), is("third"));
        assert_eq!(value_within(&client, HOUR), is("third"), "a later call never goes back in time");
        assert_eq!(first.get_blocking("z"), is("first"));
    }
}

#[test]
fn client_releases_its_snapshot_when_that_is_too_old() {
    let cluster = cluster(1, "lsm");
    let held = || cluster.engine(1).metrics().snapshots_held;
    let client = cluster.connect().unwrap().with_timeout(GUARD);
    let snapshot = client.snapshot_all_blocking(Duration::from_millis(50)).unwrap();
    await_that("the snapshot is counted", || held() == 1);
    drop(snapshot);
    await_that("the old snapshot is released", || held() == 0);
}

#[test]
fn dropping_a_remote_client_releases_its_snapshots() {
    let cluster = cluster(1, "lsm");
    let held = || cluster.engine(1).metrics().snapshots_held;
    let clients = Vec::from_iter((0..10).map(|_| cluster.connect().unwrap().with_timeout(GUARD)));
    for client in &clients {
        client.snapshot_all_blocking(HOUR).unwrap();
    }
    let plain = clients[0].snapshot_blocking(&[KeyRange::all()]).unwrap();
    await_that("the snapshots are counted", || held() > 0);
    let dropped_at = Instant::now();
    drop((plain, clients));
    await_that("the snapshots are released", || held() == 0);
    assert!(dropped_at.elapsed() < Duration::from_secs(20), "the snapshots have expired instead");
}

#[test]
fn concurrent_calls_without_age_see_own_writes_and_whole_transactions() {
    let cluster = cluster(3, "lsm");
    let clients = clients(&cluster).map(|client| client.with_timeout(GUARD).exactly_once());
    beside_transfers(&clients[0], || {
        side_by_side(0..8, |caller| {
            let client = &clients[caller % 2];
            let key = format!("caller/{caller}");
            for round in (0..5).map(|number| Bytes::from(number.to_string())) {
                client.put_blocking(&key, &round).unwrap();
                let snapshot = client.snapshot_all_blocking(Duration::ZERO).unwrap();
                assert_eq!(snapshot.get_blocking(&key), Ok(Some(round)));
                let mut rows = snapshot.scan_blocking(ScanOptions::default()).unwrap();
                rows.retain(|row| !row.key.starts_with(b"caller/"));
                assert_eq!(total(rows), 0);
            }
        });
    });
}

/// A node holds at most 4,096 snapshots.
#[test]
fn more_calls_than_a_node_has_snapshots_do_not_exhaust_them() {
    let cluster = cluster(1, "lsm");
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        client.put_blocking("z", "").unwrap();
        let mut calls = Vec::from_iter((0..5_000).map(|_| Box::pin(client.snapshot_all(Duration::ZERO))));
        // Start all calls before any is awaited.
        let mut snapshots = Vec::new();
        calls.retain_mut(|call| match call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(snapshot) => {
                snapshots.push(snapshot.unwrap());
                false
            }
            Poll::Pending => true,
        });
        snapshots.extend(calls.into_iter().map(|call| block_on(call).unwrap()));

        for snapshot in snapshots.iter().step_by(500) {
            assert_eq!(snapshot.get_blocking("z"), Ok(Some("".into())));
        }
        cluster.client(1).snapshot_blocking(&[KeyRange::all()]).unwrap();
    }
}

/// Callers of `snapshot` share only their round, so each counts against the node's 4,096.
#[test]
fn concurrent_snapshots_fill_a_node_before_any_is_rejected() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1).with_timeout(GUARD);
    let ranges = [KeyRange::all()];
    drop(client.snapshot_blocking(&ranges).unwrap());
    let mut calls = Vec::from_iter((0..5_000).map(|_| Box::pin(client.snapshot(&ranges))));
    let mut results = Vec::new();
    calls.retain_mut(|call| match call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => {
            results.push(result);
            false
        }
        Poll::Pending => true,
    });
    results.extend(calls.into_iter().map(block_on));

    let failures = Vec::from_iter(results.iter().filter_map(|result| result.as_ref().err()));
    assert!(failures.iter().all(|error| **error == ReadError::Busy(BusyReason::Views)), "{failures:?}");
    // The common snapshots of the rounds in progress take some places temporarily.
    assert!((5_000 - 4_096..5_000 - 4_000).contains(&failures.len()), "{} calls fail", failures.len());
}

#[test]
fn shared_snapshot_is_replaced_after_its_node_has_stopped() {
    let mut cluster = cluster(3, "lsm");
    let clients = clients(&cluster).map(|client| client.with_timeout(GUARD).exactly_once());
    clients[0].put_blocking("z", "old").unwrap();
    // The leader holds the view, unless the leadership has moved again in the meantime.
    let shard = clients[0].shard_of("z");
    eventually(|| clients[0].admin().transfer_leadership(shard, NodeId(3)).wait());
    let snapshots = clients.each_ref().map(|client| client.snapshot_all_blocking(HOUR).unwrap());
    cluster.stop(3);
    clients[0].put_blocking("z", "new").unwrap();

    for (client, snapshot) in clients.iter().zip(snapshots) {
        let expected = match snapshot.get_blocking("z") {
            Ok(_) => "old",
            Err(error) => {
                assert!(error.is_retryable(), "{error}");
                "new"
            }
        };
        assert_eq!(value_within(client, HOUR), Ok(Some(expected.into())));
    }
}
