//! Tests writes with mutations while a shard is rebuilt from a snapshot, a backup or a lone survivor. Each replica
//! computes a mutation from its own rows, so one that missed or repeated an entry would keep a wrong count forever.

use super::{INCREMENT, counter};
use crate::fixture::{GUARD, Processes, await_settled, await_that, client_at, stdout_of_line, temp_dir};
use crate::transactions::restores::{backup_of, restored};
use floe::{Bytes, CheckOptions, Client, WriteBatch};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};

const KEYS: [&str; 2] = ["a", "b"];

/// Starts a cluster of three nodes with one shard, in which both counters are 0.
fn start(dir: &Path, replication: usize) -> (Processes, Client) {
    let mut nodes = Processes::new(dir);
    nodes.add(&format!("--new --set shards=1 --set replication={replication}")).start();
    nodes[1].options = format!("--join {}", nodes[1].address);
    for _ in 0..2 {
        nodes.add_joining("").start();
    }
    let client = client_at(&nodes[1].address).with_timeout(GUARD).exactly_once();
    await_settled(&client, 3);
    for key in KEYS {
        client.put_blocking(key, counter(0).unwrap()).unwrap();
    }
    (nodes, client)
}

fn increment_both(client: &Client) {
    let mut batch = WriteBatch::new();
    batch.mutate(KEYS[0], INCREMENT).mutate(KEYS[1], INCREMENT);
    client.write_blocking(&batch).unwrap().written().unwrap();
}

fn counters(client: &Client) -> [Option<Bytes>; 2] {
    KEYS.map(|key| client.get_blocking(key).unwrap())
}

fn count_of(counter: &Option<Bytes>) -> i64 {
    i64::from_le_bytes(counter.as_ref().unwrap()[1..].try_into().unwrap())
}

/// Runs `action` while eight callers increment both counters, and returns the number of their writes. The action gets a
/// function that waits for more writes, and returns how many have been acknowledged so far.
fn under_load(client: &Client, action: impl FnOnce(&dyn Fn() -> i64) + Send) -> i64 {
    let writes = AtomicI64::new(0);
    let has_ended = AtomicBool::new(false);
    let await_writes = || {
        let before = writes.load(Relaxed);
        await_that("writes continue", || writes.load(Relaxed) > before + 50);
        writes.load(Relaxed)
    };
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                while !has_ended.load(Relaxed) {
                    increment_both(client);
                    writes.fetch_add(1, Relaxed);
                }
            });
        }
        // The action has its own thread, so that the callers also stop if it panics.
        let result = scope.spawn(|| action(&await_writes)).join();
        has_ended.store(true, Relaxed);
        result.unwrap();
    });
    writes.into_inner()
}

#[test]
fn mutations_apply_once_while_sole_replica_moves() {
    let dir = temp_dir();
    let (nodes, client) = start(dir.path(), 1);
    let endpoint = &nodes[1].address;
    stdout_of_line(endpoint, "balance --mode off");
    let writes = under_load(&client, |await_writes| {
        for _ in 0..3 {
            await_writes();
            let from = client.admin().explain(client.shard_of("a")).wait().unwrap().voters[0];
            stdout_of_line(endpoint, &format!("move 1 --from {from} --to {}", from % 3 + 1));
        }
        await_writes();
    });
    assert_eq!(counters(&client), [counter(writes), counter(writes)]);
}

#[test]
fn backup_under_mutation_load_has_whole_batches_and_usable_counters() {
    let dir = temp_dir();
    let (_nodes, client) = start(dir.path(), 3);
    let mut taken = None;
    let writes = under_load(&client, |await_writes| {
        taken = Some((await_writes(), backup_of(&client)));
        await_writes();
    });
    let report = client.admin().check_blocking(&CheckOptions::default(), |_| {}).unwrap();
    assert!(report.findings.is_empty(), "{report:?}");

    let (acknowledged, backup) = taken.unwrap();
    let target = restored(backup);
    let client = target.connect().unwrap().with_timeout(GUARD);
    let saved = count_of(&counters(&client)[0]);
    assert!((acknowledged..writes).contains(&saved), "{saved} is not in {acknowledged}..{writes}");
    increment_both(&client);
    assert_eq!(counters(&client), [counter(saved + 1), counter(saved + 1)]);
}

/// The survivor restarts without a majority, so it cannot ask the meta shard whether mutations are allowed.
#[test]
fn mutations_apply_once_after_recovery_from_lone_survivor() {
    let dir = temp_dir();
    let (mut nodes, client) = start(dir.path(), 3);
    // Every majority now includes node 1, so it has all acknowledged writes.
    nodes.kill(&[3]);
    let before = under_load(&client, |await_writes| _ = await_writes());
    nodes.kill(&[1, 2]);
    nodes[1].start();
    stdout_of_line(&nodes[1].address, "recover --lost 2,3 --accept-loss");

    let after = under_load(&client, |await_writes| {
        for _ in 0..2 {
            await_writes();
            nodes.add_joining("").start();
        }
        await_settled(&client, 3);
        await_writes();
        // Only the replicas that were built from snapshots remain.
        nodes.kill(&[1]);
        await_writes();
    });
    assert_eq!(counters(&client), [counter(before + after), counter(before + after)]);
}
