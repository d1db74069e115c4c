//! Tests atomic mutations and versionstamped keys, with embedded, remote and exactly-once clients.

mod rebuilt_replicas;

use super::restores::{backup_of, restored};
use super::{all_rows, cluster};
use crate::api::clients;
use crate::data::watches::next;
use crate::fixture::{GUARD, Processes, await_that, eventually, side_by_side, temp_dir};
use floe::watch::{Change, Event};
use floe::{
    BATCH_BYTES_MAX, Bytes, Client, CommandError, CommitOutcome, Engine, Mutation, ScanOptions,
    TransactError, Transaction, WriteBatch, WriteError, WriteOutcome,
};
use std::assert_matches;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

const INCREMENT: Mutation = Mutation::AddI64 { offset: 1, amount: 1 };

fn counter(count: i64) -> Option<Bytes> {
    Some([b"t", &count.to_le_bytes()[..]].concat().into())
}

fn run(client: &Client, body: impl Fn(&Transaction)) -> Result<(), TransactError> {
    client.transact_blocking(|tx| {
        body(&tx);
        Ok(())
    })
}

#[test]
fn concurrent_mutations_all_apply_without_conflicts() {
    side_by_side(["lsm", "memory"], |store| {
        let cluster = cluster(3, store);
        let [embedded, remote] = clients(&cluster).map(|client| client.with_timeout(GUARD));
        for key in ["a", "z"] {
            embedded.put_blocking(key, "t").unwrap();
        }
        let attempts = AtomicUsize::new(0);
        let increment = |tx: &Transaction| {
            attempts.fetch_add(1, Relaxed);
            tx.mutate("a", INCREMENT);
            tx.mutate("z", INCREMENT);
            tx.mutate("z", INCREMENT);
        };
        std::thread::scope(|scope| {
            for client in [embedded.clone(), remote.clone(), remote.exactly_once()] {
                scope.spawn(move || {
                    for _ in 0..20 {
                        run(&client, increment).unwrap();
                    }
                });
            }
        });
        assert_eq!(["a", "z"].map(|key| embedded.get_blocking(key).unwrap()), [counter(60), counter(120)]);
        assert_eq!(attempts.into_inner(), 60);
    });
}

#[test]
fn write_with_mutations_returns_version_and_sums() {
    side_by_side(["lsm", "memory"], |store| {
        let cluster = cluster(3, store);
        let [embedded, remote] = clients(&cluster).map(|client| client.with_timeout(GUARD));
        embedded.put_blocking("a", "t").unwrap();
        // Short and long commands take different paths through the gateway.
        let calls = [embedded.exactly_once(), remote.exactly_once(), embedded, remote]
            .into_iter()
            .flat_map(|client| [(client.clone(), 1), (client, 100_000)]);
        for ((client, value_bytes), count) in calls.zip(1..) {
            let mut batch = WriteBatch::new();
            batch.add("b", 1).mutate("a", INCREMENT).put("c", vec![0; value_bytes]).add("d", -2);
            let receipt = client.write_with_sums(&batch).wait().unwrap();
            assert_eq!(receipt.sums, [count, -2 * count]);
            let row = client.get_versioned_blocking("a").unwrap().unwrap();
            assert_eq!(receipt.outcome, WriteOutcome::Written { version: row.version });
            assert_eq!(Some(row.value), counter(count));

            let failed = client.write_blocking(batch.if_version("a", row.version).if_absent("b"));
            assert_eq!(failed, Ok(WriteOutcome::ConditionFailed { condition: 1 }));
            let endless =
                client.write_blocking(WriteBatch::new().mutate("z", INCREMENT).delete_range("y", ""));
            assert_eq!(endless, Err(CommandError::EndlessRange.into()));
        }
    });
}

