//! Every counter, and every gauge on the dashboard, moves under the load that it describes.

use crate::fixture::{GUARD, client_of, eventually, holds, start_cluster};
use floe::testing::Cluster;
use floe::{Client, Consistency, Metrics, ScanOptions, WriteBatch};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

/// Metrics that need a fault or a special setup, each with the test that checks it.
const TESTED_ELSEWHERE: &[(&str, &str)] = &[
    ("busy", "the last test of this file"),
    ("commit_retries", "transactions::contention"),
    ("descriptors_lacked", "node::node_process"),
    ("disk_full", "storage::full_disk"),
    ("dumps_installed", "cluster::splits"),
    ("flushes_postponed", "disk_faults"),
    ("replicas_checked", "storage::checks"),
    ("replicas_repaired", "storage::corruption"),
    ("replicas_standing", "storage::corruption"),
    ("store_checkpoints", "storage::many_shards"),
    ("store_merges_failed", "disk_faults"),
    ("transaction_retries", "transactions::contention"),
    ("ttl_deleted_rows", "data::expiry"),
    ("wal_stuck", "disk_faults"),
    ("watch_gaps", "data::watches"),
    ("writes_slowed", "storage::maintenance"),
];

/// These need a peer that misbehaves, so tests only check that they stay 0.
const ONLY_WITH_A_FAULTY_PEER: [&str; 4] =
    ["answers_refused", "follower_log_losses", "frames_dropped", "messages_refused"];

fn totals(cluster: &Cluster, nodes: &[u64]) -> BTreeMap<&'static str, u64> {
    let mut totals = BTreeMap::new();
    for &node in nodes {
        for (name, _, value) in cluster.engine(node).metrics().counters() {
            *totals.entry(name).or_default() += value;
        }
    }
    totals
}

/// Runs loads, and remembers which metrics they have moved.
struct CoveredMetrics(BTreeSet<&'static str>);

impl CoveredMetrics {
    /// Repeats `load` until each of the metrics has been above its first value.
    #[track_caller]
    fn assert_raised_by(&mut self, cluster: &Cluster, names: &'static str, load: impl Fn() + Sync) {
        let before = totals(cluster, &[1, 2, 3]);
        let mut left = BTreeSet::from_iter(names.split_whitespace());
        self.0.extend(&left);
        let is_done = AtomicBool::new(false);
        let until = std::time::Instant::now() + GUARD;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    load();
                }
            });
            while !left.is_empty() && std::time::Instant::now() < until {
                let now = totals(cluster, &[1, 2, 3]);
                left.retain(|name| now[name] <= before[name]);
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            is_done.store(true, Ordering::Relaxed);
        });
        assert!(left.is_empty(), "these have not moved: {left:?}");
    }
}

fn put_rows(client: &Client) {
    let puts = Vec::from_iter((0..=u8::MAX).map(|row| client.put([row], vec![row; 2000])));
    for put in puts {
        _ = put.wait();
    }
}

