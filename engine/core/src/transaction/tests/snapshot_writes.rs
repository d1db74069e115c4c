//! Tests of transactions that read a snapshot and write.

use super::finish;
use super::model_cluster::ModelCluster;
use crate::error::{ReadError, TransactError};
use crate::scan_options::ScanOptions;
use crate::transaction::{Caller, RECHECKED_ROWS_MAX, Transaction};
use floe_shard::{KeyRange, NodeId, pre_split};
use std::assert_matches;
use std::sync::Arc;

/// Creates a shard with the rows `b`, `d` and `\xF0`, and begins a transaction on a snapshot of all keys from `a`.
fn begin(rechecked_rows_max: usize) -> (Arc<ModelCluster>, Transaction) {
    let cluster = ModelCluster::new(1);
    for key in [b"b", b"d", b"\xF0"] {
        cluster.put(key, "old");
    }
    let ranges = vec![KeyRange { start: "a".into(), end: "".into() }];
    let views = cluster.run(cluster.caller().snapshot(ranges)).unwrap();
    let tx = Caller { rechecked_rows_max, ..cluster.caller() }.begin_read_write_in(views);
    (cluster, tx)
}

fn write_and_commit(tx: Transaction) -> Result<(), TransactError> {
    tx.put("0", "");
    finish(tx.commit())
}

fn split(cluster: &ModelCluster) {
    let mut halves = pre_split(&[NodeId(1)], 2, 1);
    for half in &mut halves {
        half.epoch.range += 1;
    }
    cluster.table.learn(&halves);
}

type Read = fn(&Transaction);
type Write = fn(&ModelCluster);

/// Each read, and for each of `WRITES` whether it conflicts with that.
const READS: [(Read, [bool; 4]); 7] = [
    (|tx| drop(finish(tx.get("b")).unwrap()), [false, false, true, true]),
    (|tx| drop(finish(tx.get_versioned("c")).unwrap()), [true, false, false, false]),
    (|tx| drop(finish(tx.get_many(["c", "d"])).unwrap()), [true, true, false, false]),
    (|tx| assert_eq!(finish(tx.count("a"..)), Ok(3)), [true; 4]),
    (|tx| drop(finish(tx.scan(ScanOptions::range("a", "z").limit(1))).unwrap()), [false, false, true, true]),
    (
        |tx| drop(finish(tx.scan(ScanOptions::range("a", "z").reverse().limit(1))).unwrap()),
        [false, true, false, false],
    ),
    (|tx| assert_eq!(finish(tx.unchecked().count("a"..)), Ok(3)), [false; 4]),
];

const WRITES: [Write; 4] = [
    |cluster| cluster.put("c", ""),
    |cluster| cluster.put("d", ""),
    |cluster| cluster.delete("b"),
    |cluster| {
        cluster.delete("b");
        cluster.put("b", "old");
    },
];

#[test]
fn commit_conflicts_exactly_if_a_checked_read_has_changed_since_the_snapshot() {
    for (rechecked_rows_max, splits) in [(RECHECKED_ROWS_MAX, false), (RECHECKED_ROWS_MAX, true), (0, true)] {
        for (number, (read, conflicts)) in READS.into_iter().enumerate() {
            let unrelated: Write = |cluster| cluster.put("1", "");
            for (write, conflicts) in WRITES.into_iter().zip(conflicts).chain([(unrelated, false)]) {
                let (cluster, tx) = begin(rechecked_rows_max);
                write(&cluster);
                read(&tx);
                if splits {
                    split(&cluster);
                }
                let expected = if conflicts { Err(TransactError::Conflict) } else { Ok(()) };
                assert_eq!(write_and_commit(tx), expected, "read {number}, {rechecked_rows_max}, {splits}");
            }
        }
    }
}

#[test]
fn large_scan_gets_its_locks_before_the_commit_is_sent() {
    let (cluster, tx) = begin(2);
    assert_eq!(finish(tx.count("a"..)), Ok(3));
    assert_eq!(write_and_commit(tx), Ok(()));
    let state = cluster.state.lock();
    assert!(state.commits == 1 && state.locks.is_empty() && state.held.is_empty());
}

#[test]
fn reads_see_the_snapshot_and_own_writes_and_stay_within_its_ranges() {
    let (cluster, tx) = begin(RECHECKED_ROWS_MAX);
    cluster.put("d", "new");
    tx.put("c", "own");
    tx.delete_range("a", "c");
    for handle in [tx.unchecked(), tx.clone()] {
        let rows = finish(handle.scan(ScanOptions::range("a", "z"))).unwrap();
        assert_eq!(Vec::from_iter(rows.into_iter().map(|row| row.value.value)), ["own", "old"]);
        assert_matches!(finish(handle.get("0")), Err(TransactError::Read(ReadError::Refused(_))));
    }
}

#[test]
fn commit_without_writes_sends_nothing_even_if_its_reads_are_outdated() {
    let (cluster, tx) = begin(RECHECKED_ROWS_MAX);
    finish(tx.get("b")).unwrap();
    cluster.put("b", "new");
    let requests = cluster.state.lock().requests;
    assert_eq!(finish(tx.clone().commit()), Ok(()));
    assert_eq!(cluster.state.lock().requests, requests);
}

#[test]
fn wrong_version_is_reported_once_the_reads_are_confirmed() {
    let (cluster, tx) = begin(RECHECKED_ROWS_MAX);
    finish(tx.get("b")).unwrap();
    tx.if_version("d", 77);
    assert_eq!(write_and_commit(tx.clone()), Err(TransactError::WrongVersion("d".into())));
    assert_eq!(cluster.state.lock().locks.len(), 1, "the read was repeated at its leader");
}