#[test]
fn batch_with_mutations_succeeds_at_exact_size_limit() {
    let batch_with = |padding: usize| {
        let mut batch = WriteBatch::new();
        batch.mutate("a", INCREMENT).put("b", vec![0; 8 << 20]).put("c", vec![0; padding]);
        for row in 0..1000 {
            batch.put(format!("d{row}"), "");
        }
        batch
    };
    let full = batch_with(BATCH_BYTES_MAX - batch_with(0).size_bytes());
    let cluster = cluster(1, "memory");
    let client = cluster.connect().unwrap().with_timeout(GUARD).exactly_once();
    client.put_blocking("a", "t").unwrap();
    client.write_blocking(&full).unwrap().written().unwrap();
    assert_eq!(client.get_blocking("a"), Ok(counter(1)));
}

#[test]
fn new_node_accepts_mutation_as_first_call() {
    let dir = temp_dir();
    for start in 1..=2 {
        let engine = Engine::builder(dir.path()).open().unwrap();
        let client = engine.client().with_timeout(GUARD);
        client
            .write_blocking(WriteBatch::new().mutate("a", Mutation::Append("x".into())))
            .unwrap()
            .written()
            .unwrap();
        assert_eq!(client.get_blocking("a"), Ok(Some("x".repeat(start).into())));
    }
}

#[test]
fn write_with_mutations_is_rerouted_after_split_and_merge() {
    let cluster = cluster(1, "lsm");
    let admin = cluster.client(1).with_timeout(GUARD).admin();
    let connect = || {
        let client = cluster.connect().unwrap().with_timeout(GUARD);
        client.put_blocking("e", "t").unwrap();
        client
    };
    let stale = [connect(), connect().exactly_once()];
    let spanning = connect();
    let increment = |client: &Client| client.write_blocking(WriteBatch::new().mutate("e", INCREMENT));

    admin.split_blocking("c").unwrap();
    for client in &stale {
        increment(client).unwrap().written().unwrap();
    }
    let both = spanning.write_blocking(WriteBatch::new().put("a", "").mutate("e", INCREMENT));
    assert_eq!(both, Err(WriteError::SpansShards { boundary: "c".into() }));
    admin.merge_blocking("c").unwrap();
    for client in &stale {
        increment(client).unwrap().written().unwrap();
    }
    assert_eq!(all_rows(&spanning), [("e".into(), counter(4).unwrap())]);
}

/// The writes share their keys with transactions, so they also have to wait for locks.
#[test]
fn exactly_once_mutations_apply_once_under_kills_and_splits() {
    let dir = temp_dir();
    let mut cluster = Processes::start(dir.path(), 3, "shards = 1");
    let client = cluster.client().with_timeout(GUARD).exactly_once();
    client.write_blocking(WriteBatch::new().put("a", "t").put("z", "t")).unwrap().written().unwrap();
    let writes = AtomicUsize::new(0);
    let commits = AtomicUsize::new(0);
    let has_ended = AtomicBool::new(false);
    let repeat = |count: &AtomicUsize, call: &dyn Fn()| {
        while !has_ended.load(Relaxed) {
            call();
            count.fetch_add(1, Relaxed);
        }
    };
    let write =
        || _ = client.write_blocking(WriteBatch::new().mutate("z", INCREMENT)).unwrap().written().unwrap();
    let commit =
        || run(&client, |tx| ["a", "z"].into_iter().for_each(|key| tx.mutate(key, INCREMENT))).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| repeat(&writes, &write));
        }
        scope.spawn(|| repeat(&commits, &commit));
        let faults = scope.spawn(|| {
            for (node, boundary) in [(1, "m"), (2, "x"), (3, "y")] {
                eventually(|| client.admin().split_blocking(boundary));
                let before = writes.load(Relaxed);
                await_that("writes continue", || writes.load(Relaxed) > before + 50);
                cluster[node].kill();
                cluster[node].start();
            }
        });
        let result = faults.join();
        has_ended.store(true, Relaxed);
        result.unwrap();
    });
    let [writes, commits] = [writes, commits].map(|count| count.into_inner() as i64);
    assert_eq!(
        ["a", "z"].map(|key| client.get_blocking(key).unwrap()),
        [counter(commits), counter(writes + commits)]
    );
}

