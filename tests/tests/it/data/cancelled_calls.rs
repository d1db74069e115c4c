//! Tests that a call which is dropped before its response arrives leaves nothing behind on the node.

use crate::api::clients;
use crate::fixture::{GUARD, holds, retry_until, start_cluster};
use floe::{KeyRange, WriteBatch};
use floe_core::views::held_views::{HELD_NS_MAX, VIEWS_MAX};
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

/// Views that have leaked expire only after this.
const BEFORE_EXPIRY: Duration = Duration::from_nanos(HELD_NS_MAX / 2);
const PAUSE: Duration = Duration::from_millis(20);

fn start_and_drop(future: impl Future) {
    _ = pin!(future).poll(&mut Context::from_waker(Waker::noop()));
}

#[test]
fn scan_dropped_during_first_page_releases_its_view() {
    let cluster = start_cluster(1, |node| node);
    let mut batch = WriteBatch::new();
    for row in 0..20 {
        batch.put(format!("rows/{row}"), vec![7; 1000]);
    }
    cluster.client(1).with_timeout(GUARD).write_blocking(&batch).unwrap().written().unwrap();
    for client in clients(&cluster) {
        let scan = || client.scan_prefix("rows/").page_bytes(4096);
        for _row in scan() {}
        for _ in 0..VIEWS_MAX + 50 {
            start_and_drop(scan().stream().next());
        }
        // This scan's request follows the dropped ones.
        retry_until(BEFORE_EXPIRY, PAUSE, || scan().into_iter().collect::<Result<Vec<_>, _>>());
    }
}

#[test]
fn snapshot_dropped_while_being_taken_is_released() {
    let cluster = start_cluster(1, |node| node);
    let held = || cluster.engine(1).metrics().snapshots_held;
    let ranges = [KeyRange::all()];
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        // The metric is updated periodically, so keep some snapshots to see when that has happened.
        let first = client.snapshot_blocking(&ranges).unwrap();
        retry_until(BEFORE_EXPIRY, PAUSE, || holds(held(), |count| *count == 1));
        for _ in 0..10 {
            start_and_drop(client.snapshot(&ranges));
        }
        let second = client.snapshot_blocking(&ranges).unwrap();
        retry_until(BEFORE_EXPIRY, PAUSE, || holds(held(), |count| *count == 2));
        drop((first, second));
    }
}
