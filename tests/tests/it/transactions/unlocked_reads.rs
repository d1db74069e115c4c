//! Tests that a transaction reads old rows from other processes and nodes without a lock. A lock would show in the
//! requests that reach a core, because it has to be released.

use super::cluster;
use crate::fixture::{core_requests, eventually, holds};
use floe::testing::Cluster;
use floe::{Bytes, Client, TransactError, Transaction};
use std::time::Duration;

/// The keys of three shards, of which the last is absent. The values are a short one, and a long one for `h2`.
const KEYS: [&str; 5] = ["a", "h1", "h2", "z", "z-absent"];

fn value_of(key: &str) -> Option<Bytes> {
    let len = if key == "h2" { 10_000 } else { 1 };
    (key != "z-absent").then(|| key.repeat(len).into())
}

/// Starts three nodes with the rows. Returns them and a node that does not lead the shard of `a`.
fn filled_cluster() -> (Cluster, u64) {
    let cluster = cluster(3, "lsm");
    for key in KEYS {
        if let Some(value) = value_of(key) {
            cluster.client(1).put_blocking(key, value).unwrap();
        }
    }
    let follower = eventually(|| (1..=3).find(|&node| !leads(&cluster, node, "a")).ok_or("no follower"));
    (cluster, follower)
}

fn leads(cluster: &Cluster, node: u64, key: &str) -> bool {
    let engine = cluster.engine(node);
    let shard = engine.client().shard_of(key);
    engine.leaders().into_iter().any(|(led, leader)| led == shard && leader == Some(engine.node()))
}

/// Runs a read-only transaction, and returns how many requests have reached the cores of the nodes that received them.
fn core_requests_of(cluster: &Cluster, client: &Client, read: impl Fn(&Transaction)) -> u64 {
    let total = || cluster.engines().map(core_requests).sum::<u64>();
    let before = total();
    let tx = client.begin();
    read(&tx);
    tx.commit_blocking().unwrap();
    // Nobody waits for the release of a lock.
    std::thread::sleep(Duration::from_millis(100));
    total() - before
}

#[test]
fn remote_client_reads_old_rows_without_any_request_to_a_core() {
    let (cluster, _) = filled_cluster();
    let client = cluster.connect().unwrap();
    let read = |tx: &Transaction| {
        for key in KEYS {
            assert_eq!(tx.get_blocking(key), Ok(value_of(key)), "{key}");
        }
        assert_eq!(tx.get_many_blocking(KEYS), Ok(KEYS.map(value_of).to_vec()));
    };
    eventually(|| holds(core_requests_of(&cluster, &client, read), |requests| *requests == 0));

    let read_for_update = |tx: &Transaction| assert_eq!(tx.get_for_update_blocking("a"), Ok(value_of("a")));
    assert!(core_requests_of(&cluster, &client, read_for_update) >= 2, "a read with a lock, and its release");
}

#[test]
fn embedded_client_reads_old_rows_of_another_node_with_one_request_and_no_release() {
    let (cluster, follower) = filled_cluster();
    let client = cluster.client(follower);
    let get = |tx: &Transaction| assert_eq!(tx.get_blocking("a"), Ok(value_of("a")));
    let get_many =
        |tx: &Transaction| assert_eq!(tx.get_many_blocking(["b", "a"]), Ok(vec![None, value_of("a")]));
    for read in [&get as &dyn Fn(&Transaction), &get_many] {
        eventually(|| {
            let forwarded = u64::from(!leads(&cluster, follower, "a"));
            holds(core_requests_of(&cluster, &client, read), |requests| *requests == forwarded)
        });
    }
}

#[test]
fn unlocked_read_conflicts_with_a_later_write_and_survives_an_unrelated_one() {
    let (cluster, follower) = filled_cluster();
    let writer = cluster.client(1);
    for client in [cluster.connect().unwrap(), cluster.client(follower)] {
        // Begins a transaction that has read `a` without a lock.
        let begin = || {
            let read = |tx: &Transaction| drop(tx.get_blocking("a").unwrap());
            eventually(|| holds(core_requests_of(&cluster, &client, read), |requests| *requests <= 1));
            let tx = client.begin();
            read(&tx);
            tx
        };

        let tx = begin();
        writer.put_blocking("z", "unrelated").unwrap();
        assert_eq!(tx.get_blocking("z"), Ok(Some("unrelated".into())));
        tx.put("h1", "");
        assert_eq!(tx.commit_blocking(), Ok(()));

        let tx = begin();
        writer.put_blocking("a", "first").unwrap();
        tx.put("h1", "");
        assert_eq!(tx.commit_blocking(), Err(TransactError::Conflict));

        // Both reads are served by views, and only their ages show that they may be inconsistent.
        let tx = begin();
        writer.put_blocking("a", "second").unwrap();
        writer.put_blocking("b", "second").unwrap();
        drop(begin());
        assert_eq!(tx.get_blocking("b"), Err(TransactError::Conflict));
    }
}
