//! Tests the ways to read in a transaction and in a snapshot, and their cost.

use super::cluster;
use crate::api::clients;
use crate::fixture::{GUARD, await_that, block_on, eventually, side_by_side, start_cluster};
use floe::{
    Bytes, Client, KeyRange, ReadError, ScanOptions, Snapshot, TransactError, Transaction, WriteBatch,
};

/// Writes rows into two shards, each with its key as its value.
fn fill(client: &Client, rows: usize) -> Vec<Bytes> {
    let keys =
        Vec::from_iter((0..rows).map(|at| Bytes::from(format!("{}{at:05}", ["a", "h"][2 * at / rows]))));
    let mut batch = WriteBatch::new();
    for key in keys.iter() {
        batch.put(key, key);
    }
    client.write_across_blocking(&batch).unwrap().committed().unwrap();
    keys
}

#[test]
fn transactions_and_snapshots_support_large_scans_and_get_many() {
    let cluster = cluster(1, "lsm");
    let keys = fill(&cluster.client(1), 22_000);
    let wanted = Vec::from_iter(keys.iter().rev().step_by(30).cloned().chain(["absent".into()]));
    let values = Vec::from_iter(wanted.iter().map(|key| Some(key.clone()).filter(|key| key != "absent")));
    for client in clients(&cluster) {
        let snapshot = client.snapshot_blocking(&[KeyRange::all()]).unwrap();
        for tx in [client.begin(), snapshot.begin()] {
            assert!(tx.scan_range(..).into_iter().map(|row| row.unwrap().value.value).eq(keys.iter()));
            let mut stream = tx.scan_prefix("h").keys_only().reverse().limit(300).stream();
            assert!(std::iter::from_fn(|| block_on(stream.next())).flatten().eq(keys.iter().rev().take(300)));
            assert_eq!(tx.get_many_blocking(&wanted).unwrap(), values);
            tx.commit_blocking().unwrap();
        }
        client.delete_blocking(&wanted[0]).unwrap();
        assert!(snapshot.scan_prefix("h").keys_only().into_iter().flatten().eq(&keys[11_000..]));
        assert_eq!(snapshot.get_many_blocking(&wanted).unwrap(), values);
        let tx = snapshot.begin();
        tx.put("a", "");
        assert!(tx.commit_blocking().unwrap_err().to_string().contains("is read-only"));
        client.put_blocking(&wanted[0], &wanted[0]).unwrap();
    }
}

#[test]
fn large_scan_conflicts_only_with_writes_inside_its_range() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    fill(&client, 12_000);
    for (changed, outcome) in
        [("j", Ok(())), ("a00007", Err(TransactError::Conflict)), ("hz", Err(TransactError::Conflict))]
    {
        let tx = client.begin();
        tx.put("g", tx.scan_blocking(ScanOptions::range("a", "i")).unwrap().len().to_string());
        client.put_blocking(changed, "").unwrap();
        assert_eq!(tx.commit_blocking(), outcome, "{changed}");
    }
}

#[test]
fn rollback_keeps_read_conflicts_and_unchecked_reads_never_conflict() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    for (changed, outcome) in [("unchecked", Ok(())), ("checked", Err(TransactError::Conflict))] {
        let tx = client.begin();
        tx.put("kept", "");
        let savepoint = tx.savepoint();
        let size = tx.size_bytes();
        tx.put("undone", "");
        assert_eq!(tx.unchecked().scan_prefix("un").into_iter().last().unwrap().unwrap().key, "undone");
        tx.get_blocking("checked").unwrap();
        tx.rollback_to(&savepoint).unwrap();
        assert_eq!(tx.size_bytes(), size + 32 + "checked".len());
        assert!(client.begin().rollback_to(&savepoint).unwrap_err().to_string().contains("another attempt"));
        client.put_blocking(changed, "").unwrap();
        assert_eq!((tx.commit_blocking(), client.get_blocking("undone")), (outcome, Ok(None)));
    }
}

#[test]
fn rollback_clears_rejected_write_only_if_it_followed_the_savepoint() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    let statements: [fn(&Transaction); 5] = [
        |tx| tx.put(vec![b'k'; floe::KEY_BYTES_MAX + 1], ""),
        |tx| tx.put("row", vec![0; floe::VALUE_BYTES_MAX + 1]),
        |tx| (0..5).for_each(|at| tx.put(format!("row{at}"), vec![0; floe::VALUE_BYTES_MAX])),
        |tx| (0..4097).for_each(|at| tx.delete_range(format!("{at:04}/"), format!("{at:04}0"))),
        |tx| tx.add("earlier", 1),
    ];
    for (number, statement) in statements.into_iter().enumerate() {
        let value = Bytes::from(format!("statement {number}"));
        let tx = client.begin();
        tx.put("earlier", &value);
        let before = tx.savepoint();
        statement(&tx);
        tx.put("undone", "");
        let rejection = tx.get_blocking("earlier").unwrap_err();
        assert_eq!(tx.rollback_to(&tx.savepoint()), Err(rejection.clone()));
        tx.rollback_to(&before).unwrap();
        tx.commit_blocking().unwrap();
        assert_eq!(client.get_many_blocking(["earlier", "undone"]).unwrap(), [Some(value), None]);

        // A commit that has failed is final.
        let tx = client.begin();
        tx.put("earlier", "never");
        let before = tx.savepoint();
        statement(&tx);
        let failure = tx.clone().commit_blocking().unwrap_err();
        assert_eq!(tx.rollback_to(&before), Err(failure.clone()));
        assert_eq!(tx.commit_blocking(), Err(failure));
    }
}

