//! Tests transactions, cross-shard batches and snapshots as an application uses them, with embedded and remote clients.

pub mod backups;
mod contention;
mod costs;
mod kills;
mod large_calls;
mod layers;
mod long_shard_lists;
mod mutations;
mod outcomes;
mod read_calls;
mod reading;
mod restores;
mod shared_snapshots;
mod snapshot_writes;
mod stuck_locks;
mod unattended_backups;
mod unlocked_reads;

use crate::api::clients;
use crate::fixture::{
    GUARD, MinimalMachine, await_that, block_on, holds, retry_until, side_by_side, start_cluster, temp_dir,
};
use floe::testing::Cluster;
use floe::{
    Bytes, Client, CommandError, CommitOutcome, Engine, KeyRange, ReadError, Row, ScanOptions, TransactError,
    Transaction, WriteBatch, WriteError,
};
use floe_checker::random::Random;
use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::mpsc::{self, TryRecvError};
use std::thread;
use std::time::Duration;

fn cluster(nodes: u64, store: &str) -> Cluster {
    start_cluster(nodes, |builder| builder.boundaries(["g", "n", "t"]).set("store.kind", store))
}

fn pairs(rows: Vec<Row>) -> Vec<(Bytes, Bytes)> {
    rows.into_iter().map(|row| (row.key, row.value.value)).collect()
}

fn all_rows(client: &Client) -> Vec<(Bytes, Bytes)> {
    pairs(client.with_timeout(GUARD).scan_blocking(ScanOptions::default()).unwrap())
}

fn number(value: &[u8]) -> i64 {
    str::from_utf8(value).unwrap().parse().unwrap()
}

fn total(rows: Vec<Row>) -> i64 {
    rows.iter().map(|row| number(&row.value.value)).sum()
}

/// Runs `test` while another thread keeps moving amounts between counters in four shards. Their total stays 0.
fn beside_transfers(client: &Client, test: impl FnOnce()) {
    let client = client.exactly_once();
    let mut transfer = WriteBatch::new();
    transfer.add("a", 3).add("h", -1).add("o", -1).add("z", -1);
    let run = move || client.write_across_blocking(&transfer).unwrap().committed().unwrap();
    run();
    thread::scope(|scope| {
        // A panic drops the sender too.
        let (_running, stop) = mpsc::channel::<()>();
        scope.spawn(move || {
            while stop.try_recv() == Err(TryRecvError::Empty) {
                run();
            }
        });
        test();
    });
}

/// Makes the first attempt of a call conflict, by reading a key before and after a put.
pub fn conflict_once(tx: &Transaction, writer: &Client, key: &str) -> Result<(), TransactError> {
    if tx.previous_conflict().is_some() {
        return Ok(());
    }
    tx.get_blocking(key)?;
    writer.exactly_once().put_blocking(key, "").unwrap();
    Err(tx.get_blocking(key).expect_err("the key has changed"))
}

#[test]
fn single_node_accepts_transaction_as_first_call() {
    let dir = temp_dir();
    for start in 1..=2 {
        let engine = Engine::builder(dir.path()).open().unwrap();
        let starts = block_on(engine.client().transact(|tx| async move {
            tx.add("starts", 1);
            tx.get("starts").await
        }));
        assert_eq!(starts, Ok(Some(start.to_string().into())));
        assert_eq!(engine.metrics().transaction_commits, 1);
    }
}

#[test]
fn cross_shard_batch_is_atomic_and_reports_failed_condition() {
    let cluster = cluster(3, "lsm");
    for client in clients(&cluster) {
        let across = |batch: &WriteBatch| client.write_across_blocking(batch);
        let mut batch = WriteBatch::new();
        batch.delete_range("", "zz").put("a", "text").add("h", 2).add("h", 3).put("z", "1");
        assert!(
            client.write_blocking(&batch).unwrap_err().to_string().contains("`write_across` or `transact`")
        );
        assert_eq!(across(&batch), Ok(CommitOutcome::Committed));
        let rows = all_rows(&client);
        assert_eq!(
            rows,
            [("a", "text"), ("h", "5"), ("z", "1")].map(|(key, value)| (key.into(), value.into()))
        );
        let failed = |condition| Ok(CommitOutcome::ConditionFailed { condition });
        assert_eq!(
            across(WriteBatch::new().if_equals("z", "1").if_absent("h").put("a", "").put("o", "")),
            failed(1)
        );
        assert_eq!(across(WriteBatch::new().if_absent("o").add("z", 1).add("a", 1)), failed(2));
        assert_eq!(across(WriteBatch::new().delete_range("a", "")), Err(CommandError::EndlessRange.into()));
        assert_eq!(across(&WriteBatch::new()), Err(CommandError::EmptyBatch.into()));
        assert_eq!(all_rows(&client), rows);
    }
}

