//! Tests what a database layer needs from a long-running transaction: reads that survive changes of the shards,
//! conditions, the details of conflicts, and writes that report their limits.

use super::{all_rows, cluster};
use crate::api::clients;
use crate::fixture::{GUARD, block_on, eventually, side_by_side};
use floe::testing::Cluster;
use floe::{
    Client, CommandError, Conflict, ConflictReason, KeyRange, Mutation, NodeId, ScanOptions, TransactError,
    Transaction, WriteBatch, WriteError,
};
use std::assert_matches;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// Each of these drops the optimistic locks on the keys from `h` to `m`.
const CHANGES: [&str; 3] = ["split", "merge", "leader"];

fn change_shard(cluster: &Cluster, change: &str) {
    let client = cluster.client(1).with_timeout(GUARD);
    match change {
        "split" => client.admin().split_blocking("k").unwrap(),
        "merge" => client.admin().merge_blocking("k").unwrap(),
        _ => {
            let shard = client.shard_of("m");
            let leader = cluster.engine(1).leaders()[&shard].map_or(1, |node| node.0);
            client.admin().transfer_leadership(shard, NodeId(leader % 3 + 1)).wait().unwrap();
        }
    }
}

/// Reads a row that was written just now, which requires the earlier reads to be validated.
fn read_new_row(tx: &Transaction, client: &Client) -> Result<(), TransactError> {
    client.put_blocking("z", "").unwrap();
    tx.get_blocking("z").map(drop)
}

fn conflict_of(tx: &Transaction) -> String {
    tx.conflict().expect("the transaction must have a conflict").to_string()
}