#[test]
fn deleting_empty_range_does_nothing() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    client.put_blocking("log/7", "kept").unwrap();
    for (start, end) in [("log/7", "log/7"), ("log/8", "log/6")] {
        let tx = client.begin();
        tx.delete_range(start, end);
        tx.put("start", start);
        tx.commit_blocking().unwrap();
        let values = client.get_many_blocking(["log/7", "start"]).unwrap();
        assert_eq!(values, [Some("kept".into()), Some(start.into())]);
    }
}

#[test]
fn unchecked_scan_sees_row_inserted_after_earlier_scan() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    let tx = client.begin();
    assert_eq!(tx.scan_blocking(ScanOptions::prefix("jobs/")), Ok(Vec::new()));
    client.put_blocking("jobs/1", "").unwrap();
    assert_eq!(tx.unchecked().scan_blocking(ScanOptions::prefix("jobs/")).unwrap().len(), 1);
    assert_eq!(tx.scan_blocking(ScanOptions::prefix("jobs/")), Ok(Vec::new()));
}

#[test]
fn transaction_does_not_refetch_rows_it_deleted() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    for reverse in [false, true] {
        let keys = fill(&client, 200);
        let tx = client.begin();
        let mut taken = 0;
        let first = ScanOptions { reverse, ..ScanOptions::default().limit(1) };
        let before = cluster.engine(1).metrics().reads;
        while let Some(row) = tx.scan_blocking(first.clone()).unwrap().pop() {
            tx.delete(row.key);
            taken += 1;
        }
        tx.commit_blocking().unwrap();
        let reads = cluster.engine(1).metrics().reads - before;
        assert!(taken == keys.len() && reads < 300, "{reads} reads for {taken} rows");
    }
}

#[test]
fn shared_snapshots_include_each_callers_writes_and_are_released_separately() {
    let cluster = cluster(3, "lsm");
    let clients = clients(&cluster).map(|client| client.exactly_once());
    side_by_side(0..8, |caller| {
        let client = &clients[caller % 2];
        let key = format!("{}{caller}", ["a", "z"][caller / 4]);
        let mut kept = Vec::new();
        for round in (0..20).map(|number| Bytes::from(number.to_string())) {
            client.put_blocking(&key, &round).unwrap();
            let snapshot = client.snapshot_blocking(&[KeyRange::prefix(key.clone().into())]).unwrap();
            kept.extend((caller % 4 < 2).then_some((snapshot, round)));
        }
        for (snapshot, round) in kept {
            assert_eq!(snapshot.get_blocking(&key), Ok(Some(round)));
        }
    });
}

/// The report and the queries exceed the budget together, but the queries alone do not.
#[test]
fn long_report_ends_over_budget_and_short_queries_survive() {
    let cluster =
        start_cluster(1, |builder| builder.set("shards", 1).set("store.write_buffer_bytes", "16MiB"));
    let client = cluster.client(1).with_timeout(GUARD);

    // The flush leaves the snapshot as the only holder of the rows in memory.
    let snapshot_of = |rows: usize, round: u8| {
        let mut batch = WriteBatch::new();
        for row in 0..rows {
            batch.put(row.to_string(), vec![round; 256 << 10]);
        }
        eventually(|| client.write_blocking(&batch)).written().unwrap();
        let snapshot = client.snapshot_blocking(&[KeyRange::all()]).unwrap();
        client.admin().compact_blocking(.., |_| {}).unwrap();
        snapshot
    };
    let round_of = |snapshot: &Snapshot| snapshot.get_blocking("0").map(|value| value.unwrap()[0]);

    let report = snapshot_of(14, 0);
    await_that("the report is charged", || cluster.engine(1).metrics().snapshot_view_bytes >= 3 << 20);
    assert_eq!(round_of(&report), Ok(0));
    let queries = Vec::from_iter((1..=7).map(|round| snapshot_of(8, round)));
    await_that("a snapshot ends", || {
        queries.iter().chain([&report]).any(|snapshot| round_of(snapshot).is_err())
    });
    assert_eq!(Vec::from_iter(queries.iter().map(round_of)), Vec::from_iter((1..=7).map(Ok)));
    assert_eq!(round_of(&report), Err(ReadError::SnapshotGone));
}
