//! Tests `Snapshot::begin_read_write`, a transaction whose reads from a snapshot become the conditions of its commit.

use super::{all_rows, cluster, number};
use crate::api::clients;
use crate::fixture::{GUARD, side_by_side};
use floe::{Client, KeyRange, ReadError, ScanOptions, TransactError, Transaction, WriteBatch};
use std::assert_matches;
use std::time::Duration;

const CONFLICT: Result<(), TransactError> = Err(TransactError::Conflict);

fn begin(client: &Client) -> Transaction {
    client.snapshot_all_blocking(Duration::ZERO).unwrap().begin_read_write()
}

fn reset(client: &Client, keys: &[&'static str]) {
    let mut batch = WriteBatch::new();
    batch.delete_range("", "zz");
    for key in keys {
        batch.put(*key, "1");
    }
    client.write_across_blocking(&batch).unwrap().committed().unwrap();
}

fn read_number(tx: &Transaction, key: &str) -> i64 {
    number(&tx.get_blocking(key).unwrap().unwrap())
}

/// Two doctors are on call, and each leaves after seeing that the other stays.
#[test]
fn write_skew_is_prevented_unless_reads_are_unchecked() {
    let cluster = cluster(1, "lsm");
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        for (is_checked, second_commit) in [(true, CONFLICT), (false, Ok(()))] {
            reset(&client, &["a", "z"]);
            let commits = ["a", "z"].map(|doctor| (doctor, begin(&client))).map(|(doctor, tx)| {
                let reader = if is_checked { tx.clone() } else { tx.unchecked() };
                assert_eq!(reader.count_blocking(..), Ok(2), "even after the first commit");
                tx.get_blocking(doctor).unwrap();
                tx.delete(doctor);
                assert_eq!(reader.count_blocking(..), Ok(1));
                tx.commit_blocking()
            });
            assert_eq!(commits, [Ok(()), second_commit]);
            assert_eq!(all_rows(&client).len(), usize::from(is_checked));
        }
    }
}

#[test]
fn update_is_lost_only_if_its_key_is_never_read_with_a_check() {
    let cluster = cluster(1, "lsm");
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        for (is_checked, second_commit) in [(true, CONFLICT), (false, Ok(()))] {
            reset(&client, &["h"]);
            let commits = [(); 2].map(|()| begin(&client)).map(|tx| {
                let before = read_number(&if is_checked { tx.clone() } else { tx.unchecked() }, "h");
                tx.put("h", (before + 1).to_string());
                tx.commit_blocking()
            });
            assert_eq!(commits, [Ok(()), second_commit]);
            assert_eq!(all_rows(&client), [("h".into(), "2".into())]);
        }
    }
}

#[test]
fn concurrent_increments_that_retry_on_newer_snapshots_are_exact() {
    let cluster = cluster(3, "lsm");
    let clients = clients(&cluster).map(|client| client.with_timeout(GUARD).exactly_once());
    reset(&clients[0], &["a", "z"]);
    side_by_side(0..3, |caller| {
        let mut commits = 0;
        while commits < 4 {
            let tx = begin(&clients[caller % 2]);
            let before = read_number(&tx, "a");
            assert_eq!(read_number(&tx.unchecked(), "z"), before);
            for key in ["a", "z"] {
                tx.put(key, (before + 1).to_string());
            }
            match tx.commit_blocking() {
                Ok(()) => commits += 1,
                failure => assert_eq!(failure, CONFLICT),
            }
        }
    });
    assert_eq!(all_rows(&clients[0]), ["a", "z"].map(|key| (key.into(), "13".into())));
}

#[test]
fn commit_after_split_or_merge_fails_only_if_its_reads_have_changed() {
    let cluster = cluster(3, "lsm");
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        for is_split in [true, false] {
            reset(&client, &["h", "j", "l", "m"]);
            let snapshot = client.snapshot_all_blocking(Duration::ZERO).unwrap();
            let [unaffected, of_key, of_absent_key, of_insert, of_delete] =
                [(); 5].map(|()| snapshot.begin_read_write());
            assert_eq!(unaffected.count_blocking("i".."l0"), Ok(2));
            if is_split {
                client.admin().split_blocking("k").unwrap();
            } else {
                client.admin().merge_blocking("k").unwrap();
            }
            let mut changes = WriteBatch::new();
            changes.put("h", "1").put("l1", "").delete("m");
            client.write_across_blocking(&changes).unwrap().committed().unwrap();

            // These reads come after the changes, but neither see them nor fail.
            assert_eq!(of_key.get_blocking("h"), Ok(Some("1".into())));
            assert_eq!(of_absent_key.get_blocking("l1"), Ok(None));
            assert_eq!(of_insert.count_blocking("i".."m"), Ok(2));
            assert_eq!(of_delete.count_blocking("l2"..), Ok(1));
            for tx in [of_key, of_absent_key, of_insert, of_delete] {
                tx.put("a", "conflicting");
                assert_eq!(tx.commit_blocking(), CONFLICT);
            }
            unaffected.put("z", "");
            assert_eq!(unaffected.commit_blocking(), Ok(()));
            assert_eq!(client.get_many_blocking(["a", "z"]), Ok(vec![None, Some("".into())]));
        }
    }
}

/// Beyond 10,000 rows, only the leaders validate the scans.
#[test]
fn large_scan_is_validated_too() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1).with_timeout(GUARD);
    let mut rows = WriteBatch::new();
    for at in 0..10_200 {
        rows.put(format!("{}{at}", ["a", "h"][at % 2]), "");
    }
    client.write_across_blocking(&rows).unwrap().committed().unwrap();
    let commits = [(); 2].map(|()| begin(&client)).map(|tx| {
        assert_eq!(tx.count_blocking(..), Ok(10_200));
        tx.put("h1", "changed");
        tx.commit_blocking()
    });
    assert_eq!(commits, [Ok(()), CONFLICT]);
}

#[test]
fn writes_and_conditions_may_leave_snapshot_but_reads_may_not() {
    let cluster = cluster(1, "lsm");
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        reset(&client, &["a"]);
        let snapshot = client.snapshot_blocking(&[KeyRange::prefix("a".into())]).unwrap();
        let commits = [(); 2].map(|()| {
            let tx = snapshot.begin_read_write();
            assert_eq!(read_number(&tx, "a"), 1);
            assert_matches!(tx.get_blocking("z"), Err(TransactError::Read(ReadError::Refused(_))));
            tx.if_absent("z");
            tx.put("z", "");
            tx.commit_blocking()
        });
        assert_eq!(commits, [Ok(()), Err(TransactError::AlreadyExists("z".into()))]);

        // Without writes there is nothing to validate, and the released `begin` still cannot write.
        client.put_blocking("a", "2").unwrap();
        let [outdated, read_only] = [snapshot.begin_read_write(), snapshot.begin()];
        assert_eq!(outdated.scan_blocking(ScanOptions::prefix("a")).unwrap()[0].value.value, "1");
        assert_eq!(outdated.commit_blocking(), Ok(()));
        read_only.put("a", "3");
        assert!(read_only.commit_blocking().is_err());
    }
}
