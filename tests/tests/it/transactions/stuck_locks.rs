//! Tests the locks of a commit that has lost one of its shards.

use crate::fixture::{Processes, client_at, eventually, holds, run, temp_dir};
use floe::remote::Connector;
use floe::{Consistency, KeyRange, ReadError, RecoveryOptions, WriteBatch, WriteError};
use std::assert_matches;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

/// Starts two nodes with one shard each. Node 1 has the key `a`, and node 2 the key `F0`.
fn two_nodes(dir: &Path) -> Processes {
    // With these timeouts, the connection to a paused node stays open, so a commit that is sent there has an unknown
    // outcome.
    let settings =
        "shards = 2\nreplication = 1\nelection_timeout_min = \"1s\"\nelection_timeout_max = \"2s\"";
    let mut cluster = Processes::prepare(dir, 2, settings);
    cluster[1].with_metrics().start();
    cluster[2].start();
    cluster
}

/// A batch that commits in one round, with its primary on node 1.
fn staged_batch() -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.if_absent("a").delete("a").put(&[0xF0], "");
    batch
}

#[test]
fn stuck_lock_is_reported_by_status_and_metrics() {
    let dir = temp_dir();
    let cluster = two_nodes(dir.path());
    let primary = &cluster[2];
    let connect = || client_at(&cluster[1].address);
    let mut batch = WriteBatch::new();
    connect().write_across_blocking(batch.add(&[0xF0], 1).add("a", 1)).unwrap().committed().unwrap();
    assert_eq!(connect().get_blocking("a"), Ok(Some("1".into())));
    primary.signal("STOP");
    let impatient = connect().with_timeout(Duration::from_secs(1));
    assert_matches!(impatient.write_across_blocking(&batch), Err(WriteError::OutcomeUnknown(_)));
    assert!(impatient.put_blocking("a", "lost").is_err());
    assert_eq!(impatient.get_blocking("a"), Err(ReadError::TimedOut));
    assert_eq!(connect().with_consistency(Consistency::ANY_AGE).get_blocking("a"), Ok(Some("1".into())));
    let status = run(&cluster[1].address, &["status"]);
    let report = String::from_utf8_lossy(&status.stderr);
    assert!(
        report.contains("key \"a\" in shard 1: locked") && report.contains("waits for shard 2"),
        "{report}"
    );
    let page = cluster[1].page("/metrics");
    let gauge = |name| {
        page.lines()
            .find(|line| line.starts_with(name))
            .unwrap()
            .rsplit(' ')
            .next()
            .unwrap()
            .parse::<f64>()
            .unwrap()
    };
    assert!(gauge("floe_prepared_parts") == 1.0 && gauge("floe_oldest_lock_age") >= 1.0, "{page}");
    primary.signal("CONT");
    assert_eq!(connect().get_blocking("a").unwrap(), connect().get_blocking([0xF0]).unwrap());
}

#[test]
fn timed_out_staged_commit_unlocks_its_healthy_shards() {
    let dir = temp_dir();
    let cluster = two_nodes(dir.path());
    let client = client_at(&cluster[1].address);
    eventually(|| {
        cluster[2].signal("CONT");
        client.write_across_blocking(&staged_batch()).unwrap().committed().unwrap();
        cluster[2].signal("STOP");
        // A node that has not learned the cluster version yet takes two rounds, and then knows that it has failed.
        let outcome = client.with_timeout(Duration::from_millis(500)).write_across_blocking(&staged_batch());
        holds(outcome, |outcome| matches!(outcome, Err(WriteError::OutcomeUnknown(_)))).map(drop)
    });
    client.put_blocking("a", "unlocked").unwrap();
}

/// Leaves a staged part on node 1 whose coordinator has died, while node 2 is paused.
fn with_abandoned_commit(dir: &Path) -> Processes {
    let mut cluster = two_nodes(dir);
    // Repeat this if the kill comes before the part is staged, or after the coordinator has aborted it.
    eventually(|| {
        cluster[2].signal("CONT");
        let client = client_at(&cluster[1].address);
        client.write_across_blocking(&staged_batch()).unwrap().committed().unwrap();
        assert_eq!(client.get_blocking("a"), Ok(None));
        cluster[2].signal("STOP");
        let _commit = client.write_across(&staged_batch());
        thread::sleep(Duration::from_millis(500));
        cluster[1].kill();
        cluster[1].start();
        let client = client_at(&cluster[1].address);
        assert_eq!(client.get_blocking("b"), Ok(None));
        holds(client.with_timeout(Duration::from_secs(3)).get_blocking("a"), Result::is_err).map(drop)
    });
    cluster
}

#[test]
fn status_names_shard_that_blocks_abandoned_staged_commit() {
    let dir = temp_dir();
    let cluster = with_abandoned_commit(dir.path());
    eventually(|| {
        let report = String::from_utf8(run(&cluster[1].address, &["status"]).stderr).unwrap();
        holds(report, |text| {
            text.contains("key \"a\" in shard 1: locked") && text.contains("waits for shard 2")
        })
    });
    cluster[2].signal("CONT");
    assert_eq!(client_at(&cluster[1].address).get_blocking("a"), Ok(None));
}

#[test]
fn snapshots_of_a_stuck_key_or_a_stopped_shard_do_not_fail_the_others_in_their_rounds() {
    let dir = temp_dir();
    let cluster = with_abandoned_commit(dir.path());
    let client = client_at(&cluster[1].address);
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        for prefix in [b"a", b"\xF0"] {
            let impatient = client.with_timeout(Duration::from_millis(100));
            let is_over = &is_over;
            scope.spawn(move || {
                while !is_over.load(Relaxed) {
                    assert!(impatient.snapshot_blocking(&[KeyRange::prefix(prefix[..].into())]).is_err());
                }
            });
        }
        let healthy =
            (0..200).try_for_each(|_| client.snapshot_blocking(&[KeyRange::prefix("b".into())]).map(drop));
        is_over.store(true, Relaxed);
        healthy.unwrap();
    });
}

#[test]
fn recovery_reports_and_aborts_staged_commit_with_lost_part() {
    let dir = temp_dir();
    let mut cluster = with_abandoned_commit(dir.path());
    cluster[2].kill();
    let survivors = [&cluster[1].address];
    let mut options = RecoveryOptions::lost([2]);
    let plan = Connector::default().plan_recovery(&survivors, &options).unwrap();
    assert_eq!(plan.parts_in_doubt, [(vec![0xF0].into(), "a".into())]);

    options.found_empty.push(plan.missing[0].start.to_vec());
    Connector::default().recover(&survivors, &options, |_| {}).unwrap();
    client_at(&cluster[1].address).put_blocking("a", "unlocked").unwrap();
}