#[test]
fn transaction_reads_its_own_mutations() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    client
        .write_blocking(WriteBatch::new().put("a1", "x").put("a2", "y").put("a3", "b"))
        .unwrap()
        .written()
        .unwrap();
    let tx = client.begin();
    tx.mutate("a1", Mutation::CompareAndDelete("x".into()));
    tx.mutate("a2", Mutation::CompareAndDelete("x".into()));
    tx.mutate("a3", Mutation::Max("c".into()));
    let savepoint = tx.savepoint();
    tx.mutate("a3", Mutation::Append("undone".into()));
    tx.rollback_to(&savepoint).unwrap();
    tx.put("a4", "t");
    tx.mutate("a4", INCREMENT);
    assert!(tx.try_add("a3", 1).unwrap_err().to_string().contains("both an addition and a mutation"));

    let keys = ["a1", "a2", "a3", "a4"];
    let expected = vec![None, Some("y".into()), Some("c".into()), counter(1)];
    assert_eq!((tx.get_many_blocking(keys), tx.count_blocking("a".."b")), (Ok(expected.clone()), Ok(3)));
    tx.commit_blocking().unwrap();
    assert_eq!(keys.map(|key| client.get_blocking(key).unwrap()), &expected[..]);
}

#[test]
fn oversized_mutation_result_fails_whole_commit() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    client.put_blocking("z", vec![0; 1 << 20]).unwrap();
    let grow = || Mutation::Append("x".into());
    let result = run(&client, |tx| {
        tx.put("a", "");
        tx.mutate("z", grow());
    });
    assert_matches!(&result, Err(TransactError::TooLarge(why)) if why.contains("key \"z\""));

    let mut batch = WriteBatch::new();
    batch.if_absent("a").add("a", 1).mutate("z", grow());
    assert_eq!(client.write_across_blocking(&batch), Ok(CommitOutcome::ConditionFailed { condition: 2 }));
    assert_eq!(client.get_blocking("a"), Ok(None));
    let in_one_shard = client.write_blocking(WriteBatch::new().add("y", 1).mutate("z", grow()));
    assert_matches!(in_one_shard, Err(floe::WriteError::Refused(why)) if why.contains("mutation 1 "));
    assert_eq!(client.get_blocking("y"), Ok(None));
    let far = Mutation::AddI64 { offset: u32::MAX, amount: 1 };
    assert_matches!(client.begin().try_mutate("a", far), Err(TransactError::TooLarge(_)));
}

#[test]
fn consumer_sees_all_appends_in_order_while_prefix_splits() {
    const PRODUCERS: usize = 50;
    const EACH: usize = 10;
    let cluster = cluster(3, "lsm");
    let [embedded, remote] = clients(&cluster).map(|client| client.with_timeout(GUARD));
    let attempts = AtomicUsize::new(0);
    let produce = |producer: usize, client: Client| {
        Vec::from_iter((0..EACH).map(|number| {
            let value = format!("{producer}/{number}");
            let key = client.transact_blocking(|tx| {
                attempts.fetch_add(1, Relaxed);
                tx.put(format!("a{producer}"), value.clone());
                Ok::<_, TransactError>(tx.append("queue/", value.clone()))
            });
            (key.unwrap().get().unwrap(), Bytes::from(value))
        }))
    };

    std::thread::scope(|scope| {
        let clients = [embedded.clone(), remote.clone(), remote.exactly_once()].into_iter().cycle();
        let producers = Vec::from_iter(
            (0..PRODUCERS).zip(clients).map(|(at, client)| scope.spawn(move || produce(at, client))),
        );
        // The consumer never looks back, so it would miss a row that appeared behind its cursor.
        let mut seen = Vec::<(Bytes, Bytes)>::new();
        let mut has_split = false;
        let mut is_last_scan = false;
        while !std::mem::replace(&mut is_last_scan, producers.iter().all(|producer| producer.is_finished())) {
            let cursor = seen.last().map_or(b"queue/".to_vec(), |(key, _)| [key, &[0][..]].concat());
            let rows = embedded.scan_blocking(ScanOptions::range(cursor, "queue0")).unwrap();
            seen.extend(rows.into_iter().map(|row| (row.key, row.value.value)));
            if !has_split && seen.len() >= PRODUCERS {
                embedded.admin().split_blocking(&seen[PRODUCERS / 2].0).unwrap();
                has_split = true;
            }
        }

        let mut appended = Vec::new();
        for producer in producers {
            let own = producer.join().unwrap();
            assert!(own.is_sorted());
            appended.extend(own);
        }
        appended.sort();
        assert_eq!(seen, appended);
    });
    assert_eq!(attempts.into_inner(), PRODUCERS * EACH);
}