#[test]
fn reads_survive_splits_merges_and_leader_changes_unless_rows_changed() {
    let cluster = cluster(3, "lsm");
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        for change in CHANGES {
            let mut rows = WriteBatch::new();
            rows.delete_range("g", "n");
            // There are more rows than a leader reads without a background job.
            for at in 0..600 {
                rows.put(format!("{}{at}", ["h", "l"][at % 2]), "");
            }
            for key in ["j1", "j2", "j3", "k1", "k2", "k3", "m"] {
                rows.put(key, "");
            }
            client.write_across_blocking(&rows).unwrap().committed().unwrap();

            let [unaffected, of_key, of_gap, of_range] = [(); 4].map(|()| client.begin());
            assert_eq!(unaffected.count_blocking("h".."m"), Ok(606));
            unaffected.get_many_blocking(["g", "m"]).unwrap();
            of_key.get_many_blocking(["g", "m1"]).unwrap();
            of_gap.count_blocking("m2".."m4").unwrap();
            of_range.count_blocking("j".."l").unwrap();
            change_shard(&cluster, change);
            read_new_row(&unaffected, &client).unwrap();
            unaffected.put("a", change);
            unaffected.commit_blocking().unwrap();

            client
                .write_blocking(WriteBatch::new().put("m1", "").put("m3", "").delete("k2"))
                .unwrap()
                .written()
                .unwrap();
            for tx in [&of_key, &of_gap, &of_range] {
                assert_eq!(read_new_row(tx, &client), Err(TransactError::Conflict), "{change}");
            }
            assert_eq!(conflict_of(&of_key), r#"key "m1" has changed"#);
            assert_eq!(conflict_of(&of_gap), r#"the range "m2".."m4" has changed"#);
            assert!(conflict_of(&of_range).ends_with(r#".."l" has changed"#), "{}", conflict_of(&of_range));
        }
    }
}

#[test]
fn commits_survive_splits_merges_and_leader_changes_unless_scanned_rows_changed() {
    let cluster = cluster(3, "lsm");
    // Every replica checks the smaller scan again, whereas only the leader validates the larger one.
    for (client, count) in clients(&cluster).into_iter().zip([10_200, 10]) {
        let client = client.with_timeout(GUARD);
        let mut rows = WriteBatch::new();
        rows.delete_range("g", "v");
        for at in 0..count {
            rows.put(format!("{}{at}", ["h", "l", "o", "u"][at % 4]), "");
        }
        client.write_across_blocking(&rows).unwrap().committed().unwrap();

        for change in CHANGES {
            let version = client.put_blocking("a", "0").unwrap();
            let [of_version, unaffected, of_range] = [(); 3].map(|()| client.begin());
            for tx in [&of_version, &unaffected, &of_range] {
                assert_eq!(tx.count_blocking("h".."v"), Ok(count as u64));
                tx.add("a", 1);
            }
            of_version.if_version("a", version + 1);
            unaffected.if_version("a", version);
            // Preparing these writes drops the transaction's own locks in the shards that have not changed.
            for key in ["h0", "l1", "o2", "u3"] {
                unaffected.put(key, change);
            }
            change_shard(&cluster, change);

            assert_eq!(
                of_version.commit_blocking(),
                Err(TransactError::WrongVersion("a".into())),
                "{change}"
            );
            assert_eq!(unaffected.commit_blocking(), Ok(()), "{change}, {count} rows");
            assert_eq!(of_range.clone().commit_blocking(), Err(TransactError::Conflict), "{change}");
            assert_eq!(of_range.conflict().unwrap().reason, ConflictReason::RangeChanged);
            assert_eq!(client.get_blocking("a"), Ok(Some("1".into())));
        }
    }
}

#[test]
fn row_inserted_and_deleted_again_conflicts_only_if_observed() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    let [meets_it, misses_it] = [(); 2].map(|()| client.begin());
    for tx in [&meets_it, &misses_it] {
        assert_eq!(tx.get_blocking("a"), Ok(None));
    }
    client.put_blocking("a", "").unwrap();
    assert_eq!(meets_it.get_blocking("a"), Err(TransactError::Conflict));
    client.delete_blocking("a").unwrap();
    assert_eq!((read_new_row(&misses_it, &client), misses_it.conflict()), (Ok(()), None));
}

#[test]
fn if_version_enforces_version_from_earlier_read() {
    let cluster = cluster(1, "lsm");
    for client in clients(&cluster) {
        let version = client.put_blocking("h", "1").unwrap();
        let tx = client.begin();
        let version_of = |key| tx.get_versioned_blocking(key).unwrap().map(|row| (row.version, row.value));
        assert_eq!([version_of("h"), version_of("absent")], [Some((version, "1".into())), None]);
        tx.add("h", 1);
        assert_eq!(version_of("h"), Some((0, "2".into())));

        let mut runs = 0;
        let mut require = |writes: &[&'static str]| {
            client.transact_blocking(|tx| {
                runs += 1;
                tx.get_blocking("o")?;
                let savepoint = tx.savepoint();
                tx.if_version("undone", 1);
                tx.rollback_to(&savepoint)?;
                tx.if_version("h", version);
                for key in writes.iter() {
                    tx.add(*key, 1);
                }
                Ok(())
            })
        };
        let wrong = Err(TransactError::WrongVersion("h".into()));
        assert_eq!([require(&[]), require(&["a", "h"])], [Ok(()), Ok(())]);
        assert_eq!([require(&[]), require(&["a"])], [wrong.clone(), wrong]);
        assert_eq!(runs, 4);
    }
}

#[test]
fn if_absent_fails_commit_without_retry_if_key_exists() {
    let cluster = cluster(1, "lsm");
    for (client, key) in clients(&cluster).into_iter().zip(["h1", "h2"]) {
        let client = client.with_timeout(GUARD);
        let mut runs = 0;
        let mut insert = |reads: &[&str], writes: &[&'static str]| {
            client.transact_blocking(|tx| {
                runs += 1;
                tx.get_many_blocking(reads)?;
                tx.if_absent(key);
                for key in writes {
                    tx.add(*key, 1);
                }
                Ok(())
            })
        };
        assert_eq!([insert(&[], &[]), insert(&["o"], &["a", key])], [Ok(()), Ok(())]);
        let rows = all_rows(&client);
        for reads in [&[][..], &["o"], &[key]] {
            for writes in [&[][..], &[key], &["a", key], &[key, "z"]] {
                assert_eq!(insert(reads, writes), Err(TransactError::AlreadyExists(key.into())));
            }
        }
        assert_eq!((runs, all_rows(&client)), (14, rows));

        let read_only = client.snapshot_blocking(&[KeyRange::all()]).unwrap().begin();
        read_only.if_absent("missing");
        assert_matches!(read_only.commit_blocking(), Err(TransactError::Write(WriteError::Refused(_))));
    }
}

#[test]
fn if_absent_sees_earlier_writes_of_its_transaction() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1).with_timeout(GUARD);
    client.put_blocking("stored", "1").unwrap();
    let insert_after = |key: &'static str, earlier: &dyn Fn(&Transaction)| {
        let tx = client.begin();
        earlier(&tx);
        tx.if_absent(key);
        tx.put(key, "2");
        tx.commit_blocking()
    };
    let exists = |key: &'static str| Err(TransactError::AlreadyExists(key.into()));
    assert_eq!(insert_after("stored", &|tx| tx.delete("stored")), Ok(()));
    assert_eq!(insert_after("stored", &|tx| tx.delete_prefix("s")), Ok(()));
    assert_eq!(insert_after("stored", &|tx| tx.delete_prefix("su")), exists("stored"));
    assert_eq!(insert_after("new", &|tx| tx.put("new", "")), exists("new"));
    assert_eq!(insert_after("new", &|tx| tx.add("new", 1)), exists("new"));
    assert_eq!(insert_after("new", &|tx| tx.mutate("new", Mutation::Max("1".into()))), exists("new"));
    let unknown = insert_after("stored", &|tx| tx.mutate("stored", Mutation::CompareAndDelete("2".into())));
    assert!(unknown.unwrap_err().to_string().contains("read the key"));
    assert!(insert_after("", &|_| {}).is_err());

    // A later delete does not satisfy the condition.
    let tx = client.begin();
    tx.if_absent("stored");
    tx.delete_prefix("s");
    assert_eq!(tx.commit_blocking(), exists("stored"));

    // A rollback undoes conditions, including one that has already failed.
    let tx = client.begin();
    tx.put("new", "3");
    let savepoint = tx.savepoint();
    tx.if_absent("stored");
    tx.if_absent("new");
    assert_eq!(tx.get_blocking("a").map(drop), exists("new"));
    tx.rollback_to(&savepoint).unwrap();
    tx.commit_blocking().unwrap();
    assert_eq!(all_rows(&client), [("new".into(), "3".into()), ("stored".into(), "2".into())]);
}

