//! Tests of transactions with many reads: whose thread does their work, and how their timeouts apply.

use super::join_all;
use super::model_cluster::{ModelCluster, SECOND};
use crate::error::{ReadError, TransactError};
use crate::routing::port::{MS, Port};
use crate::scan_options::ScanOptions;
use crate::transaction::{Caller, Transaction};
use floe_shard::KeyRange;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

const ROWS: u32 = 40_000;

fn keys() -> Vec<[u8; 4]> {
    (0..ROWS).map(u32::to_be_bytes).collect()
}

/// Creates a shard with old rows. Its leader needs 0.4 s to read them all.
fn filled_cluster() -> Arc<ModelCluster> {
    let cluster = ModelCluster::new(1);
    for key in keys() {
        cluster.put(key, "old");
    }
    cluster.age_rows();
    cluster.state.lock().row_cost_ns = 10_000;
    cluster
}

/// Begins a transaction and reads all rows. Then writes the row `new`, so that reading it repeats all those reads.
fn begin_long(cluster: &Arc<ModelCluster>, timeout_ns: u64) -> Transaction {
    let tx = Caller { timeout_ns, ..cluster.caller() }.begin();
    for keys in keys().chunks(1_000) {
        cluster.run(tx.get_many(keys.to_vec())).unwrap();
    }
    cluster.put("new", "value");
    tx
}

fn poll<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

/// The most keys that were requested at once, by the thread that waits for a call and by one that delivers a response.
#[derive(Debug, Default)]
struct LongestTurns {
    of_caller: usize,
    of_core: usize,
}

/// Runs a call, and plays both the application's executor and the core that responds.
fn run_in_turns<T>(cluster: &ModelCluster, call: impl Future<Output = T>) -> (T, LongestTurns) {
    let mut call = pin!(call);
    let mut longest = LongestTurns::default();
    let take_count = || std::mem::take(&mut cluster.state.lock().spans_requested);
    take_count();
    loop {
        let polled = poll(call.as_mut());
        longest.of_caller = longest.of_caller.max(take_count());
        if let Poll::Ready(output) = polled {
            return (output, longest);
        }
        cluster.fire_next(u64::MAX);
        longest.of_core = longest.of_core.max(take_count());
    }
}

#[test]
fn core_does_no_work_for_a_validation_round() {
    let cluster = filled_cluster();
    let tx = begin_long(&cluster, 10 * SECOND);
    let (value, longest) = run_in_turns(&cluster, tx.get("new"));
    assert_eq!(value, Ok(Some("value".into())));
    assert!(longest.of_core == 0 && (1..=4_096).contains(&longest.of_caller), "{longest:?}");
}

#[test]
fn core_does_no_work_for_gets_that_are_awaited_together() {
    let cluster = filled_cluster();
    let tx = cluster.caller().begin();
    let (values, longest) = run_in_turns(&cluster, join_all(keys().into_iter().map(|key| tx.get(key))));
    assert!(values.iter().all(|value| *value == Ok(Some("old".into()))));
    assert_eq!(longest.of_core, 0);
}

#[test]
fn round_is_finished_by_any_read_that_needs_it() {
    for drops_first in [false, true] {
        let cluster = filled_cluster();
        let tx = begin_long(&cluster, 10 * SECOND);
        let mut first = Box::pin(tx.get("new"));
        for _ in 0..20 {
            assert!(poll(first.as_mut()).is_pending());
            cluster.fire_next(u64::MAX);
        }
        // The application either cancels the read that has started the round, or stops polling it.
        let _first = (!drops_first).then_some(first);
        cluster.advance(60 * SECOND);
        assert_eq!(cluster.run(tx.get_many(["new"])), Ok(vec![Some("value".into())]));
    }
}

#[test]
fn get_repeats_more_reads_than_fit_into_its_timeout() {
    let cluster = filled_cluster();
    let tx = begin_long(&cluster, 200 * MS);
    assert_eq!(cluster.run(tx.get_many(["new"])), Ok(vec![Some("value".into())]));

    cluster.put((ROWS - 1).to_be_bytes(), "changed");
    assert_eq!(cluster.run(tx.get_many(["other"])), Err(TransactError::Conflict));
}

#[test]
fn get_times_out_if_its_locks_are_lost_again_and_again() {
    let cluster = filled_cluster();
    let tx = begin_long(&cluster, 200 * MS);
    cluster.run(tx.get_many(["absent"])).unwrap();
    cluster.put("newer", "");
    let began = cluster.now();
    // The repeated read of an absent row needs another round, and every write breaks all of the model's locks.
    let mut get = pin!(tx.get_many(["newer"]));
    let result = loop {
        if let Poll::Ready(result) = poll(get.as_mut()) {
            break result;
        }
        cluster.put("other", "");
        cluster.fire_next(u64::MAX);
        assert!(cluster.now() < began + SECOND, "the call never ends");
    };
    assert_eq!(result, Err(ReadError::TimedOut.into()));
}

#[test]
fn commit_on_a_snapshot_repeats_more_scans_than_fit_into_its_timeout() {
    let cluster = filled_cluster();
    let views = cluster.run(cluster.caller().snapshot(vec![KeyRange::all()])).unwrap();
    let tx = Caller { timeout_ns: 200 * MS, ..cluster.caller() }.begin_read_write_in(views);
    let result = cluster.run(async move {
        assert_eq!(tx.scan(ScanOptions::default()).await?.len(), ROWS as usize);
        tx.put("report", "");
        tx.commit().await
    });
    assert_eq!(result, Ok(()));
}
