//! Tests of reads whose node has no room for their responses.

use super::join_all;
use super::model_cluster::{ModelCluster, SECOND};
use crate::error::{ReadError, TransactError};
use crate::routing::port::Port;
use crate::scan_options::ScanOptions;
use crate::transaction::Transaction;
use floe_shard::{BusyReason, KeyRange};
use std::sync::Arc;

const KEYS: [&str; 3] = ["a", "b", "c"];

/// Reads in one of several ways, and returns how many rows were found.
async fn read(tx: Transaction, way: usize) -> Result<usize, TransactError> {
    let values = match way {
        0 => vec![tx.get("a").await?],
        1 => vec![tx.get_versioned("a").await?.map(|row| row.value)],
        2 => tx.get_many(KEYS).await?,
        3 => join_all(KEYS.map(|key| tx.get(key))).await.into_iter().collect::<Result<_, _>>()?,
        _ => return Ok(tx.scan(ScanOptions::default()).await?.len()),
    };
    Ok(values.into_iter().flatten().count())
}

/// Runs `test` for each way to read, with and without a snapshot. It also gets the number of rows to expect.
fn for_all_reads(test: impl Fn(&Arc<ModelCluster>, Transaction, usize, usize)) {
    for is_on_snapshot in [false, true] {
        for (way, rows) in [1, 1, 3, 3, 3].into_iter().enumerate() {
            let cluster = ModelCluster::new(1);
            for key in KEYS {
                cluster.put(key, "");
            }
            let caller = cluster.caller();
            let views = cluster.run(caller.clone().snapshot(vec![KeyRange::all()])).unwrap();
            test(&cluster, if is_on_snapshot { caller.begin_in(views) } else { caller.begin() }, way, rows);
        }
    }
}

#[test]
fn rejected_reads_are_repeated() {
    for_all_reads(|cluster, tx, way, rows| {
        cluster.state.lock().busy_reads = 20;
        assert_eq!(cluster.run(read(tx, way)), Ok(rows), "{way}");
    });
}

#[test]
fn read_that_is_rejected_until_its_deadline_reports_busy() {
    for_all_reads(|cluster, tx, way, _| {
        cluster.state.lock().busy_reads = usize::MAX;
        let began = cluster.now();
        assert_eq!(cluster.run(read(tx, way)), Err(ReadError::Busy(BusyReason::Transport).into()), "{way}");
        assert!((9 * SECOND..=10 * SECOND).contains(&(cluster.now() - began)), "{way}");
        let requests = cluster.state.lock().requests;
        assert!(requests < 100, "{requests} requests in way {way}");
    });
}

#[test]
fn rejected_read_whose_retry_times_out_reports_busy() {
    for way in 0..5 {
        let cluster = ModelCluster::new(1);
        cluster.state.lock().busy_reads = 1;
        cluster.state.lock().row_cost_ns = 20 * SECOND;
        let outcome = cluster.run(read(cluster.caller().begin(), way));
        assert_eq!(outcome, Err(ReadError::Busy(BusyReason::Transport).into()), "{way}");
    }
}