#[test]
fn impossible_append_fails_with_reason() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    let tx = client.begin();
    let first = tx.append("q", "");
    let savepoint = tx.savepoint();
    let undone = tx.append("q", "");
    tx.append("other", "");
    assert!(tx.get_blocking("a").unwrap_err().to_string().contains("only one prefix"));
    tx.rollback_to(&savepoint).unwrap();
    let second = tx.append("q", "");
    tx.commit_blocking().unwrap();
    assert!(first.get().is_some() && first.get() < second.get() && undone.get().is_none());

    // This boundary lies among the versions that the shard has yet to reach.
    client.admin().split_blocking(b"q\0\0\x01").unwrap();
    let rejected = run(&client, |tx| drop(tx.append("q", ""))).unwrap_err();
    assert!(rejected.to_string().contains("merge those shards"), "{rejected}");
}

/// With a thousand evenly divided shards, every prefix of one byte has such boundaries.
#[test]
fn appends_stay_ordered_when_shard_boundary_is_inside_prefix() {
    let cluster = cluster(1, "lsm");
    let [embedded, remote] = clients(&cluster).map(|client| client.with_timeout(GUARD));
    let mut keys = vec![append(&embedded)];
    for boundary in [b"queue/m", b"queue/\x01"] {
        embedded.admin().split_blocking(boundary).unwrap();
        keys.extend([&embedded, &remote, &remote.exactly_once()].map(append));
    }
    assert!(embedded.scan_prefix("queue/").keys_only().into_iter().map(Result::unwrap).eq(keys));
}

#[test]
fn only_shard_of_appends_may_receive_more_than_four_mebibytes() {
    let cluster = cluster(1, "lsm");
    for (key, fits) in [("a", false), ("p", true)] {
        let tx = cluster.client(1).with_timeout(GUARD).begin();
        tx.append("q", "");
        tx.put(key, vec![7; 5 << 20]);
        assert_eq!(tx.usage().locked_part_bytes.remaining() > 0, fits, "{key}");
        match tx.commit_blocking() {
            Ok(()) => assert!(fits),
            Err(error) => assert!(!fits && error.to_string().contains("shard of the appends"), "{error}"),
        }
    }
}

#[test]
fn no_op_mutation_does_not_change_row_version() {
    let cluster = cluster(1, "lsm");
    let no_ops = [
        Mutation::CompareAndDelete("another owner".into()),
        Mutation::Max("a".into()),
        Mutation::Min("z".into()),
        Mutation::Append("".into()),
        Mutation::AddI64 { offset: 0, amount: 0 },
    ];
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        // The value is too large for a mutation to produce, which does not matter if it is not written.
        let version = client.put_blocking("lease", vec![b'o'; 2 << 20]).unwrap();
        for no_op in &no_ops {
            client
                .write_blocking(WriteBatch::new().mutate("lease", no_op.clone()))
                .unwrap()
                .written()
                .unwrap();
            run(&client, |tx| {
                tx.put("a", "");
                tx.mutate("lease", no_op.clone());
            })
            .unwrap();
            assert_eq!(
                client.get_versioned_blocking("lease").unwrap().unwrap().version,
                version,
                "{no_op:?}"
            );
        }
    }
}

