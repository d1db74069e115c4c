//! Tests `Client::read`, which continues on snapshots after a conflict.

use std::assert_matches;

use super::{all_rows, beside_transfers, cluster, conflict_once, total};
use crate::api::clients;
use crate::fixture::{GUARD, await_that, block_on, start_cluster};
use floe::testing::Cluster;
use floe::{
    Bytes, Client, ConflictReason, NodeId, ScanOptions, TransactError, Transaction, WriteBatch, WriteError,
};

/// Each of these keys is in a shard of its own.
const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

fn cluster_of_keys() -> Cluster {
    start_cluster(1, |builder| builder.boundaries(KEYS[1..].iter().copied()))
}

fn set_all_keys(client: &Client, value: usize) {
    let mut batch = WriteBatch::new();
    for key in KEYS {
        batch.put(key, value.to_string());
    }
    client.write_across_blocking(&batch).unwrap().committed().unwrap();
}

fn previous_reason(tx: &Transaction) -> Option<ConflictReason> {
    tx.previous_conflict().map(|conflict| conflict.reason)
}

#[test]
fn read_without_conflict_runs_once_and_returns_error_of_closure() {
    let cluster = cluster(1, "lsm");
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        client.put_blocking("h", "1").unwrap();
        let values = block_on(client.read(|tx| async move {
            assert_eq!(previous_reason(&tx), None);
            tx.get_many(["a", "h"]).await
        }));
        assert_eq!(values, Ok(vec![None, Some("1".into())]));
        let own = TransactError::TooLarge("its own".into());
        assert_eq!(client.read_blocking(|_| Err::<(), _>(own.clone())), Err(own));
    }
}

#[test]
fn read_of_all_shards_sees_whole_transactions_beside_writers() {
    let cluster = cluster(3, "lsm");
    let clients = clients(&cluster).map(|client| client.with_timeout(GUARD));
    beside_transfers(&clients[0], || {
        for round in 0..20 {
            let rows = clients[round % 2].read_blocking(|tx| tx.scan_blocking(ScanOptions::default()));
            assert_eq!(rows.map(total), Ok(0));
        }
    });
}

/// In `transact`, the closure's writes would make every attempt conflict.
#[test]
fn second_attempt_is_unaffected_by_writes_and_splits_and_snapshot_is_released() {
    let cluster = cluster(3, "lsm");
    for (client, boundary) in clients(&cluster).into_iter().zip(["b", "c"]) {
        let client = client.with_timeout(GUARD);
        client
            .write_across_blocking(WriteBatch::new().put("a", "old").put("d", "old"))
            .unwrap()
            .committed()
            .unwrap();
        let mut kept = Vec::new();
        let values = client.read_blocking(|tx| {
            kept.push(tx.clone());
            let first = tx.get_many_blocking(["a", "d"])?.remove(0);
            conflict_once(&tx, &client, "e")?;
            client.put_blocking("d", "new").unwrap();
            client.admin().split_blocking(boundary).unwrap();
            client.put_blocking("a", "new").unwrap();
            Ok::<_, TransactError>([first, tx.get_blocking("d")?, tx.get_blocking("a")?])
        });
        assert_eq!((values, kept.len()), (Ok([const { Some(Bytes::from_static(b"old")) }; 3]), 2));
        await_that("the snapshot is released", || {
            cluster.engines().all(|engine| engine.metrics().snapshots_held == 0)
        });
    }
}

/// Every attempt changes all keys, so values from two different snapshots would differ.
#[test]
fn read_widens_its_snapshot_a_few_times_and_then_covers_all_keys() {
    let cluster = cluster_of_keys();
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        let mut reasons = Vec::new();
        let values = client.read_blocking(|tx| {
            reasons.push(previous_reason(&tx));
            set_all_keys(&client, reasons.len());
            conflict_once(&tx, &client, "a")?;
            KEYS.iter().map(|key| tx.get_blocking(key)).collect::<Result<Vec<_>, _>>()
        });
        assert_eq!(reasons[2..], [Some(ConflictReason::OutsideSnapshot); 3]);
        // The last snapshot was taken after the fourth attempt.
        assert_eq!(values, Ok(vec![Some("4".into()); KEYS.len()]));
    }
}