#[test]
fn if_absent_lets_one_of_concurrent_inserts_commit() {
    let cluster = cluster(1, "lsm");
    let clients = clients(&cluster).map(|client| client.with_timeout(GUARD));
    let commits = AtomicUsize::new(0);
    side_by_side(0..4, |caller| {
        for name in (0..10).map(|name| format!("h{name}")) {
            let inserted = clients[caller % 2].transact_blocking(|tx| {
                tx.get_blocking("o")?;
                tx.put(format!("a{caller}{name}"), "");
                tx.if_absent(&name);
                tx.put(&name, "");
                Ok::<_, TransactError>(())
            });
            match inserted {
                Ok(()) => _ = commits.fetch_add(1, Relaxed),
                Err(error) => assert_eq!(error, TransactError::AlreadyExists(name.into())),
            }
        }
    });
    assert_eq!((commits.into_inner(), all_rows(&clients[0]).len()), (10, 20));
}

#[test]
fn conflicting_key_is_reported_by_commit_and_next_attempt() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    let read_and_lose = |tx: &Transaction| {
        tx.get_many_blocking(["a", "h", "z"]).unwrap();
        tx.put("o", "");
        client.put_blocking("h", "").unwrap();
    };
    let tx = client.begin();
    read_and_lose(&tx);
    assert_eq!((tx.conflict(), tx.clone().commit_blocking()), (None, Err(TransactError::Conflict)));
    let conflict = tx.conflict().unwrap();
    assert_eq!(conflict.reason, ConflictReason::KeyChanged);
    assert_eq!(conflict.keys.as_ref().unwrap().start, "h");

    let previous = client.transact_blocking(|tx| {
        if tx.previous_conflict().is_none() {
            read_and_lose(&tx);
        }
        Ok::<_, TransactError>(tx.previous_conflict().cloned())
    });
    assert_eq!(previous, Ok(Some(conflict)));
}

/// Nobody has written `i` yet, but a call that is ahead in the queue is about to.
#[test]
fn overtaken_transaction_reports_contended_key() {
    fn read_and_write(tx: &Transaction) {
        tx.get_many_blocking(["a", "h", "i", "j", "z"]).unwrap();
        tx.put("a", "");
    }
    // A single attempt finds out at its commit.
    fn single_attempt(client: &Client) -> Option<Conflict> {
        let tx = client.begin();
        read_and_write(&tx);
        tx.clone().commit_blocking().err().and(tx.conflict())
    }
    // `transact` finds out from the responses to its reads.
    fn with_retry(client: &Client) -> Option<Conflict> {
        let previous = client.transact_blocking(|tx| {
            if tx.previous_conflict().is_none() {
                read_and_write(&tx);
            }
            Ok::<_, TransactError>(tx.previous_conflict().cloned())
        });
        previous.unwrap()
    }

    let cluster = cluster(1, "lsm");
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        for run in [single_attempt, with_retry] {
            // On a slow machine, the claim may lapse before the transaction meets it.
            let conflict = eventually(|| {
                let ahead = client.begin();
                ahead.get_for_update_blocking("i").unwrap();
                run(&client).ok_or("no conflict")
            });
            assert_eq!(conflict.to_string(), "the read at key \"i\" was overtaken by another call");
        }
    }
}

#[test]
fn closure_can_request_retries_until_timeout() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1).with_timeout(GUARD);
    let mut reasons = Vec::new();
    let result = client.transact_blocking(|tx| {
        reasons.push(tx.previous_conflict().map(|conflict| conflict.reason));
        tx.put(format!("run {}", reasons.len()), "");
        if reasons.len() < 3 { Err(tx.retry()) } else { Ok(()) }
    });
    assert_eq!(result, Ok(()));
    assert_eq!(reasons, [None, Some(ConflictReason::Requested), Some(ConflictReason::Requested)]);
    assert_eq!(all_rows(&client), [("run 3".into(), "".into())]);

    let impatient = client.with_timeout(Duration::from_millis(50));
    assert_eq!(impatient.transact_blocking(|tx| Err::<(), _>(tx.retry())), Err(TransactError::Conflict));
}

