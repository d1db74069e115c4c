//! Tests writes whose conditions refer to rows in SSTables.

use crate::fixture::{GUARD, Processes, eventually, holds, put_pipelined, temp_dir};
use floe::{Call, Client, Config, Engine, Member, NodeId, WriteBatch, WriteError, WriteOutcome};
use std::assert_matches;
use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Makes the node flush every few hundred rows.
fn with_frequent_flushes(mut config: Config) -> Config {
    config.flush_log_bytes = 64 << 10;
    config.log_bytes_max = 256 << 10;
    config
}

fn row(at: u64) -> String {
    format!("row/{at}")
}

fn assert_written(call: Call<WriteOutcome, WriteError>) {
    let outcome = call.wait().unwrap();
    assert_matches!(outcome, WriteOutcome::Written { .. });
}

/// Each write has one condition on a key that does not exist, and one on a row that may be in the middle of a flush.
#[test]
fn multi_condition_writes_complete_while_their_rows_are_flushed() {
    let dir = temp_dir();
    let engine = Engine::open(with_frequent_flushes(Config::embedded(dir.path().join("node")))).unwrap();
    let client = engine.client().with_timeout(GUARD);
    let value = vec![7; 1024];
    let mut calls = VecDeque::new();
    for at in 0..6_000 {
        let mut batch = WriteBatch::new();
        let marker = format!("marker/{at}");
        batch.if_absent(marker.clone()).put(marker, "").put(row(at), value.clone());
        if let Some(earlier) = at.checked_sub(300) {
            batch.if_equals(row(earlier), value.clone()).put(row(earlier), "changed");
        }
        calls.push_back(client.write(&batch));
        while calls.len() > 200 {
            assert_written(calls.pop_front().unwrap());
        }
    }
    for call in calls {
        assert_written(call);
    }
    engine.shutdown();
}

/// Corrupts the first block of the largest SSTable. The small ones are avoided because a new cluster's first flushes
/// may use the older format. That stores the tree's head in a small SSTable, which is read at startup.
fn corrupt_first_rows(data: &Path) {
    let table = crate::storage::corruption::tables(data)
        .into_iter()
        .max_by_key(|table| table.metadata().unwrap().len())
        .unwrap();
    let mut bytes = fs::read(&table).unwrap();
    bytes[0] ^= 1;
    fs::write(table, bytes).unwrap();
}

/// A write's condition needs a corrupt block of the shard's only replica, so the replica stalls. `floe status`,
/// `/health` and `/metrics` must all report that, and name the corrupt file.
#[test]
fn stalled_replica_is_reported_by_status_health_and_metrics() {
    let dir = temp_dir();
    let mut cluster = Processes::prepare(dir.path(), 1, "");
    let address = cluster[1].address.clone();
    let data = cluster[1].data.clone();
    let members = vec![Member { node: NodeId(1), address: address.clone() }];
    let engine = Engine::open(with_frequent_flushes(Config::member(&data, NodeId(1), members))).unwrap();
    let client = engine.client();
    put_pipelined(&client, (0..2_000).map(|at| (row(at), vec![7; 1024])));
    // After this, all rows are in one SSTable, and no compaction is due at the next start.
    client.admin().compact_blocking(.., |_| ()).unwrap();
    engine.shutdown();
    corrupt_first_rows(&data);
    cluster[1].with_metrics().start();
    let status = || cluster.run(&["status"]);
    eventually(|| holds(status(), |output| output.status.success()));
    eventually(|| holds(cluster[1].page("/health"), |page| page.starts_with("HTTP/1.1 200")));
    let client = Client::connect(&[&address]).unwrap().with_timeout(Duration::from_secs(2));
    let mut batch = WriteBatch::new();
    batch.if_equals(row(0), "other").put("a", "b");
    let outcome = client.write(&batch).wait();
    assert!(outcome.is_err(), "{outcome:?}");
    let output = status();
    let why = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(why.contains("node 1, replicas of shards 1: "), "{why}");
    let health = cluster[1].page("/health");
    assert!(
        health.starts_with("HTTP/1.1 503") && health.contains("shard 1 is stalled on this node: "),
        "{health}"
    );
    assert!(cluster[1].page("/metrics").contains("\nfloe_replicas_standing 1\n"));
    let metrics = cluster[1].page("/metrics");
    assert!(
        metrics.contains("\nfloe_replicas_damaged 1\n")
            && metrics.contains("\nfloe_damage_found{shard=\"1\"")
    );
    for text in [&*why, &health, &metrics] {
        assert!(text.contains("/tables/") && text.contains(" is corrupt at offset 0"), "{text}");
    }
}