#[test]
fn closure_that_swallows_errors_returns_only_from_complete_attempt() {
    let cluster = cluster_of_keys();
    set_all_keys(&cluster.client(1), 1);
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        let counts = client.read_blocking(|tx| {
            let _ignored = conflict_once(&tx, &client, "a");
            let found = KEYS.iter().filter_map(|key| tx.get_blocking(key).ok().flatten()).count();
            Ok::<_, TransactError>([
                found,
                tx.scan_range(..).reverse().into_iter().map_while(Result::ok).count(),
            ])
        });
        assert_eq!(counts, Ok([KEYS.len(); 2]));

        // A layer may also turn the conflict into an error of its own.
        let converted = client.read_blocking(|tx| {
            let read = conflict_once(&tx, &client, "a").and_then(|()| tx.count_blocking(..));
            read.map_err(|error| TransactError::TooLarge(error.to_string()))
        });
        assert_eq!(converted, Ok(KEYS.len() as u64));
    }
}

#[test]
fn write_or_commit_inside_read_fails_the_call_in_any_attempt() {
    let writes: [fn(&Transaction); 5] = [
        |tx| tx.put("z", ""),
        |tx| tx.delete_prefix(""),
        |tx| drop(tx.append("z", "")),
        |tx| tx.if_absent("z"),
        |tx| drop(tx.clone().commit_blocking()),
    ];
    let cluster = cluster(1, "lsm");
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        for (write, conflicts) in writes.iter().flat_map(|write| [(write, true), (write, false)]) {
            let result = client.read_blocking(|tx| {
                if conflicts {
                    conflict_once(&tx, &client, "a")?;
                }
                assert!(tx.try_put("z", "").is_err() && tx.try_append("z", "").is_err());
                write(&tx);
                Ok(())
            });
            assert_matches!(result, Err(TransactError::Write(WriteError::Refused(_))));
            assert_eq!(all_rows(&client), [("a".into(), "".into())]);
        }
    }
}

#[test]
fn read_takes_another_snapshot_if_its_node_restarts() {
    let mut cluster = cluster(1, "lsm");
    let client = cluster.connect().unwrap().with_timeout(GUARD);
    let mut reasons = Vec::new();
    let value = client.read_blocking(|tx| {
        reasons.push(previous_reason(&tx));
        conflict_once(&tx, &client, "a")?;
        if reasons.len() == 2 {
            cluster.restart(1).unwrap();
        }
        tx.get_blocking("a")
    });
    assert_eq!((value, &reasons[2..]), (Ok(Some("".into())), &[Some(ConflictReason::SnapshotGone)][..]));
}

#[test]
fn read_succeeds_while_shards_that_it_does_not_read_are_down() {
    let all = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
    let mut cluster = start_cluster(3, |node| node.boundaries(&all[1..]).set("replication", 1));
    let client = cluster.client(1).with_timeout(GUARD);
    client.transact_blocking(|tx| tx.get_many_blocking(all)).unwrap();
    let leaders = cluster.engine(3).leaders();
    let is_elsewhere = |key: &&str| leaders.get(&client.shard_of(key)) != Some(&Some(NodeId(3)));
    let keys = Vec::from_iter(all.into_iter().filter(is_elsewhere));
    assert_eq!(keys.len(), 6);
    cluster.stop(3);

    let values = client.with_timeout(GUARD / 3).read_blocking(|tx| {
        conflict_once(&tx, &client, keys[0])?;
        keys.iter().map(|key| tx.get_blocking(key)).collect::<Result<Vec<_>, _>>()
    });
    assert_eq!(values.map(|values| values.len()), Ok(6));
}