#[test]
fn try_write_beyond_limit_fails_and_other_writes_still_commit() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1).with_timeout(GUARD);
    let tx = client.begin();
    tx.get_blocking("a").unwrap();
    assert!(tx.try_put("", "").is_err() && tx.try_delete("").is_err());

    let added = (0..).take_while(|at| tx.try_add(format!("o{at}"), 1).is_ok()).count();
    assert_eq!((added, tx.usage().additions.remaining(), tx.try_add("o7", 1)), (1024, 0, Ok(())));

    let delete = |at: usize| tx.try_delete_range(format!("h{at}/")..format!("h{at}0"));
    assert_eq!((0..).take_while(|at| delete(*at).is_ok()).count(), 4096);
    assert_eq!((delete(7), tx.usage().range_deletes.used), (Ok(()), 4096));

    // Fill the remaining bytes exactly.
    let put = |at: usize, bytes| tx.try_put(format!("b{at:02}"), vec![0; bytes]);
    let last = (0..).take_while(|at| put(*at, 1 << 20).is_ok()).count();
    let value_bytes = tx.usage().bytes.remaining() - 32 - 3;
    assert_matches!(put(last, value_bytes + 1), Err(TransactError::TooLarge(_)));
    put(last, value_bytes).unwrap();
    let usage = tx.usage();
    assert!(usage.bytes.remaining() == 0 && usage.locked_part_bytes.used < 200_000, "{usage:?}");

    tx.commit_blocking().unwrap();
    assert_eq!(client.get_blocking("o7").unwrap().unwrap(), "2");
    assert_eq!(client.begin().count_blocking(..), Ok(1024 + last as u64 + 1));
}

#[test]
fn rejected_try_append_leaves_transaction_unchanged() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1).with_timeout(GUARD);
    let tx = client.begin();
    assert_matches!(tx.try_append("a/", vec![0; floe::VALUE_BYTES_MAX + 1]), Err(TransactError::TooLarge(_)));
    let mut keys = vec![tx.try_append("h/", "").unwrap()];
    assert!(tx.try_append("a/", "").unwrap_err().to_string().contains("only one prefix"));
    keys.extend(std::iter::from_fn(|| tx.try_append("h/", "").ok()));
    assert_eq!((keys.len(), tx.usage().additions.remaining()), (1024, 0));

    tx.commit_blocking().unwrap();
    assert!(all_rows(&client).into_iter().map(|(key, _)| Some(key)).eq(keys.iter().map(|key| key.get())));
}

#[test]
fn transaction_deletes_and_counts_follow_rust_range_semantics() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    let keys: [&'static [u8]; 6] = [b"a", b"a/1", b"h", b"z", &[0xFF, 1], &[0xFF; floe::KEY_BYTES_MAX]];
    let remaining_after = |delete: &dyn Fn(&Transaction)| {
        for key in keys.iter() {
            client.put_blocking(*key, "").unwrap();
        }
        let tx = client.begin();
        delete(&tx);
        let counted = block_on(tx.count(..)).unwrap();
        tx.commit_blocking().unwrap();
        assert_eq!(all_rows(&client).len() as u64, counted);
        counted
    };
    assert_eq!(remaining_after(&|tx| tx.delete_prefix("a")), 4);
    assert_eq!(remaining_after(&|tx| tx.delete_prefix([0xFF])), 4);
    assert_eq!(remaining_after(&|tx| tx.try_delete_range(..).unwrap()), 0);
    let without_id = client.begin();
    without_id.delete_prefix("");
    assert_eq!(
        without_id.commit_blocking(),
        Err(floe::WriteError::Invalid(floe::CommandError::EmptyPrefix).into())
    );
    assert_eq!(remaining_after(&|tx| tx.try_delete_range("h"..).unwrap()), 2);
    assert_eq!(remaining_after(&|tx| tx.try_delete_range(..="h").unwrap()), 3);
    assert_eq!(remaining_after(&|tx| tx.try_delete_range("a".."").unwrap()), 6);
    assert_eq!(client.begin().count_blocking("h".."a"), Ok(0));

    // The older calls take two keys.
    assert_eq!(client.scan_blocking(ScanOptions::range("h", "a")), Ok(Vec::new()));
    let mut backwards = WriteBatch::new();
    backwards.delete_range("b", "a");
    assert_eq!(client.write_blocking(&backwards), Err(CommandError::EmptyRange.into()));
    assert_eq!(client.write_across_blocking(&backwards), Err(CommandError::EmptyRange.into()));
}