/// Runs random operations, including savepoints and rollbacks, on both a transaction and a `BTreeMap`. Every read must
/// agree with the map.
#[test]
fn transaction_reads_its_own_writes_like_a_map() {
    side_by_side(["lsm", "memory"], |store| {
        let cluster = cluster(1, store);
        let mut random = Random::new(7);
        let mut stored = BTreeMap::<Bytes, Bytes>::new();
        let clients = clients(&cluster);
        for round in 0..150 {
            let tx = clients[round % 2].begin();
            let mut map = stored.clone();
            let mut saved = vec![(tx.savepoint(), map.clone())];
            for _ in 0..random.below(30) {
                let first = b'a' + random.below(26) as u8;
                let [key, end] =
                    [first, first + 1 + random.below(12) as u8].map(|byte| Bytes::from(vec![byte]));
                match random.below(16) {
                    0..4 => {
                        tx.put(&key, round.to_string());
                        map.insert(key, round.to_string().into());
                    }
                    4 => {
                        tx.delete(&key);
                        map.remove(&key);
                    }
                    5 => {
                        tx.delete_range(&key, &end);
                        map.retain(|row, _| *row < key || *row >= end);
                    }
                    6 | 7 => {
                        tx.add(&key, 3);
                        let sum = map.get(&key).map_or(0, |value| number(value)) + 3;
                        map.insert(key, sum.to_string().into());
                    }
                    8 => assert_eq!(tx.get_blocking(&key).unwrap().as_ref(), map.get(&key)),
                    9 => assert_eq!(
                        tx.get_many_blocking([&end, &key]).unwrap(),
                        [end, key].map(|key| map.get(&key).cloned())
                    ),
                    10 => saved.push((tx.savepoint(), map.clone())),
                    11 => {
                        saved.truncate(1 + random.index(saved.len()));
                        let (savepoint, map_at_savepoint) = saved.last().unwrap();
                        tx.rollback_to(savepoint).unwrap();
                        map.clone_from(map_at_savepoint);
                    }
                    _ => {
                        let [start, end] =
                            [key, end].map(|bound| if random.percent(30) { Bytes::new() } else { bound });
                        let range = KeyRange { start, end };
                        let limit = random.index(6);
                        let reverse = random.percent(50);
                        let mut expected =
                            Vec::from_iter(map.clone().into_iter().filter(|(key, _)| range.contains(key)));
                        expected.sort_by(|one, other| if reverse { other.cmp(one) } else { one.cmp(other) });
                        expected.truncate(if limit == 0 { usize::MAX } else { limit });
                        let options = ScanOptions { start: range.start, end: range.end, limit, reverse };
                        assert_eq!(pairs(tx.scan_blocking(options).unwrap()), expected, "round {round}");
                    }
                }
            }
            if random.percent(80) {
                tx.commit_blocking().unwrap();
                stored = map;
            }
            assert_eq!(all_rows(&clients[0]), Vec::from_iter(stored.clone()), "round {round}");
        }
    });
}

#[test]
fn conflict_fails_later_reads_and_reruns_closure_whatever_it_returns() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    let mut runs = 0;
    let result = client.transact_blocking(|tx| {
        runs += 1;
        tx.put(format!("run {runs}"), "");
        tx.scan_blocking(ScanOptions::prefix("a"))?;
        if runs < 4 {
            // From the second run on, this put waits until the transaction's claim has expired.
            client.put_blocking(format!("a{runs}"), "").unwrap();
            client.put_blocking("z", "").unwrap();
        }
        if runs < 3 {
            assert_eq!(
                [tx.get_blocking("z"), tx.get_blocking(format!("run {runs}"))],
                [const { Err(TransactError::Conflict) }; 2]
            );
        }
        if runs == 1 { Err(TransactError::NotACounter("its own".into())) } else { Ok(runs) }
    });
    assert_eq!(result, Ok(4));
    assert_eq!(
        pairs(client.scan_blocking(ScanOptions::prefix("run")).unwrap()),
        [("run 4".into(), Bytes::new())]
    );
}

#[test]
fn change_in_any_scanned_page_fails_commit_despite_many_deleted_rows() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    let mut puts = WriteBatch::new();
    let mut deletes = WriteBatch::new();
    for at in 0..100_000 {
        puts.put(format!("b{at}"), "");
        deletes.delete(format!("b{at}"));
    }
    for key in ["a", "c", "d", "e"] {
        puts.put(key, vec![0; 600 << 10]);
    }
    for batch in [puts, deletes].iter() {
        client.write_blocking(batch).unwrap().written().unwrap();
    }
    for (changed, reverse) in
        [("f", false), ("a", false), ("e", false), ("f", true), ("a", true), ("d", true)]
    {
        let tx = client.begin();
        assert_eq!(
            tx.scan_blocking(ScanOptions { reverse, ..ScanOptions::range("a", "f") }).unwrap().len(),
            4
        );
        tx.put("z", "");
        client.put_blocking(changed, vec![0; 600 << 10]).unwrap();
        assert_eq!(
            tx.commit_blocking().err(),
            (changed != "f").then_some(TransactError::Conflict),
            "{changed}"
        );
    }
}