#[test]
fn every_metric_increases_under_matching_load() {
    let mut cluster = start_cluster(3, |builder| {
        let builder = builder.boundaries(["m"]).set("flush_log_bytes", "128KiB").set("cores", 1);
        builder.set("store.background_bytes_per_second", "1MiB").set("store.compression", "none")
    });
    let client = cluster.client(1).with_timeout(GUARD);
    let mut covered = CoveredMetrics(ONLY_WITH_A_FAULTY_PEER.into());
    covered.0.extend(["disk_free_bytes"].into_iter().filter(|name| totals(&cluster, &[1])[name] > 0));

    let by_writes = "requests requests_pending forwarded proposals commits applied wal_writes wal_bytes wal_entries \
        wal_queued_bytes wal_disk_bytes log_memory_bytes write_buffer_bytes frames_sent bytes_sent frames_received turns \
        store_flushes store_compactions store_flushed_bytes store_merged_bytes store_backlog_bytes store_disk_bytes \
        store_runs_max";
    covered.assert_raised_by(&cluster, by_writes, || {
        for node in 1..=3 {
            put_rows(&cluster.client(node));
        }
    });
    covered.assert_raised_by(
        &cluster,
        "store_cache_hits store_cache_misses store_cache_bytes reads view_reads",
        || {
            for row in 0..=u8::MAX {
                _ = client.get_blocking([row]);
            }
        },
    );
    covered.assert_raised_by(&cluster, "transaction_commits", || {
        _ = client.write_blocking(WriteBatch::new().put("a", "1").put("z", "1"));
        let transaction = client.begin();
        transaction.put("a", "2");
        transaction.put("z", "2");
        _ = transaction.commit_blocking();
    });
    covered.assert_raised_by(&cluster, "transaction_conflicts", || {
        let transaction = client.begin();
        _ = transaction.get_blocking("a");
        _ = client.put_blocking("a", "3");
        transaction.put("a", "4");
        _ = transaction.commit_blocking();
    });

    for engine in cluster.engines() {
        engine.tune(&[("leases", "false")]).unwrap();
    }
    covered.assert_raised_by(&cluster, "read_rounds", || _ = client.get_blocking("a"));

    // A stop transfers leaderships, and then ends the node's heartbeats.
    let leader = eventually(|| cluster.engine(1).leaders().into_values().flatten().next().ok_or("none")).0;
    let others = Vec::from_iter((1..=3).filter(|node| *node != leader));
    let before = totals(&cluster, &others);
    cluster.stop(leader);
    for name in ["elections", "hand_overs", "support_lapses"] {
        eventually(|| holds(totals(&cluster, &others)[name], |now| *now > before[name]));
        covered.0.insert(name);
    }
    cluster.restart(leader).unwrap();
    eventually(|| holds(totals(&cluster, &others)["support_epochs"], |now| *now > before["support_epochs"]));
    covered.0.insert("support_epochs");

    let dashboard = include_str!("../../../../docs/grafana.json");
    let is_needed = |name: &str| !Metrics::is_gauge(name) || dashboard.contains(&format!("floe_{name}{{"));
    let is_checked =
        |name: &str| covered.0.contains(name) || TESTED_ELSEWHERE.iter().any(|(other, _)| *other == name);
    let unchecked = Vec::from_iter(
        totals(&cluster, &[1]).into_keys().filter(|name| is_needed(name) && !is_checked(name)),
    );
    assert_eq!(unchecked, [""; 0]);
}

#[test]
fn each_read_is_counted_once_on_every_read_path() {
    let cluster = start_cluster(1, |builder| builder.set("shards", 1));
    let engine = cluster.engine(1);
    let local = engine.client().with_timeout(GUARD);
    local.put_blocking("a", "1").unwrap();
    let reads: [fn(&Client); 3] = [
        |client| drop(client.get_blocking("a").unwrap()),
        |client| drop(client.get("a").wait().unwrap()),
        |client| drop(client.scan_blocking(ScanOptions::prefix("a")).unwrap()),
    ];
    for client in [local, client_of(engine)] {
        for read in reads {
            for (consistency, linearizable) in [(Consistency::Linearizable, 200), (Consistency::ANY_AGE, 0)] {
                let before = engine.metrics();
                for _ in 0..200 {
                    read(&client.with_consistency(consistency));
                }
                // A core publishes its counts after its responses, and the node's own housekeeping reads too.
                eventually(|| {
                    let now = engine.metrics();
                    let counts = (now.reads - before.reads, now.requests - before.requests);
                    holds(counts, |(reads, requests)| {
                        (linearizable..linearizable + 100).contains(reads) && (200..300).contains(requests)
                    })
                });
            }
        }
    }
}

#[test]
fn busy_metric_counts_every_rejected_request() {
    let cluster = start_cluster(1, |builder| builder.set("cores", 1).set("requests_max", 16));
    let client = cluster.client(1).with_timeout(GUARD);
    client.put_blocking("a", "1").unwrap();
    let before = cluster.engine(1).metrics().busy;
    let puts = Vec::from_iter((0..2000).map(|_| client.put("a", "2")));
    let rejected = puts.into_iter().filter_map(|put| put.wait().err()).count() as u64;
    assert!(rejected > 0);
    eventually(|| holds(cluster.engine(1).metrics().busy - before, |busy| *busy >= rejected));
}