#[test]
fn repeated_mutations_of_one_key_count_once_toward_batch_size() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1).with_timeout(GUARD);
    let mut batch = WriteBatch::new();
    for counter in 0..500 {
        for key in ["a", "b"] {
            batch.mutate(key, Mutation::AddI64 { offset: 8 * counter, amount: 1 });
        }
    }
    // Mutations must not be combined across another write of their key.
    let append = |text: &'static str| Mutation::Append(text.into());
    batch.mutate("c", append("1")).put("c", "2").mutate("c", append("3"));
    batch.mutate("d", append("1")).delete_range("d", "e").mutate("d", append("2"));
    batch.mutate("e", append("1")).add("e", 1).mutate("e", append("3"));
    client.write_blocking(&batch).unwrap().written().unwrap();
    let histogram = Bytes::from(1_i64.to_le_bytes().repeat(500));
    let expected = [histogram.clone(), histogram, "23".into(), "2".into(), "23".into()].map(Some);
    assert_eq!(client.get_many_blocking(["a", "b", "c", "d", "e"]).unwrap(), expected);
}

fn append(client: &Client) -> Bytes {
    client.transact_blocking(|tx| Ok::<_, TransactError>(tx.append("queue/", "job"))).unwrap().get().unwrap()
}

#[test]
fn appends_come_after_rows_that_were_imported_from_another_cluster() {
    let cluster = cluster(3, "lsm");
    let client = cluster.connect().unwrap();
    let own = append(&client);
    let prefix = &own[..own.len() - 10];
    for (version, is_across_shards) in [(5_000_u64, false), (9_000, true)] {
        let imported = [prefix, &version.to_be_bytes(), &[0, 0]].concat();
        client.put_blocking(imported.clone(), "imported").unwrap();
        let appended = client.transact_blocking(|tx| {
            if is_across_shards {
                tx.put("\0", "first");
                tx.put("zz", "last");
            }
            Ok::<_, TransactError>(tx.append(prefix.to_vec(), "new"))
        });
        assert!(appended.unwrap().get().unwrap() > imported);
    }
}

#[test]
fn appended_and_mutated_rows_are_watched_and_expire() {
    let cluster = cluster(3, "lsm");
    let client = cluster.connect().unwrap().with_timeout(GUARD).exactly_once();
    client.put_blocking("quota", "t").unwrap();
    let mut events = client.watch_prefix("q").changes_only().into_iter();
    assert_eq!(next(&mut events), Event::CaughtUp);
    let mut expect_put = |key, value| {
        let Event::Changes { changes, .. } = next(&mut events) else { panic!("no change of {key:?}") };
        assert_eq!(changes, [Change::Put { key, value }]);
    };

    let first = append(&client);
    expect_put(first.clone(), "job".into());
    let mut batch = WriteBatch::new();
    batch.if_absent("a").delete("a").mutate("quota", INCREMENT);
    client.write_across_blocking(&batch).unwrap().committed().unwrap();
    expect_put("quota".into(), counter(1).unwrap());
    client.write_blocking(WriteBatch::new().mutate("quota", INCREMENT)).unwrap().written().unwrap();
    expect_put("quota".into(), counter(2).unwrap());

    client.admin().set_ttl_blocking("q".."r", Some(Duration::from_secs(1))).unwrap();
    await_that("the rows expire", || all_rows(&client).is_empty());
    assert!(append(&client) > first);
}

#[test]
fn appends_stay_ordered_through_merge_split_and_restore() {
    side_by_side(["lsm", "memory"], |store| {
        let source = cluster(1, store);
        let client = source.client(1).with_timeout(GUARD);
        // These give the queue's shard higher versions than the neighbor that absorbs it.
        let mut keys = Vec::from_iter((0..40).map(|_| append(&client)));
        client.admin().merge_blocking("n").unwrap();
        keys.push(append(&client));
        client.admin().split_blocking(&keys[40]).unwrap();
        keys.push(append(&client));

        let backup = backup_of(&client);
        // A consumer of the old cluster may have its cursor at this key, which is not in the backup.
        let lost = append(&client);
        let target = restored(backup);
        keys.push(append(&target.client(1).with_timeout(GUARD)));
        assert!(keys[42] > lost);
        assert_eq!(Vec::from_iter(all_rows(&target.client(1)).into_iter().map(|(key, _)| key)), keys);
    });
}