#[test]
fn transaction_works_at_its_limits_and_reports_the_exceeded_one() {
    let cluster = cluster(3, "lsm");
    let client = cluster.connect().unwrap().with_timeout(GUARD);
    let run = |body: &dyn Fn(&floe::Transaction)| {
        client.transact_blocking(|tx| {
            body(&tx);
            Ok::<_, TransactError>(())
        })
    };
    let rejection = |body: &dyn Fn(&floe::Transaction)| run(body).unwrap_err().to_string();
    run(&|tx| (0..=10_000).for_each(|at| tx.put(format!("{}{at}", ["a", "h"][at % 2]), vec![1; 370])))
        .unwrap();
    let rewrite = |tx: &floe::Transaction, limit| {
        tx.put("z".repeat(floe::KEY_BYTES_MAX), "");
        for row in tx.scan_blocking(ScanOptions::default().limit(limit)).into_iter().flatten() {
            tx.put(row.key, "x");
        }
    };
    run(&|tx| rewrite(tx, 10_000)).unwrap();
    run(&|tx| rewrite(tx, 0)).unwrap();
    let fill = |tx: &floe::Transaction, keys: &[&'static str]| {
        for key in keys.iter() {
            tx.put(*key, vec![0; 3 << 20]);
        }
    };
    run(&|tx| fill(tx, &["c", "o1", "o2", "o3", "o4"])).unwrap();
    assert!(
        rejection(&|tx| fill(tx, &["c1", "c2", "o1", "o2"]))
            .contains("only one shard may receive more than 4194304")
    );
    assert!(rejection(&|tx| fill(tx, &["1", "2", "3", "4", "5", "6"])).contains("at most 16777216"));
    assert!(rejection(&|tx| tx.put("a", vec![0; floe::VALUE_BYTES_MAX + 1])).starts_with("too large"));
    assert!(
        rejection(&|tx| (0..5000).for_each(|at| tx.delete_prefix(format!("{at}/")))).contains("at most 4096")
    );
    assert!(rejection(&|tx| (0..2000).for_each(|at| tx.add(at.to_string(), 1))).contains("at most 1024"));
    assert!(rejection(&|tx| tx.put("", "")).contains("at least one byte"));
    assert_eq!(
        run(&|tx| ["z", "a0", "b"].into_iter().for_each(|key| tx.add(key, 1))),
        Err(TransactError::NotACounter("a0".into()))
    );
}

#[test]
fn snapshot_is_stable_through_writes_and_splits_and_rejects_outside_keys() {
    let mut cluster = cluster(3, "lsm");
    let range = |start: &'static str, end: &'static str| KeyRange { start: start.into(), end: end.into() };
    for (client, boundary) in clients(&cluster).into_iter().zip(["c", "i"]) {
        for key in ["a", "b", "d", "h", "j", "z"] {
            client.put_blocking(key, vec![1; 600 << 10]).unwrap();
        }
        let before = all_rows(&client);
        let snapshot = block_on(client.snapshot(&[range("y", ""), range("e", "k"), range("", "f")])).unwrap();
        client.write_across_blocking(WriteBatch::new().delete_range("", "zz")).unwrap().committed().unwrap();
        client.split_blocking(boundary).unwrap();
        assert!(pairs(block_on(snapshot.scan(ScanOptions::range("", "k"))).unwrap()) == before[..5]);
        let reversed = pairs(snapshot.scan_blocking(ScanOptions::range("", "k").reverse().limit(4)).unwrap());
        assert!(reversed.iter().rev().eq(&before[1..5]));
        assert_eq!(
            [snapshot.get_blocking("z"), snapshot.get_blocking("c")].map(|value| value.unwrap().is_some()),
            [true, false]
        );
        assert_matches!(snapshot.get_blocking("k"), Err(ReadError::Refused(why)) if why.contains("outside"));
        let held = || cluster.engines().map(|engine| engine.metrics().snapshots_held).sum::<u64>();
        await_that("the snapshot is counted", || held() > 0);
        drop(snapshot);
        retry_until(Duration::from_secs(20), Duration::from_millis(20), || {
            holds(held(), |count| *count == 0)
        });
    }
    let snapshot = cluster.connect().unwrap().snapshot_blocking(&[KeyRange::all()]).unwrap();
    for node in 1..=3 {
        cluster.restart(node).unwrap();
    }
    assert_eq!(snapshot.scan_blocking(ScanOptions::default()), Err(ReadError::SnapshotGone));
}

#[test]
fn custom_state_machine_rejects_transactions() {
    let dir = temp_dir();
    let engine = Engine::builder(dir.path())
        .machine_factory(std::sync::Arc::new(|_| Box::new(MinimalMachine(Default::default()))))
        .open()
        .unwrap();
    let refused = engine.client().write_across_blocking(WriteBatch::new().put("a", ""));
    assert_matches!(&refused, Err(WriteError::Refused(why)) if why.contains("transactions"));
}
